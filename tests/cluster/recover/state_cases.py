"""Checks that `--recover` keeps a script's own state, or names it at the first step.

Usage: state_cases.py FOLDER LIBRARY [CASE...]
"""

import json
import shutil
import signal

import stateful_programs as scripts
import torch
from cases import IS_TRAINER, LIBRARY, SimulatedJob, run_cases
from guard_roles import only_guards_of_harmless_code_start_again


class ComparedJob(SimulatedJob):
    """A job whose ranks each write a result. As in a cluster, each start has an empty model folder."""

    program = staticmethod(getattr(scripts, LIBRARY))

    def start(self, *args, **options):
        shutil.rmtree(self.folder / f"model-{self.generation}", ignore_errors=True)
        model_folder = self.folder / f"model-{self.generation + 1}"
        model_folder.mkdir()
        self.variables["CLUSTER_MODEL_DIR"] = model_folder
        return super().start(*args, **options)

    def results(self, size):
        return [json.loads((self.folder / f"result-{it}.json").read_text()) for it in range(size)]

    def assert_equals_baseline(self, size):
        baseline = type(self)(f"{self.folder.name}-plain", recover=False, **self.settings)
        expected = baseline.finish(size).results(size)
        found = self.finish(size).results(size)
        torch.testing.assert_close(
            found, expected, rtol=0, atol=0, msg=lambda it: f"{it}\n{self.output()}"
        )

    def assert_no_warning(self):
        assert "warning: --recover" not in self.output(), self.output()


KINDS = [scripts.Teacher, scripts.PlainValues, scripts.LateAverage, scripts.OwnValues]


def one_process_keeps_modules_values_and_modes():
    job = ComparedJob("one", kinds=[*KINDS, scripts.Freezing])
    for fault_point in ("forward 3", "forward 6", "evaluation 8", "forward 9", "forward 14"):
        job.interrupt(1, fault_point, action="stop")
    job.assert_equals_baseline(1)
    # At step 6, the next epoch's hook has already changed the weights.
    job.assert_output_contains("could not save after SIGTERM: the program has changed")
    assert job.output().count("warning: --recover") == 1, job.output()


def each_rank_gets_its_own_state_back():
    job = ComparedJob("ranks", kinds=KINDS, **{} if IS_TRAINER else {"has_queue": True})
    for fault_point, victim in [("forward 3", 1), ("evaluation 8", 0), ("forward 11", 0)]:
        job.interrupt(2, fault_point, victim)
    job.assert_no_warning()

    # The victim has not sent its state of step 14.
    job.interrupt(2, "callbacks 14", 1)
    job.assert_output_contains("continues after step 11\n")
    job.assert_equals_baseline(2)


def a_large_tensor_that_changes_in_a_step_is_saved_together():
    job = ComparedJob("bank", kinds=[scripts.MemoryBank])
    job.interrupt(2, "forward 1", 1)
    job.assert_output_contains("bank` on each rank, no process can save alone")
    job.interrupt(2, "forward 8", action="notice")
    job.assert_equals_baseline(2)
    job.assert_output_contains("continues after step 9\n")

    job = ComparedJob("bank-alone", kinds=[scripts.MemoryBank])
    job.interrupt(1, "forward 4", action="notice")
    job.assert_output_contains("bank` changing in the middle of a step")
    job.assert_equals_baseline(1)


def the_best_model_outlives_its_folder():
    job = ComparedJob("best", kinds=[scripts.BestFile], keeps_best=True)
    job.interrupt(2, "forward 5", 0)
    job.interrupt(2, "forward 10", 1)
    job.assert_equals_baseline(2)
    job.assert_no_warning()


def a_frozen_module_with_other_weights_is_refused():
    job = ComparedJob("frozen", kinds=[scripts.UnseededTarget])
    job.interrupt(1, "forward 3", action="stop")
    assert job.start(1) == [2], job.output()
    job.assert_output_contains("other values than before the restart")


def state_that_cannot_be_kept_is_named_at_the_first_step():
    job = ComparedJob("named", kinds=[scripts.Unkeepable])
    job.interrupt(1, "forward 1")
    job.assert_output_contains("does not keep `features[0].tasks`: an iterator starts again")
    job.assert_output_contains("does not keep `features[0].file`")
    job.assert_equals_baseline(1)


def random_numbers_in_loader_workers_are_named_at_the_first_step():
    warning = "does not keep the random numbers that the DataLoader's workers draw"
    for new_collator in (scripts.NoisyCollator, scripts.MaskingCollator):
        job = ComparedJob(new_collator.__name__, workers=1, new_collator=new_collator)
        job.interrupt(1, "forward 1")
        assert job.output().count(warning) == 1, job.output()

    job = ComparedJob("plain-workers", workers=1, new_collator=lambda: scripts.default_collate)
    job.interrupt(1, "forward 3", action="stop")
    job.assert_equals_baseline(1)
    job.assert_no_warning()


def lazy_setup_runs_again_and_training_flags_are_kept():
    job = ComparedJob("lazy", kinds=[scripts.LazySetup, scripts.TrainingFlags, scripts.Integration])
    for fault_point in ("forward 3", "forward 9"):
        job.interrupt(1, fault_point, action="stop")
    job.assert_equals_baseline(1)
    job.assert_output_contains("continues after step 9\n")
    job.assert_output_contains("and 2 more: it guards setup outside the script")
    job.assert_output_contains("the setup behind features[1].is_shrunk")
    job.assert_output_contains("the setup behind features[1].is_announced")
    for name in ("features[1].ready", "is_phase_two", "_initialized"):
        assert name not in job.output(), job.output()


def guards_of_other_types_and_kill_counters_start_again():
    job = ComparedJob("guards", kinds=[scripts.ValueGuards, scripts.IndirectKills])
    assert job.start(1) == [-signal.SIGTERM], job.output()
    job.assert_output_contains(
        "`features[0].trained`, `features[1].logged`, `features[1].passed`: it only decides when"
    )
    job.assert_equals_baseline(1)


def fallback_omits_the_state_that_makes_a_script_fail():
    job = ComparedJob("fallback-2", kinds=[scripts.CountedSetup, scripts.Teacher])
    job.interrupt(2, "forward 9", action="stop")
    for _ in range(2):
        assert job.start(2)[0] == -signal.SIGKILL, job.output()
    job.assert_equals_baseline(2)
    job.assert_output_contains("NOT restore `features[0].calls`, so")

    # No known guard explains this error, and dropping all state would change the result.
    job = ComparedJob("fallback-1", kinds=[scripts.HiddenSetup])
    job.interrupt(1, "forward 9", action="stop")
    assert [job.start(1)[0] for _ in range(2)] == [-signal.SIGKILL, 1], job.output()
    job.assert_output_contains("fails again with its state restored")


def fallback_costs_no_state_if_the_error_has_another_cause():
    job = ComparedJob("broken", kinds=[scripts.Broken, scripts.Teacher])
    job.interrupt(1, "forward 5", action="stop")
    job.interrupt(1, "forward 7", action="raise")
    job.interrupt(1, "forward 9", action="stop")
    assert "NOT restore" not in job.output(), job.output()

    job.variables["IS_BROKEN"] = 1
    exit_codes = [job.start(1)[0] for _ in range(2)]
    assert exit_codes == [-signal.SIGKILL, 1], job.output()
    del job.variables["IS_BROKEN"]
    job.assert_equals_baseline(1)


def fallback_does_not_hide_a_deliberate_failure():
    job = ComparedJob("diverged", kinds=[scripts.DivergenceCheck])
    job.interrupt(1, "forward 3", action="stop")
    assert job.start(1) == [1], job.output()
    job.assert_output_contains("training has diverged")


def costly_state_loses_no_step():
    job = ComparedJob("costly", kinds=[scripts.CostlyState], steps=56)
    job.interrupt(2, "forward 55", 1)
    job.assert_equals_baseline(2)
    job.assert_output_contains("continues after step 55\n")
    job.assert_output_contains("sends `features[0].preview` to all ranks")


def a_subclass_saves_and_loads_by_itself():
    job = ComparedJob("subclass", has_own_format=True)
    job.interrupt(2, "forward 3", 1)
    job.assert_output_contains("a failure returns to the last periodic checkpoint")
    job.assert_output_contains("that they leave out start again")
    job.interrupt(2, "evaluation 4", action="notice")
    job.interrupt(2, "forward 8", action="notice")
    job.assert_equals_baseline(2)
    job.assert_output_contains("continues after step 1\n")
    job.assert_output_contains("continues after step 4\n")
    job.assert_output_contains("continues after step 9\n")


def added_parameter_groups_and_reloaded_loaders_continue():
    job = ComparedJob("groups", kinds=[scripts.AddedGroup], is_reloaded=True)
    for fault_point in ("forward 2", "forward 6", "forward 9", "forward 13"):
        job.interrupt(1, fault_point, action="stop")
    job.assert_equals_baseline(1)
    job.assert_no_warning()


CASES = [
    one_process_keeps_modules_values_and_modes,
    each_rank_gets_its_own_state_back,
    a_large_tensor_that_changes_in_a_step_is_saved_together,
    the_best_model_outlives_its_folder,
    a_frozen_module_with_other_weights_is_refused,
    state_that_cannot_be_kept_is_named_at_the_first_step,
    random_numbers_in_loader_workers_are_named_at_the_first_step,
    lazy_setup_runs_again_and_training_flags_are_kept,
    guards_of_other_types_and_kill_counters_start_again,
    only_guards_of_harmless_code_start_again,
    fallback_omits_the_state_that_makes_a_script_fail,
    fallback_costs_no_state_if_the_error_has_another_cause,
    fallback_does_not_hide_a_deliberate_failure,
    costly_state_loses_no_step,
    a_subclass_saves_and_loads_by_itself
    if IS_TRAINER
    else added_parameter_groups_and_reloaded_loaders_continue,
]

if __name__ == "__main__":
    run_cases(CASES)
