"""Checks `--recover` with sharded state, hanging ranks, and collectives that complete late.

Usage: distributed_cases.py FOLDER LIBRARY [CASE...]
"""

import importlib
import signal
import sys
from pathlib import Path

import programs
import sharded_programs
import torch
from cases import IS_TRAINER, LIBRARY, TERMINATED, SimulatedJob, run_cases
from state_cases import ComparedJob

sys.path.append(str(Path(__file__).parents[1]))
late_backend = importlib.import_module("late_backend")


class ShardedJob(ComparedJob):
    program = staticmethod(getattr(sharded_programs, LIBRARY))


class LateJob(SimulatedJob):
    @staticmethod
    def program(log):
        late_backend.install()
        torch.distributed.init_process_group("late")
        # The Trainer's filter reads the loss, which would wait for a GPU.
        settings = (
            {"logging_nan_inf_filter": False, "eval_strategy": "no"}
            if IS_TRAINER
            else {"limit_val_batches": 0}
        )
        getattr(programs, LIBRARY)(log, max_steps=6, **settings)


def assert_notice_loses_no_step(layout, size):
    job = ShardedJob(layout, layout=layout)
    # Only one rank gets the notice, as when one of several hosts is reclaimed.
    assert job.start(size, "forward 3", 1, "notice") == [TERMINATED] * size, job.output()
    if layout == "fsdp2":
        job.interrupt(size, "forward 6", 0)
    job.assert_equals_baseline(size)
    job.assert_output_contains("continues after step 4\n")
    assert "does not keep" not in job.output(), job.output()


def fsdp2_survives_a_notice_and_a_kill():
    assert_notice_loses_no_step("fsdp2", 2)


def hsdp_survives_a_notice():
    assert_notice_loses_no_step("hsdp", 4)


def tensor_parallelism_survives_a_notice():
    assert_notice_loses_no_step("tensor", 2)


def a_sharded_optimizer_survives_a_notice():
    assert_notice_loses_no_step("zero", 2)


def a_survivor_does_not_update_behind_a_dead_collective():
    job = LateJob("late")
    job.interrupt(2, "forward 3", 1)
    job.assert_output_contains("saved step 3 after SIGTERM")
    baseline = LateJob("late-plain", recover=False).finish(2)
    programs.assert_same_results(job.finish(2).folder, baseline.folder)


def a_hang_counts_as_a_loss_until_it_repeats():
    job = SimulatedJob("hang")
    job.variables["COHORT_HANG_MIN_SECONDS"] = 2
    assert -signal.SIGKILL in job.start(2, "forward 4", 1, "hang"), job.output()
    job.assert_output_contains("saved step 4 after a hang")
    del job.variables["COHORT_HANG_MIN_SECONDS"]
    job.assert_matches_baseline(2)

    job = SimulatedJob("hangs")
    job.variables["COHORT_HANG_MIN_SECONDS"] = 0.05
    for _ in range(10):
        (job.folder / "forward 1").unlink(missing_ok=True)
        if job.start(1, "forward 1", action="hang") == [1]:
            break
    job.assert_output_contains("training has hung 3 times after step")


CASES = [
    fsdp2_survives_a_notice_and_a_kill,
    hsdp_survives_a_notice,
    tensor_parallelism_survives_a_notice,
    a_sharded_optimizer_survives_a_notice,
    a_survivor_does_not_update_behind_a_dead_collective,
    a_hang_counts_as_a_loss_until_it_repeats,
]

if __name__ == "__main__":
    run_cases(CASES)
