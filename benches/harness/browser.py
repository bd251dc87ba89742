"""Shared helpers for scripts that drive Cohort's web apps in headless Chromium."""

import re
import shutil
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from urllib.parse import urlsplit

from playwright.sync_api import Page, expect, sync_playwright

from harness.cluster import TIMEOUT_SECONDS


@contextmanager
def chromium(screenshot_dir: Path) -> Iterator[Callable[[], Page]]:
    """Yields a function that opens a page with its own cookies. Fails if any page contacts an external host."""
    requested_hosts: set[str | None] = set()
    expect.set_options(timeout=TIMEOUT_SECONDS * 1000)
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=shutil.which("chromium"))

        def new_page() -> Page:
            context = browser.new_context(ignore_https_errors=True)
            context.set_default_timeout(TIMEOUT_SECONDS * 1000)
            context.on(
                "request", lambda request: requested_hosts.add(urlsplit(request.url).hostname)
            )
            context.on("dialog", lambda dialog: dialog.accept())
            return context.new_page()

        try:
            yield new_page
        except Exception:
            for index, page in enumerate(
                it for context in browser.contexts for it in context.pages
            ):
                page.screenshot(path=screenshot_dir / f"failure-{index}.png")
            raise

    # `blob:` and `data:` URLs have no host.
    check(
        "no other host is asked",
        str(requested_hosts - {None, "127.0.0.1", "localhost"}),
        r"^set\(\)$",
    )


def check(what: str, found: str, expected: str) -> None:
    assert re.search(expected, found), f"{what}: found {found!r}, expected {expected!r}"
    print(f"ok: {what}", flush=True)
