"""Drives Chromium through the console: submit, watch, kill a rank, compare, deploy, predict.

Arguments: the `cluster` binary, the cluster folder, the PID of `cluster up`, and a job file.
"""

import json
import os
import re
import shutil
import signal
import subprocess
import sys
import urllib.request
from pathlib import Path

from playwright.sync_api import expect, sync_playwright

BINARY, CLUSTER_DIR, CLUSTER_PID, JOB_FILE = sys.argv[1:]
AXE_SCRIPT = (Path(sys.prefix) / "axe.min.js").read_text()
TIMEOUT_MS = 200_000
HOSTILE_RUN_NAMES = ["<script>alert(1)</script>", "=1+1"]


def cluster(*args):
    stdout = subprocess.check_output([BINARY, "--dir", CLUSTER_DIR, "--json", *args], text=True)
    return json.loads(stdout.splitlines()[-1])


def create_run(name):
    variables = cluster("env")
    request = urllib.request.Request(
        variables["MLFLOW_TRACKING_URI"] + "/api/2.0/mlflow/runs/create",
        json.dumps({"experiment_id": "0", "run_name": name}).encode(),
        {
            "Authorization": "Bearer " + variables["MLFLOW_TRACKING_TOKEN"],
            "Content-Type": "application/json",
        },
    )
    urllib.request.urlopen(request).close()


def kill_rank(rank):
    for children in Path(f"/proc/{CLUSTER_PID}/task").glob("*/children"):
        for pid in children.read_text().split():
            if f"RANK={rank}".encode() in Path(f"/proc/{pid}/environ").read_bytes().split(b"\0"):
                return os.kill(int(pid), signal.SIGKILL)
    raise AssertionError(f"rank {rank} has no process")


def check(page):
    """Asserts that axe-core finds no serious violation in either theme, and that the page fits a phone screen."""
    page.evaluate(AXE_SCRIPT + ";0")
    for theme, rules in [("dark", {"runOnly": ["color-contrast"]}), ("light", {})]:
        page.emulate_media(color_scheme=theme)
        results = page.evaluate(
            "rules => axe.run({ ...rules, resultTypes: ['violations'] })", rules
        )
        serious_violations = [
            violation
            for violation in results["violations"]
            if violation["impact"] in ("serious", "critical")
        ]
        assert not serious_violations, (
            page.url,
            theme,
            [(violation["id"], violation["nodes"][0]) for violation in serious_violations],
        )

    page.set_viewport_size({"width": 390, "height": 800})
    page.locator("xpath=/html").evaluate("html => new Promise(requestAnimationFrame)")
    expect(page.locator("html")).to_have_js_property("scrollWidth", 390)
    nav_link_offsets = page.locator(".bar nav a").evaluate_all("all => all.map(it => it.offsetTop)")
    assert len(set(nav_link_offsets)) == 1, nav_link_offsets
    page.set_viewport_size({"width": 1280, "height": 800})


def press(page, name):
    """Follows an action's link, and confirms it with the keyboard."""
    page.get_by_role("link", name=name, exact=True).click()
    page.get_by_role("button", name=name, exact=True).press("Enter")


def expect_state(page):
    return expect(page.locator(".heading .state"))


def sign_in(page, console):
    assert page.goto(console["url"]).status == 401
    expect(page.locator("main")).to_contain_text("cluster console")
    page.goto(console["link"])
    expect(page.locator(".empty").last).to_contain_text("cluster submit")
    check(page)


def watch(page):
    cluster("submit", JOB_FILE, "--set", "stop.max_steps=10000000", "--set", "resources.ranks=2")
    # The new job appears on the overview without a reload.
    page.get_by_role("link", name="small", exact=True).click()
    chart = page.locator("[data-points]:not([data-points='0'])").first
    points = chart.get_attribute("data-points")
    expect(chart).not_to_have_attribute("data-points", points)

    kill_rank(1)
    expect(page.locator("#quality")).to_contain_text("loss")
    page.get_by_role("link", name="Timeline").click()
    expect(page.locator("main .failure", has_text="rank 1").last).to_be_visible()

    press(page, "Stop")
    expect_state(page).to_have_text("stopped")
    expect(page.get_by_role("link", name="Resume")).to_be_visible()
    for tab in page.locator("main nav.tabs").first.get_by_role("link").all():
        tab.click()
        check(page)


def compare(page):
    overrides = ["name=other", "stop.max_steps=5", "hyperparameters.learning_rate=0.01"]
    cluster(
        "submit",
        JOB_FILE,
        "--follow",
        *[word for override in overrides for word in ("--set", override)],
    )
    for name in HOSTILE_RUN_NAMES:
        create_run(name)

    page.get_by_role("link", name="Runs", exact=True).click()
    for name in HOSTILE_RUN_NAMES:
        expect(page.get_by_role("link", name=name, exact=True)).to_be_visible()
    csv_response = page.request.get(page.get_by_role("link", name="CSV").evaluate("it => it.href"))
    assert "'=1+1" in csv_response.text() and HOSTILE_RUN_NAMES[0] in csv_response.text(), (
        csv_response.text()
    )
    check(page)

    for name in ("small", "other"):
        row = page.get_by_role("row").filter(has=page.get_by_role("link", name=name, exact=True))
        row.get_by_role("checkbox").check()
    page.get_by_role("button", name=re.compile("^Compare")).first.click()
    learning_rate_row = page.get_by_role("row").filter(has_text="learning_rate").first
    expect(learning_rate_row).to_contain_text("0.003")
    expect(learning_rate_row).to_contain_text("0.01")
    expect(page.locator("[data-points] canvas").first).to_be_visible()
    check(page)


def serve(page):
    page.get_by_role("link", name="Models", exact=True).click()
    page.get_by_role("link", name="other:1").click()
    press(page, "Reject")
    press(page, "Deploy")
    expect(page.get_by_role("alert")).to_contain_text("was rejected")
    page.get_by_role("link", name="Cancel").click()

    page.get_by_role("link", name="Approve").first.click()
    page.get_by_label("Reason").fill("<b>good</b>")
    page.get_by_role("button", name="Approve").click()
    expect(page.get_by_role("row").filter(has_text="<b>good</b>")).to_contain_text("approved")

    press(page, "Deploy")
    expect_state(page).to_have_text("running")
    expect(page.locator("#address")).to_contain_text("/endpoints/other/invocations")
    expect(page.get_by_label("Body")).to_have_value(re.compile("prompt"))
    curl_command = page.locator("#curl").inner_text() + " --silent --noproxy '*'"
    assert "text" in json.loads(subprocess.check_output(["sh", "-c", curl_command]))

    page.get_by_label("Body").fill('{"prompt": "fn ", "max_tokens": 3}')
    page.get_by_role("button", name="Send", exact=True).click()
    expect(page.locator("#answer-status")).to_contain_text("200 OK")
    assert json.loads(page.locator("#answer").inner_text())["text"]
    check(page)

    press(page, "Stop")
    expect(page.locator(".empty")).to_contain_text("cluster deploy")
    page.goto(page.url.replace("/records/endpoint", "/runs/small"))
    press(page, "Delete")
    expect(page.get_by_role("link", name="other", exact=True)).to_be_visible()
    expect(page.get_by_role("link", name="small", exact=True)).to_have_count(0)

    page.get_by_role("button", name="Sign out").click()
    expect(page.get_by_role("heading", name="Sign in")).to_be_visible()


with sync_playwright() as playwright:
    console = cluster("console")
    browser_errors = []
    page = playwright.chromium.launch(executable_path=shutil.which("chromium")).new_page()
    page.set_default_timeout(TIMEOUT_MS)
    expect.set_options(timeout=TIMEOUT_MS)
    page.on("pageerror", browser_errors.append)
    page.on("dialog", browser_errors.append)
    page.on(
        "console",
        lambda message: (
            "Content Security Policy" in message.text and browser_errors.append(message.text)
        ),
    )
    page.on(
        "request",
        lambda request: (
            request.url.startswith(console["url"]) or browser_errors.append(request.url)
        ),
    )

    sign_in(page, console)
    # The Rust test waits for these function names on stdout.
    for scenario in (watch, compare, serve):
        scenario(page)
        print(json.dumps(scenario.__name__), flush=True)
    assert not browser_errors, browser_errors
