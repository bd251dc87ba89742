"""The workloads of `soak.py` that involve the second cluster on the store.

For a *contested* workload, both clusters submit each name at about the same time, and race to claim
it as an id. These names have no dash, because a name such as `job-7` never becomes an id.
"""

import contextlib
import csv
import time
from collections.abc import Callable
from typing import Any

import results
from soak_cluster import SoakCluster, UnexpectedResponseError, UnknownOutcomeError
from soak_load import (
    STUCK_SECONDS,
    Commands,
    CommandTracker,
    Jobs,
    Pipelines,
    StreamingJobs,
    Workload,
    expect,
    group_by_number,
)


class ContestedCommands(Commands):
    """Runs in both clusters. Each deletes some commands whose namesakes the other one keeps."""

    seconds = 15
    at_once = 2
    name_prefix = "script"


class ContestedJobs(Jobs):
    """Runs in both clusters, with different seeds. Each deletes its jobs' old checkpoints."""

    seconds = 45
    name_prefix = "network"


class RepeatedPipelines(Pipelines):
    """Repeats the first cluster's pipeline runs in the second, which must not use their cache."""

    seconds = 45


class Adoptions(StreamingJobs):
    """Stops a job in the first cluster, and lets the second cluster adopt it.

    The first cluster then resumes the original, or deletes it while the copy trains.
    """

    seconds = 90
    at_once = 1
    steps = 1500
    seeds = 1
    name_prefix = "handover"

    def __init__(self, first: CommandTracker, second: CommandTracker) -> None:
        super().__init__(first.cluster, first)
        self.second_programs = second
        self.second_cluster = second.cluster
        # The status of each job when it had stopped.
        self.stopped_statuses: dict[int, Any] = {}

    def keeps_original(self, number: int) -> bool:
        return number % 2 == 1

    def wait_for_job(self, job: str, description: str, is_reached: Callable[[Any], bool]) -> Any:
        deadline = time.monotonic() + STUCK_SECONDS
        while not is_reached(status := self.cluster.ask(f"get job {job}")[-1]["status"]):
            if status["phase"] == "failed" or time.monotonic() > deadline:
                raise UnexpectedResponseError(f"`{job}` has no {description}: {status['reason']}")
            time.sleep(0.1)
        return status

    def stop_after_checkpoint(self, job: str) -> Any:
        """Stops a job of the first cluster, and returns its status."""
        self.wait_for_job(job, "checkpoint", lambda status: bool(status["checkpoint"]))
        # A job that has just ended cannot be stopped.
        with contextlib.suppress(UnexpectedResponseError):
            self.cluster.ask(f"stop {job}")

        status = self.wait_for_job(job, "end", lambda it: it["phase"] in ("stopped", "succeeded"))
        if status["phase"] == "succeeded":
            raise UnknownOutcomeError("the job has succeeded before it was stopped")
        return status

    def wait_for_description(self, name: str) -> None:
        """Waits until the store describes the job as stopped. A running job cannot be adopted."""
        deadline = time.monotonic() + STUCK_SECONDS
        while time.monotonic() < deadline:
            runs = self.second_cluster.ask(f"store runs {name}", user="admin")
            if [run["state"] for run in runs] == ["stopped"]:
                return
            time.sleep(1)
        raise UnexpectedResponseError(f"the store does not describe `{name}` as stopped")

    def do(self, number: int) -> None:
        name = self.submit_job(number)
        self.stopped_statuses[number] = self.stop_after_checkpoint(name)
        self.wait_for_description(name)

        # The id differs from the name if the job was submitted during a store outage.
        original = "@" + self.cluster.ask(f"get job {name}")[-1]["id"]
        reference = original if number % 2 else name

        # While roles are on, only an administrator may adopt a run.
        self.second_cluster.ask(f"resume {reference}", user="admin")

        if self.keeps_original(number):
            self.cluster.ask(f"resume {original}")
        else:
            self.cluster.ask(f"delete --kind job {name}")
        self.acknowledge(number)

    def find(self) -> dict[int, list[Any]]:
        """Returns the second cluster's copies."""
        self.originals = super().find()
        jobs = self.second_cluster.ask(f"get job --filter 'name contains {self.name_prefix}'")
        return group_by_number(self.name_prefix, jobs)

    def check(self, number: int, found: Any) -> None:
        self.second_programs.check_weights(found, self.weights[self.seed(number)])

        # A copy that had started over would have the right weights too.
        points = self.second_cluster.run_as_user(
            ["metrics", found["id"], "--csv", "-m", "train:loss"]
        )
        first_step = min(int(it["step"]) for it in csv.DictReader(points.splitlines()))
        stopped_status = self.stopped_statuses[number]
        next_step = stopped_status["checkpoint"]["step"] + 1
        # The ranks of a lost worker keep writing checkpoints, which the copy finds in the store.
        has_newer_checkpoint = stopped_status["failures"] > 0 and first_step > next_step
        if not has_newer_checkpoint:
            expect("first step of the copy", first_step, next_step)

        if number in self.acknowledged:
            originals = self.originals.get(number, [])
            expect("originals", len(originals), int(self.keeps_original(number)))
            for original in originals:
                super().check(number, original)


def create_workloads(first: CommandTracker, second: CommandTracker) -> list[Workload]:
    workloads: list[Workload] = [
        workload_type(programs.cluster, programs)
        for workload_type in (ContestedCommands, ContestedJobs)
        for programs in (first, second)
    ]
    return [*workloads, RepeatedPipelines(second.cluster, second), Adoptions(first, second)]


def check_ids(first: SoakCluster, second: SoakCluster) -> None:
    """Checks that the clusters have used the same names, but never the same id."""

    def read_names_by_id(cluster: SoakCluster) -> dict[str, str]:
        kinds = ("job", "command", "pipeline-run")
        return {it["id"]: it["name"] for kind in kinds for it in cluster.ask(f"get {kind}")}

    first_names = read_names_by_id(first)
    second_names = read_names_by_id(second)
    shared_names = set(first_names.values()) & set(second_names.values())
    first_claims = shared_names & first_names.keys()
    second_claims = shared_names & second_names.keys()

    note = f"the first has claimed {len(first_claims)}, the second {len(second_claims)}"
    claim_count = len(first_claims | second_claims)
    results.figure("ids that both clusters wanted", claim_count, at_least=1, note=note)
    results.check("no id is in both clusters", first_names.keys().isdisjoint(second_names))
