"""The order in which `cohort.torch.Run` uses the samples."""

import collections
import random

import pytest

from cohort.torch.order import Order, permuted, tally


def microbatches(order, step, pieces, ranks):
    return [it for rank in range(ranks) for it in order.share(step, pieces, rank, ranks)]


@pytest.mark.parametrize("seed", range(100))
def test_every_sample_comes_once_for_any_number_of_ranks(seed):
    draw = random.Random(seed)
    length, batch = draw.randint(1, 300), draw.randint(1, 40)
    drop_last = batch <= length and draw.random() < 0.3
    order = Order(length, batch, seed, draw.random() < 0.8, drop_last)
    microbatch, epoch, used = draw.randint(1, batch), draw.randrange(5), []
    pieces = -(-batch // microbatch)
    steps = range(epoch * order.steps_per_epoch + 1, (epoch + 1) * order.steps_per_epoch + 1)
    for step in steps:
        ranks = draw.randint(1, 9)
        found = microbatches(order, step, pieces, ranks)
        assert found == microbatches(order, step, pieces, 1)
        assert [it.number for it in found] == list(range(len(found)))
        assert order.share(step, pieces, 0, ranks)[0].number == 0
        assert all(0 < len(it.samples) <= microbatch for it in found)
        assert (order.epoch(step), order.ends_epoch(step)) == (epoch, step == steps[-1])
        used += [sample for it in found for sample in it.samples]
    assert len(used) == len(set(used)) == length - (length % batch if drop_last else 0)
    assert set(used) <= set(range(length))
    assert order.shuffle or used == sorted(used)
    assert order.is_complete(epoch, tally(used))
    assert not order.is_complete(epoch, tally(used[1:]))
    assert len(used) == 1 or not order.is_complete(epoch, tally([used[1], *used[1:]]))


def test_each_seed_and_epoch_has_its_own_order():
    orders = [
        Order(50, 50, seed).share(step, 1, 0, 1)[0].samples for seed in (0, 1) for step in (1, 2)
    ]
    assert len(set(map(tuple, orders))) == 4


def test_the_order_is_that_of_earlier_checkpoints():
    assert Order(10**12, 3, 7).share(10**12, 1, 0, 1)[0].samples == [
        202022822338,
        317357287525,
        491612850010,
    ]


@pytest.mark.parametrize("length", [3, 10, 70])
def test_every_sample_is_equally_likely_at_a_place(length):
    draws = 60 * length
    counts = collections.Counter(permuted([1], length, key)[0] for key in range(draws))
    chi_square = sum((counts[sample] - 60) ** 2 / 60 for sample in range(length))
    assert chi_square < length + 4 * (2 * length) ** 0.5
