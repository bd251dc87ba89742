"""Compares fault recovery of users' own PyTorch programs under Cohort, torchrun and torchft, alternating within one
run.

Usage: benches/speed/own_recovery.py CLUSTER VENV stall|frameworks|goodput|cost [--only NAMES] [--rounds N]

All variants train the GPT from recovery.py. docs/benchmarks.md defines the measurements. VENV is the `pytorch`
environment from `benches/all --install`; `frameworks` also needs accelerate.

The machine must be idle: under load, Linux favours torchrun's ranks, each of which has its own session.
"""

import argparse
import contextlib
import fcntl
import itertools
import os
import random
import statistics
import sys
import tempfile
import time
from collections import defaultdict
from pathlib import Path
from typing import IO

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import results
from train import text_file
from watched import (
    BENCHES_DIR,
    Recovery,
    StepStart,
    WatchedProgram,
    count_warm_processes,
    torchrun,
    watched,
)

# Each variant's script and its `cluster run` flags. None means that the baseline's own launcher is used.
# A warm process has imported the libraries in advance, which `--cold` disables. A spare is a standby process that
# is ready to replace a lost rank.
VARIANTS: dict[str, tuple[str, list[str] | None]] = {
    "torchrun": ("peer_recovery.py", None),
    "cold": ("peer_recovery.py", ["--cold"]),
    "warm": ("peer_recovery.py", []),
    "run": ("peers/peer_run.py", []),
    "spare": ("peers/peer_run.py", ["--spares=1"]),
    "elastic": ("peers/peer_run.py", []),
    "torchft": ("peers/peer_torchft.py", None),
    "trainer-torchrun": ("peers/peer_trainer.py", None),
    "trainer": ("peers/peer_trainer.py", ["--recover"]),
    "lightning-torchrun": ("peers/peer_lightning.py", None),
    "lightning": ("peers/peer_lightning.py", ["--recover"]),
}
TITLES = {
    "cold": "a script with DDP, `--cold`",
    "warm": "a script with DDP",
    "run": "`cohort.torch`",
    "spare": "`cohort.torch` with a spare",
    "elastic": "`cohort.torch`, elastic",
    "torchft": "torchft",
    "trainer": "Trainer with `--recover`",
    "lightning": "Lightning with `--recover`",
}
# The minimum ratio of torchrun's stall to Cohort's.
STALL_TARGETS = {"run": 10, "spare": 10}
# The minimum throughput with kills, as a percentage of the undisturbed throughput.
GOODPUT_TARGETS = {"spare": 95}
CHECKPOINT_STEPS = 5
KILL_INTERVAL_SECONDS = 15
# The last seconds between two kills, when all ranks have recovered. The undisturbed rate is measured there, right
# next to each kill, so that drift in the machine's speed cancels out.
STEADY_SECONDS = 6
TURN_SECONDS = 3


def build_command(
    args: argparse.Namespace, variant: str, every: int = CHECKPOINT_STEPS
) -> list[str]:
    script, flags = VARIANTS[variant]
    arguments = [str(BENCHES_DIR / script), "--data", args.text, "--batch", str(args.batch)]
    if script in ("peers/peer_run.py", "peers/peer_torchft.py"):
        arguments += ["--ranks", str(args.ranks)]
    else:
        folder = "$CLUSTER_CHECKPOINT_DIR" if args.stored and flags is not None else "."
        arguments += ["--saved", f"{folder}/state", "--every", str(every)]

    python = f"{args.venv}/bin/python"
    if flags is None:
        return (
            [python, *arguments]
            if variant == "torchft"
            else [*torchrun(args.venv, args.ranks), *arguments]
        )
    ranks = f"1..{args.ranks}" if variant == "elastic" else args.ranks
    return [args.cluster, "run", "--local", f"--ranks={ranks}", *flags, "--", python, *arguments]


def start_training(
    program: WatchedProgram, args: argparse.Namespace, variant: str, every: int
) -> None:
    """Launches a variant, and waits until it is training and Cohort has prepared a warm process."""
    arguments = build_command(args, variant, every)
    program.launch(arguments)
    if variant == "torchft":
        program.until("the lighthouse", lambda _: (program.folder / "lighthouse").exists())
        for replica in range(args.ranks):
            program.launch([*arguments, f"--replica={replica}"])

    program.wait_until_steady(2)
    if VARIANTS[variant][1] is not None:
        program.until(
            "a warm process",
            lambda _: variant == "cold" or count_warm_processes(program.folder) > 0,
        )
        # Give a spare time to start from the warm process.
        time.sleep(2)


def measure_stall(args: argparse.Namespace, baselines: dict[str, str]) -> None:
    """Measures how long training stalls after a kill. `baselines` maps each Cohort variant to its baseline."""
    variants = [variant for variant in baselines if variant in args.only]
    rounds: dict[str, list[list[Recovery]]] = defaultdict(list)
    for number in range(args.rounds):
        for variant in dict.fromkeys(
            itertools.chain(*((baselines[variant], variant) for variant in variants))
        ):
            # A script that saves by itself is killed after its next checkpoint is complete.
            # By then, the next spare is ready, too.
            steps = CHECKPOINT_STEPS + 2
            faults = args.faults if variant in baselines else args.peer_faults
            with watched(args.ranks) as program:
                start_training(program, args, variant, CHECKPOINT_STEPS)
                recoveries = program.recoveries(faults, steps, random.Random(number))
            rounds[variant].append(recoveries)
            print(variant, *(f"{recovery.seconds:.2f}" for recovery in recoveries), file=sys.stderr)

    for variant in variants:
        sides = rounds[variant], rounds[baselines[variant]]
        cohort_seconds, baseline_seconds = (
            [
                statistics.median(recovery.seconds for recovery in round_recoveries)
                for round_recoveries in side
            ]
            for side in sides
        )

        faults = [list(itertools.chain(*side)) for side in sides]
        note = "/".join(str(max(recovery.steps_lost for recovery in side)) for side in faults)
        if VARIANTS[variant][0] in ("peers/peer_trainer.py", "peers/peer_lightning.py"):
            repeated_samples = (
                sum(recovery.samples_repeated for recovery in side) for side in faults
            )
            note += ", samples repeated: {}/{}".format(*repeated_samples)
        target = STALL_TARGETS.get(variant)
        results.ratio(
            TITLES[variant],
            cohort_seconds,
            baseline_seconds,
            "s",
            peer="torchrun",
            target=target,
            note=note,
        )


def measure_progress(rows: list[StepStart], since: float, until: float) -> tuple[int, float]:
    """Returns the steps and seconds between the first new step after `since` and the first after `until`."""
    new_steps: list[StepStart] = []
    for row in rows:
        if not new_steps or row.step > new_steps[-1].step:
            new_steps.append(row)

    first = next(row for row in new_steps if row.time >= since)
    last = next(row for row in new_steps if row.time >= until and row.step > first.step)
    return last.step - first.step, last.time - first.time


def measure_rates_with_kills(args: argparse.Namespace, variant: str) -> list[tuple[float, float]]:
    """Returns, for each kill, the samples per second in the adjacent steady intervals and over the kill's whole
    period.
    """
    with watched(args.ranks) as program:
        start_training(program, args, variant, CHECKPOINT_STEPS)
        program.wait_until_steady(3, since=time.time())

        # A period starts one second before its kill, so that it includes the interrupted step.
        period_starts = [time.time() + STEADY_SECONDS]
        for fault in range(args.faults):
            time.sleep(max(0, period_starts[-1] + 1 - time.time()))
            _, killed_at = program.kill(fault % args.ranks)
            if variant == "torchft":
                program.launch([*build_command(args, variant), f"--replica={fault % args.ranks}"])
            program.wait_until_steady(2, since=killed_at)
            period_starts.append(
                max(killed_at - 1 + KILL_INTERVAL_SECONDS, time.time() + STEADY_SECONDS)
            )
            if period_starts[-1] > killed_at + KILL_INTERVAL_SECONDS:
                print(
                    f"{variant}: this period takes {period_starts[-1] - period_starts[-2]:.0f} s",
                    file=sys.stderr,
                )

        time.sleep(max(0, period_starts[-1] - time.time()))
        step_starts = program.wait_until_steady(3, since=period_starts[-1])
    samples_per_step = args.batch * (1 if variant == "torchft" else args.ranks)

    def rate(*periods: tuple[float, float]) -> float:
        steps, seconds = zip(
            *(measure_progress(step_starts, *period) for period in periods), strict=True
        )
        return float(samples_per_step * sum(steps) / sum(seconds))

    return [
        (
            rate(
                (period_start - STEADY_SECONDS, period_start),
                (period_end - STEADY_SECONDS, period_end),
            ),
            rate((period_start, period_end)),
        )
        for period_start, period_end in itertools.pairwise(period_starts)
    ]


def measure_goodput(args: argparse.Namespace) -> None:
    rates: dict[str, list[tuple[float, float]]] = defaultdict(list)
    for _, variant in itertools.product(range(args.rounds), args.only):
        rate_pairs = measure_rates_with_kills(args, variant)
        rates[variant] += rate_pairs
        print(
            variant,
            *(f"{faulty_rate:.2f}/{steady_rate:.2f}" for steady_rate, faulty_rate in rate_pairs),
            file=sys.stderr,
        )

    for variant, rate_pairs in rates.items():
        percentages = [100 * faulty_rate / steady_rate for steady_rate, faulty_rate in rate_pairs]
        note = f"{statistics.mean(faulty_rate for _, faulty_rate in rate_pairs):.1f} samples/s"
        target = GOODPUT_TARGETS.get(variant)
        results.figure(
            f"goodput of {TITLES[variant]}", percentages, "%", at_least=target, note=note
        )


def measure_overhead(args: argparse.Namespace) -> None:
    """Compares step times without faults. Both programs stay alive and take short turns, because a machine's speed
    drifts by more than 2 %.
    """
    step_seconds: dict[str, list[float]] = defaultdict(list)

    def pause(log: IO[str]) -> None:
        # The program locks its step log before each step, so holding the lock pauses it.
        fcntl.flock(log, fcntl.LOCK_EX)
        # Let the current step finish.
        time.sleep(TURN_SECONDS / 3)

    with contextlib.ExitStack() as stack:
        programs = {}
        for variant in ("torchrun", "run"):
            program = stack.enter_context(watched(args.ranks))
            programs[variant] = program, stack.enter_context(open(program.folder / "begun"))
            start_training(program, args, variant, every=10**9)
            pause(programs[variant][1])

        for _, (variant, (program, log)) in itertools.product(range(args.rounds), programs.items()):
            since = time.time()
            fcntl.flock(log, fcntl.LOCK_UN)
            time.sleep(TURN_SECONDS)
            step_starts = program.wait_until_steady(4, since)
            pause(log)
            # In the first step, one rank may be ahead.
            step_start_times = [
                row.time for row in step_starts if row.rank == 0 and row.time > since
            ][1:]
            step_seconds[variant].append(
                (step_start_times[-1] - step_start_times[0]) / (len(step_start_times) - 1)
            )

    name = "a step of `cohort.torch` without faults"
    results.ratio(name, step_seconds["run"], step_seconds["torchrun"], "s", peer="DDP", target=0.98)


# Each benchmark's default variants, rounds, faults and batch size.
DEFAULTS = {
    "stall": ("warm,run,spare,elastic", 2, 3, 1),
    "frameworks": ("trainer,lightning", 2, 2, 1),
    "goodput": ("run,spare,torchft", 1, 7, 3),
    "cost": ("run", 30, 0, 2),
}


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("cluster", type=os.path.abspath)
    parser.add_argument("venv", type=os.path.abspath)
    parser.add_argument("benchmark", choices=DEFAULTS)
    parser.add_argument("--only", type=lambda names: names.split(","), help=", ".join(VARIANTS))
    parser.add_argument("--rounds", type=int)
    parser.add_argument("--faults", type=int, help="in each round")
    parser.add_argument("--peer-faults", type=int, default=2, help="of torchrun in each round")
    parser.add_argument("--ranks", type=int, default=2)
    parser.add_argument("--batch", type=int, help="samples per process and step")
    parser.add_argument("--stored", action="store_true", help="save to CLUSTER_CHECKPOINT_DIR")

    only, rounds, faults, batch = DEFAULTS[parser.parse_args().benchmark]
    parser.set_defaults(only=only, rounds=rounds, faults=faults, batch=batch)
    args = parser.parse_args()

    with tempfile.TemporaryDirectory() as folder:
        args.text = text_file(folder)
        if args.benchmark == "stall":
            measure_stall(
                args, dict.fromkeys(["cold", "warm", "run", "spare", "elastic"], "torchrun")
            )
        elif args.benchmark == "frameworks":
            measure_stall(
                args, {variant: f"{variant}-torchrun" for variant in ("trainer", "lightning")}
            )
        elif args.benchmark == "goodput":
            measure_goodput(args)
        else:
            measure_overhead(args)
    results.finish()


if __name__ == "__main__":
    main()
