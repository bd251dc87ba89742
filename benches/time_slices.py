#!/usr/bin/env python3
"""The GPT of train.py on a noisy machine: Cohort and PyTorch take turns every 0.2 s, so both meet the same noise.

Usage: benches/time_slices.py CLUSTER PYTORCH_VENV [--ranks N] [--threads N] [--rounds N] [--seconds N]
The program that waits is stopped by a signal. A rate counts only the time in which its program could run.
"""

import argparse
import contextlib
import json
import os
import select
import signal
import statistics
import subprocess
import sys
import tempfile
import time

from train import HERE, gpt_job, text_file

SLICE, WARMUP, BATCH, TOKENS, ENDLESS = 0.2, 3, 8, 128, 100_000


def family(process):
    children = subprocess.run(["pgrep", "-P", str(process)], capture_output=True).stdout.split()
    return [process, *(member for child in children for member in family(int(child)))]


class Program:
    """Prints a line of JSON after each step. `clock` and the `ends` of steps are in seconds of its own turns."""

    def __init__(self, *command):
        self.process = subprocess.Popen(map(str, command), stdout=subprocess.PIPE, bufsize=0)
        self.members, self.clock, self.ends = [], 0.0, []

    def send(self, number):
        for member in self.members:
            with contextlib.suppress(ProcessLookupError):
                os.kill(member, number)

    def take_turn(self):
        begin = time.monotonic()
        self.send(signal.SIGCONT)
        while select.select([self.process.stdout], [], [], max(0, begin + SLICE - time.monotonic()))[0]:
            line = self.process.stdout.readline() or sys.exit("a program has ended early; see its errors above")
            if line.startswith(b"{") and json.loads(line).get("event") == "step":
                self.ends.append(self.clock + time.monotonic() - begin)
        self.send(signal.SIGSTOP)
        self.clock += time.monotonic() - begin

    def steps_at(self, clock):
        """Finished steps, and the share of the next one."""
        done = sum(end <= clock for end in self.ends)
        return done + (clock - self.ends[done - 1]) / (self.ends[done] - self.ends[done - 1])

    def close(self):
        self.members = family(self.process.pid)
        self.send(signal.SIGKILL)
        self.process.wait()


def measure(programs, rounds, seconds):
    """Steps per second of each program in each round."""
    def until(condition):
        while not all(map(condition, programs)):
            for program in programs:
                program.take_turn()

    until(lambda program: program.ends)
    for program in programs:
        program.members = family(program.process.pid)
    warm = {program: len(program.ends) + WARMUP for program in programs}
    until(lambda program: len(program.ends) >= warm[program])
    edges = {program: [program.clock + i * seconds for i in range(rounds + 1)] for program in programs}
    for i in range(rounds):
        until(lambda program: program.ends[-1] > edges[program][i + 1])
        if any(set(program.members) != set(family(program.process.pid)) for program in programs):
            sys.exit("a program has replaced a process, which then ran out of turn; try again")
        yield [(program.steps_at(at[i + 1]) - program.steps_at(at[i])) / seconds for program, at in edges.items()]


def main():
    parser = argparse.ArgumentParser()
    parser.add_argument("binary")
    parser.add_argument("venv")
    for name, default in [("ranks", 2), ("threads", 1), ("rounds", 5), ("seconds", 20)]:
        parser.add_argument(f"--{name}", type=int, default=default)
    args = parser.parse_args()
    os.environ["OMP_NUM_THREADS"] = str(args.threads)
    with tempfile.TemporaryDirectory(prefix="cohort-bench-") as folder, contextlib.ExitStack() as stack:
        text = text_file(folder)
        settings = [f"resources.ranks={args.ranks}", f"resources.threads_per_rank={args.threads}", f"batch.lanes={args.ranks}",
                    f"batch.global={BATCH * args.ranks}", f"stop.max_steps={ENDLESS}", "checkpoint.every_steps=0",
                    "evaluate.every_steps=0"]
        ours = [args.binary, "--dir", folder, "--json", "submit", "--local", gpt_job(folder, text), *(f"--set={s}" for s in settings)]
        theirs = [f"{args.venv}/bin/torchrun", "--standalone", f"--nproc-per-node={args.ranks}", f"{HERE}/peer_train.py", "gpt",
                  "--data", text, "--batch", BATCH, "--threads", args.threads, "--steps", ENDLESS, "--events"]
        programs = [stack.enter_context(contextlib.closing(Program(*command))) for command in (ours, theirs)]
        ratios, tokens = [], BATCH * TOKENS * args.ranks
        for a, b in measure(programs, args.rounds, args.seconds):
            ratios.append(a / b)
            print(f"Cohort {a * tokens:.0f}, PyTorch {b * tokens:.0f} tokens per second: {a / b:.3f}", flush=True)
    print(f"{args.ranks} × {args.threads}: **{statistics.median(ratios):.2f}** ({min(ratios):.2f}–{max(ratios):.2f})")


if __name__ == "__main__":
    os.environ.setdefault("COHORT_OFFLINE", "1")
    main()
