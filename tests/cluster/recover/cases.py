"""Interrupts the programs of `programs.py` in many ways. Usage: cases.py FOLDER LIBRARY [CASE...]

A start in a cluster spends many seconds on imports. So this process does them once, and forks the ranks. Like a worker, it
sends SIGTERM to all when one has ended, and starts all again.
"""

import gc
import os
import signal
import socket
import subprocess
import sys
import time
import traceback
from contextlib import suppress
from pathlib import Path

import programs
import torch._dynamo  # noqa: F401
import transformers.trainer  # noqa: F401

FOLDER, LIBRARY = Path(sys.argv[1]), sys.argv[2]
IS_TRAINER = LIBRARY == "trainer"
TERMINATED = -signal.SIGTERM


def accumulate(steps):
    return {"gradient_accumulation_steps" if IS_TRAINER else "accumulate_grad_batches": steps}


def fork(folder, variables, run):
    if child := os.fork():
        return child
    try:
        os.setpgrp()
        output = os.open(folder / "output.txt", os.O_WRONLY | os.O_APPEND | os.O_CREAT)
        os.dup2(output, 1), os.dup2(output, 2)
        for name in ("COHORT_UNLAUNCHED", "CLUSTER_CHECKPOINT_DIR", "COHORT_RANK_SOCKET"):
            os.environ.pop(name, None)
        os.environ.update({name: str(value) for name, value in variables.items()})
        run()
        os._exit(0)
    except BaseException:  # noqa: BLE001
        traceback.print_exc()
        os._exit(1)


class Command:
    def __init__(self, name, recover=True, **settings):
        self.folder, self.settings, self.recover = FOLDER / LIBRARY / name, settings, recover
        self.generation, self.variables = 0, {}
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
        """Runs one generation, and returns the exit codes. With `again`, it is the next program of a shell script."""
        self.generation += not again
        variables = {"COHORT_GENERATION": self.generation, **self.variables}
        if self.recover:
            variables["CLUSTER_CHECKPOINT_DIR"] = self.folder / "checkpoints"
        with socket.create_server(("127.0.0.1", 0)) as free:
            variables |= {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": free.getsockname()[1]}
        variables |= {"WORLD_SIZE": size, "LOCAL_WORLD_SIZE": size, "GROUP_WORLD_SIZE": 1}
        if size > 1:
            variables |= {"TORCHELASTIC_RUN_ID": "a", "GROUP_RANK": 0, "ACCELERATE_USE_CPU": "true"}

        def run():
            if size == 1:
                del os.environ["LOCAL_RANK"]
            log = programs.Log(self.folder, {place: (victim, action)})
            getattr(programs, LIBRARY)(log, **self.settings | settings)

        ranks = [variables | {"RANK": rank, "LOCAL_RANK": rank} for rank in range(size)]
        codes = dict.fromkeys(fork(self.folder, it, run) for it in ranks)
        deadline, is_ending = time.monotonic() + 200, False
        while running := [pid for pid, code in codes.items() if code is None]:
            is_stopped = action in ("stop", "freeze") and (self.folder / place).exists()
            is_late = time.monotonic() > deadline
            if is_late or not is_ending and (is_stopped or any(codes.values())):
                is_ending = True
                for pid in running:
                    os.killpg(pid, signal.SIGKILL if is_late else signal_of_end)
            if action == "freeze" and any(codes.values()):
                os.killpg(running[0], signal.SIGKILL)
            for pid in running:
                if (ended := os.waitpid(pid, os.WNOHANG))[0]:
                    codes[pid] = os.waitstatus_to_exitcode(ended[1])
                    with suppress(ProcessLookupError):
                        os.killpg(pid, signal.SIGKILL)
            time.sleep(0.005)
        return list(codes.values())

    def interrupt(self, size, place, victim=0, action="kill", **options):
        codes = self.start(size, place, victim, action, **options)
        assert (self.folder / place).exists(), f"{place} was not reached: {codes}\n{self.output()}"
        assert 0 not in codes or place == "end", f"{codes}\n{self.output()}"

    def finish(self, size):
        assert self.start(size) == [0] * size, self.output()
        return self

    def output(self):
        return (self.folder / "output.txt").read_text()

    def says(self, text):
        assert text in self.output(), f"`{text}` is not in:\n{self.output()}"

    def ends_as_undisturbed(self, size, first_size=None, repeated=()):
        self.finish(size)
        plain = Command(f"{self.folder.name}-plain", recover=False, **self.settings)
        programs.check(self.folder, plain.finish(first_size or size).folder, repeated)


def kills_in_steps_and_evaluations():
    command = Command("kills", **accumulate(2))
    for place, victim in [
        ("forward 2", 0),
        ("evaluation 3", 1),
        ("forward 3", 1),
        ("forward 7", 0),
    ]:
        command.interrupt(2, place, victim)
    # Its host has vanished, so the survivor still waits for it when SIGTERM comes.
    command.interrupt(2, "forward 8", 0, action="freeze")
    command.interrupt(2, "evaluation 9", 0)
    command.interrupt(2, "end", 0)
    command.ends_as_undisturbed(2)
    command.says("this training has already finished, at step 9")
    assert "Traceback" not in command.output(), command.output()
    assert len(list(command.folder.glob("checkpoints/cohort-recover/*/*"))) == 1


def one_process_keeps_buffers_and_random_numbers():
    workers = {"dataloader_num_workers" if IS_TRAINER else "workers": 1}
    for name, settings in [("alone", {}), ("workers", workers)]:
        command = Command(name, noisy=True, max_steps=29, **settings)
        command.interrupt(1, "forward 5", action="stop")
        command.interrupt(1, "forward 12", action="stop")
        command.interrupt(1, "forward 17", action="raise")
        command.interrupt(1, "evaluation 24", action="stop")
        command.interrupt(1, "end")
        command.ends_as_undisturbed(1)


def other_sizes_keep_the_global_batch_or_are_refused():
    for first, sizes in [(2, [1, 4]), (1, [2, 1])]:
        command = Command(f"from-{first}", **accumulate(4 // first))
        command.interrupt(first, "forward 2", action="stop")
        if first > 1:
            command.says("the global batch of 8 if the number of processes is 1, 2 or 4;")
        assert command.start(3)[0] == 2
        command.says(
            "the global batch of 8 cannot be kept on 3 processes with batches of 2; set --ranks to 1, 2 or 4"
        )
        command.interrupt(sizes[0], "forward 4", action="stop")
        command.ends_as_undisturbed(sizes[1], first)
    assert command.start(1, width=5) == [0], (
        "another model after a finished one is another training"
    )
    command = Command("model")
    command.interrupt(1, "forward 2", action="stop")
    assert command.start(1, width=5) == [2]
    command.says("is of a model with other parameters")


def a_call_continues_only_its_own_checkpoint():
    command = Command("calls", max_steps=4, **{"overwrite": True} if IS_TRAINER else {})

    def steps(place=None, **options):
        """Those that one program trains."""
        log = command.folder / "log"
        log.write_text("")
        codes = command.start(1, place, action=place and "stop", **options)
        assert codes == [TERMINATED if place else 0], f"{codes}\n{command.output()}"
        return log.read_text().count('"step"')

    # A shell script runs the same program twice. SIGTERM ends a program also after its training.
    assert [steps("after"), steps("forward 1", again=True)] == [4, 1]
    assert [steps(), steps(again=True)] == [0, 3]
    # The finished folds are left out.
    assert [steps("forward 2", fold=1), steps(fold=1)] == [2, 2]
    command.says("differs from this call in its data")
    # A search tries another learning rate, and comes back.
    assert [steps("forward 3", rate=0.1), steps(rate=0.2), steps(rate=0.1)] == [3, 4, 1]
    command.says("differs from this call in its hyperparameters")


def errors_of_the_program_stay_its_own():
    command = Command("error")
    assert command.start(2, "forward 2", action="raise")[0] == 1
    command.says("RuntimeError: cannot read the data: Connection reset by peer")
    command = Command(
        "diverged", max_steps=8, rate=1e30, **{"max_grad_norm": 0} if IS_TRAINER else {}
    )
    command.interrupt(1, "forward 6", action="raise")
    command.says("its weights have NaN, so the checkpoint before stays")
    command.finish(1).says("continues after step 1\n")


def children_of_a_waiting_parent_have_time_to_save():
    command = Command("children", devices=2, strategy="ddp_fork")
    assert command.start(1, "forward 2", action="stop") == [TERMINATED], command.output()
    command.says("saved step 2 after")


def processes_that_train_alone_share_no_checkpoint():
    command = Command("alone-2", devices=1, max_steps=2).finish(2)
    command.says("--recover has no effect: each of 2 processes trains alone")
    assert not list((command.folder / "checkpoints").iterdir())


def a_shell_that_would_end_first_is_named():
    for name, script, warnings in [("shell", "", 1), ("trap", "trap 'exit 143' TERM;", 0)]:
        folder, pipe = Command(name).folder, subprocess.PIPE
        words = ["sh", "-c", f"{script} echo; read line"]
        with subprocess.Popen(words, stdin=pipe, stdout=pipe, preexec_fn=os.setpgrp) as shell:  # noqa: PLW1509
            shell.stdout.readline()

            def run(folder=folder, shell=shell):
                os.setpgid(0, shell.pid)
                programs.lightning(programs.Log(folder, {}), max_steps=1)

            variables = {"CLUSTER_CHECKPOINT_DIR": folder / "checkpoints"}
            assert os.waitpid(fork(folder, variables, run), 0)[1] == 0
        assert (folder / "output.txt").read_text().count("the shell ends first") == warnings


def streams_continue_with_a_warning():
    command = Command("stream", stream=True, max_steps=30)
    for place in ("forward 5", "forward 12", "forward 15"):
        command.interrupt(1, place, action="stop")
    command.ends_as_undisturbed(1)
    command.says("skips the first 3 batches of `Stream`, but cannot check their order")


def the_loss_of_all_returns_to_the_newest_checkpoint():
    command = Command("own", own=True)
    command.interrupt(2, "forward 9", action="stop", signal_of_end=signal.SIGKILL)
    command.interrupt(2, "forward 14", 1)
    command.ends_as_undisturbed(2, repeated=[9])
    command.says("continues after step 8, from ")
    command.says("continues after step 14\n")
    command = Command("periodic")
    command.variables["COHORT_RECOVER_SECONDS"] = 0
    command.interrupt(1, "forward 7")
    command.ends_as_undisturbed(1)


def early_stopping_keeps_its_count():
    best = {"metric_for_best_model": "loss"} if IS_TRAINER else {}
    command = Command("early", patience=1, **best)
    for place in ("forward 14", "evaluation 24"):
        command.interrupt(1, place, action="stop")
    command.interrupt(1, "end")
    command.ends_as_undisturbed(1)
    assert max(programs.results(command.folder)[0]) == 24


def a_loader_without_a_seed_gives_every_sample_once():
    command = Command("unseeded", seeded=False)
    for place in ("forward 5", "forward 15"):
        command.interrupt(1, place, action="stop")
    steps = programs.results(command.finish(1).folder)[0]
    for first in (1, 13, 25):
        samples = [sample for step in range(first, first + 12) for sample in steps[step]]
        assert sorted(samples) == list(range(programs.SAMPLES)), steps


def a_sharded_state_is_saved_periodically():
    command = Command("sharded", sharded=True)
    command.variables["COHORT_RECOVER_SECONDS"] = 0
    command.interrupt(2, "forward 8", 0)
    command.ends_as_undisturbed(2)
    command.says("no process can save alone")


CASES = [
    kills_in_steps_and_evaluations,
    one_process_keeps_buffers_and_random_numbers,
    other_sizes_keep_the_global_batch_or_are_refused,
    a_call_continues_only_its_own_checkpoint,
    errors_of_the_program_stay_its_own,
    streams_continue_with_a_warning,
    the_loss_of_all_returns_to_the_newest_checkpoint,
    early_stopping_keeps_its_count,
]
if not IS_TRAINER:
    CASES += [
        a_loader_without_a_seed_gives_every_sample_once,
        a_sharded_state_is_saved_periodically,
        children_of_a_waiting_parent_have_time_to_save,
        processes_that_train_alone_share_no_checkpoint,
        a_shell_that_would_end_first_is_named,
    ]

if __name__ == "__main__":
    # Otherwise each collection in a child would visit, and so copy, all that was imported.
    gc.freeze()
    for case in CASES:
        if case.__name__.startswith(tuple(sys.argv[3:]) or ""):
            case()
            print(f"passed: {case.__name__}", flush=True)
