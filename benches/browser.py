"""What the scripts that use the apps in headless Chromium have in common."""

import json
import os
import re
import shutil
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from playwright.sync_api import Page, expect, sync_playwright

# The first start on a host installs JupyterLab or Label Studio.
GUARD_SECONDS = int(os.environ.get("GUARD_SECONDS", "600"))


class Cluster:
    """Runs commands in a folder, and returns their last line of JSON."""

    def __init__(self, program: str, folder: Path, *flags: str) -> None:
        self.program, self.folder = os.path.abspath(program), folder
        self.words = [self.program, *flags, "--json"]

    def __call__(self, *words: str) -> Any:
        printed = subprocess.check_output([*self.words, *words], cwd=self.folder)
        return json.loads(printed.splitlines()[-1])

    def until(self, kind: str, name: str, is_wanted: Callable[[Any], bool]) -> Any:
        deadline = time.monotonic() + GUARD_SECONDS
        while not is_wanted(status := self("get", kind, name)["status"]):
            assert status["phase"] != "failed" and time.monotonic() < deadline, status
            time.sleep(0.5)
        return status

    def wait(self, kind: str, name: str, phase: str) -> Any:
        return self.until(kind, name, lambda status: status["phase"] == phase)

    @contextmanager
    def up(self) -> Iterator[None]:
        words = [*self.words, "up", "--port", "0", "--slots", "3"]
        with subprocess.Popen(words, cwd=self.folder, stdout=subprocess.PIPE) as up:
            try:
                next(line for line in up.stdout or [] if json.loads(line).get("event") == "up")
                yield
            finally:
                up.terminate()
                up.communicate()


@contextmanager
def chromium(pictures: Path) -> Iterator[Callable[[], Page]]:
    """Gives a function that opens a page with cookies of its own. No page may ask another host for anything."""
    hosts: set[str | None] = set()
    expect.set_options(timeout=GUARD_SECONDS * 1000)
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=shutil.which("chromium"))

        def new_page() -> Page:
            context = browser.new_context(ignore_https_errors=True)
            context.set_default_timeout(GUARD_SECONDS * 1000)
            context.on("request", lambda request: hosts.add(urlsplit(request.url).hostname))
            context.on("dialog", lambda dialog: dialog.accept())
            return context.new_page()

        try:
            yield new_page
        except Exception:
            for at, page in enumerate(it for context in browser.contexts for it in context.pages):
                page.screenshot(path=pictures / f"failure-{at}.png")
            raise
    # Addresses of `blob:` and `data:` have no host.
    check("no other host is asked", str(hosts - {None, "127.0.0.1", "localhost"}), r"^set\(\)$")


def check(what: str, found: str, expected: str) -> None:
    assert re.search(expected, found), f"{what}: found {found!r}, expected {expected!r}"
    print(f"ok: {what}", flush=True)
