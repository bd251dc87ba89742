#!/usr/bin/env python3
# /// script
# dependencies = ["playwright", "pillow", "opencv-python-headless"]
# ///
"""Labels data in Label Studio through headless Chromium, and checks the resulting manifests.

Usage: uv run benches/compatibility/labeling.py CLUSTER [--only images,boxes,spans,video,active] [--pictures FOLDER]

`images` also stops and resumes the job, and kills its editor. In `active`, a script simulates the annotators. No
page may contact an external host.
"""

import argparse
import json
import os
import random
import signal
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from playwright.sync_api import Page, expect

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from harness.browser import chromium
from harness.cluster import Cluster
from harness.label_studio import choose_class, label_images, submit

# The second name checks that the editor escapes HTML and template syntax.
CLASSES = ["cat", '<b>dog</b> & "$item"']
FIND_WORD_SCRIPT = """word => {
  const nodes = document.createTreeWalker(document.querySelector(".lsf-htx-richtext"), 4);
  while (nodes.nextNode()) {
    const at = nodes.currentNode.data.indexOf(word), range = document.createRange();
    if (at < 0) continue;
    range.setStart(nodes.currentNode, at);
    range.setEnd(nodes.currentNode, at + word.length);
    return range.getBoundingClientRect().toJSON();
  }
}"""
# Labels items through the editor's API until none is left. An item's first word determines its class.
LABEL_ALL_SCRIPT = """async () => {
  const api = location.pathname.split("/projects/")[0] + "/api";
  for (let count = 0; ; count++) {
    const next = await fetch(`${api}/projects/1/next`);
    if (!next.ok) return count;
    const { id, data } = await next.json();
    const value = { choices: [data.item.startsWith("purr") ? "class-0" : "class-1"] };
    await fetch(`${api}/tasks/${id}/annotations`, {
      method: "POST",
      headers: { "Content-Type": "application/json" },
      body: JSON.stringify({ result: [{ from_name: "answer", to_name: "item", type: "choices", value }] }),
    });
  }
}"""


def drag(page: Page, left: float, top: float, right: float, bottom: float) -> None:
    page.mouse.move(left, top)
    page.mouse.down()
    page.mouse.move(right, bottom, steps=5)
    page.mouse.up()
    expect(page.locator(".lsf-outliner-item")).to_have_count(1)


class LabelingScenarios:
    def __init__(
        self, cluster: Cluster, new_page: Callable[[], Page], screenshot_dir: Path
    ) -> None:
        self.cluster = cluster
        self.new_page = new_page
        self.pictures = screenshot_dir
        self.folder = cluster.folder
        self.pages: list[Page] = []

    def wait(self, name: str, is_wanted: Callable[[Any], bool]) -> Any:
        return self.cluster.wait_for_status("labeling", name, is_wanted)

    def start(self, name: str, task: str, data: str, *extra_args: str) -> None:
        started_at = time.monotonic()
        classes = [f"--class={it}" for it in CLASSES]
        options = ["--task", task, "--output", "out", "--name", name, *classes, *extra_args]
        self.cluster.run_json(
            "label", data, *options, "--instructions", "Which <i>pet</i>?", "--detach"
        )
        self.wait(name, lambda status: status["phase"] == "running")
        print(f"{name}: the editor answers after {time.monotonic() - started_at:.0f} s")

    def open(self, link: str) -> Page:
        self.pages.append(page := self.new_page())
        page.goto(link)
        return page

    def open_editor(self, name: str, person: str) -> Page:
        page = self.open(self.cluster.run_json("label", "--link", name, "--person", person)["link"])
        expect(page.get_by_text("Which <i>pet</i>?")).to_be_visible()
        return page

    def save_screenshot(self, page: Page, name: str) -> None:
        page.screenshot(path=self.pictures / f"{name}.png")

    def output(self, name: str, phase: str = "succeeded") -> list[Any]:
        print(f"{name}: {self.wait(name, lambda status: status['phase'] == phase)['reason']}")
        text = (self.folder / "out" / name / "manifests/output/output.manifest").read_text()
        return [json.loads(line) for line in text.splitlines()]

    def draw_images(self, count: int) -> str:
        from PIL import Image, ImageDraw

        folder = self.folder / f"{count}-images"
        folder.mkdir()
        for name, colour in [("a.png", "red"), ("b c.jpg", "blue"), ("d.tif", "green")][:count]:
            image = Image.new("RGB", (320, 200), "silver")
            ImageDraw.Draw(image).ellipse((80, 50, 160, 150), fill=colour)
            image.save(folder / name)
        return folder.name

    def images(self) -> None:
        self.start("pets", "image-classes", self.draw_images(3))
        console = self.open(self.cluster.run_json("console", "--print")["link"])
        console.get_by_role("link", name="Overview").wait_for()
        record_url = f"http://{urlsplit(console.url).netloc}/records/labeling/pets"
        console.goto(record_url)

        console.get_by_role("link", name="Label", exact=True).click()
        choose_class(console, "dog")
        self.save_screenshot(console, "images")
        submit(console)

        self.cluster.run_json("stop", "pets")
        assert [line.get("pets") for line in self.output("pets", "stopped")] == [1, None, None]

        self.cluster.run_json("resume", "pets")
        self.wait("pets", lambda status: status["phase"] == "running")
        # The open page still has IDs from the previous editor process.
        choose_class(console, "cat")
        console.get_by_test_id("bottombar-submit-button").click(force=True)
        expect(console.get_by_text("The editor has restarted").first).to_be_visible()
        self.save_screenshot(console, "stale")
        console.reload()
        label_images(console, ["cat"])

        # Wait out the window in which, according to the guide, a label can still be lost.
        time.sleep(5)
        self.kill_editor()
        self.wait("pets", lambda status: status["phase"] != "running")
        # `human` counts the items that were labelled in the editor.
        self.wait("pets", lambda status: status["phase"] == "running" and status["human"] == 2)

        console.goto(record_url)
        self.save_screenshot(console, "console")
        page = self.open_editor("pets", "bob")
        submit(page, "skip")
        assert [line.get("pets") for line in self.output("pets")] == [1, 0, None]

    def kill_editor(self) -> None:
        """Kills this cluster's editor, identified by the cluster folder in its environment."""
        for path in Path("/proc").glob("[0-9]*"):
            try:
                is_editor = b"labeling.editor" in (path / "cmdline").read_bytes()
                if is_editor and bytes(self.folder) in (path / "environ").read_bytes():
                    os.kill(int(path.name), signal.SIGKILL)
            except OSError:
                continue

    def boxes(self) -> None:
        self.start("boxes", "image-boxes", self.draw_images(1), "--people", "2")
        # The two boxes are off in opposite directions, so their average is the true box.
        for person, shift in ("ann", 2), ("bob", -2):
            page = self.open_editor("boxes", person)
            choose_class(page, "dog")
            canvas = page.locator(".konvajs-content").first.bounding_box()
            assert canvas
            x = canvas["x"] + shift
            y = canvas["y"]
            scale = canvas["height"] / 200
            drag(page, x + 80 * scale, y + 50 * scale, x + 160 * scale, y + 150 * scale)
            self.save_screenshot(page, "boxes")
            submit(page)

        [box] = self.output("boxes")[0]["boxes"]["annotations"]
        expected = {"class_id": 1, "left": 80, "top": 50, "width": 80, "height": 100}
        assert box["class_id"] == 1 and all(abs(box[it] - expected[it]) <= 1 for it in box), box

    def spans(self) -> None:
        text = "😀 <img src=x onerror=alert(1)> $item\r\nA  cat named Tom."
        (self.folder / "spans.manifest").write_text(json.dumps({"source": text}))
        self.start("spans", "text-spans", "spans.manifest")

        page = self.open_editor("spans", 'a"nn\\')
        choose_class(page, "cat")
        word = page.evaluate(FIND_WORD_SCRIPT, "Tom")
        drag(page, word["left"] + 1, word["top"] + 8, word["right"] - 1, word["top"] + 8)
        self.save_screenshot(page, "spans")
        submit(page)

        [span] = self.output("spans")[0]["spans"]["annotations"]["entities"]
        assert text[span["startOffset"] : span["endOffset"]] == "Tom", span

    def video(self) -> None:
        import cv2
        import numpy

        (self.folder / "videos").mkdir()
        file = str(self.folder / "videos/a.webm")
        codec = cv2.VideoWriter.fourcc(*"VP80")
        writer = cv2.VideoWriter(file, codec, 10, (160, 120))
        for frame in range(30):
            writer.write(numpy.full((120, 160, 3), (frame * 8, 0, 200), numpy.uint8))
        writer.release()

        self.start("video", "video-classes", "videos")
        page = self.open_editor("video", "ann")
        expect(page.locator("canvas").first).to_be_visible()
        choose_class(page, "cat")
        self.save_screenshot(page, "video")
        submit(page)
        assert self.output("video")[0]["video"] == 0

    def active(self) -> None:
        rng = random.Random(1)
        classes = [rng.randrange(2) for _ in range(800)]
        texts = [f"{['purr meow', 'woof bark'][it]} word{rng.randrange(99)}" for it in classes]
        (self.folder / "texts.txt").write_text("\n".join(texts))

        self.start("active", "text-classes", "texts.txt", "--active", "--accuracy", "0.9")
        page = self.open_editor("active", "ann")
        started_at = time.monotonic()
        count = 0
        self.save_screenshot(page, "active")
        while self.cluster.run_json("get", "labeling", "active")["status"]["phase"] == "running":
            count += page.evaluate(LABEL_ALL_SCRIPT)
            time.sleep(1)
        print(f"active: {count} answers in {time.monotonic() - started_at:.0f} s")

        lines = self.output("active")
        assert [line["active"] for line in lines] == classes
        assert sum(it["active-metadata"]["human-annotated"] == "yes" for it in lines) == count < 400


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("cluster")
    parser.add_argument("--only", default="images,boxes,spans,video,active")
    parser.add_argument("--pictures", type=Path, help="keep screenshots in this folder")
    args = parser.parse_args()

    with tempfile.TemporaryDirectory() as folder:
        cluster = Cluster(args.cluster, Path(folder))
        screenshot_dir = args.pictures or Path(folder)
        with cluster.up("--slots=3"), chromium(screenshot_dir) as new_page:
            scenarios = LabelingScenarios(cluster, new_page, screenshot_dir)
            for scenario in args.only.split(","):
                getattr(scenarios, scenario)()
                print(f"ok: {scenario}", flush=True)
                while scenarios.pages:
                    scenarios.pages.pop().close()


if __name__ == "__main__":
    main()
