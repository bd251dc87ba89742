"""Opens the apps of two projects in one Chromium, and lets the page of one reach for the other.

Arguments: how the host names of apps end, the name of the second app, a link that signs in to the
console, and its address.
"""

import shutil
import sys
from urllib.parse import urlsplit

from playwright.sync_api import Page, expect, sync_playwright

DOMAIN, OTHER, LINK, CONSOLE = sys.argv[1:]
# What a script can read at an address: with a request, and in a window that it opens.
READ = """async (url) => {
    const found = [];
    for (const method of ["GET", "POST"]) {
        const asked = fetch(url, { method, credentials: "include" });
        found.push(await asked.then((it) => it.text(), (error) => error.name));
    }
    return found.join();
}"""
PEEK = "() => { try { return other.document.body.innerText } catch (error) { return error.name } }"


def open_app(page: Page, name: str, project: str) -> Page:
    page.goto(f"{CONSOLE.rstrip('/')}/apps/{name}")
    expect(page.locator("body")).to_have_text(f"files of {project}", timeout=100_000)
    return page


with sync_playwright() as playwright:
    # No other name is resolved, so nothing leaves this machine.
    rules = "MAP *.apps.test 127.0.0.1, MAP * ~NOTFOUND, EXCLUDE 127.0.0.1, EXCLUDE *.localhost"
    options = [f"--host-resolver-rules={rules}", "--no-proxy-server"]
    browser = playwright.chromium.launch(executable_path=shutil.which("chromium"), args=options)
    context = browser.new_context()
    context.new_page().goto(LINK)
    vision = open_app(context.new_page(), "lab", "vision")
    speech = open_app(context.new_page(), OTHER, "speech")

    assert "files of vision" in vision.evaluate(READ, vision.url)
    path = urlsplit(speech.url).path
    for url in (path, speech.url):
        read = vision.evaluate(READ, url)
        assert "files of" not in read, f"{vision.url} reads {read!r} at {url}"
        with context.expect_page() as opened:
            vision.evaluate("(url) => { window.other = open(url) }", url)
        expect(opened.value.locator("body")).to_have_text("files of speech")
        assert vision.evaluate(PEEK) == "SecurityError"
    speech.evaluate("localStorage.token = 'secret'")
    assert vision.evaluate("localStorage.token") is None

    hosts = [urlsplit(page.url).hostname or "" for page in (vision, speech)]
    assert all(host.endswith(DOMAIN) for host in hosts), hosts
    sessions = [(it["domain"], it["path"]) for it in context.cookies() if it["path"] != "/"]
    assert sorted(sessions) == sorted(zip(hosts, ("/apps/lab/", path), strict=True)), sessions

    # An address of an earlier release leads there.
    if DOMAIN == ".localhost":
        vision.goto(f"http://127.0.0.1:{urlsplit(speech.url).port}{path}")
        expect(vision.locator("body")).to_have_text("files of speech")
        assert vision.url == speech.url
