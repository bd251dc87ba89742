#!/usr/bin/env python3
"""Checks the data preparation tools end to end, in headless Chromium on one cluster.

A notebook submits a job and keeps its file across a stop. A five-step data flow runs. Three images are labelled,
and a model trained on the resulting manifest predicts their classes.

Usage: benches/compatibility/before_training.py CLUSTER FOLDER [labels] [flow] [notebook]

Run with the Python in COHORT_TEST_BROWSER. The cluster and the screenshots are written to FOLDER.
"""

import json
import subprocess
import sys
from pathlib import Path

from playwright.sync_api import Page, expect

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from harness.browser import check, chromium
from harness.cluster import Cluster
from harness.label_studio import label_images
from harness.notebooks import accept_kernels, open_notebook, run_cell

# Pixels in BMP's blue-green-red byte order.
COLOURS = {"red": b"\0\0\xff", "green": b"\0\xff\0", "blue": b"\xff\0\0"}
# The hex-encoded header of a 32 x 32 BMP file.
BMP_HEADER = "424d360c00000000000036000000280000002000000020000000010018" + "00" * 25
JOB = """name = "colours"
algorithm = "image-classification"
channels.train = { uri = "labels/colours/manifests/output/output.manifest" }
hyperparameters = { validation_fraction = 0.0, augment = false, image_size = 8 }
batch = { global = 3, lanes = 1 }
stop.max_steps = 100
"""


def screenshot_record(page: Page, cluster: Cluster, kind: str, name: str) -> None:
    """Opens a record in the console, and takes screenshots of its list and detail pages."""
    console = cluster.run_json("console")
    page.goto(console["link"])
    page.goto(f"{console['url'].rstrip('/')}/records/{kind}")
    page.screenshot(path=cluster.folder / f"{kind}-list.png")
    page.get_by_role("link", name=name, exact=True).click()
    expect(page.get_by_role("heading", level=1)).to_contain_text(name)
    page.screenshot(path=cluster.folder / f"{kind}-page.png", full_page=True)


def notebook(page: Page, cluster: Cluster) -> None:
    accept_kernels(page)
    open_notebook(page, cluster.run_json("notebook", "lab")["link"])
    job = "!cluster example digits && cluster submit digits/job.toml --follow"
    job += " --set stop.max_steps=20 --set resources.ranks=1"
    check("a cell submits a job", run_cell(page, job), "succeeded")

    run_cell(page, "!echo kept > note.txt")
    screenshot_record(page, cluster, "notebook", "lab")
    cluster.run_json("stop", "lab")
    cluster.wait_for_phase("notebook", "lab", "stopped")
    open_notebook(page, cluster.run_json("notebook", "lab")["link"])
    check("its file survives a stop", run_cell(page, "!cat note.txt"), "^kept$")
    page.screenshot(path=cluster.folder / "notebook.png")
    cluster.run_json("stop", "lab")


def flow(page: Page, cluster: Cluster) -> None:
    script = Path(__file__).parents[2] / "tests/cluster/console/flow_editor.py"
    folders = [cluster.folder / "cluster", cluster.folder]
    subprocess.run([sys.executable, script, cluster.program, *folders], check=True)
    print("ok: a flow of five steps runs", flush=True)
    screenshot_record(page, cluster, "flow", "churn")


def labels(page: Page, cluster: Cluster) -> None:
    (cluster.folder / "images").mkdir()
    for index, pixel in enumerate(COLOURS.values()):
        (cluster.folder / f"images/{index}.bmp").write_bytes(
            bytes.fromhex(BMP_HEADER) + pixel * 32 * 32
        )

    options = ["--task", "image-classes", "--output", "labels", "--name", "colours", "--detach"]
    cluster.run_json("label", "images", *options, *(f"--class={it}" for it in COLOURS))
    cluster.wait_for_phase("labeling", "colours", "running")

    screenshot_record(page, cluster, "labeling", "colours")
    page.get_by_role("link", name="Label", exact=True).click()
    expect(page.locator(".lsf-choice").first).to_be_visible()
    page.screenshot(path=cluster.folder / "labeling.png")
    label_images(page, list(COLOURS))
    cluster.wait_for_phase("labeling", "colours", "succeeded")

    (cluster.folder / "job.toml").write_text(JOB)
    cluster.run_json("submit", "job.toml", "--follow")
    cluster.run_json("deploy", "colours")
    for index, name in enumerate(COLOURS):
        prediction = cluster.run_json("predict", "colours", "-i", f"images/{index}.bmp")
        check(f"the model knows {name}", json.dumps(prediction), f'"label": "{name}"')

    # Free the endpoint's slot for the notebook and its job.
    cluster.run_json("stop", "colours", "--kind", "endpoint")


def main() -> None:
    folder = Path(sys.argv[2]).resolve()
    folder.mkdir(parents=True)
    cluster = Cluster(sys.argv[1], folder, "--dir", "cluster")
    scenarios = {scenario.__name__: scenario for scenario in (labels, flow, notebook)}
    with cluster.up("--slots=3"), chromium(folder) as new_page:
        for name in sys.argv[3:] or scenarios:
            page = new_page()
            scenarios[name](page, cluster)
            page.close()


if __name__ == "__main__":
    main()
