"""Opens the apps of two projects in one Chromium, and checks that one app's page cannot read the other.

Arguments: the host name suffix of apps, the name of the second app, a console sign-in link, and the console URL.
"""

import shutil
import sys
from urllib.parse import urlsplit

from playwright.sync_api import Page, expect, sync_playwright

DOMAIN, SECOND_APP, SIGN_IN_LINK, CONSOLE_URL = sys.argv[1:]
# Two ways for a page to read a URL: by fetching it, and through a window that it opened.
FETCH_JS = """async (url) => {
    const found = [];
    for (const method of ["GET", "POST"]) {
        const asked = fetch(url, { method, credentials: "include" });
        found.push(await asked.then((it) => it.text(), (error) => error.name));
    }
    return found.join();
}"""
READ_OTHER_WINDOW_JS = (
    "() => { try { return other.document.body.innerText } catch (error) { return error.name } }"
)


def open_app(page: Page, name: str, project: str) -> Page:
    page.goto(f"{CONSOLE_URL.rstrip('/')}/apps/{name}")
    expect(page.locator("body")).to_have_text(f"files of {project}", timeout=100_000)
    return page


with sync_playwright() as playwright:
    # No other name is resolved, so nothing leaves this machine.
    rules = "MAP *.apps.test 127.0.0.1, MAP * ~NOTFOUND, EXCLUDE 127.0.0.1, EXCLUDE *.localhost"
    options = [f"--host-resolver-rules={rules}", "--no-proxy-server"]
    browser = playwright.chromium.launch(executable_path=shutil.which("chromium"), args=options)
    context = browser.new_context()
    context.new_page().goto(SIGN_IN_LINK)
    vision = open_app(context.new_page(), "lab", "vision")
    speech = open_app(context.new_page(), SECOND_APP, "speech")

    assert "files of vision" in vision.evaluate(FETCH_JS, vision.url)
    path = urlsplit(speech.url).path
    for url in (path, speech.url):
        fetched_text = vision.evaluate(FETCH_JS, url)
        assert "files of" not in fetched_text, f"{vision.url} reads {fetched_text!r} at {url}"
        with context.expect_page() as popup:
            vision.evaluate("(url) => { window.other = open(url) }", url)
        expect(popup.value.locator("body")).to_have_text("files of speech")
        assert vision.evaluate(READ_OTHER_WINDOW_JS) == "SecurityError"

    speech.evaluate("localStorage.token = 'secret'")
    assert vision.evaluate("localStorage.token") is None

    hosts = [urlsplit(page.url).hostname or "" for page in (vision, speech)]
    assert all(host.endswith(DOMAIN) for host in hosts), hosts
    sessions = [
        (cookie["domain"], cookie["path"]) for cookie in context.cookies() if cookie["path"] != "/"
    ]
    assert sorted(sessions) == sorted(zip(hosts, ("/apps/lab/", path), strict=True)), sessions

    # A URL in the format of an earlier release redirects to the app's own host.
    if DOMAIN == ".localhost":
        vision.goto(f"http://127.0.0.1:{urlsplit(speech.url).port}{path}")
        expect(vision.locator("body")).to_have_text("files of speech")
        assert vision.url == speech.url
