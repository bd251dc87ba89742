"""Drives Chromium through a conversation with the endpoint `tiny`.

Arguments: the program and the cluster's folder.
"""

import json
import shutil
import subprocess
import sys

from playwright.sync_api import expect, sync_playwright

PROGRAM, FOLDER = sys.argv[1:]
GUARD_MS = 200_000

console = json.loads(subprocess.check_output([PROGRAM, "--dir", FOLDER, "--json", "console"]))
expect.set_options(timeout=GUARD_MS)
with sync_playwright() as playwright:
    page = playwright.chromium.launch(executable_path=shutil.which("chromium")).new_page()
    page.set_default_timeout(GUARD_MS)
    page.goto(console["link"])
    page.get_by_role("link", name="Endpoints").first.click()
    page.get_by_role("link", name="tiny", exact=True).first.click()
    page.get_by_role("link", name="Chat").click()
    page.get_by_label("Temperature").fill("0")
    message = page.get_by_label("Message")

    def send(text: str) -> list[str]:
        message.fill(text)
        with page.expect_request("**/chat/tiny") as sent:
            message.press("Enter")
        expect(page.get_by_role("button", name="Send")).to_be_visible()
        return [one["content"] for one in sent.value.post_data_json["messages"]]

    assert send("<b>fn") == ["<b>fn"]
    shown = page.locator("#turns .text").all_text_contents()
    assert shown[0] == "<b>fn" and shown[1], shown
    expect(page.locator("#turns small")).to_contain_text("tokens")
    # The first answer has filled the context.
    assert send("more") == [*shown, "more"]
    expect(page.get_by_role("alert")).to_contain_text("context")
    expect(message).to_have_value("more")
    page.get_by_role("button", name="New conversation").click()
    assert send("fn") == ["fn"]
    expect(page.locator("#turns > div")).to_have_count(2)
