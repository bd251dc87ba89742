#!/usr/bin/env python3
# /// script
# dependencies = ["playwright"]
# ///
"""Measures console page load times in Chromium, on a cluster with many runs.

Usage: uv run benches/speed/console.py CLUSTER [--runs 10000] [--rounds 9] [--log-megabytes 1000] [--chromium PATH]

Runs are logged through the MLflow API, with 10 parameters and 5 metrics each. The 50 runs on the comparison page
have 1,000 points per metric. A load is timed by the page's own clock, from navigation start to the first frame
after the content appears. Each page is loaded once beforehand, so styles and scripts are cached.
"""

import argparse
import json
import os
import random
import shutil
import statistics
import subprocess
import sys
import tempfile
from pathlib import Path
from urllib.parse import urlencode

from playwright.sync_api import Page, sync_playwright

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import results
from harness.log_writer import LOGGING_SCRIPT as LOUD_PROGRAM
from harness.tracking_servers import BASE_TIME_MS, Server, cluster, populate_sweep

COMPARED_RUN_COUNT = 50
METRICS = ("loss", "accuracy", "m0", "m1", "m2")
STEPS = 1_000
# Runs before each page's own scripts. The URL fragment holds the CSS selector to wait for.
STOPWATCH_SCRIPT = """
const selector = decodeURIComponent(location.hash.slice(1));
window.appeared = new Promise((resolve) => {
  const look = () => {
    if (document.querySelector(selector)) setTimeout(() => resolve(performance.now()));
    else requestAnimationFrame(look);
  };
  if (selector) requestAnimationFrame(look);
});
"""
TIME_TO_FIRST_BYTE_SCRIPT = """() => {
  const [{ requestStart, responseStart }] = performance.getEntriesByType("navigation");
  return responseStart - requestStart;
}"""
TABLE_SELECTOR = "#runs tbody tr:nth-child(50)"
CHARTS_SELECTOR = f"main:has(#differences) .chart:nth-child({len(METRICS)}) canvas"


def add_curves(server: Server, runs: list[str]) -> None:
    rng = random.Random(3)
    bodies = [
        {
            "run_id": run,
            "metrics": [
                {
                    "key": name,
                    "value": (1 + rng.random()) / step**0.5,
                    "timestamp": BASE_TIME_MS + step * 1_000,
                    "step": step,
                }
                for step in range(1, STEPS)
            ],
        }
        for run in runs
        for name in METRICS
    ]
    server.call_all("runs/log-batch", bodies)


def add_log(base_command: list[str], megabytes: int) -> int:
    """Runs a job named `loud` that prints 100-byte lines. Returns the line count."""
    line_count = megabytes * 10_000
    run_args = [
        "run",
        "--detach",
        "--name",
        "loud",
        "--",
        sys.executable,
        "-c",
        LOUD_PROGRAM,
        str(line_count),
    ]
    with tempfile.TemporaryDirectory() as empty_dir:
        for command in (run_args, ["follow", "loud"]):
            subprocess.run(
                [*base_command, *command], cwd=empty_dir, stdout=subprocess.DEVNULL, check=True
            )
    return line_count


def measure(page: Page, title: str, url: str, selector: str, rounds: int) -> None:
    """Reports the milliseconds until `selector` matches an element, and the time to first byte."""
    load_ms = []
    first_byte_ms = []
    for _ in range(rounds + 1):
        page.goto("about:blank")
        response = page.goto(f"{url}#{selector}")
        if response is None or not response.ok:
            raise SystemExit(f"{url}: {page.inner_text('body')}")
        page.wait_for_selector(selector, state="attached")
        load_ms.append(float(page.evaluate("appeared")))
        first_byte_ms.append(float(page.evaluate(TIME_TO_FIRST_BYTE_SCRIPT)))
    results.figure(title, load_ms[1:], "ms", note=f"{statistics.median(first_byte_ms[1:]):.0f} ms")


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("cluster", type=os.path.abspath, help="the path of the program")
    parser.add_argument("--runs", type=int, default=10_000, help="at least 500")
    parser.add_argument("--rounds", type=int, default=9)
    parser.add_argument("--log-megabytes", type=int, default=1_000)
    parser.add_argument("--chromium", default=shutil.which("chromium"))
    args = parser.parse_args()

    with tempfile.TemporaryDirectory() as temp_dir, cluster(args.cluster, Path(temp_dir)) as server:
        base_command = [args.cluster, "--dir", f"{temp_dir}/cluster"]
        _, runs = populate_sweep(server, args.runs, connections=32)
        compared_runs = runs[:: len(runs) // COMPARED_RUN_COUNT][:COMPARED_RUN_COUNT]
        add_curves(server, compared_runs)
        compare_path = "compare?" + urlencode({"run": compared_runs}, doseq=True)
        best_runs_query = {
            "filter": "metrics.accuracy > 0.5 and hyperparameters.optimizer = adam",
            "sort": "metrics.loss",
        }

        line_count = add_log(base_command, args.log_megabytes)
        # A line id is generation.rank.line. A run that has never restarted is in generation 1.
        last_line_id = f"1.0.{line_count - 1}"
        middle_line_id = f"1.0.{line_count // 2}"

        # Each page is (title, path, CSS selector of its content).
        pages = [
            ("a page without data", "records", ".tile"),
            (f"table of {args.runs:,} runs", "runs", TABLE_SELECTOR),
            (
                "the same, filtered and sorted by a metric",
                f"runs?{urlencode(best_runs_query)}",
                TABLE_SELECTOR,
            ),
            (
                f"comparison of {COMPARED_RUN_COUNT} runs, with its charts",
                compare_path,
                CHARTS_SELECTOR,
            ),
            ("the same in groups", f"{compare_path}&group=hyperparameters.lr", CHARTS_SELECTOR),
            (
                f"log of {args.log_megabytes:,} MB, at its end",
                "runs/loud/logs",
                f"[data-line='{last_line_id}']",
            ),
            (
                "the same, at a line in its middle",
                f"runs/loud/logs?line={middle_line_id}",
                ".line.target",
            ),
        ]

        console = json.loads(subprocess.check_output([*base_command, "--json", "console"]))
        with sync_playwright() as playwright:
            page = playwright.chromium.launch(executable_path=args.chromium).new_page(
                viewport={"width": 1360, "height": 900}
            )
            page.goto(console["link"])
            page.add_init_script(STOPWATCH_SCRIPT)
            for title, path, selector in pages:
                measure(page, title, console["url"] + path, selector, args.rounds)
    results.finish()


if __name__ == "__main__":
    os.environ.setdefault("COHORT_OFFLINE", "1")
    main()
