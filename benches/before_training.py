#!/usr/bin/env python3
"""The stages before training, in headless Chromium and on one cluster. A notebook submits a job, and keeps its file over a stop.
A flow of five steps runs. Three images are labelled, and a model that is trained on the manifest answers with their classes.

Usage: benches/before_training.py CLUSTER FOLDER
Run it with the Python of COHORT_TEST_BROWSER. FOLDER gets the cluster and the screenshots.
"""

import json
import shutil
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

from jupyterlab import check, open_notebook, run_cell
from labeling import label_images
from playwright.sync_api import Page, expect, sync_playwright

# The first start installs JupyterLab and Label Studio.
GUARD_SECONDS = 600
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


class Tour:
    def __init__(self, program: str, folder: Path, page: Page) -> None:
        self.program, self.folder, self.page = program, folder, page

    def cluster(self, *words: str) -> Any:
        command = [self.program, "--dir", "cluster", "--json", *words]
        return json.loads(subprocess.check_output(command, cwd=self.folder).splitlines()[-1])

    def wait(self, kind: str, name: str, phase: str) -> None:
        deadline = time.monotonic() + GUARD_SECONDS
        while (status := self.cluster("get", kind, name)["status"])["phase"] != phase:
            assert status["phase"] != "failed" and time.monotonic() < deadline, status
            time.sleep(0.5)

    def notebook(self) -> None:
        open_notebook(self.page, self.cluster("notebook", "lab")["link"])
        job = "!cluster example digits && cluster submit digits/job.toml --follow"
        job += " --set stop.max_steps=20 --set resources.ranks=1"
        check("a cell submits a job", run_cell(self.page, job), "succeeded")
        run_cell(self.page, "!echo kept > note.txt")
        self.page.goto("about:blank")
        self.cluster("stop", "lab")
        self.wait("notebook", "lab", "stopped")
        # JupyterLab opens the first notebook again, and asks for its kernel if it was never saved.
        select = self.page.get_by_role("dialog").get_by_role("button", name="Select")
        self.page.add_locator_handler(select, lambda button: button.click())
        open_notebook(self.page, self.cluster("notebook", "lab")["link"])
        check("its file survives a stop", run_cell(self.page, "!cat note.txt"), "^kept$")
        self.page.screenshot(path=self.folder / "notebook.png")
        self.page.goto("about:blank")
        self.cluster("stop", "lab")

    def flow(self) -> None:
        script = Path(__file__).parent.parent / "tests/cluster/console/flow_editor.py"
        places = [self.folder / "cluster", self.folder]
        subprocess.run([sys.executable, script, self.program, *places], check=True)
        print("ok: a flow of five steps runs", flush=True)

    def labels(self) -> None:
        (self.folder / "images").mkdir()
        for at, pixel in enumerate(COLOURS.values()):
            (self.folder / f"images/{at}.bmp").write_bytes(bytes.fromhex(HEAD) + pixel * 32 * 32)
        options = ["--task", "image-classes", "--output", "labels", "--name", "colours", "--detach"]
        self.cluster("label", "images", *options, *(f"--class={it}" for it in COLOURS))
        self.wait("labeling", "colours", "running")
        self.page.goto(self.cluster("label", "--link", "colours", "--person", "ann")["link"])
        expect(self.page.locator(".lsf-choice").first).to_be_visible()
        self.page.screenshot(path=self.folder / "labeling.png")
        label_images(self.page, list(COLOURS))
        self.wait("labeling", "colours", "succeeded")
        (self.folder / "job.toml").write_text(JOB)
        self.cluster("submit", "job.toml", "--follow")
        self.cluster("deploy", "colours")
        for at, name in enumerate(COLOURS):
            answer = self.cluster("predict", "colours", "-i", f"images/{at}.bmp")
            check(f"the model knows {name}", json.dumps(answer), f'"label": "{name}"')


def main() -> None:
    program, folder = str(Path(sys.argv[1]).resolve()), Path(sys.argv[2]).resolve()
    folder.mkdir(parents=True)
    expect.set_options(timeout=GUARD_SECONDS * 1000)
    words = [program, "--dir", "cluster", "--json", "up", "--port", "0", "--slots", "3"]
    with subprocess.Popen(words, cwd=folder, stdout=subprocess.PIPE) as up:
        try:
            next(line for line in up.stdout or [] if json.loads(line).get("event") == "up")
            with sync_playwright() as playwright:
                browser = playwright.chromium.launch(executable_path=shutil.which("chromium"))
                tour = Tour(program, folder, browser.new_page())
                tour.page.set_default_timeout(GUARD_SECONDS * 1000)
                tour.page.on("dialog", lambda dialog: dialog.accept())
                for part in (tour.labels, tour.flow, tour.notebook):
                    part()
        finally:
            up.terminate()
            up.communicate()


if __name__ == "__main__":
    main()
