#!/usr/bin/env python3
# /// script
# dependencies = ["boto3", "duckdb", "matplotlib"]
# ///
"""Soak-tests three coordinators (with roles), three workers and MinIO under a steady mixed load, with a fault every
minute, long store outages, and a second cluster on the store.

Fails if anything acknowledged is lost, duplicated or stuck, or if a process leaks resources.
soak.md describes the method.

Usage: uv run benches/faults/soak.py CLUSTER
"""

import argparse
import collections
import contextlib
import dataclasses
import itertools
import json
import os
import random
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import results
import soak_caches
import soak_growth
import soak_sharing
from harness.cluster import free_ports, wait_until
from soak_cluster import FIRST_LAYOUT, SECOND_LAYOUT, SLOTS, SoakCluster, UnknownOutcomeError
from soak_load import WORKLOAD_TYPES, CommandTracker, StreamingJobs, Workload, retry

FAULT_TARGETS = ["follower", "worker", "rank", "replica", "s3"]
# The periods, as fractions of the run, in which faults also hit the leader. Outside them, coordinator n1 leads.
LEADER_FAULT_PERIODS = [(0, 2.8 / 9), (4 / 9, 4.8 / 9)]
# Maps each target to (process to kill, process to pause). A restart frees whatever a process has leaked. Kills
# therefore always hit the same coordinator and worker, so that leaks stay visible in the others.
VICTIMS = {"follower": ("n3", "n2"), "worker": ("w2", "w1"), "s3": ("s3", "s3")}
# Maps the start of each long store outage, as a fraction of the run, to the fault of MinIO. One kill and
# one pause occur before the first measurement window, so that buffers have reached their peak by then.
LONG_OUTAGES = {0.8 / 9: "kill", 1.8 / 9: "pause", 5.8 / 9: "kill"}
# The length of those outages in a full run. It exceeds `recovery.hang_min`, `worker.stop_timeout`
# and `store.patience`, none of which may end a job that waits for the store.
LONG_OUTAGE_SECONDS = 200
FULL_RUN_MINUTES = 90
SAMPLE_SECONDS = 3
SETTLE_TIMEOUT_SECONDS = 300


class SoakRun:
    def __init__(
        self, cluster: SoakCluster, second_cluster: SoakCluster, given: argparse.Namespace
    ) -> None:
        # Faults hit only the first cluster and the store.
        self.cluster = cluster
        self.clusters = [cluster, second_cluster]
        self.given = given
        self.dice = random.Random(given.seed)

        programs = CommandTracker(cluster)
        second_programs = CommandTracker(second_cluster)
        self.trackers = [programs, second_programs]
        self.works = [workload_type(cluster, programs) for workload_type in WORKLOAD_TYPES]
        self.streaming_jobs = next(it for it in self.works if isinstance(it, StreamingJobs))
        self.works += soak_sharing.create_workloads(programs, second_programs)

        self.began = time.monotonic()
        self.over = threading.Event()
        self.samples: list[soak_growth.ProcessSample] = []
        # When each fault was injected, as a fraction of the run.
        self.faults: list[float] = []
        # For each long outage, what a streaming job showed at its end.
        self.outage_reasons: list[str] = []
        self.wrong: list[str] = []
        self.unknown: collections.Counter[str] = collections.Counter()

    def part(self, moment: float | None = None) -> float:
        return ((moment or time.monotonic()) - self.began) / (60 * float(self.given.minutes))

    def log(self, text: str) -> None:
        clock = time.strftime("%H:%M:%S", time.gmtime())
        print(f"{clock} {self.part() * self.given.minutes:5.1f} min: {text}", file=sys.stderr)

    def record_error(self, text: str) -> None:
        self.wrong.append(text)
        if len(self.wrong) <= 200:
            self.log(f"WRONG: {text}")

    def repeat(self, workload: Workload, numbers: Iterator[int], thread_index: int) -> None:
        """Runs a workload's operations at its target rate, without catching up after delays."""
        next_start = time.monotonic() + thread_index * workload.seconds
        while not self.over.wait(max(0, next_start - time.monotonic())):
            next_start = time.monotonic() + workload.seconds * workload.at_once
            number = next(numbers)
            workload.sent.add(number)
            try:
                workload.do(number)
            except UnknownOutcomeError as error:
                # Mask numbers and ids, so that similar errors are counted together.
                self.unknown[
                    f"{workload.name}: {re.sub(r'[0-9a-f]*[0-9][0-9a-f]*', '#', str(error))}"
                ] += 1
            except Exception as error:  # noqa: BLE001 - the run goes on, and fails at its end
                self.record_error(f"{workload.name} {number}: {error!r}")

    def watch(self) -> None:
        while not self.over.wait(SAMPLE_SECONDS):
            samples = soak_growth.sample_processes(self.cluster, self.part())
            self.samples += samples
            with open(self.cluster.folder / "samples.jsonl", "a") as file:
                file.writelines(json.dumps(dataclasses.asdict(it)) + "\n" for it in samples)

    def force_leader(self, name: str) -> None:
        """Makes `name` the leader by pausing each other leader until it is replaced."""
        for _ in range(100):
            if (leader := wait_until("a leader", self.cluster.leader)) == name:
                return
            self.log(f"pause {leader}, so that {name} can lead")
            with self.cluster.pause(leader):
                wait_until("another leader", self.cluster.leader)
        raise TimeoutError(f"{name} was never elected")

    def inject_fault(self, action: str, target: str, seconds: float) -> None:
        cluster = self.cluster
        if target in ("rank", "replica"):
            wait_until(f"a {target}", lambda: self.inject_task_fault(action, target, seconds))
            return

        if target != "leader":
            name = VICTIMS[target][action == "pause"]
            if name == cluster.leader():
                self.force_leader("n1")
        elif action == "kill":
            # n3 is the only coordinator that may be killed, so make it the leader first.
            self.force_leader(name := "n3")
            time.sleep(seconds / 2)
        else:
            name = wait_until("a leader", cluster.leader)

        self.log(f"{action} the {target} {name} for {seconds:.0f} s")
        with self.interrupt(action, name):
            time.sleep(seconds)

    @contextlib.contextmanager
    def interrupt(self, action: str, name: str) -> Iterator[None]:
        """Keeps a process killed or paused during the block."""
        self.faults.append(self.part())
        if action == "kill":
            self.cluster.kill(name)
            yield
            self.cluster.start(name)
        else:
            with self.cluster.pause(name):
                yield

    def inject_long_outage(self, action: str) -> None:
        """Makes the store unavailable while a job streams from it."""
        scaled_seconds = LONG_OUTAGE_SECONDS * self.given.minutes / FULL_RUN_MINUTES
        seconds = self.given.outage_seconds or scaled_seconds

        # An outage raises the leader's peak memory. n1 must reach that peak before it is measured.
        self.force_leader("n1")
        job = wait_until("a streaming job", self.streaming_jobs.find_training_job)

        self.log(f"{action} the store for {seconds:.0f} s, while `{job}` streams")
        with self.interrupt(action, "s3"):
            time.sleep(seconds)
            record = retry(lambda: self.cluster.ask(f"get job {job}"))[-1]

        self.outage_reasons.append(record["status"]["reason"])
        self.log(f"`{job}` was {record['state']}: {record['status']['reason']}")

    def inject_task_fault(self, action: str, role: str, seconds: float) -> bool:
        for pid in self.cluster.tasks(role, "w1", "w2")[:1]:
            with contextlib.suppress(ProcessLookupError), contextlib.ExitStack() as stack:
                # Unlike a pid, a pidfd can never refer to a later process.
                stack.callback(os.close, pidfd := os.pidfd_open(pid))
                time.sleep(random.uniform(0, 1))
                signal.pidfd_send_signal(
                    pidfd, signal.SIGKILL if action == "kill" else signal.SIGSTOP
                )
                self.log(f"{action} a {role}")
                self.faults.append(self.part())
                time.sleep(seconds if action == "pause" else 0)
                with contextlib.suppress(ProcessLookupError):
                    signal.pidfd_send_signal(pidfd, signal.SIGCONT)
                return True
        return False

    def shuffled_faults(self, targets: list[str]) -> Iterator[tuple[str, str]]:
        """Yields every fault once per cycle, in a new random order each time."""
        combinations = list(itertools.product(["kill", "pause"], targets))
        while True:
            yield from self.dice.sample(combinations, len(combinations))

    def run_fault_schedule(self) -> None:
        interval = self.given.fault_seconds
        duration = 60 * self.given.minutes
        leader_faults = self.shuffled_faults(["leader"])
        other_faults = self.shuffled_faults(FAULT_TARGETS)
        outage_end = self.began
        for fault_index in range(int(duration / interval)):
            fault_time = (fault_index + 0.5) * interval
            may_hit_leader = any(
                low <= fault_time / duration < high for low, high in LEADER_FAULT_PERIODS
            )
            # Resource use is compared between two time windows. Start a new fault cycle with each, so that both see
            # the same faults.
            if any(
                fault_time - interval < low * duration <= fault_time
                for low, _ in soak_growth.WINDOWS
            ):
                other_faults = self.shuffled_faults(FAULT_TARGETS)
            action, target = next(
                leader_faults if may_hit_leader and fault_index % 3 else other_faults
            )
            seconds = self.dice.uniform(1, min(20, interval / 2))

            if self.began + fault_time < outage_end:
                continue

            time.sleep(max(0, self.began + fault_time - time.monotonic()))
            if self.part() >= 1:
                break

            self.restart_exited_processes()
            outage_actions = [
                outage_action
                for start, outage_action in LONG_OUTAGES.items()
                if fault_time - interval < start * duration <= fault_time
            ]
            if outage_actions:
                # An outage replaces the faults that are due during it.
                self.inject_long_outage(outage_actions[0])
                outage_end = time.monotonic()
            else:
                self.inject_fault(action, target, seconds)

            if not any(
                low <= (fault_time + interval) / duration < high
                for low, high in LEADER_FAULT_PERIODS
            ):
                self.force_leader("n1")
            if fault_index % 5 == 4:
                self.log(", ".join(f"{len(it.acknowledged)} {it.name}" for it in self.works))

        time.sleep(max(0, self.began + duration - time.monotonic()))

    def restart_exited_processes(self) -> None:
        for cluster in self.clusters:
            for name, process in cluster.processes.items():
                if process.poll() is not None:
                    label = cluster.layout.label + name
                    self.record_error(f"{label} has ended by itself, with {process.returncode}")
                    cluster.start(name)

    def warm_up(self) -> None:
        # Only the leader receives log lines, and n1 leads in both measurement windows.
        self.force_leader("n1")

        self.log("fill the leader's cache of log lines")
        soak_caches.fill_log_cache(self.cluster)

        self.log("fill the cache of request results")
        soak_caches.fill_request_results(self.cluster)

    def load(self) -> None:
        self.log("start the load")
        self.began = time.monotonic()

        threads = [threading.Thread(target=self.watch, daemon=True)]
        for workload in self.works:
            numbers = itertools.count(1)
            for thread_index in range(workload.at_once):
                arguments = (workload, numbers, thread_index)
                threads.append(threading.Thread(target=self.repeat, args=arguments, daemon=True))

        cpu_before = self.cpu_seconds()
        for thread in threads:
            thread.start()
        try:
            self.run_fault_schedule()
        finally:
            self.over.set()

        cores = (self.cpu_seconds() - cpu_before) / (time.monotonic() - self.began)
        results.figure("CPU time", cores, "cores")

        for thread in threads:
            thread.join()
        self.restart_exited_processes()

    def cpu_seconds(self) -> float:
        """Returns the CPU time of this script, the clusters' processes, and their exited children."""
        processes = [it for cluster in self.clusters for it in cluster.processes.values()]
        pids = [os.getpid(), *(it.pid for it in processes if it.poll() is None)]
        stats = [Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split() for pid in pids]
        # The four fields are utime, stime, cutime and cstime.
        return sum(int(it) for stat in stats for it in stat[11:15]) / os.sysconf("SC_CLK_TCK")

    def find_unsettled(self) -> list[str]:
        """Describes everything that is still in progress. Three replicas are expected to remain."""
        cluster = self.cluster
        unfinished_filter = "--filter 'state not in (succeeded, failed, stopped)'"
        try:
            kinds = ["job", "command", "tuning", "pipeline-run"]
            unfinished = [
                record
                for each_cluster, kind in itertools.product(self.clusters, kinds)
                for record in each_cluster.ask(f"get {kind} {unfinished_filter}")
            ]
            unsettled = [
                f"{it['kind']} `{it['id']}`: {it['status']['reason']}" for it in unfinished
            ]
            changing = [it for it in cluster.ask("get endpoint") if it["status"]["change"]]
        except UnknownOutcomeError as error:
            return [str(error)]
        unsettled += [f"endpoint `{it['id']}`: {it['status']['reason']}" for it in changing]

        slots = cluster.gauges(cluster.leader() or "n1").get("cohort_slots_used")
        tasks = [len(cluster.tasks(role, *SLOTS)) for role in ("replica", "rank")]
        if [slots, *tasks] != [3, 3, 0]:
            unsettled.append(f"{slots} slots are used, by {tasks[0]} replicas and {tasks[1]} ranks")
        return unsettled

    def rest(self) -> list[str]:
        deadline = time.monotonic() + SETTLE_TIMEOUT_SECONDS
        while (unsettled := self.find_unsettled()) and time.monotonic() < deadline:
            time.sleep(2)
        return unsettled

    def compare(self) -> None:
        self.log("the load has ended")
        stuck = self.rest()

        self.log("kill all coordinators, so that only what they have stored is compared")
        for cluster in self.clusters:
            for name in cluster.layout.coordinators:
                cluster.kill(name)
            for name in cluster.layout.coordinators:
                cluster.start(name)
        stuck += self.rest()
        for text in stuck:
            self.log(f"STUCK: {text}")

        for tracker in self.trackers:
            tracker.load()
        differences = []
        for workload in self.works:
            workload_differences = workload.differences()
            self.log(
                "\n  ".join(
                    [
                        f"{workload.name}: {len(workload_differences)} differences",
                        *workload_differences[:30],
                    ]
                )
            )
            differences += workload_differences

        for text, count in self.unknown.most_common(30):
            self.log(f"{count} × unknown outcome of {text}")
        for workload in self.works:
            note = f"{len(workload.sent) - len(workload.acknowledged)} more with an unknown outcome"
            results.figure(f"acknowledged {workload.name}", len(workload.acknowledged), note=note)
        results.figure("faults", len(self.faults))

        waiting_count = self.outage_reasons.count("waiting for the store")
        note = f"of {len(self.outage_reasons)}"
        results.figure(
            "long outages that a streaming job waited out", waiting_count, at_least=1, note=note
        )
        soak_sharing.check_ids(*self.clusters)

        results.check("nothing is lost, changed or there twice", not differences)
        results.check("nothing is stuck", not stuck)
        results.check("no answer was wrong, and no process exited unexpectedly", not self.wrong)
        # The two measurement windows are ninths 3 and 8 of the run, counting from 0.
        active_ninths = [
            {int(9 * self.part(it)) for it in workload.acknowledged.values()}
            for workload in self.works
        ]
        results.check(
            "all kinds of work went on in both windows", all({3, 8} <= it for it in active_ninths)
        )

    def verify_damage_is_detected(self) -> None:
        missed = []
        for workload in self.works:
            if (number := workload.damage()) is not None:
                workload_differences = workload.differences(number)
                self.log(
                    f"deleted on purpose: {workload_differences or f'{workload.name} {number}: NOT NOTICED'}"
                )
                missed += [] if workload_differences else [workload.name]
        results.check("the comparison notices what is deleted from the store", not missed)


def find_minio() -> Path:
    """Returns the MinIO binary that the tests use, installing it if necessary."""
    cache = Path(os.environ.get("COHORT_TEST_CACHE", Path.home() / ".cache/cohort-tests"))
    program = Path(shutil.which("minio") or cache / "minio/bin/minio")
    if not program.exists():
        if not shutil.which("micromamba"):
            sys.exit("MinIO is missing: put `minio` or `micromamba` on the PATH")
        command = ["micromamba", "create", "-y", "-q", "-c", "conda-forge", "minio-server"]
        subprocess.run([*command, "-p", cache / "minio"], check=True)
    return program


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("cluster", type=Path, help="the path of the program")
    parser.add_argument(
        "--minutes", type=float, default=FULL_RUN_MINUTES, help="of load; default: 90"
    )
    parser.add_argument("--fault-seconds", type=float, default=60, help="default: 60")
    parser.add_argument("--outage-seconds", type=float, help="default: 200 in a run of 90 minutes")
    parser.add_argument("--seed", type=int, default=1, help="of the faults; default: 1")
    parser.add_argument("--plot", type=Path, default=Path("soak.png"), help="default: soak.png")
    args = parser.parse_args()
    minio = find_minio()

    signal.signal(signal.SIGTERM, signal.default_int_handler)
    folder = Path(tempfile.mkdtemp(prefix="cohort-soak."))
    # Commands run as the user of their project.
    folder.chmod(0o755)
    print(f"the logs, samples and data are in {folder}, which stays after a miss", file=sys.stderr)

    program = args.cluster.resolve()
    [s3_port] = free_ports(1)
    (folder / "second").mkdir()

    with contextlib.ExitStack() as stack:
        cluster = SoakCluster(program, folder, FIRST_LAYOUT, s3_port)
        stack.callback(cluster.close)
        cluster.start_store(minio)
        cluster.open()

        second_cluster = SoakCluster(program, folder / "second", SECOND_LAYOUT, s3_port)
        stack.callback(second_cluster.close)
        second_cluster.open()

        run = SoakRun(cluster, second_cluster, args)
        run.warm_up()
        run.load()
        soak_growth.plot(run.samples, args.minutes, run.faults, args.plot)
        soak_growth.check_growth(run.samples)
        run.compare()
        run.verify_damage_is_detected()

    disk_mib = subprocess.check_output(["du", "-sm", folder], text=True).split()[0]
    results.figure("disk", int(disk_mib), "MiB")
    try:
        results.finish()
    except SystemExit as exit_request:
        if not exit_request.code:
            shutil.rmtree(folder)
        raise


if __name__ == "__main__":
    main()
