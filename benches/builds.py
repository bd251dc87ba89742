#!/usr/bin/env python3
"""The speed of training and serving with one build of `cluster`, divided by that with another.

Usage: benches/builds.py CLUSTER OTHER_CLUSTER [ROUNDS]
The two take turns. Needs wrk.
"""

import contextlib
import json
import os
import re
import statistics
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path

from train import ROOT, gpt_job, ours, text_file

DIGITS = Path(ROOT, "examples/digits")


def output(*command: str) -> str:
    return subprocess.run(command, capture_output=True, text=True, check=True).stdout


@contextlib.contextmanager
def endpoint(program: str) -> Iterator[str]:
    """The address of a model of digits, behind the coordinator of a cluster of its own."""
    with tempfile.TemporaryDirectory() as folder:
        cluster = [program, "--dir", folder]
        with subprocess.Popen([*cluster, "up", "--port", "0"], stdout=subprocess.PIPE) as up:
            try:
                assert up.stdout and up.stdout.readline()
                short = ["--set", "stop.max_steps=10", "--set", "resources.ranks=1"]
                output(*cluster, "submit", str(DIGITS / "job.toml"), "--follow", *short)
                yield json.loads(output(*cluster, "--json", "deploy", "digits"))["url"]
            finally:
                up.terminate()


def requests_per_second(url: str, script: Path) -> float:
    report = output("wrk", "-t1", "-c32", "-d2s", "-s", str(script), url)
    rate = re.search(r"Requests/sec:\s+([\d.]+)", report)
    if not rate or "Non-2xx" in report or "Socket errors" in report:
        sys.exit(report)
    return float(rate[1])


def compare(name: str, rate: Callable[[str], float], both: list[str], rounds: int) -> None:
    ratios = []
    for turn in range(rounds):
        order = [1, 0] if turn % 2 else [0, 1]
        rates = {side: rate(both[side]) for side in order}
        ratios.append(rates[0] / rates[1])
    spread = f"{min(ratios):.2f}–{max(ratios):.2f}"
    print(f"| {name} | {statistics.median(ratios):.2f} ({spread}) |", flush=True)


def main(program: str, other: str, rounds: int) -> None:
    print("| work | ratio (spread) |\n|---|---|")
    with tempfile.TemporaryDirectory() as folder:
        gpt = gpt_job(folder, text_file(folder))

        def training(job: str, ranks: int, batch: int, steps: int) -> Callable[[str], float]:
            return lambda one: ours(one, job, ranks, 1, batch, ranks, steps)["samples_per_second"]

        both = [program, other]
        compare("GPT, 2 ranks", training(gpt, 2, 8, 4), both, rounds)
        compare("digits, 1 rank", training(str(DIGITS / "job.toml"), 1, 64, 150), both, rounds)
        script = Path(folder, "post.lua")
        script.write_text(
            'wrk.method = "POST"\nwrk.headers["Content-Type"] = "application/json"\n'
            f"wrk.body = [=[{(DIGITS / 'sample.json').read_text()}]=]\n"
        )
        with endpoint(program) as first, endpoint(other) as second:
            urls = [first, second]
            compare("serving digits", lambda url: requests_per_second(url, script), urls, rounds)


if __name__ == "__main__":
    os.environ.setdefault("COHORT_OFFLINE", "1")
    main(sys.argv[1], sys.argv[2], int(sys.argv[3]) if len(sys.argv) > 3 else 5)
