"""Checks that branches on an input's values are told from those on shapes and constants. Needs PyTorch."""

import torch

from cohort.optimize.branches import find_value_reads

SCALE = torch.ones(1)


def by_value(x):
    return x if (x * 2).sum() > 0 else -x


def by_item(x):
    return x / x.max().item()


def by_shape_and_constant(x):
    return x * SCALE.item() if x.shape[1] == 3 else x


inputs = [torch.ones(2, 3)]
for model in (by_value, by_item):
    assert find_value_reads(model, inputs) == {f"{__file__}:{model.__code__.co_firstlineno + 1}"}
assert not find_value_reads(by_shape_and_constant, inputs)
