"""Tests the restarts of a script that fails after `--recover` has restored its state."""

import signal
import subprocess
import sys

import pytest

from cohort.recover.fallback import Fallback, Omit, find_raising_file


@pytest.fixture(autouse=True)
def kills(monkeypatch):
    signals = []
    monkeypatch.setattr(sys, "excepthook", lambda *_: None)
    monkeypatch.setattr(sys, "exit", sys.exit)
    monkeypatch.setattr("os.kill", lambda pid, signal: signals.append(signal))
    return signals


def start(folder, step=5):
    fallback = Fallback(folder)
    fallback.start([fallback.read_newest()], step, is_finished=False)
    return fallback


def fail(fallback, error=None, step=5, is_deliberate=False):
    error = error or RuntimeError("no run")
    fallback.handle_error(error, step, [("model", "calls")], is_deliberate)
    sys.excepthook(type(error), error, None)


def test_a_lasting_error_fails_and_keeps_the_checkpoint(tmp_path, kills):
    fail(start(tmp_path))
    for omit in Omit:
        fallback = start(tmp_path)
        assert fallback.trial.omit is omit
        assert fallback.may_save == (omit is Omit.NOTHING)
        fail(fallback)

    assert len(kills) == 2
    assert start(tmp_path).trial is None


def test_state_that_guards_no_setup_is_never_dropped(tmp_path, kills):
    for _ in range(2):
        error = RuntimeError("no run")
        start(tmp_path).handle_error(error, 5, [], False)
        sys.excepthook(type(error), error, None)

    assert len(kills) == 1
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


@pytest.mark.parametrize(
    "cause",
    [
        RuntimeError("CUDA error: uncorrectable ECC error encountered"),
        RuntimeError("[gloo/transport/tcp/unbound_buffer.cc:81] Timed out waiting 1800000ms"),
        RuntimeError("DataLoader worker (pid 7) is killed by signal: Terminated."),
        ConnectionRefusedError(),
        OSError(28, "No space left on device"),
    ],
)
def test_external_errors_cause_no_restart(tmp_path, kills, cause):
    wrapper = ValueError("the step has failed")
    wrapper.__cause__ = cause
    fail(start(tmp_path), cause)
    fail(start(tmp_path), wrapper)

    assert not kills
    assert start(tmp_path).trial is None


def test_two_unrelated_errors_cost_no_state(tmp_path):
    fail(start(tmp_path))
    fail(start(tmp_path), KeyError("label"))

    assert start(tmp_path).trial is None


def test_an_interrupted_trial_costs_no_state(tmp_path):
    fail(start(tmp_path))
    fail(start(tmp_path))

    assert start(tmp_path).trial.omit is Omit.GUARDS
    assert start(tmp_path).trial.omit is Omit.NOTHING


def test_trials_that_are_always_killed_come_to_an_end(tmp_path, kills):
    fail(start(tmp_path))
    for _ in range(20):
        fallback = start(tmp_path)
        if fallback.trial is None:
            break
        if fallback.trial.omit is not Omit.GUARDS:
            fail(fallback)

    assert fallback.trial is None
    assert len(kills) == 7


def test_hosts_with_different_files_agree(tmp_path, kills):
    folders = [tmp_path / "a", tmp_path / "b"]
    for folder in folders:
        folder.mkdir()

    for failing_rank in (1, 1, 0):
        ranks = [Fallback(it) for it in folders]
        trials = [it.read_newest() for it in ranks]
        for fallback in ranks:
            fallback.start(trials, 5, is_finished=False)
        assert ranks[0].trial == ranks[1].trial
        fail(ranks[failing_rank])

    assert len(kills) == 2


def test_a_deliberate_error_needs_a_retry(tmp_path, kills):
    fail(start(tmp_path), step=9, is_deliberate=True)
    assert not kills

    fail(start(tmp_path), step=9, is_deliberate=True)
    assert len(kills) == 1


def test_only_a_raise_statement_is_deliberate():
    with pytest.raises(ValueError) as deliberate:
        raise ValueError("diverged")
    with pytest.raises(ValueError) as accidental:
        int("diverged")

    assert find_raising_file(deliberate.value) == __file__
    assert find_raising_file(accidental.value) is None


CATCHING_SCRIPT = """
import pathlib, sys
from cohort.recover.fallback import Fallback

try:
    raise RuntimeError("no run")
except RuntimeError as error:
    Fallback(pathlib.Path(sys.argv[1])).handle_error(error, 0, [], False)
    {handler}
sys.exit(1)
"""


@pytest.mark.parametrize(
    ("handler", "status"),
    [("raise", -signal.SIGKILL), ("sys.exit(1)", -signal.SIGKILL), ("sys.exit()", 0), ("pass", 1)],
)
def test_a_caught_error_causes_a_restart_only_if_it_fails_the_script(tmp_path, handler, status):
    command = [sys.executable, "-c", CATCHING_SCRIPT.format(handler=handler), tmp_path]
    result = subprocess.run(command, capture_output=True, text=True, check=False)

    assert result.returncode == status, result.stderr
    assert bool(start(tmp_path, step=0).trial) == (status == -signal.SIGKILL)
