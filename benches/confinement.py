#!/usr/bin/env python3
"""What confinement costs: a cluster with `roles on --strict` beside one without roles, in turns. An endpoint is also
measured beside a cluster with plain roles, which checks the same key but does not confine the replica.

Measures the start of a program and of a built-in rank, the steps of the language model of `train.py`, the all-reduce of its
gradients between two ranks, and the requests per second of an endpoint. Needs root and wrk.
"""

import argparse
import contextlib
import json
import os
import pathlib
import random
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from typing import Any

import rights

MODEL = """
name = "gpt"
algorithm = "transformer"
[channels]
train = { uri = "text.txt" }
[hyperparameters]
sequence_length = 128
layers = 6
width = 384
heads = 6
[batch]
global = 16
lanes = 2
[resources]
ranks = 2
threads_per_rank = 1
[stop]
max_steps = 6
"""
# The same gradients with little computing, so that no rank waits long for the other.
EXCHANGES = "--set batch.global=2 --set hyperparameters.sequence_length=4 --set stop.max_steps=16"
WARM_UP_STEPS = 1


class Cluster:
    """Each measurement gives milliseconds."""

    def __init__(self, program: str, folder: pathlib.Path, roles: str) -> None:
        self.words = [program, "--json", "--dir", str(folder / roles.replace(" ", ""))]
        self.data = folder / "data"
        self.endpoint: list[str] = []

    def ask(self, line: str) -> list[Any]:
        words = [*self.words, *line.split()]
        ended = subprocess.run(words, cwd=self.data, capture_output=True, text=True, check=False)
        if ended.returncode:
            sys.exit(f"{line}: {ended.stdout}{ended.stderr}")
        return [json.loads(it) for it in ended.stdout.splitlines() if it.startswith("{")]

    def program(self) -> float:
        began = time.perf_counter()
        self.ask("run true")
        return 1000 * (time.perf_counter() - began)

    def rank(self) -> float:
        return float(self.ask("submit job.toml --follow")[-1]["goodput"]["starting_ms"])

    def steps(self, part: str, settings: str) -> float:
        events = self.ask(f"submit gpt.toml --follow {settings}")
        steps = [it for it in events if it.get("event") == "step" and it["step"] > WARM_UP_STEPS]
        # Confinement would slow every step. Other load slows only some.
        return 1000 * float(min(it["time"][part] for it in steps))

    def all_reduce(self) -> float:
        return self.steps("communication_total", EXCHANGES)

    def requests(self) -> float:
        load = argparse.Namespace(connections=32, seconds=1)
        return 1e6 / rights.measure(self.endpoint, self.data, load)


@contextlib.contextmanager
def started(program: str, folder: pathlib.Path, roles: str) -> Iterator[Cluster]:
    cluster = Cluster(program, folder, roles)
    words = [*cluster.words, "up", "--port", "0", "--slots", "3"]
    with subprocess.Popen(words, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL) as up:
        try:
            if not up.stdout or not up.stdout.readline():
                sys.exit("the cluster has not started")
            if roles != "off":
                cluster.ask("user add ada --administrator")
                cluster.ask("user add ann --role default=member")
                key = cluster.ask("key create --user ann")[-1]["key"]
                cluster.endpoint += ["-H", f"Authorization: Bearer {key}"]
                cluster.ask(f"project set default --folder {cluster.data}")
                cluster.ask(f"roles {roles}")
            cluster.rank()
            cluster.endpoint.append(cluster.ask("deploy line")[-1]["url"])
            yield cluster
        finally:
            up.terminate()


# The title, the roles of the other cluster, the rounds and the measurement.
CASES: dict[str, tuple[str, str, int, Callable[[Cluster], float]]] = {
    "program": ("`cluster run true`", "off", 30, Cluster.program),
    "rank": ("start of a built-in rank", "off", 30, Cluster.rank),
    "train": ("a step of training", "off", 16, lambda it: it.steps("total", "")),
    "all-reduce": ("its all-reduce", "off", 16, Cluster.all_reduce),
    "endpoint": ("1,000 requests", "on", 60, Cluster.requests),
    "key": ("the same", "off", 40, Cluster.requests),
}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("cluster", type=pathlib.Path, help="the path of the program")
    parser.add_argument("--only", nargs="+", choices=list(CASES), default=list(CASES))
    parser.add_argument("--rounds", type=int, help="[default: 16 to 60, by the case]")
    given = parser.parse_args()
    with contextlib.ExitStack() as stack:
        folder = pathlib.Path(stack.enter_context(tempfile.TemporaryDirectory()))
        (folder / "data").mkdir()
        files = {
            "job.toml": rights.JOB,
            "train.csv": "".join(f"{row + row % 7},{row},{row % 7}\n" for row in range(200)),
            "post.lua": rights.WRK,
            "gpt.toml": MODEL,
            "text.txt": pathlib.Path(__file__).read_text() * 20,
        }
        for name, text in files.items():
            (folder / "data" / name).write_text(text)
        program = str(given.cluster.resolve())
        kinds = ("off", "on", "on --strict")
        running = {it: stack.enter_context(started(program, folder, it)) for it in kinds}
        print("| | beside roles | there, ms | strict, ms | difference, ms (standard error) | % |")
        print("|---|---|---|---|---|---|")
        for title, other, rounds, measure in (CASES[name] for name in given.only):
            clusters = [running[other], running["on --strict"]]
            times: list[list[float]] = [[], []]
            for number in range((given.rounds or rounds) + 1):
                # Whoever comes second could gain or lose by that.
                for side in [0, 1][:: -1 if number % 2 else 1]:
                    times[side].append(measure(clusters[side]))
            # The first round warms up.
            free, confined = times[0][1:], times[1][1:]
            costs = [after - before for before, after in zip(free, confined, strict=True)]
            base, cost = statistics.median(free), statistics.median(costs)
            draw = random.Random(0).choices
            medians = [statistics.median(draw(costs, k=len(costs))) for _ in range(1000)]
            error = statistics.pstdev(medians)
            print(
                f"| {title} | {other} | {base:.2f} | {statistics.median(confined):.2f} "
                f"| {cost:+.2f} ({error:.2f}) | {100 * cost / base:+.1f} |",
                flush=True,
            )


if __name__ == "__main__":
    os.environ.setdefault("COHORT_OFFLINE", "1")
    main()
