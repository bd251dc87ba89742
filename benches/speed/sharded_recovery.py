"""Compares a sharded GPT under Cohort and under torchrun with DCP, alternating within one run.

Usage: benches/speed/sharded_recovery.py CLUSTER VENV notice|kill|cost [--groups] [--rounds N]

Cohort trains on two hosts, and has a spare on a third. By default, each host has one FSDP2 rank, which saves its
shard to memory. With `--groups`, each has a replica group of two ranks, and torchrun uses HSDP on a 2x2 mesh.

`notice` sends SIGTERM to a worker. `kill` kills a worker with all its processes; unlike a power cut, this closes
their connections. `cost` injects no faults. VENV is the `pytorch` environment. The machine must be idle.

torchrun gets its best case: one agent survives the fault and restarts the ranks at once, without waiting for a host.
DCP caches its plans, and uses a local folder without fsync. In `cost`, it saves nothing unless `--peer-saves` is
given. Its script has no SIGTERM handler, so a notice takes it back to its last periodic checkpoint.
Neither side encrypts its traffic; with TLS, copying shards costs more.
"""

import argparse
import contextlib
import fcntl
import os
import random
import signal
import socket
import statistics
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import results
from harness.hosts import HostCluster, cpu_seconds, kill_all
from train import text_file
from watched import (
    BENCHES_DIR,
    ENVIRONMENT,
    TIMEOUT_SECONDS,
    StepStart,
    WatchedProgram,
    analyze_recovery,
    count_warm_processes,
    torchrun,
    watched,
)

TRAINING_HOSTS = 2
MAX_OVERHEAD_PERCENT = 3
# A paused job counts as idle once it uses less than this share of a core.
IDLE_CPU_SHARE = 0.15


class Layout(NamedTuple):
    title: str
    # The training loop in peer_sharded.py.
    loop: str
    ranks_per_host: int
    flags: list[str]
    # The targets for a killed host.
    min_speedup: int
    max_steps_lost: int


SNAPSHOTS = Layout("shards in memory", "snapshots", 1, ["--ranks=2"], 5, 5)
GROUPS = Layout("replica groups", "groups", 2, ["--group-size=2", "--ranks=2..4"], 15, 1)


class Outcome(NamedTuple):
    """What one fault has cost. Both times count from the fault."""

    seconds_to_step_start: float
    seconds_to_step_end: float
    # Finished steps that are computed again. After a notice, an interrupted step counts too.
    steps_lost: int


class Job:
    """One side of the comparison. Without a cluster, it runs under torchrun."""

    def __init__(
        self, args: argparse.Namespace, program: WatchedProgram, cluster: HostCluster | None = None
    ) -> None:
        self.args = args
        self.program = program
        self.cluster = cluster
        self.name = "Cohort" if cluster else "torchrun"

    def launch(self, save_steps: int, turn_steps: int = 0) -> None:
        args = self.args
        script = str(BENCHES_DIR / "peers/peer_sharded.py")
        if self.cluster:
            spares = args.spare_hosts * args.layout.ranks_per_host
            command = [*self.cluster.base_command, "run", "--shared-folder", *args.layout.flags]
            command += [f"--spares={spares}", "--env=OMP_NUM_THREADS=1", "--"]
            command += [f"{args.venv}/bin/python", script, args.layout.loop]
        else:
            command = [*torchrun(args.venv, self.program.ranks), script, "dcp"]

        command += [f"--data={args.text}", f"--batch={args.batch}", f"--ranks={self.program.ranks}"]
        self.program.launch([*command, f"--every={save_steps}", f"--turn-steps={turn_steps}"])

    def cpu_seconds(self) -> float:
        cluster_pids = self.cluster.running_pids() if self.cluster else []
        return cpu_seconds(self.program.launchers[0].pid, *cluster_pids)

    def wait_until_idle(self) -> None:
        """Waits until all hosts of the paused job are warm, and its background work has ended."""
        warm_hosts = TRAINING_HOSTS + self.args.spare_hosts if self.cluster else 0
        self.program.until(
            "warm hosts", lambda _: count_warm_processes(self.program.folder) >= warm_hosts
        )

        def is_idle(_: list[StepStart]) -> bool:
            used_before = self.cpu_seconds()
            time.sleep(0.5)
            return self.cpu_seconds() - used_before < 0.5 * IDLE_CPU_SHARE

        self.program.until("the background work to end", is_idle)

    @contextlib.contextmanager
    def paused(self) -> Iterator[None]:
        with open(self.program.folder / "begun") as log:
            # The ranks lock their step log before each step, so holding the lock pauses them.
            fcntl.flock(log, fcntl.LOCK_EX)
            self.wait_until_idle()
            yield

    def inject_fault(self, victim: int) -> float:
        """Kills or notifies the host of the process `victim`, and returns the time."""
        pids = self.cluster.host_processes(victim) if self.cluster else [victim]
        fault_at = time.time()
        if self.args.benchmark == "notice":
            os.kill(pids[0], signal.SIGTERM)
        else:
            kill_all(pids)
        return fault_at


def measure_fault(job: Job, host: int, delay_steps: float) -> Outcome:
    """Injects a fault after `delay_steps` more steps. Returns once the job can survive the next one."""
    program = job.program
    rows = program.wait_until_steady(2, since=time.time())
    step_times = [row.time for row in rows if row.pid == rows[-1].pid]
    time.sleep(delay_steps * (step_times[-1] - step_times[-2]))

    old_pids = program.pids()
    victim = old_pids[host * job.args.layout.ranks_per_host]
    fault_at = job.inject_fault(victim)

    def after_recovery(rows: list[StepStart]) -> list[StepStart]:
        later_rows = [row for row in rows if row.time > fault_at]
        return [row for row in later_rows if row.pid not in old_pids or row.ranks < program.ranks]

    rows = program.until(
        "a step after the fault", lambda rows: len({row.step for row in after_recovery(rows)}) > 1
    )
    recovery = analyze_recovery(rows, victim, fault_at)
    resumed_step = after_recovery(rows)[0].step
    step_end_at = next(row.time for row in after_recovery(rows) if row.step > resumed_step)

    steps_lost = recovery.steps_lost
    if job.args.benchmark == "notice":
        steps_lost = sum(row.pid == victim and row.step >= resumed_step for row in rows)

    if job.cluster:
        job.cluster.add_host()
        # Only the next save puts every shard on two hosts again.
        steps = job.args.every + 1 if job.args.layout is SNAPSHOTS else 1
        program.wait_until_steady(steps, since=step_end_at)
    return Outcome(recovery.seconds, step_end_at - fault_at, steps_lost)


def compare_faults(args: argparse.Namespace, cohort: Job, peer: Job) -> None:
    outcomes: dict[Job, list[Outcome]] = {cohort: [], peer: []}
    rng = random.Random(args.seed)
    with contextlib.ExitStack() as stack:
        pauses = {job: stack.enter_context(contextlib.ExitStack()) for job in outcomes}
        for job, pause in pauses.items():
            job.launch(args.every)
            job.program.wait_until_steady(args.every + 1)
            pause.enter_context(job.paused())

        for number in range(args.rounds):
            delay_steps = rng.uniform(0, args.every)
            for job, pause in pauses.items():
                pause.close()
                outcome = measure_fault(job, number % TRAINING_HOSTS, delay_steps)
                outcomes[job].append(outcome)
                print(job.name, *(f"{value:.3g}" for value in outcome), file=sys.stderr)
                pause.enter_context(job.paused())

    report_faults(args, outcomes[cohort], outcomes[peer])
    if args.benchmark == "kill" and args.layout is SNAPSHOTS:
        output = (cohort.program.folder / "output").read_text()
        loads = output.count("source of the state: memory")
        results.check("every restart loads from memory", loads == args.rounds * TRAINING_HOSTS)


def report_faults(args: argparse.Namespace, ours: list[Outcome], theirs: list[Outcome]) -> None:
    is_kill = args.benchmark == "kill"
    title = f"{args.layout.title}, {'a killed host' if is_kill else 'a notice'}"
    starts, ends, steps_lost = zip(*ours, strict=True)
    peer_starts, peer_ends, peer_steps_lost = zip(*theirs, strict=True)

    target = args.layout.min_speedup if is_kill else None
    results.ratio(
        f"{title}: the next step starts", starts, peer_starts, "s", peer="torchrun", target=target
    )
    results.ratio(f"{title}: that step ends", ends, peer_ends, "s", peer="torchrun")
    results.figure(
        f"{title}: most steps lost",
        max(steps_lost),
        at_most=args.layout.max_steps_lost if is_kill else 0,
        note=f"Cohort {results.format_spread(steps_lost)}, torchrun {results.format_spread(peer_steps_lost)}",
    )


class TurnTimer:
    """Lets a job train for one turn at a time, through a socket to each rank."""

    def __init__(self, job: Job, save_steps: int, turn_steps: int) -> None:
        self.job = job
        with socket.socket(socket.AF_UNIX) as server:
            server.bind(str(job.program.folder / "turns"))
            server.listen()
            job.launch(save_steps, turn_steps)
            job.program.wait_until_steady(1)
            self.ranks = [server.accept()[0] for _ in range(job.program.ranks)]

        self.wait_for_ranks()
        # The first saves plan the layout and allocate buffers.
        for _ in range(3):
            self.time_turn()
        job.wait_until_idle()

    def wait_for_ranks(self) -> None:
        for rank in self.ranks:
            assert rank.recv(1), (self.job.program.folder / "output").read_text()[-4000:]

    def time_turn(self) -> float:
        started_at = time.perf_counter()
        for rank in self.ranks:
            rank.sendall(b".")
        self.wait_for_ranks()
        return time.perf_counter() - started_at


def overhead_percent(rounds: list[tuple[float, float]]) -> float:
    ours, theirs = zip(*rounds, strict=True)
    return float(100 * (sum(ours) / sum(theirs) - 1))


def compare_cost(args: argparse.Namespace, cohort: Job, peer: Job) -> None:
    """Compares step times in short turns, because a machine's speed drifts by more than the target.

    A job is also charged for the CPU time that it uses during the other's turn, such as the rest of an upload.
    """
    turn_steps = args.every if args.layout is SNAPSHOTS or args.peer_saves else 1
    timers = {
        cohort: TurnTimer(cohort, args.every, turn_steps),
        peer: TurnTimer(peer, args.every if args.peer_saves else 0, turn_steps),
    }
    cores = len(os.sched_getaffinity(0))

    rounds = []
    background_seconds = dict.fromkeys(timers, 0.0)
    for _ in range(args.rounds):
        seconds = dict.fromkeys(timers, 0.0)
        for running, waiting in ((cohort, peer), (peer, cohort)):
            used_before = waiting.cpu_seconds()
            seconds[running] += timers[running].time_turn()
            charge = (waiting.cpu_seconds() - used_before) / cores
            seconds[waiting] += charge
            background_seconds[waiting] += charge
        rounds.append((seconds[cohort] / turn_steps, seconds[peer] / turn_steps))
        print(*(f"{value:.3f}" for value in rounds[-1]), file=sys.stderr)

    ours, theirs = zip(*rounds, strict=True)
    peer_name = "torchrun with DCP" if args.peer_saves else "torchrun without checkpoints"
    background_ms = 1000 * background_seconds[cohort] / (args.rounds * turn_steps)
    note = f"includes {background_ms:.0f} ms of work between turns"
    results.ratio(f"{args.layout.title}: a step", ours, theirs, "s", peer=peer_name, note=note)

    # The target applies to the total time, because a median would hide the occasional upload.
    rng = random.Random(args.seed)
    resampled = [overhead_percent(rng.choices(rounds, k=len(rounds))) for _ in range(2000)]
    low, *_, high = statistics.quantiles(resampled, n=40)
    note = f"95 % interval {low:.1f} to {high:.1f}, {len(rounds)} rounds"
    if low < MAX_OVERHEAD_PERCENT < high:
        note += ", too few to tell"
    name = f"{args.layout.title}: extra time without faults"
    results.figure(name, overhead_percent(rounds), "%", at_most=MAX_OVERHEAD_PERCENT, note=note)


def parse_args() -> argparse.Namespace:
    parser = argparse.ArgumentParser()
    parser.add_argument("cluster", type=os.path.abspath)
    parser.add_argument("venv", type=os.path.abspath)
    parser.add_argument("benchmark", choices=["notice", "kill", "cost"])
    parser.add_argument("--groups", action="store_true", help="use replica groups")
    parser.add_argument("--no-spare", action="store_true", help="the surviving group goes on alone")
    parser.add_argument("--peer-saves", action="store_true", help="torchrun also saves in `cost`")
    parser.add_argument("--rounds", type=int)
    parser.add_argument("--batch", type=int, default=4, help="samples per process and step")
    parser.add_argument("--every", type=int, default=5, help="steps between saves")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--keep", type=Path, help="a new folder for the cluster, which stays")
    args = parser.parse_args()
    if args.no_spare and not args.groups:
        parser.error("--no-spare needs --groups")

    cost_rounds = 40 if args.groups else 20
    args.rounds = args.rounds or (cost_rounds if args.benchmark == "cost" else 3)
    args.layout = GROUPS if args.groups else SNAPSHOTS
    args.spare_hosts = 0 if args.no_spare else 1
    return args


def main() -> None:
    args = parse_args()
    os.environ.update(ENVIRONMENT)
    socket.setdefaulttimeout(TIMEOUT_SECONDS)
    slots = args.layout.ranks_per_host
    compare = compare_cost if args.benchmark == "cost" else compare_faults

    with tempfile.TemporaryDirectory(prefix="cohort-sharded.") as temp_dir:
        args.text = text_file(temp_dir)
        folder = (args.keep or Path(temp_dir)).resolve()
        (folder / "program").mkdir(parents=True)
        program = WatchedProgram(folder / "program", TRAINING_HOSTS * slots)
        with (
            HostCluster(args.cluster, folder, TRAINING_HOSTS + args.spare_hosts, slots) as cluster,
            contextlib.closing(program),
            watched(program.ranks) as peer_program,
        ):
            compare(args, Job(args, program, cluster), Job(args, peer_program))
    results.finish()


if __name__ == "__main__":
    main()
