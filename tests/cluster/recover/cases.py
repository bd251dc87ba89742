"""Interrupts the programs in `programs.py` in many ways.

Usage: cases.py FOLDER LIBRARY [CASE...]

Each start in a cluster spends many seconds on imports, so this process imports once and forks the ranks. Like a
worker, it sends SIGTERM to all ranks when one exits, and then restarts them.
"""

import gc
import os
import signal
import socket
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path

import programs
import torch._dynamo  # noqa: F401
import transformers.trainer  # noqa: F401

FOLDER = Path(sys.argv[1])
LIBRARY = sys.argv[2]
IS_TRAINER = LIBRARY == "trainer"
TERMINATED = -signal.SIGTERM


def accumulation_settings(steps):
    return {"gradient_accumulation_steps" if IS_TRAINER else "accumulate_grad_batches": steps}


def fork_rank(folder, variables, run):
    if child := os.fork():
        # The group must exist before the parent signals it.
        os.setpgid(child, child)
        return child
    try:
        os.setpgrp()
        output = os.open(folder / "output.txt", os.O_WRONLY | os.O_APPEND | os.O_CREAT)
        os.dup2(output, 1)
        os.dup2(output, 2)
        for name in ("COHORT_UNLAUNCHED", "CLUSTER_CHECKPOINT_DIR", "COHORT_RANK_SOCKET"):
            os.environ.pop(name, None)
        os.environ.update({name: str(value) for name, value in variables.items()})

        run()
        os._exit(0)
    except BaseException:  # noqa: BLE001
        sys.excepthook(*sys.exc_info())
        os._exit(1)


class SimulatedJob:
    program = staticmethod(getattr(programs, LIBRARY))

    def __init__(self, name, recover=True, **settings):
        self.folder = FOLDER / LIBRARY / name
        self.settings = settings
        self.recover = recover
        self.generation = 0
        self.variables = {}
        (self.folder / "checkpoints").mkdir(parents=True)

    def start(
        self,
        size,
        place=None,
        victim=0,
        action="kill",
        signal_of_end=signal.SIGTERM,
        again=False,
        **settings,
    ):
        """Runs one attempt (generation) of the job on `size` ranks, and returns the exit codes.

        The rank `victim` performs `action` at the fault point `place`. With `again`, the generation stays the same,
        as for the next program in a shell script.
        """
        self.generation += not again
        variables = {"COHORT_GENERATION": self.generation, **self.variables}
        if self.recover:
            variables["CLUSTER_CHECKPOINT_DIR"] = self.folder / "checkpoints"
        with socket.socket() as port_probe:
            # PyTorch needs the port to be free on every address. The probe does not listen.
            port_probe.bind(("", 0))
            variables |= {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": port_probe.getsockname()[1]}
        variables |= {"WORLD_SIZE": size, "LOCAL_WORLD_SIZE": size, "GROUP_WORLD_SIZE": 1}
        if size > 1:
            variables |= {"TORCHELASTIC_RUN_ID": "a", "GROUP_RANK": 0, "ACCELERATE_USE_CPU": "true"}

        def run():
            if size == 1:
                del os.environ["LOCAL_RANK"]
            log = programs.TrainingLog(self.folder, {place: (victim, action)})
            self.program(log, **self.settings | settings)

        rank_envs = [variables | {"RANK": rank, "LOCAL_RANK": rank} for rank in range(size)]
        exit_codes = dict.fromkeys(fork_rank(self.folder, env, run) for env in rank_envs)

        deadline = time.monotonic() + 200
        is_terminating = False
        while running_pids := [pid for pid, code in exit_codes.items() if code is None]:
            is_stopped = action in ("stop", "freeze") and (self.folder / place).exists()
            is_timed_out = time.monotonic() > deadline
            if is_timed_out or not is_terminating and (is_stopped or any(exit_codes.values())):
                is_terminating = True
                for pid in running_pids:
                    os.killpg(pid, signal.SIGKILL if is_timed_out else signal_of_end)
            if action == "freeze" and any(exit_codes.values()):
                os.killpg(running_pids[0], signal.SIGKILL)

            for pid in running_pids:
                if (wait_result := os.waitpid(pid, os.WNOHANG))[0]:
                    exit_codes[pid] = os.waitstatus_to_exitcode(wait_result[1])
                    with suppress(ProcessLookupError):
                        os.killpg(pid, signal.SIGKILL)
            time.sleep(0.005)
        return list(exit_codes.values())

    def interrupt(self, world_size, fault_point, victim=0, action="kill", **options):
        exit_codes = self.start(world_size, fault_point, victim, action, **options)
        assert (self.folder / fault_point).exists(), (
            f"{fault_point} was not reached: {exit_codes}\n{self.output()}"
        )
        assert 0 not in exit_codes or fault_point == "end", f"{exit_codes}\n{self.output()}"

    def finish(self, world_size):
        assert self.start(world_size) == [0] * world_size, self.output()
        return self

    def output(self):
        return (self.folder / "output.txt").read_text()

    def assert_output_contains(self, text):
        assert text in self.output(), f"`{text}` is not in:\n{self.output()}"

    def assert_matches_baseline(self, world_size, initial_world_size=None, repeated=()):
        self.finish(world_size)
        baseline = SimulatedJob(f"{self.folder.name}-plain", recover=False, **self.settings)
        programs.assert_same_results(
            self.folder, baseline.finish(initial_world_size or world_size).folder, repeated
        )


def training_survives_kills_in_steps_and_evaluations():
    job = SimulatedJob("kills", **accumulation_settings(2))
    for fault_point, victim in [
        ("forward 2", 0),
        ("evaluation 3", 1),
        ("forward 3", 1),
        ("forward 7", 0),
    ]:
        job.interrupt(2, fault_point, victim)
    # Simulate a vanished host: the survivor is still waiting for the frozen rank when SIGTERM arrives.
    job.interrupt(2, "forward 8", 0, action="freeze")
    job.interrupt(2, "evaluation 9", 0)
    job.interrupt(2, "end", 0)

    job.assert_matches_baseline(2)
    job.assert_output_contains("this training has already finished, at step 9")
    assert "Traceback" not in job.output(), job.output()
    assert len(list(job.folder.glob("checkpoints/cohort-recover/*/*"))) == 1


def one_process_keeps_buffers_and_random_numbers():
    workers = {"dataloader_num_workers" if IS_TRAINER else "workers": 1}
    for name, settings in [("alone", {}), ("workers", workers)]:
        job = SimulatedJob(name, noisy=True, max_steps=29, **settings)
        job.interrupt(1, "forward 5", action="stop")
        job.interrupt(1, "forward 12", action="stop")
        job.interrupt(1, "forward 17", action="raise")
        job.interrupt(1, "evaluation 24", action="stop")
        job.interrupt(1, "end")
        job.assert_matches_baseline(1)


def a_new_world_size_keeps_the_global_batch_or_is_rejected():
    for initial_size, sizes in [(2, [1, 4]), (1, [2, 1])]:
        job = SimulatedJob(f"from-{initial_size}", **accumulation_settings(4 // initial_size))
        job.interrupt(initial_size, "forward 2", action="stop")
        if initial_size > 1:
            job.assert_output_contains(
                "the global batch of 8 if the number of processes is 1, 2 or 4;"
            )
        assert job.start(3)[0] == 2
        job.assert_output_contains(
            "the global batch of 8 cannot be kept on 3 processes with batches of 2; set --ranks to 1, 2 or 4"
        )
        job.interrupt(sizes[0], "forward 4", action="stop")
        job.assert_matches_baseline(sizes[1], initial_size)
    assert job.start(1, width=5) == [0], "another model after a finished one is another training"

    job = SimulatedJob("model")
    job.interrupt(1, "forward 2", action="stop")
    assert job.start(1, width=5) == [2]
    job.assert_output_contains("is from a model with different parameters")


def a_training_call_resumes_only_its_own_checkpoint():
    job = SimulatedJob("calls", max_steps=4, **{"overwrite": True} if IS_TRAINER else {})

    def count_trained_steps(place=None, **options):
        """Runs the program once, and returns how many steps it trained."""
        log = job.folder / "log"
        log.write_text("")
        exit_codes = job.start(1, place, action=place and "stop", **options)
        assert exit_codes == [TERMINATED if place else 0], f"{exit_codes}\n{job.output()}"
        return log.read_text().count('"step"')

    # A shell script runs the same program twice. SIGTERM still terminates a program after its training.
    assert [count_trained_steps("after"), count_trained_steps("forward 1", again=True)] == [4, 1]
    assert [count_trained_steps(), count_trained_steps(again=True)] == [0, 3]

    # The restarted program skips the cross-validation folds that it has finished.
    assert [count_trained_steps("forward 2", fold=1), count_trained_steps(fold=1)] == [2, 2]
    job.assert_output_contains("differs from this call in its data")

    # A hyperparameter search tries another learning rate, then returns to the first.
    assert [
        count_trained_steps("forward 3", rate=0.1),
        count_trained_steps(rate=0.2),
        count_trained_steps(rate=0.1),
    ] == [3, 4, 1]
    job.assert_output_contains("differs from this call in its hyperparameters")


def other_data_resumes_only_on_request():
    job = SimulatedJob("split", max_steps=4)
    job.interrupt(1, "forward 2", action="stop", fold=1)
    assert job.start(1, fold=2) == [2], job.output()
    job.assert_output_contains("was trained on other data")

    job.variables["COHORT_INEXACT_RESUME"] = 1
    assert job.start(1, fold=2) == [0], job.output()
    job.assert_output_contains("continues after step 2\n")


def user_errors_are_reported_unchanged():
    job = SimulatedJob("error")
    assert job.start(2, "forward 2", action="raise")[0] == 1
    job.assert_output_contains("RuntimeError: cannot read the data: Connection reset by peer")

    job = SimulatedJob(
        "diverged", max_steps=8, rate=1e30, **{"max_grad_norm": 0} if IS_TRAINER else {}
    )
    job.interrupt(1, "forward 6", action="raise")
    job.assert_output_contains("its weights contain NaN, so the previous checkpoint is kept")
    job.finish(1).assert_output_contains("continues after step 1\n")


def children_of_a_waiting_parent_have_time_to_save():
    job = SimulatedJob("children", devices=2, strategy="ddp_fork")
    assert job.start(1, "forward 2", action="stop") == [TERMINATED], job.output()
    job.assert_output_contains("saved step 2 after")


def processes_that_train_alone_share_no_checkpoint():
    job = SimulatedJob("alone-2", devices=1, max_steps=2).finish(2)
    job.assert_output_contains("--recover has no effect: each of 2 processes trains independently")
    assert not list((job.folder / "checkpoints").iterdir())


def a_parent_shell_that_would_exit_first_causes_a_warning():
    for name, script, warnings in [("shell", "", 1), ("trap", "trap 'exit 143' TERM;", 0)]:
        folder = SimulatedJob(name).folder
        pipe = subprocess.PIPE
        args = ["sh", "-c", f"{script} echo; read line"]
        with subprocess.Popen(args, stdin=pipe, stdout=pipe, preexec_fn=os.setpgrp) as shell:  # noqa: PLW1509
            shell.stdout.readline()

            def run(folder=folder, shell=shell):
                os.setpgid(0, shell.pid)
                programs.lightning(programs.TrainingLog(folder, {}), max_steps=1)

            variables = {"CLUSTER_CHECKPOINT_DIR": folder / "checkpoints"}
            assert os.waitpid(fork_rank(folder, variables, run), 0)[1] == 0
        assert (folder / "output.txt").read_text().count("the shell exits first") == warnings


def streams_continue_with_a_warning():
    job = SimulatedJob("stream", stream=True, max_steps=30)
    for fault_point in ("forward 5", "forward 12", "forward 15"):
        job.interrupt(1, fault_point, action="stop")
    job.assert_matches_baseline(1)
    job.assert_output_contains(
        "skips the first 3 batches of `Stream`, but cannot check their order"
    )


def losing_all_ranks_resumes_from_the_latest_checkpoint():
    job = SimulatedJob("own", own=True)
    job.interrupt(2, "forward 9", action="stop", signal_of_end=signal.SIGKILL)
    job.interrupt(2, "forward 14", 1)
    job.assert_matches_baseline(2, repeated=[9])
    job.assert_output_contains("continues after step 8, from ")
    job.assert_output_contains("continues after step 14\n")

    job = SimulatedJob("periodic")
    job.variables["COHORT_RECOVER_SECONDS"] = 0
    job.interrupt(1, "forward 7")
    job.assert_matches_baseline(1)


def early_stopping_keeps_its_count():
    best_model_settings = {"metric_for_best_model": "loss"} if IS_TRAINER else {}
    job = SimulatedJob("early", patience=1, **best_model_settings)
    for fault_point in ("forward 14", "evaluation 24"):
        job.interrupt(1, fault_point, action="stop")
    job.interrupt(1, "end")
    job.assert_matches_baseline(1)
    assert max(programs.read_results(job.folder)[0]) == 24


def a_loader_without_a_seed_gives_every_sample_once():
    job = SimulatedJob("unseeded", seeded=False)
    for fault_point in ("forward 5", "forward 15"):
        job.interrupt(1, fault_point, action="stop")
    steps = programs.read_results(job.finish(1).folder)[0]
    for first_step in (1, 13, 25):
        samples = [sample for step in range(first_step, first_step + 12) for sample in steps[step]]
        assert sorted(samples) == list(range(programs.SAMPLE_COUNT)), steps


def a_sharded_state_is_saved_periodically():
    job = SimulatedJob("sharded", sharded=True)
    job.variables["COHORT_RECOVER_SECONDS"] = 0
    job.interrupt(2, "forward 8", 0)
    job.assert_matches_baseline(2)
    job.assert_output_contains("no process can save alone")


CASES = [
    training_survives_kills_in_steps_and_evaluations,
    one_process_keeps_buffers_and_random_numbers,
    a_new_world_size_keeps_the_global_batch_or_is_rejected,
    a_training_call_resumes_only_its_own_checkpoint,
    other_data_resumes_only_on_request,
    user_errors_are_reported_unchanged,
    streams_continue_with_a_warning,
    losing_all_ranks_resumes_from_the_latest_checkpoint,
    early_stopping_keeps_its_count,
]
if not IS_TRAINER:
    CASES += [
        a_loader_without_a_seed_gives_every_sample_once,
        a_sharded_state_is_saved_periodically,
        children_of_a_waiting_parent_have_time_to_save,
        processes_that_train_alone_share_no_checkpoint,
        a_parent_shell_that_would_exit_first_causes_a_warning,
    ]


def run_cases(cases):
    # Without this, each garbage collection in a child would touch, and so copy, every imported object.
    gc.freeze()
    for case in cases:
        if case.__name__.startswith(tuple(sys.argv[3:]) or ""):
            case()
            print(f"passed: {case.__name__}", flush=True)
    print("all cases passed")


if __name__ == "__main__":
    run_cases(CASES)
