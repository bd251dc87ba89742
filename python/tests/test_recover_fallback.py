"""Tests the restarts of a script that fails after `--recover` has restored its state."""

import sys

import pytest

from cohort.recover.fallback import Fallback, Omit


@pytest.fixture(autouse=True)
def kills(monkeypatch):
    signals = []
    monkeypatch.setattr(sys, "excepthook", lambda *_: None)
    monkeypatch.setattr("os.kill", lambda pid, signal: signals.append(signal))
    return signals


def start(folder, step=5):
    fallback = Fallback(folder)
    fallback.load(step)
    return fallback


def fail(fallback, message="no run"):
    error = RuntimeError(message)
    fallback.handle_error(error, 5, [("model", "calls")])
    sys.excepthook(RuntimeError, error, None)


def test_a_lasting_error_fails_and_keeps_the_checkpoint(tmp_path, kills):
    fail(start(tmp_path))
    for omit in Omit:
        fallback = start(tmp_path)
        assert fallback.trial.omit is omit
        assert fallback.may_save == (omit is Omit.NOTHING)
        fail(fallback)

    assert len(kills) == 3
    assert start(tmp_path).trial is None


def test_a_trial_ends_after_the_failed_step(tmp_path, kills):
    fail(start(tmp_path))
    fail(start(tmp_path))
    assert start(tmp_path, step=6).trial is None

    fallback = start(tmp_path)
    fallback.record_progress(5, is_finished=False)
    assert not fallback.may_save
    fallback.record_progress(6, is_finished=False)
    assert fallback.may_save

    fail(fallback)
    assert len(kills) == 2


def test_caught_errors_and_gpu_errors_cause_no_restart(tmp_path, kills):
    start(tmp_path).handle_error(RuntimeError("caught"), 5, [])
    fail(start(tmp_path), "CUDA error: uncorrectable ECC error encountered")

    assert not kills
    assert start(tmp_path).trial is None
