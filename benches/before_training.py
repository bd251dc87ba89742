#!/usr/bin/env python3
"""The stages before training, in headless Chromium and on one cluster. A notebook submits a job, and keeps its file over a stop.
A flow of five steps runs. Three images are labelled, and a model that is trained on the manifest answers with their classes.

Usage: benches/before_training.py CLUSTER FOLDER [labels] [flow] [notebook]
Run it with the Python of COHORT_TEST_BROWSER. FOLDER gets the cluster and the screenshots.
"""

import json
import subprocess
import sys
from pathlib import Path

from browser import Cluster, check, chromium
from jupyterlab import accept_kernels, open_notebook, run_cell
from labeling import label_images
from playwright.sync_api import Page, expect

COLOURS = {"red": b"\0\0\xff", "green": b"\0\xff\0", "blue": b"\xff\0\0"}
# Of a BMP file with 32 x 32 pixels.
HEAD = "424d360c00000000000036000000280000002000000020000000010018" + "00" * 25
JOB = """name = "colours"
algorithm = "image-classification"
channels.train = { uri = "labels/colours/manifests/output/output.manifest" }
hyperparameters = { validation_fraction = 0.0, augment = false, image_size = 8 }
batch = { global = 3, lanes = 1 }
stop.max_steps = 100
"""


def look(page: Page, cluster: Cluster, kind: str, name: str) -> None:
    """Goes to a record in the console, and takes pictures of its list and its page."""
    console = cluster("console")
    page.goto(console["link"])
    page.goto(f"{console['url'].rstrip('/')}/records/{kind}")
    page.screenshot(path=cluster.folder / f"{kind}-list.png")
    page.get_by_role("link", name=name, exact=True).click()
    expect(page.get_by_role("heading", level=1)).to_contain_text(name)
    page.screenshot(path=cluster.folder / f"{kind}-page.png", full_page=True)


def notebook(page: Page, cluster: Cluster) -> None:
    accept_kernels(page)
    open_notebook(page, cluster("notebook", "lab")["link"])
    job = "!cluster example digits && cluster submit digits/job.toml --follow"
    job += " --set stop.max_steps=20 --set resources.ranks=1"
    check("a cell submits a job", run_cell(page, job), "succeeded")
    run_cell(page, "!echo kept > note.txt")
    look(page, cluster, "notebook", "lab")
    cluster("stop", "lab")
    cluster.wait("notebook", "lab", "stopped")
    open_notebook(page, cluster("notebook", "lab")["link"])
    check("its file survives a stop", run_cell(page, "!cat note.txt"), "^kept$")
    page.screenshot(path=cluster.folder / "notebook.png")
    cluster("stop", "lab")


def flow(page: Page, cluster: Cluster) -> None:
    script = Path(__file__).parent.parent / "tests/cluster/console/flow_editor.py"
    places = [cluster.folder / "cluster", cluster.folder]
    subprocess.run([sys.executable, script, cluster.program, *places], check=True)
    print("ok: a flow of five steps runs", flush=True)
    look(page, cluster, "flow", "churn")


def labels(page: Page, cluster: Cluster) -> None:
    (cluster.folder / "images").mkdir()
    for at, pixel in enumerate(COLOURS.values()):
        (cluster.folder / f"images/{at}.bmp").write_bytes(bytes.fromhex(HEAD) + pixel * 32 * 32)
    options = ["--task", "image-classes", "--output", "labels", "--name", "colours", "--detach"]
    cluster("label", "images", *options, *(f"--class={it}" for it in COLOURS))
    cluster.wait("labeling", "colours", "running")
    look(page, cluster, "labeling", "colours")
    page.get_by_role("link", name="Label", exact=True).click()
    expect(page.locator(".lsf-choice").first).to_be_visible()
    page.screenshot(path=cluster.folder / "labeling.png")
    label_images(page, list(COLOURS))
    cluster.wait("labeling", "colours", "succeeded")
    (cluster.folder / "job.toml").write_text(JOB)
    cluster("submit", "job.toml", "--follow")
    cluster("deploy", "colours")
    for at, name in enumerate(COLOURS):
        answer = cluster("predict", "colours", "-i", f"images/{at}.bmp")
        check(f"the model knows {name}", json.dumps(answer), f'"label": "{name}"')
    # The notebook and its job need its slot.
    cluster("stop", "colours", "--kind", "endpoint")


def main() -> None:
    folder = Path(sys.argv[2]).resolve()
    folder.mkdir(parents=True)
    cluster = Cluster(sys.argv[1], folder, "--dir", "cluster")
    parts = {part.__name__: part for part in (labels, flow, notebook)}
    with cluster.up(), chromium(folder) as new_page:
        for name in sys.argv[3:] or parts:
            page = new_page()
            parts[name](page, cluster)
            page.close()


if __name__ == "__main__":
    main()
