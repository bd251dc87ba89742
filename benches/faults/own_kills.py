"""Kills ranks and workers of a `cohort.torch` program at random moments, also during recoveries.

Usage: benches/faults/own_kills.py CLUSTER VENV [--kills 100] [--seed 1] [--spares N] [--groups]
The program, peer_ledger.py, runs on 1 to 4 ranks of three workers. Fails unless each epoch has used every
sample once, and the weights are those of an undisturbed run without a cluster. Needs boto3.

With `--groups`, it runs as two replica groups of two FSDP2 ranks, one of which spans two workers. The undisturbed
run is not sharded.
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

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from harness.cluster import wait_until
from harness.replicated import ReplicatedCluster
from watched import BENCHES_DIR, ENVIRONMENT, count_warm_processes, signal_if_in_folder

# Maps each worker's key in `ReplicatedCluster.processes` to the coordinator whose config it uses, and its slot count.
WORKERS = {-1: (1, 1), -2: (2, 1), -3: (3, 2)}
FAULT_WEIGHTS = {
    "a rank": 40,
    "rank 0": 25,
    "the newest process": 15,
    "all ranks": 5,
    "a worker": 15,
}
# The largest allowed difference between a weight and its value in the undisturbed run.
TOLERANCE = 1e-5
MAX_RANKS = 4
GROUP_SIZE = 2


class ProgramMonitor:
    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.all_events: list[dict[str, Any]] = []
        self.offset = 0
        folder.mkdir()
        (folder / "events").touch()

    def events(self, kind: str) -> list[dict[str, Any]]:
        with open(self.folder / "events", "rb") as file:
            file.seek(self.offset)
            *lines, partial_line = file.read().split(b"\n")
            self.offset = file.tell() - len(partial_line)
        self.all_events += map(json.loads, lines)
        return [event for event in self.all_events if event["event"] == kind]

    def alive(self) -> list[int]:
        started_pids = [event["pid"] for event in self.events("started")]
        # Signal 0 only checks that the process exists.
        return [pid for pid in started_pids if signal_if_in_folder(pid, 0, self.folder)]

    def has_stepped(self, since: float, min_ranks: int) -> bool:
        last_steps = self.events("step")[-1:]
        return any(event["time"] > since and event["ranks"] >= min_ranks for event in last_steps)

    def choose_victims(self, fault: str, rng: random.Random) -> list[int]:
        live_pids = self.alive()
        if fault == "rank 0":
            rank_zero_pids = [event["pid"] for event in self.events("step") if event["rank"] == 0]
            return [pid for pid in rank_zero_pids[-1:] if pid in live_pids]
        if fault == "a rank":
            return rng.sample(live_pids, min(1, len(live_pids)))
        return live_pids if fault == "all ranks" else live_pids[-1:]


def start_worker(cluster: ReplicatedCluster, key: int, spares: int) -> None:
    node, slots = WORKERS[key]
    options = ["--name", f"w{node}", "--slots", str(slots + (spares if node == 1 else 0))]
    cluster.start(key, node, "worker", *options)


def inject_faults(
    cluster: ReplicatedCluster,
    program: ProgramMonitor,
    run_process: subprocess.Popen[bytes],
    args: argparse.Namespace,
) -> collections.Counter[str]:
    rng = random.Random(args.seed)
    fault_counts: collections.Counter[str] = collections.Counter()
    # Maps each stopped worker to the kill count at which it restarts.
    stopped_workers: dict[int, int] = {}
    last_kill_at = 0.0
    kills = 0
    # A warm process has imported the program's libraries in advance, to speed up restarts.
    wait_until("warm processes", lambda: count_warm_processes(program.folder) == len(WORKERS))

    def has_recovered() -> bool:
        assert run_process.poll() is None, "the command has ended"
        # Without waiting for both groups, most kills would hit the only one, and test just checkpoints.
        return program.has_stepped(last_kill_at + 0.1, MAX_RANKS if args.groups else 1)

    while kills < args.kills:
        # About 30 % of the kills do not wait for the previous recovery.
        if kills and rng.random() < 0.3:
            time.sleep(rng.uniform(0, 0.6))
        else:
            wait_until("a step", has_recovered)
            time.sleep(rng.uniform(0, 0.5 if args.groups else 2.5))

        is_recovering = not has_recovered()
        [fault] = rng.choices(list(FAULT_WEIGHTS), list(FAULT_WEIGHTS.values()))
        if fault == "a worker":
            running_workers = [key for key in WORKERS if key not in stopped_workers]
            if len(running_workers) == 1:
                continue
            key = rng.choice(running_workers)
            cluster.kill(key)
            stopped_workers[key] = kills if args.groups else kills + rng.randint(1, 6)
        elif not [
            pid
            for pid in program.choose_victims(fault, rng)
            if signal_if_in_folder(pid, signal.SIGKILL, program.folder)
        ]:
            continue

        last_kill_at = time.time()
        kills = kills + 1
        fault_counts.update([fault, *["during a recovery"] * is_recovering])
        print(f"{time.strftime('%X')} kill {kills}: {fault}", file=sys.stderr)

        for key in [
            key for key, restart_after in stopped_workers.items() if restart_after <= kills
        ]:
            start_worker(cluster, key, args.spares)
            del stopped_workers[key]

    wait_until("a step", has_recovered)
    return fault_counts


def run_benchmark(cluster: ReplicatedCluster, args: argparse.Namespace) -> bool:
    wait_until("a leader", cluster.leader)
    for key in WORKERS:
        start_worker(cluster, key, args.spares)

    script = [f"{args.venv}/bin/python", str(BENCHES_DIR / "peers/peer_ledger.py")]
    killed_run = ProgramMonitor(cluster.folder / "killed")
    reference_run = ProgramMonitor(cluster.folder / "alone")
    command = [
        cluster.program,
        "--config",
        "../1.toml",
        "--dir",
        "../client",
        "run",
        "--name=killed",
    ]
    min_ranks = GROUP_SIZE if args.groups else 1
    group_flags = [f"--group-size={GROUP_SIZE}"] if args.groups else []
    command += ["--shared-folder", f"--ranks={min_ranks}..{MAX_RANKS}", f"--spares={args.spares}"]
    command += [*group_flags, "--", *script, *group_flags]

    started_at = time.monotonic()
    with open(cluster.folder / "run.log", "wb") as log:
        run_process = subprocess.Popen(
            [*command, "--pause=0.005"], cwd=killed_run.folder, stdout=log, stderr=log
        )
    try:
        fault_counts = inject_faults(cluster, killed_run, run_process, args)
        (killed_run.folder / "stop").touch()
        assert run_process.wait(300) == 0, "the command has failed"
    finally:
        run_process.kill()
    print(f"{args.kills} kills in {time.monotonic() - started_at:.0f} s: {dict(fault_counts)}")

    steps = killed_run.events("ended")[0]["steps"]
    # Without a cluster, the package comes from this checkout.
    environment = os.environ | {"PYTHONPATH": str(BENCHES_DIR.parent / "python")}
    subprocess.run(
        [*script, f"--steps={steps}"], cwd=reference_run.folder, env=environment, check=True
    )

    [expected] = reference_run.events("ended")
    max_weight_difference = max(
        abs(weight - expected_weight)
        for final_event in killed_run.events("ended")
        for weight, expected_weight in zip(final_event["weights"], expected["weights"], strict=True)
    )

    epochs = killed_run.events("epoch")
    # After n epochs, every sample must have been used n times.
    wrong_epochs = [event for event in epochs if event["counts"] != [event["epoch"]]]
    checked_epochs, expected_epochs = (
        {event["epoch"] for event in program.events("epoch")}
        for program in (killed_run, reference_run)
    )
    steps_by_world_size = collections.Counter(
        event["ranks"] for event in killed_run.events("step") if event["rank"] == 0
    )

    print(
        f"{steps} steps; logged steps by number of ranks: {dict(sorted(steps_by_world_size.items()))}"
    )
    print(
        f"{len(checked_epochs)} of {len(expected_epochs)} epochs checked, wrong counts of samples: {len(wrong_epochs)}"
    )
    print(f"largest difference from the undisturbed weights: {max_weight_difference:.2g}")
    return (
        not wrong_epochs
        and checked_epochs == expected_epochs
        and max_weight_difference <= TOLERANCE
    )


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("cluster", type=os.path.abspath)
    parser.add_argument("venv", type=os.path.abspath)
    parser.add_argument("--kills", type=int, help="100 by default, or 50 with --groups")
    parser.add_argument("--groups", action="store_true", help="use 2x2 sharded ranks")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--spares", type=int, default=0)
    parser.add_argument("--keep", type=Path, help="a new folder for the logs, which stays")
    args = parser.parse_args()
    if args.kills is None:
        args.kills = 50 if args.groups else 100

    os.environ.update(ENVIRONMENT)
    with tempfile.TemporaryDirectory(prefix="cohort-own-kills.") as temp_dir:
        folder = (args.keep or Path(temp_dir)).resolve()
        folder.mkdir(exist_ok=True)
        with ReplicatedCluster(args.cluster, folder, has_worker=False) as cluster:
            passed = run_benchmark(cluster, args)
    sys.exit(0 if passed else 1)


if __name__ == "__main__":
    main()
