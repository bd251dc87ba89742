"""Tests how `cluster optimize` times two models, with a simulated clock."""

import contextlib
from types import SimpleNamespace

import pytest

from cohort.optimize import measure


def test_the_speedup_is_the_ratio_of_the_reported_times(monkeypatch):
    clock = SimpleNamespace(now=0.0, sleep=lambda _: None)
    clock.perf_counter = lambda: clock.now
    monkeypatch.setattr(measure, "time", clock)

    def model(milliseconds_by_turn):
        turns = iter(milliseconds_by_turn)

        def open_invoker():
            seconds = next(turns) / 1000
            return contextlib.nullcontext(lambda _: setattr(clock, "now", clock.now + seconds))

        return open_invoker

    # Other load on the host slows down some turns.
    original = model([20, 20, 20, 20, 8, 40, 40])
    optimized = model([1, 1, 0.1, 2, 1, 0.1, 0.1])
    timings = measure.measure([original, optimized], ["request"])
    assert timings.medians == pytest.approx([0.02, 0.001])
    assert timings.speedup == pytest.approx(20)
