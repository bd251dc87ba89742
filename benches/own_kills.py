"""Kills ranks and workers of a `cohort.torch` program at random moments, also during recoveries.

Usage: benches/own_kills.py CLUSTER VENV [--kills 100] [--seed 1] [--spares N]
The program, peer_ledger.py, runs on 1 to 4 ranks of three workers. Fails unless each epoch has used every
sample once, and the weights are those of an undisturbed run without a cluster. Needs boto3.
"""

import argparse
import collections
import json
import os
import random
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

from leader_kills import Cluster, until
from watched import ENVIRONMENT, HERE, count_warm, send

# By the key of its process in `Cluster`: the coordinator whose configuration it uses, and its slots.
WORKERS = {-1: (1, 1), -2: (2, 1), -3: (3, 2)}
FAULTS = {"a rank": 40, "rank 0": 25, "the newest process": 15, "all ranks": 5, "a worker": 15}
TOLERANCE = 1e-5


class Program:
    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.all: list[dict[str, Any]] = []
        self.offset = 0
        folder.mkdir()
        (folder / "events").touch()

    def events(self, kind: str) -> list[dict[str, Any]]:
        with open(self.folder / "events", "rb") as file:
            file.seek(self.offset)
            *lines, rest = file.read().split(b"\n")
            self.offset = file.tell() - len(rest)
        self.all += map(json.loads, lines)
        return [event for event in self.all if event["event"] == kind]

    def alive(self) -> list[int]:
        started = [event["pid"] for event in self.events("started")]
        return [pid for pid in started if send(pid, 0, self.folder)]

    def has_stepped(self, since: float) -> bool:
        return any(event["time"] > since for event in self.events("step")[-1:])

    def victims(self, fault: str, rng: random.Random) -> list[int]:
        alive = self.alive()
        if fault == "rank 0":
            first = [event["pid"] for event in self.events("step") if event["rank"] == 0]
            return [pid for pid in first[-1:] if pid in alive]
        if fault == "a rank":
            return rng.sample(alive, min(1, len(alive)))
        return alive if fault == "all ranks" else alive[-1:]


def start_worker(cluster: Cluster, key: int, spares: int) -> None:
    node, slots = WORKERS[key]
    options = ["--name", f"w{node}", "--slots", str(slots + (spares if node == 1 else 0))]
    cluster.processes[key] = cluster.start(node, "worker", *options)


def disturb(
    cluster: Cluster, program: Program, run: subprocess.Popen[bytes], args: argparse.Namespace
) -> collections.Counter[str]:
    rng = random.Random(args.seed)
    done: collections.Counter[str] = collections.Counter()
    # The workers that are down, and after how many kills each returns.
    down: dict[int, int] = {}
    struck, kills = 0.0, 0
    until("warm processes", lambda: count_warm(program.folder) == len(WORKERS))

    def has_recovered() -> bool:
        assert run.poll() is None, "the command has ended"
        return program.has_stepped(struck + 0.1)

    while kills < args.kills:
        if kills and rng.random() < 0.3:
            time.sleep(rng.uniform(0, 0.6))
        else:
            until("a step", has_recovered)
            time.sleep(rng.uniform(0, 2.5))
        is_recovering = not has_recovered()
        [fault] = rng.choices(list(FAULTS), list(FAULTS.values()))
        if fault == "a worker":
            up = [key for key in WORKERS if key not in down]
            if len(up) == 1:
                continue
            key = rng.choice(up)
            cluster.processes[key].kill()
            cluster.processes[key].wait()
            down[key] = kills + rng.randint(1, 6)
        elif not [
            p for p in program.victims(fault, rng) if send(p, signal.SIGKILL, program.folder)
        ]:
            continue
        struck, kills = time.time(), kills + 1
        done.update([fault, *["during a recovery"] * is_recovering])
        print(f"{time.strftime('%X')} kill {kills}: {fault}", file=sys.stderr)
        for key in [key for key, due in down.items() if due <= kills]:
            start_worker(cluster, key, args.spares)
            del down[key]
    until("a step", has_recovered)
    return done


def measure(cluster: Cluster, args: argparse.Namespace) -> bool:
    until("a leader", cluster.leader)
    cluster.processes[0].terminate()
    cluster.processes[0].wait()
    for key in WORKERS:
        start_worker(cluster, key, args.spares)
    script = [f"{args.venv}/bin/python", str(HERE / "peer_ledger.py")]
    killed, alone = Program(cluster.folder / "killed"), Program(cluster.folder / "alone")
    words = [cluster.program, "--config", "../1.toml", "--dir", "../client", "run", "--name=killed"]
    words += ["--shared-folder", "--ranks=1..4", f"--spares={args.spares}", "--", *script]
    began = time.monotonic()
    with open(cluster.folder / "run.log", "wb") as log:
        run = subprocess.Popen([*words, "--pause=0.005"], cwd=killed.folder, stdout=log, stderr=log)
    try:
        done = disturb(cluster, killed, run, args)
        (killed.folder / "stop").touch()
        assert run.wait(300) == 0, "the command has failed"
    finally:
        run.kill()
    print(f"{args.kills} kills in {time.monotonic() - began:.0f} s: {dict(done)}")

    steps = killed.events("ended")[0]["steps"]
    # Without a cluster, the package comes from this checkout.
    variables = os.environ | {"PYTHONPATH": str(HERE.parent / "python")}
    subprocess.run([*script, f"--steps={steps}"], cwd=alone.folder, env=variables, check=True)
    [expected] = alone.events("ended")
    distance = max(
        abs(one - other)
        for ended in killed.events("ended")
        for one, other in zip(ended["weights"], expected["weights"], strict=True)
    )
    epochs = killed.events("epoch")
    wrong = [event for event in epochs if event["counts"] != [event["epoch"]]]
    numbers, wanted = ({e["epoch"] for e in one.events("epoch")} for one in (killed, alone))
    sizes = collections.Counter(e["ranks"] for e in killed.events("step") if e["rank"] == 0)
    print(f"{steps} steps; logged steps by number of ranks: {dict(sorted(sizes.items()))}")
    print(f"{len(numbers)} of {len(wanted)} epochs checked, wrong counts of samples: {len(wrong)}")
    print(f"largest difference from the undisturbed weights: {distance:.2g}")
    return not wrong and numbers == wanted and distance <= TOLERANCE


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("cluster", type=os.path.abspath)
    parser.add_argument("venv", type=os.path.abspath)
    parser.add_argument("--kills", type=int, default=100)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--spares", type=int, default=0)
    parser.add_argument("--keep", type=Path, help="a new folder for the logs, which stays")
    args = parser.parse_args()
    os.environ.update(ENVIRONMENT)
    with tempfile.TemporaryDirectory(prefix="cohort-own-kills.") as temporary:
        folder = (args.keep or Path(temporary)).resolve()
        folder.mkdir(exist_ok=True)
        cluster = Cluster(args.cluster, folder)
        try:
            is_right = measure(cluster, args)
        except BaseException:
            for log in folder.glob("run.log"):
                print(*log.read_text().splitlines()[-40:], sep="\n", file=sys.stderr)
            raise
        finally:
            # The workers first, while a leader can hear of the end of their tasks.
            for _, process in sorted(cluster.processes.items()):
                process.terminate()
                process.wait()
    sys.exit(0 if is_right else 1)


if __name__ == "__main__":
    main()
