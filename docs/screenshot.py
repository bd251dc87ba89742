#!/usr/bin/env python3
# /// script
# dependencies = ["playwright"]
# ///
"""Generates docs/console.png, which compares four runs of the `digits` example, and docs/pipeline.png, which shows
a run of `churn`.

Usage: uv run docs/screenshot.py CLUSTER
"""

import json
import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from urllib.parse import urlencode

from playwright.sync_api import sync_playwright

DOCS = Path(__file__).resolve().parent
LEARNING_RATES = {"slow": 0.0005, "medium": 0.002, "fast": 0.01, "fastest": 0.05}
JOB_OVERRIDES = ["stop.max_epochs=4", "evaluate.every_steps=10", "resources.ranks=1"]


def take_screenshots(base_command: list[str], folder: str) -> None:
    subprocess.check_output([*base_command, "example", "churn"], cwd=folder)
    pipeline_command = [
        *base_command,
        "pipeline",
        "run",
        "--detach",
        f"{folder}/churn/pipeline.toml",
    ]
    churn_run = json.loads(subprocess.check_output(pipeline_command))["run"]

    for name, rate in LEARNING_RATES.items():
        overrides = [f"name=digits-{name}", f"hyperparameters.learning_rate={rate}", *JOB_OVERRIDES]
        submit_args = [
            "submit",
            str(DOCS.parent / "examples/digits/job.toml"),
            "--experiment=digits",
        ]
        subprocess.check_output(
            [*base_command, *submit_args, *(f"--set={override}" for override in overrides)]
        )

    runs = [f"digits-{name}" for name in LEARNING_RATES]
    for run in [*runs, churn_run]:
        subprocess.check_output([*base_command, "follow", run])

    console = json.loads(subprocess.check_output([*base_command, "console"]))
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=shutil.which("chromium"))
        page = browser.new_page(viewport={"width": 1280, "height": 800})
        page.goto(console["link"])
        page.goto(f"{console['url']}compare?{urlencode({'run': runs}, doseq=True)}")
        page.locator(".chart canvas").nth(2).wait_for()
        page.wait_for_load_state("networkidle")
        page.screenshot(path=DOCS / "console.png")

        page.set_viewport_size({"width": 1360, "height": 800})
        page.goto(f"{console['url']}records/pipeline-run/{churn_run}")
        page.screenshot(path=DOCS / "pipeline.png")


def main() -> None:
    with tempfile.TemporaryDirectory() as folder:
        base_command = [os.path.abspath(sys.argv[1]), "--dir", f"{folder}/cluster", "--json"]
        with subprocess.Popen(
            [*base_command, "up", "--port=0"], stdout=subprocess.PIPE
        ) as cluster_process:
            try:
                assert cluster_process.stdout and cluster_process.stdout.readline(), (
                    "the cluster does not start"
                )
                take_screenshots(base_command, folder)
            finally:
                cluster_process.terminate()


if __name__ == "__main__":
    main()
