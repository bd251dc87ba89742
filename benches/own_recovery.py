"""Users' own PyTorch programs under Cohort, beside torchrun and torchft, in turns, in one run.

Usage: benches/own_recovery.py CLUSTER VENV stall|frameworks|goodput|cost [--only NAMES] [--rounds N]
All train the GPT of recovery.py. docs/benchmarks.md has the definitions.
VENV is the environment `pytorch` of `benches/all --install`; `frameworks` also needs accelerate.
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
from typing import IO

import results
from train import text_file
from watched import HERE, Begun, Recovery, Watched, count_warm, torchrun, watched

# The program in this folder, and the flags of `cluster run`. None stands for the peer's launcher.
WAYS: dict[str, tuple[str, list[str] | None]] = {
    "torchrun": ("peer_recovery.py", None),
    "cold": ("peer_recovery.py", ["--cold"]),
    "warm": ("peer_recovery.py", []),
    "run": ("peer_run.py", []),
    "spare": ("peer_run.py", ["--spares=1"]),
    "elastic": ("peer_run.py", []),
    "torchft": ("peer_torchft.py", None),
    "trainer-torchrun": ("peer_trainer.py", None),
    "trainer": ("peer_trainer.py", ["--recover"]),
    "lightning-torchrun": ("peer_lightning.py", None),
    "lightning": ("peer_lightning.py", ["--recover"]),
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
STALL_TARGETS = {"run": 10, "spare": 10}
GOODPUT_TARGETS = {"spare": 95}
CHECKPOINT_STEPS = 5
KILL_SECONDS = 15
# The end of a period, when all have recovered. It follows the drift of the machine's speed.
CALM_SECONDS = 6
TURN_SECONDS = 3


def command(args: argparse.Namespace, way: str, every: int = CHECKPOINT_STEPS) -> list[str]:
    script, flags = WAYS[way]
    words = [str(HERE / script), "--data", args.text, "--batch", str(args.batch)]
    if script in ("peer_run.py", "peer_torchft.py"):
        words += ["--ranks", str(args.ranks)]
    else:
        folder = "$CLUSTER_CHECKPOINT_DIR" if args.stored and flags is not None else "."
        words += ["--saved", f"{folder}/state", "--every", str(every)]
    python = f"{args.venv}/bin/python"
    if flags is None:
        return [python, *words] if way == "torchft" else [*torchrun(args.venv, args.ranks), *words]
    ranks = f"1..{args.ranks}" if way == "elastic" else args.ranks
    return [args.cluster, "run", "--local", f"--ranks={ranks}", *flags, "--", python, *words]


def start(program: Watched, args: argparse.Namespace, way: str, every: int) -> None:
    """Returns when the program trains, and Cohort has prepared a warm process."""
    words = command(args, way, every)
    program.launch(words)
    if way == "torchft":
        program.until("the lighthouse", lambda _: (program.folder / "lighthouse").exists())
        for replica in range(args.ranks):
            program.launch([*words, f"--replica={replica}"])
    program.steady(2)
    if WAYS[way][1] is not None:
        program.until("a warm process", lambda _: way == "cold" or count_warm(program.folder) > 0)
        # A spare starts from it.
        time.sleep(2)


def stall(args: argparse.Namespace, pairs: dict[str, str]) -> None:
    """`pairs` names the peer of each of our ways."""
    ways = [way for way in pairs if way in args.only]
    rounds: dict[str, list[list[Recovery]]] = defaultdict(list)
    for number in range(args.rounds):
        for way in dict.fromkeys(itertools.chain(*((pairs[way], way) for way in ways))):
            # A script that saves by itself is killed after its next checkpoint is complete.
            # By then, the next spare is ready, too.
            steps = CHECKPOINT_STEPS + 2
            faults = args.faults if way in pairs else args.peer_faults
            with watched(args.ranks) as program:
                start(program, args, way, CHECKPOINT_STEPS)
                found = program.recoveries(faults, steps, random.Random(number))
            rounds[way].append(found)
            print(way, *(f"{one.seconds:.2f}" for one in found), file=sys.stderr)

    for way in ways:
        sides = rounds[way], rounds[pairs[way]]
        ours, theirs = (
            [statistics.median(one.seconds for one in found) for found in side] for side in sides
        )
        faults = [list(itertools.chain(*side)) for side in sides]
        note = "/".join(str(max(one.steps_lost for one in side)) for side in faults)
        if WAYS[way][0] in ("peer_trainer.py", "peer_lightning.py"):
            repeated = (sum(one.samples_repeated for one in side) for side in faults)
            note += ", samples repeated: {}/{}".format(*repeated)
        target = STALL_TARGETS.get(way)
        results.ratio(TITLES[way], ours, theirs, "s", peer="torchrun", target=target, note=note)


def progress(rows: list[Begun], since: float, until: float) -> tuple[int, float]:
    """The steps and seconds between the first moments after these two at which a new step begins."""
    records: list[Begun] = []
    for row in rows:
        if not records or row.step > records[-1].step:
            records.append(row)
    first = next(row for row in records if row.time >= since)
    last = next(row for row in records if row.time >= until and row.step > first.step)
    return last.step - first.step, last.time - first.time


def disturbed(args: argparse.Namespace, way: str) -> list[tuple[float, float]]:
    """For each kill, the samples a second in the calm seconds around its period, and in the period."""
    with watched(args.ranks) as program:
        start(program, args, way, CHECKPOINT_STEPS)
        program.steady(3, since=time.time())
        # A period begins a second before its kill, so that it holds the interrupted step.
        starts = [time.time() + CALM_SECONDS]
        for fault in range(args.faults):
            time.sleep(max(0, starts[-1] + 1 - time.time()))
            _, struck = program.kill(fault % args.ranks)
            if way == "torchft":
                program.launch([*command(args, way), f"--replica={fault % args.ranks}"])
            program.steady(2, since=struck)
            starts.append(max(struck - 1 + KILL_SECONDS, time.time() + CALM_SECONDS))
            if starts[-1] > struck + KILL_SECONDS:
                print(f"{way}: this period takes {starts[-1] - starts[-2]:.0f} s", file=sys.stderr)
        time.sleep(max(0, starts[-1] - time.time()))
        rows = program.steady(3, since=starts[-1])
    samples = args.batch * (1 if way == "torchft" else args.ranks)

    def rate(*periods: tuple[float, float]) -> float:
        steps, seconds = zip(*(progress(rows, *period) for period in periods), strict=True)
        return float(samples * sum(steps) / sum(seconds))

    return [
        (rate((began - CALM_SECONDS, began), (ended - CALM_SECONDS, ended)), rate((began, ended)))
        for began, ended in itertools.pairwise(starts)
    ]


def goodput(args: argparse.Namespace) -> None:
    rates: dict[str, list[tuple[float, float]]] = defaultdict(list)
    for _, way in itertools.product(range(args.rounds), args.only):
        found = disturbed(args, way)
        rates[way] += found
        print(way, *(f"{during:.2f}/{calm:.2f}" for calm, during in found), file=sys.stderr)
    for way, found in rates.items():
        shares = [100 * killed / calm for calm, killed in found]
        note = f"{statistics.mean(killed for _, killed in found):.1f} samples/s"
        least = GOODPUT_TARGETS.get(way)
        results.figure(f"goodput of {TITLES[way]}", shares, "%", at_least=least, note=note)


def cost(args: argparse.Namespace) -> None:
    """Both programs stay alive and take short turns, because a machine's speed drifts by more than 2 %."""
    turns: dict[str, list[float]] = defaultdict(list)

    def pause(log: IO[str]) -> None:
        fcntl.flock(log, fcntl.LOCK_EX)
        # Its present step ends meanwhile.
        time.sleep(TURN_SECONDS / 3)

    with contextlib.ExitStack() as stack:
        programs = {}
        for way in ("torchrun", "run"):
            program = stack.enter_context(watched(args.ranks))
            programs[way] = program, stack.enter_context(open(program.folder / "begun"))
            start(program, args, way, every=10**9)
            pause(programs[way][1])
        for _, (way, (program, log)) in itertools.product(range(args.rounds), programs.items()):
            since = time.time()
            fcntl.flock(log, fcntl.LOCK_UN)
            time.sleep(TURN_SECONDS)
            rows = program.steady(4, since)
            pause(log)
            # In the first step, one rank may be ahead.
            begun = [row.time for row in rows if row.rank == 0 and row.time > since][1:]
            turns[way].append((begun[-1] - begun[0]) / (len(begun) - 1))
    name = "a step of `cohort.torch` without faults"
    results.ratio(name, turns["run"], turns["torchrun"], "s", peer="DDP", target=0.98)


# The ways, rounds, faults and batch of each benchmark.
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
    parser.add_argument("--only", type=lambda names: names.split(","), help=", ".join(WAYS))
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
            stall(args, dict.fromkeys(["cold", "warm", "run", "spare", "elastic"], "torchrun"))
        elif args.benchmark == "frameworks":
            stall(args, {way: f"{way}-torchrun" for way in ("trainer", "lightning")})
        elif args.benchmark == "goodput":
            goodput(args)
        else:
            cost(args)
    results.finish()


if __name__ == "__main__":
    main()
