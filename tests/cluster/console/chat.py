"""Drives Chromium through a conversation with the endpoint `tiny`.

Arguments: the `cluster` binary and the cluster folder.
"""

import json
import shutil
import subprocess
import sys

from playwright.sync_api import expect, sync_playwright

BINARY, CLUSTER_DIR = sys.argv[1:]
TIMEOUT_MS = 200_000

console = json.loads(subprocess.check_output([BINARY, "--dir", CLUSTER_DIR, "--json", "console"]))
expect.set_options(timeout=TIMEOUT_MS)
with sync_playwright() as playwright:
    page = playwright.chromium.launch(executable_path=shutil.which("chromium")).new_page()
    page.set_default_timeout(TIMEOUT_MS)
    page.goto(console["link"])
    page.get_by_role("link", name="Endpoints").first.click()
    page.get_by_role("link", name="tiny", exact=True).first.click()
    page.get_by_role("link", name="Chat").click()
    page.get_by_label("Temperature").fill("0")
    message = page.get_by_label("Message")

    def send_message(text: str) -> list[str]:
        message.fill(text)
        with page.expect_request("**/chat/tiny") as request_info:
            message.press("Enter")
        expect(page.get_by_role("button", name="Send")).to_be_visible()
        return [turn["content"] for turn in request_info.value.post_data_json["messages"]]

    assert send_message("<b>fn") == ["<b>fn"]
    displayed_turns = page.locator("#turns .text").all_text_contents()
    assert displayed_turns[0] == "<b>fn" and displayed_turns[1], displayed_turns
    expect(page.locator("#turns small")).to_contain_text("tokens")

    # The first response filled the context window.
    assert send_message("more") == [*displayed_turns, "more"]
    expect(page.get_by_role("alert")).to_contain_text("context")
    expect(message).to_have_value("more")

    page.get_by_role("button", name="New conversation").click()
    assert send_message("fn") == ["fn"]
    expect(page.locator("#turns > div")).to_have_count(2)
