#!/usr/bin/env python3
# /// script
# dependencies = ["playwright"]
# ///
"""How soon the console's pages appear in Chromium, in a cluster with many runs.

Usage: uv run benches/console.py CLUSTER [--runs 10000] [--rounds 9] [--log-megabytes 1000] [--chromium PATH]

The runs are logged through MLflow's routes, with 10 parameters and 5 metrics each. The 50 that are compared have 1,000 points
in each metric. A time goes from the start of the navigation to the first frame after the content is there, by the page's own
clock. Each page is loaded once before, so the browser has the styles and scripts.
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

import results
from logs import PROGRAM as LOUD_PROGRAM
from playwright.sync_api import Page, sync_playwright
from tracking import BEGIN_MS, Server, cluster, fill

COMPARED = 50
METRICS = ("loss", "accuracy", "m0", "m1", "m2")
STEPS = 1_000
# Runs in every page before its own scripts. The address ends with `#` and the selector of the content.
STOPWATCH = """
const selector = decodeURIComponent(location.hash.slice(1));
window.appeared = new Promise((resolve) => {
  const look = () => {
    if (document.querySelector(selector)) setTimeout(() => resolve(performance.now()));
    else requestAnimationFrame(look);
  };
  if (selector) requestAnimationFrame(look);
});
"""
WAIT = """() => {
  const [{ requestStart, responseStart }] = performance.getEntriesByType("navigation");
  return responseStart - requestStart;
}"""
TABLE = "#runs tbody tr:nth-child(50)"
CHARTS = f"main:has(#differences) .chart:nth-child({len(METRICS)}) canvas"


def add_curves(server: Server, runs: list[str]) -> None:
    dice = random.Random(3)
    bodies = [
        {
            "run_id": run,
            "metrics": [
                {
                    "key": name,
                    "value": (1 + dice.random()) / step**0.5,
                    "timestamp": BEGIN_MS + step * 1_000,
                    "step": step,
                }
                for step in range(1, STEPS)
            ],
        }
        for run in runs
        for name in METRICS
    ]
    server.call_all("runs/log-batch", bodies)


def add_log(words: list[str], megabytes: int) -> int:
    """Runs the command `loud`, which prints lines of 100 bytes. Returns their number."""
    lines = megabytes * 10_000
    run = [
        "run",
        "--detach",
        "--name",
        "loud",
        "--",
        sys.executable,
        "-c",
        LOUD_PROGRAM,
        str(lines),
    ]
    with tempfile.TemporaryDirectory() as empty:
        for command in (run, ["follow", "loud"]):
            subprocess.run([*words, *command], cwd=empty, stdout=subprocess.DEVNULL, check=True)
    return lines


def measure(page: Page, title: str, address: str, selector: str, rounds: int) -> None:
    """The milliseconds until the page has an element that fits the selector, and those that its HTML takes to arrive."""
    times, waits = [], []
    for _ in range(rounds + 1):
        page.goto("about:blank")
        answer = page.goto(f"{address}#{selector}")
        if answer is None or not answer.ok:
            raise SystemExit(f"{address}: {page.inner_text('body')}")
        page.wait_for_selector(selector, state="attached")
        times.append(float(page.evaluate("appeared")))
        waits.append(float(page.evaluate(WAIT)))
    results.figure(title, times[1:], "ms", note=f"{statistics.median(waits[1:]):.0f} ms")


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
    with tempfile.TemporaryDirectory() as name, cluster(args.cluster, Path(name)) as server:
        words = [args.cluster, "--dir", f"{name}/cluster"]
        _, runs = fill(server, args.runs, connections=32)
        compared = runs[:: len(runs) // COMPARED][:COMPARED]
        add_curves(server, compared)
        compare = "compare?" + urlencode({"run": compared}, doseq=True)
        best = {
            "filter": "metrics.accuracy > 0.5 and hyperparameters.optimizer = adam",
            "sort": "metrics.loss",
        }
        lines = add_log(words, args.log_megabytes)
        last, middle = f"1.0.{lines - 1}", f"1.0.{lines // 2}"
        # A title, a path, and the selector of the content.
        pages = [
            ("a page without data", "records", ".tile"),
            (f"table of {args.runs:,} runs", "runs", TABLE),
            ("the same, filtered and sorted by a metric", f"runs?{urlencode(best)}", TABLE),
            (f"comparison of {COMPARED} runs, with its charts", compare, CHARTS),
            ("the same in groups", f"{compare}&group=hyperparameters.lr", CHARTS),
            (
                f"log of {args.log_megabytes:,} MB, at its end",
                "runs/loud/logs",
                f"[data-line='{last}']",
            ),
            ("the same, at a line in its middle", f"runs/loud/logs?line={middle}", ".line.target"),
        ]
        console = json.loads(subprocess.check_output([*words, "--json", "console"]))
        with sync_playwright() as playwright:
            page = playwright.chromium.launch(executable_path=args.chromium).new_page(
                viewport={"width": 1360, "height": 900}
            )
            page.goto(console["link"])
            page.add_init_script(STOPWATCH)
            for title, path, selector in pages:
                measure(page, title, console["url"] + path, selector, args.rounds)
    results.finish()


if __name__ == "__main__":
    os.environ.setdefault("COHORT_OFFLINE", "1")
    main()
