#!/usr/bin/env python3
# /// script
# dependencies = ["playwright", "pillow", "opencv-python-headless"]
# ///
"""Labels in Label Studio with headless Chromium, and checks the manifests that result.

Usage: uv run benches/labeling.py CLUSTER [--only images,boxes,spans,video,active] [--pictures FOLDER]

`images` also stops the job, resumes it and kills its editor. In `active`, a script answers in the place of people. No page may
ask another host for anything.
"""

import argparse
import json
import os
import random
import signal
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from browser import Cluster, chromium
from playwright.sync_api import Page, expect

CLASSES = ["cat", '<b>dog</b> & "$item"']
FIND_WORD = """word => {
  const nodes = document.createTreeWalker(document.querySelector(".lsf-htx-richtext"), 4);
  while (nodes.nextNode()) {
    const at = nodes.currentNode.data.indexOf(word), range = document.createRange();
    if (at < 0) continue;
    range.setStart(nodes.currentNode, at);
    range.setEnd(nodes.currentNode, at + word.length);
    return range.getBoundingClientRect().toJSON();
  }
}"""
# Gives the items to a person until none is left. The first word of a text says its class.
ANSWER_ALL = """async () => {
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


def choose(page: Page, name: str) -> None:
    page.locator(".lsf-choice, .lsf-label").filter(has_text=name).get_by_text(name).click()


def submit(page: Page, button: str = "submit") -> None:
    """Returns when the editor has its next item, or knows that there is none."""
    with page.expect_response(lambda response: "next_task" in response.url):
        page.get_by_test_id(f"bottombar-{button}-button").click()
    expect(page.get_by_role("radio", checked=True)).to_have_count(0)


def label_images(page: Page, classes: list[str]) -> None:
    """Gives the next items these classes."""
    for name in classes:
        choose(page, name)
        submit(page)


def drag(page: Page, left: float, top: float, right: float, bottom: float) -> None:
    page.mouse.move(left, top)
    page.mouse.down()
    page.mouse.move(right, bottom, steps=5)
    page.mouse.up()
    expect(page.locator(".lsf-outliner-item")).to_have_count(1)


class Bench:
    def __init__(self, cluster: Cluster, new_page: Callable[[], Page], pictures: Path) -> None:
        self.cluster, self.new_page, self.pictures = cluster, new_page, pictures
        self.folder = cluster.folder
        self.pages: list[Page] = []

    def wait(self, name: str, is_wanted: Callable[[Any], bool]) -> Any:
        return self.cluster.until("labeling", name, is_wanted)

    def start(self, name: str, task: str, data: str, *more: str) -> None:
        began, classes = time.monotonic(), [f"--class={it}" for it in CLASSES]
        options = ["--task", task, "--output", "out", "--name", name, *classes, *more]
        self.cluster("label", data, *options, "--instructions", "Which <i>pet</i>?", "--detach")
        self.wait(name, lambda status: status["phase"] == "running")
        print(f"{name}: the editor answers after {time.monotonic() - began:.0f} s")

    def open(self, link: str) -> Page:
        self.pages.append(page := self.new_page())
        page.goto(link)
        return page

    def editor(self, name: str, person: str) -> Page:
        page = self.open(self.cluster("label", "--link", name, "--person", person)["link"])
        expect(page.get_by_text("Which <i>pet</i>?")).to_be_visible()
        return page

    def picture(self, page: Page, name: str) -> None:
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
        console = self.open(self.cluster("console", "--print")["link"])
        console.get_by_role("link", name="Overview").wait_for()
        record = f"http://{urlsplit(console.url).netloc}/records/labeling/pets"
        console.goto(record)
        console.get_by_role("link", name="Label", exact=True).click()
        choose(console, "dog")
        self.picture(console, "images")
        submit(console)
        self.cluster("stop", "pets")
        assert [line.get("pets") for line in self.output("pets", "stopped")] == [1, None, None]

        self.cluster("resume", "pets")
        self.wait("pets", lambda status: status["phase"] == "running")
        # The ids on this page are those of the former editor.
        choose(console, "cat")
        console.get_by_test_id("bottombar-submit-button").click(force=True)
        expect(console.get_by_text("The editor has started again").first).to_be_visible()
        self.picture(console, "stale")
        console.reload()
        label_images(console, ["cat"])
        # As long as the guide says that an answer can be lost.
        time.sleep(5)
        self.kill_editor()
        self.wait("pets", lambda status: status["phase"] != "running")
        self.wait("pets", lambda status: status["phase"] == "running" and status["human"] == 2)
        console.goto(record)
        self.picture(console, "console")
        page = self.editor("pets", "bob")
        submit(page, "skip")
        assert [line.get("pets") for line in self.output("pets")] == [1, 0, None]

    def kill_editor(self) -> None:
        """Only the editor of this cluster has its folder in its variables."""
        for path in Path("/proc").glob("[0-9]*"):
            try:
                is_editor = b"labeling.editor" in (path / "cmdline").read_bytes()
                if is_editor and bytes(self.folder) in (path / "environ").read_bytes():
                    os.kill(int(path.name), signal.SIGKILL)
            except OSError:
                continue

    def boxes(self) -> None:
        self.start("boxes", "image-boxes", self.draw_images(1), "--people", "2")
        for person, shift in ("ann", 2), ("bob", -2):
            page = self.editor("boxes", person)
            choose(page, "dog")
            canvas = page.locator(".konvajs-content").first.bounding_box()
            assert canvas
            x, y, scale = canvas["x"] + shift, canvas["y"], canvas["height"] / 200
            drag(page, x + 80 * scale, y + 50 * scale, x + 160 * scale, y + 150 * scale)
            self.picture(page, "boxes")
            submit(page)
        [box] = self.output("boxes")[0]["boxes"]["annotations"]
        expected = {"class_id": 1, "left": 80, "top": 50, "width": 80, "height": 100}
        assert box["class_id"] == 1 and all(abs(box[it] - expected[it]) <= 1 for it in box), box

    def spans(self) -> None:
        text = "😀 <img src=x onerror=alert(1)> $item\r\nA  cat named Tom."
        (self.folder / "spans.manifest").write_text(json.dumps({"source": text}))
        self.start("spans", "text-spans", "spans.manifest")
        page = self.editor("spans", 'a"nn\\')
        choose(page, "cat")
        word = page.evaluate(FIND_WORD, "Tom")
        drag(page, word["left"] + 1, word["top"] + 8, word["right"] - 1, word["top"] + 8)
        self.picture(page, "spans")
        submit(page)
        [span] = self.output("spans")[0]["spans"]["annotations"]["entities"]
        assert text[span["startOffset"] : span["endOffset"]] == "Tom", span

    def video(self) -> None:
        import cv2
        import numpy

        (self.folder / "videos").mkdir()
        file, codec = str(self.folder / "videos/a.webm"), cv2.VideoWriter.fourcc(*"VP80")
        writer = cv2.VideoWriter(file, codec, 10, (160, 120))
        for frame in range(30):
            writer.write(numpy.full((120, 160, 3), (frame * 8, 0, 200), numpy.uint8))
        writer.release()
        self.start("video", "video-classes", "videos")
        page = self.editor("video", "ann")
        expect(page.locator("canvas").first).to_be_visible()
        choose(page, "cat")
        self.picture(page, "video")
        submit(page)
        assert self.output("video")[0]["video"] == 0

    def active(self) -> None:
        dice = random.Random(1)
        classes = [dice.randrange(2) for _ in range(800)]
        texts = [f"{['purr meow', 'woof bark'][it]} word{dice.randrange(99)}" for it in classes]
        (self.folder / "texts.txt").write_text("\n".join(texts))
        self.start("active", "text-classes", "texts.txt", "--active", "--accuracy", "0.9")
        page, began, count = self.editor("active", "ann"), time.monotonic(), 0
        self.picture(page, "active")
        while self.cluster("get", "labeling", "active")["status"]["phase"] == "running":
            count += page.evaluate(ANSWER_ALL)
            time.sleep(1)
        print(f"active: {count} answers in {time.monotonic() - began:.0f} s")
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
        cluster, pictures = Cluster(args.cluster, Path(folder)), args.pictures or Path(folder)
        with cluster.up(), chromium(pictures) as new_page:
            bench = Bench(cluster, new_page, pictures)
            for part in args.only.split(","):
                getattr(bench, part)()
                print(f"ok: {part}", flush=True)
                while bench.pages:
                    bench.pages.pop().close()


if __name__ == "__main__":
    main()
