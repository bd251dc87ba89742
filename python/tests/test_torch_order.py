"""Tests the sample order of `cohort.torch.Run`."""

import collections
import random

import pytest

from cohort.torch.order import SampleOrder, permute, sample_checksum


def all_microbatches(order, step, microbatch_count, ranks):
    return [
        part for rank in range(ranks) for part in order.share(step, microbatch_count, rank, ranks)
    ]


@pytest.mark.parametrize("seed", range(100))
def test_every_sample_is_used_once_for_any_rank_count(seed):
    rng = random.Random(seed)
    length = rng.randint(1, 300)
    batch_size = rng.randint(1, 40)
    drop_last = batch_size <= length and rng.random() < 0.3
    order = SampleOrder(length, batch_size, seed, rng.random() < 0.8, drop_last)
    microbatch_size = rng.randint(1, batch_size)
    epoch = rng.randrange(5)
    used_samples = []
    microbatch_count = -(-batch_size // microbatch_size)
    steps = range(epoch * order.steps_per_epoch + 1, (epoch + 1) * order.steps_per_epoch + 1)

    for step in steps:
        ranks = rng.randint(1, 9)
        step_microbatches = all_microbatches(order, step, microbatch_count, ranks)
        assert step_microbatches == all_microbatches(order, step, microbatch_count, 1)
        assert [part.number for part in step_microbatches] == list(range(len(step_microbatches)))
        assert order.share(step, microbatch_count, 0, ranks)[0].number == 0
        assert all(0 < len(part.samples) <= microbatch_size for part in step_microbatches)
        assert (order.epoch(step), order.ends_epoch(step)) == (epoch, step == steps[-1])
        used_samples += [sample for part in step_microbatches for sample in part.samples]

    assert (
        len(used_samples)
        == len(set(used_samples))
        == length - (length % batch_size if drop_last else 0)
    )
    assert set(used_samples) <= set(range(length))
    assert order.shuffle or used_samples == sorted(used_samples)
    assert order.is_complete(epoch, sample_checksum(used_samples))
    assert not order.is_complete(epoch, sample_checksum(used_samples[1:]))
    assert len(used_samples) == 1 or not order.is_complete(
        epoch, sample_checksum([used_samples[1], *used_samples[1:]])
    )


def test_each_seed_and_epoch_has_its_own_order():
    orders = [
        SampleOrder(50, 50, seed).share(step, 1, 0, 1)[0].samples
        for seed in (0, 1)
        for step in (1, 2)
    ]
    assert len(set(map(tuple, orders))) == 4


def test_the_order_stays_compatible_with_existing_checkpoints():
    assert SampleOrder(10**12, 3, 7).share(10**12, 1, 0, 1)[0].samples == [
        202022822338,
        317357287525,
        491612850010,
    ]


@pytest.mark.parametrize("length", [3, 10, 70])
def test_every_sample_is_equally_likely_at_a_given_position(length):
    draws = 60 * length
    counts = collections.Counter(permute([1], length, key)[0] for key in range(draws))
    chi_square = sum((counts[sample] - 60) ** 2 / 60 for sample in range(length))
    assert chi_square < length + 4 * (2 * length) ** 0.5
