#!/usr/bin/env python3
"""Compares the training and serving speed of two `cluster` builds, as the ratio of the first to the second.

Usage: benches/speed/builds.py CLUSTER OTHER_CLUSTER [ROUNDS]

The builds run alternately. Requires wrk.
"""

import contextlib
import os
import re
import statistics
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from harness.cluster import Cluster
from train import ROOT, gpt_job, ours, text_file

DIGITS = Path(ROOT, "examples/digits")


def run_command(*command: str) -> str:
    return subprocess.run(command, capture_output=True, text=True, check=True).stdout


@contextlib.contextmanager
def digits_endpoint(binary: str) -> Iterator[str]:
    """Deploys the digits model on a fresh cluster and yields its URL at the coordinator."""
    with tempfile.TemporaryDirectory() as folder:
        cluster = Cluster(binary, Path(folder), "--dir", folder)
        with cluster.up():
            short_run_args = ["--set", "stop.max_steps=10", "--set", "resources.ranks=1"]
            cluster.run("submit", str(DIGITS / "job.toml"), "--follow", *short_run_args)
            yield cluster.run_json("deploy", "digits")["url"]


def requests_per_second(url: str, script: Path) -> float:
    report = run_command("wrk", "-t1", "-c32", "-d2s", "-s", str(script), url)
    rate = re.search(r"Requests/sec:\s+([\d.]+)", report)
    if not rate or "Non-2xx" in report or "Socket errors" in report:
        sys.exit(report)
    return float(rate[1])


def compare(
    name: str, measure_rate: Callable[[str], float], targets: list[str], rounds: int
) -> None:
    ratios = []
    for round_index in range(rounds):
        order = [1, 0] if round_index % 2 else [0, 1]
        rates = {side: measure_rate(targets[side]) for side in order}
        ratios.append(rates[0] / rates[1])
    spread = f"{min(ratios):.2f}–{max(ratios):.2f}"
    print(f"| {name} | {statistics.median(ratios):.2f} ({spread}) |", flush=True)


def main(binary: str, other_binary: str, rounds: int) -> None:
    print("| work | ratio (spread) |\n|---|---|")
    with tempfile.TemporaryDirectory() as folder:
        gpt = gpt_job(folder, text_file(folder))

        def training_rate(job: str, ranks: int, batch: int, steps: int) -> Callable[[str], float]:
            # `ours` trains with Cohort and returns its speed report.
            return lambda build: ours(build, job, ranks, 1, batch, ranks, steps)[
                "samples_per_second"
            ]

        binaries = [binary, other_binary]
        compare("GPT, 2 ranks", training_rate(gpt, 2, 8, 4), binaries, rounds)
        compare(
            "digits, 1 rank", training_rate(str(DIGITS / "job.toml"), 1, 64, 150), binaries, rounds
        )

        script = Path(folder, "post.lua")
        script.write_text(
            'wrk.method = "POST"\nwrk.headers["Content-Type"] = "application/json"\n'
            f"wrk.body = [=[{(DIGITS / 'sample.json').read_text()}]=]\n"
        )
        with digits_endpoint(binary) as first, digits_endpoint(other_binary) as second:
            urls = [first, second]
            compare("serving digits", lambda url: requests_per_second(url, script), urls, rounds)


if __name__ == "__main__":
    os.environ.setdefault("COHORT_OFFLINE", "1")
    main(sys.argv[1], sys.argv[2], int(sys.argv[3]) if len(sys.argv) > 3 else 5)
