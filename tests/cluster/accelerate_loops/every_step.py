"""Interrupts `loop.py` after every step, and compares the result. Usage, in each process: every_step.py FOLDER.

Checkpoints go to files, so that one process can run many cases.
"""

import contextlib
import faulthandler
import importlib.util
import io
import os
import sys
import time
from pathlib import Path
from unittest import mock

import torch
from accelerate.state import GradientState
from loop import train

from cohort.torch import accelerate_loop, notices

CASES = {
    "shuffled": {},
    "one step in an epoch": {"batches": 2},
    "seedable sampler": {"config": {"use_seedable_sampler": True}},
    "split batches": {"batches": 3, "config": {"split_batches": True}},
    "stream": {"is_stream": True},
    "workers": {"batches": 3, "loader_options": {"num_workers": 1}},
    "persistent workers": {
        "batches": 3,
        "noise": 0,
        "loader_options": {"num_workers": 1, "persistent_workers": True},
    },
}
if importlib.util.find_spec("torchdata"):
    CASES["stateful loader"] = {"config": {"use_stateful_dataloader": True}}


class Crash(Exception):
    pass


def start(name, options, crash_step=None, **resume_options):
    """Runs the loop as if in a new process. Returns None if it has crashed."""

    def after_step(step):
        if step == crash_step:
            raise Crash

    accelerate_loop._Loop.is_installed = False
    GradientState._reset_state()
    folder = Path(sys.argv[1], f"{name}-{notices.world_size()}")
    with contextlib.suppress(Crash), contextlib.redirect_stdout(io.StringIO()):
        return train({"folder": folder, "every_steps": 1} | resume_options, after_step, **options)


def expect_refusal(text, function, *arguments):
    try:
        function(*arguments)
    except SystemExit as error:
        assert text in str(error), error
    else:
        raise AssertionError(f"not refused: {text}")


# A hang shows where it is, before the test's time limit.
faulthandler.dump_traceback_later(400, exit=True)
if sys.version_info < (3, 11, 8):
    # A loader's worker deadlocks if it is forked while a Gloo thread enters Python (CPython's gh-112275).
    os.register_at_fork(before=lambda: time.sleep(0.02))

os.environ.pop("COHORT_RANK_SOCKET", None)
for name, options in CASES.items():
    _, expected = train(None, **options)
    crash_step = 2
    with contextlib.redirect_stderr(io.StringIO()) as warnings:
        while not (result := start(name, options, crash_step)):
            crash_step += 1
    assert result == (crash_step - 2, expected), (name, crash_step, result)
    assert "warning:" not in warnings.getvalue(), warnings.getvalue()
    print(f"equal: {name}")

# No periodic save is due, and the process dies where it would validate. An epoch has three steps.
for name, options, eval_steps, crash_step, min_seconds, saved_step in [
    ("end of an epoch", {"batches": 6}, None, 3, 0, 2),
    ("end of a stream", {"is_stream": True}, None, 3, 0, 2),
    ("end of an accumulated stream", {"is_stream": True, "batches": 6}, None, 6, 0, 5),
    ("within an epoch", {}, 5, 5, 0, 4),
    ("short epoch", {}, None, 3, 3600, 0),
]:
    limits = {"MIN_UNSAVED_SECONDS": min_seconds, "MIN_WORK_TO_SAVE_RATIO": 0}
    # One process's clock decides for all.
    if notices.rank() == 1:
        limits["MIN_UNSAVED_SECONDS"] = 3600
    with mock.patch.multiple(accelerate_loop, **limits):
        start(name, options, crash_step, every_steps=100, eval_steps=eval_steps)

    result = start(name, options, every_steps=100)
    assert result == (saved_step, train(None, **options)[1]), (name, result)

expect_refusal("called twice", train, {"every_steps": 1})
expect_refusal("the loader's length is 6, but was 5", start, "shuffled", {"batches": 6})
expect_refusal("the loader has 2 batches", start, "stream", {"is_stream": True, "batches": 2})
expect_refusal("the scheduler is not saved", start, "unprepared", {"prepares_scheduler": False})
start("split", {"subset": range(16)})
expect_refusal("differs from when the checkpoint", start, "split", {"subset": range(1, 17)})
with contextlib.redirect_stderr(io.StringIO()) as warnings:
    start("shuffled", {"noise": 0.2})
assert "the batch after step 8 differs" in warnings.getvalue(), warnings.getvalue()

if notices.world_size() == 2:
    accelerate_loop._Loop.is_installed = False
    single_process = {"folder": Path(sys.argv[1], "shuffled-1")}
    expect_refusal("the number of processes is 2, but was 1", train, single_process)
    expect_refusal("even_batches", start, "uneven", {"config": {"even_batches": False}})
    torch.distributed.barrier()
    torch.distributed.destroy_process_group()
