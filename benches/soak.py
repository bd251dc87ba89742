#!/usr/bin/env python3
# /// script
# dependencies = ["boto3", "duckdb", "matplotlib"]
# ///
"""A long run of three coordinators with roles, three workers and MinIO, under a steady mix of
work, with a fault every minute. Fails if anything that was acknowledged is lost, there twice or
stuck, or if a process grows. docs/reference/tests.md has the method.

Usage: uv run benches/soak.py CLUSTER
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

import results
import soak_growth
from leader_kills import until
from soak_cluster import COORDINATORS, SLOTS, Cluster, Unknown
from soak_load import KINDS, Programs, Work

TARGETS = ["follower", "worker", "rank", "replica", "s3"]
# The parts of the run in which the leader is struck, too. In the others, n1 leads.
UNREST = [(0, 2.8 / 9), (4 / 9, 4.8 / 9)]
# A kill would hide a leak, so it always strikes the same coordinator and worker.
VICTIMS = {"follower": ("n3", "n2"), "worker": ("w2", "w1"), "s3": ("s3", "s3")}
SAMPLE_SECONDS = 3
REST_SECONDS = 300


class Run:
    def __init__(self, cluster: Cluster, given: argparse.Namespace) -> None:
        self.cluster, self.given, self.dice = cluster, given, random.Random(given.seed)
        self.programs = Programs(cluster)
        self.works = [kind(cluster, self.programs) for kind in KINDS]
        self.began, self.over = time.monotonic(), threading.Event()
        self.samples: list[soak_growth.Sample] = []
        self.faults: list[float] = []
        self.wrong: list[str] = []
        self.unknown: collections.Counter[str] = collections.Counter()

    def part(self, moment: float | None = None) -> float:
        return ((moment or time.monotonic()) - self.began) / (60 * float(self.given.minutes))

    def say(self, text: str) -> None:
        clock = time.strftime("%H:%M:%S", time.gmtime())
        print(f"{clock} {self.part() * self.given.minutes:5.1f} min: {text}", file=sys.stderr)

    def complain(self, text: str) -> None:
        self.wrong.append(text)
        if len(self.wrong) <= 200:
            self.say(f"WRONG: {text}")

    def repeat(self, work: Work, numbers: Iterator[int], lane: int) -> None:
        """Keeps the pace if it can, and does not catch up."""
        due = time.monotonic() + lane * work.seconds
        while not self.over.wait(max(0, due - time.monotonic())):
            due = time.monotonic() + work.seconds * work.at_once
            number = next(numbers)
            work.sent.add(number)
            try:
                work.do(number)
            except Unknown as error:
                self.unknown[
                    f"{work.name}: {re.sub(r'[0-9a-f]*[0-9][0-9a-f]*', '#', str(error))}"
                ] += 1
            except Exception as error:  # noqa: BLE001 - the run goes on, and fails at its end
                self.complain(f"{work.name} {number}: {error!r}")

    def watch(self) -> None:
        while not self.over.wait(SAMPLE_SECONDS):
            samples = soak_growth.sample(self.cluster, self.part())
            self.samples += samples
            with open(self.cluster.folder / "samples.jsonl", "a") as file:
                file.writelines(json.dumps(dataclasses.asdict(it)) + "\n" for it in samples)

    def elect(self, name: str) -> None:
        """Pauses each other leader until it is replaced."""
        for _ in range(100):
            if (leader := until("a leader", self.cluster.leader)) == name:
                return
            self.say(f"pause {leader}, so that {name} can lead")
            with self.cluster.pause(leader):
                until("another leader", self.cluster.leader)
        raise TimeoutError(f"{name} was never elected")

    def strike(self, how: str, target: str, seconds: float) -> None:
        cluster = self.cluster
        if target in ("rank", "replica"):
            until(f"a {target}", lambda: self.strike_task(how, target, seconds))
            return
        if target != "leader":
            name = VICTIMS[target][how == "pause"]
            if name == cluster.leader():
                self.elect("n1")
        elif how == "kill":
            self.elect(name := "n3")
            time.sleep(seconds / 2)
        else:
            name = until("a leader", cluster.leader)
        self.say(f"{how} the {target} {name} for {seconds:.0f} s")
        self.faults.append(self.part())
        if how == "kill":
            cluster.kill(name)
            time.sleep(seconds)
            cluster.start(name)
        else:
            with cluster.pause(name):
                time.sleep(seconds)

    def strike_task(self, how: str, role: str, seconds: float) -> bool:
        for pid in self.cluster.tasks(role, "w1", "w2")[:1]:
            with contextlib.suppress(ProcessLookupError), contextlib.ExitStack() as stack:
                # Unlike the id, this never means a later process.
                stack.callback(os.close, process := os.pidfd_open(pid))
                time.sleep(random.uniform(0, 1))
                signal.pidfd_send_signal(
                    process, signal.SIGKILL if how == "kill" else signal.SIGSTOP
                )
                self.say(f"{how} a {role}")
                self.faults.append(self.part())
                time.sleep(seconds if how == "pause" else 0)
                with contextlib.suppress(ProcessLookupError):
                    signal.pidfd_send_signal(process, signal.SIGCONT)
                return True
        return False

    def deal(self, targets: list[str]) -> Iterator[tuple[str, str]]:
        """Each fault once, again and again in another order."""
        deck = list(itertools.product(["kill", "pause"], targets))
        while True:
            yield from self.dice.sample(deck, len(deck))

    def disturb(self) -> None:
        every, length = self.given.fault_seconds, 60 * self.given.minutes
        leaders, others = self.deal(["leader"]), self.deal(TARGETS)
        for turn in range(int(length / every)):
            at = (turn + 0.5) * every
            is_unrest = any(low <= at / length < high for low, high in UNREST)
            # So both windows have the same faults.
            if any(at - every < low * length <= at for low, _ in soak_growth.WINDOWS):
                others = self.deal(TARGETS)
            how, target = next(leaders if is_unrest and turn % 3 else others)
            seconds = self.dice.uniform(1, min(20, every / 2))
            time.sleep(max(0, self.began + at - time.monotonic()))
            if self.part() >= 1:
                break
            self.revive()
            self.strike(how, target, seconds)
            if not any(low <= (at + every) / length < high for low, high in UNREST):
                self.elect("n1")
            if turn % 5 == 4:
                self.say(", ".join(f"{len(it.acknowledged)} {it.name}" for it in self.works))
        time.sleep(max(0, self.began + length - time.monotonic()))

    def revive(self) -> None:
        for name, process in self.cluster.processes.items():
            if process.poll() is not None:
                self.complain(f"{name} has ended by itself, with {process.returncode}")
                self.cluster.start(name)

    def load(self) -> None:
        threads = [threading.Thread(target=self.watch, daemon=True)]
        for work in self.works:
            numbers = itertools.count(1)
            for lane in range(work.at_once):
                arguments = (work, numbers, lane)
                threads.append(threading.Thread(target=self.repeat, args=arguments, daemon=True))
        before = self.processor_seconds()
        for thread in threads:
            thread.start()
        try:
            self.disturb()
        finally:
            self.over.set()
        cores = (self.processor_seconds() - before) / (time.monotonic() - self.began)
        results.figure("processor time", cores, "cores")
        for thread in threads:
            thread.join()
        self.revive()

    def processor_seconds(self) -> float:
        """Of this script, the cluster, and their children that have ended."""
        pids = [
            os.getpid(),
            *(it.pid for it in self.cluster.processes.values() if it.poll() is None),
        ]
        stats = [Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split() for pid in pids]
        return sum(int(it) for stat in stats for it in stat[11:15]) / os.sysconf("SC_CLK_TCK")

    def unrest(self) -> list[str]:
        """What has not come to rest. Three replicas stay."""
        cluster, open_states = self.cluster, "--filter 'state not in (succeeded, failed, stopped)'"
        try:
            kinds = ["job", "command", "tuning", "pipeline-run"]
            found = [it for kind in kinds for it in cluster.ask(f"get {kind} {open_states}")]
            left = [f"{it['kind']} `{it['id']}`: {it['status']['reason']}" for it in found]
            changing = [it for it in cluster.ask("get endpoint") if it["status"]["change"]]
        except Unknown as error:
            return [str(error)]
        left += [f"endpoint `{it['id']}`: {it['status']['reason']}" for it in changing]
        slots = cluster.gauges(cluster.leader() or "n1").get("cohort_slots_used")
        tasks = [len(cluster.tasks(role, *SLOTS)) for role in ("replica", "rank")]
        if [slots, *tasks] != [3, 3, 0]:
            left.append(f"{slots} slots are used, by {tasks[0]} replicas and {tasks[1]} ranks")
        return left

    def rest(self) -> list[str]:
        deadline = time.monotonic() + REST_SECONDS
        while (left := self.unrest()) and time.monotonic() < deadline:
            time.sleep(2)
        return left

    def compare(self) -> None:
        self.say("the load has ended")
        stuck = self.rest()
        self.say("kill all coordinators, so that only what they have stored is compared")
        for name in COORDINATORS:
            self.cluster.kill(name)
        for name in COORDINATORS:
            self.cluster.start(name)
        stuck += self.rest()
        for text in stuck:
            self.say(f"STUCK: {text}")
        self.programs.load()
        differences = []
        for work in self.works:
            found = work.differences()
            self.say("\n  ".join([f"{work.name}: {len(found)} differences", *found[:30]]))
            differences += found
        for text, count in self.unknown.most_common(30):
            self.say(f"{count} × unknown outcome of {text}")
        for work in self.works:
            note = f"{len(work.sent) - len(work.acknowledged)} more with an unknown outcome"
            results.figure(f"acknowledged {work.name}", len(work.acknowledged), note=note)
        results.figure("faults", len(self.faults))
        results.check("nothing is lost, changed or there twice", not differences)
        results.check("nothing is stuck", not stuck)
        results.check("no answer was wrong, and no process ended by itself", not self.wrong)
        ninths = [{int(9 * self.part(it)) for it in w.acknowledged.values()} for w in self.works]
        results.check(
            "all kinds of work went on in both windows", all({3, 8} <= it for it in ninths)
        )

    def check_the_check(self) -> None:
        missed = []
        for work in self.works:
            if (number := work.damage()) is not None:
                found = work.differences(number)
                self.say(f"deleted on purpose: {found or f'{work.name} {number}: NOT NOTICED'}")
                missed += [] if found else [work.name]
        results.check("the comparison notices what is deleted from the store", not missed)


def find_minio() -> Path:
    """The one of the tests, which this installs if it is missing."""
    cache = Path(os.environ.get("COHORT_TEST_CACHE", Path.home() / ".cache/cohort-tests"))
    program = Path(shutil.which("minio") or cache / "minio/bin/minio")
    if not program.exists():
        if not shutil.which("micromamba"):
            sys.exit("MinIO is missing: put `minio` or `micromamba` on the PATH")
        line = ["micromamba", "create", "-y", "-q", "-c", "conda-forge", "minio-server"]
        subprocess.run([*line, "-p", cache / "minio"], check=True)
    return program


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("cluster", type=Path, help="the path of the program")
    parser.add_argument("--minutes", type=float, default=90, help="of load; default: 90")
    parser.add_argument("--fault-seconds", type=float, default=60, help="default: 60")
    parser.add_argument("--seed", type=int, default=1, help="of the faults; default: 1")
    parser.add_argument("--plot", type=Path, default=Path("soak.png"), help="default: soak.png")
    given, minio = parser.parse_args(), find_minio()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    folder = Path(tempfile.mkdtemp(prefix="cohort-soak."))
    # Commands run as the user of their project.
    folder.chmod(0o755)
    print(f"the logs, samples and data are in {folder}, which stays after a miss", file=sys.stderr)
    with contextlib.closing(Cluster(given.cluster.resolve(), minio, folder)) as cluster:
        cluster.open()
        run = Run(cluster, given)
        run.load()
        soak_growth.plot(run.samples, given.minutes, run.faults, given.plot)
        soak_growth.judge(run.samples)
        run.compare()
        run.check_the_check()
    used = subprocess.check_output(["du", "-sm", folder], text=True).split()[0]
    results.figure("disk", int(used), "MiB")
    try:
        results.finish()
    except SystemExit as end:
        if not end.code:
            shutil.rmtree(folder)
        raise


if __name__ == "__main__":
    main()
