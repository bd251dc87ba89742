"""Drives Chromium through the console: submit, watch, kill a rank, compare, deploy, predict.

Arguments: the program, the cluster's folder, the process id of `cluster up`, and a job file.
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

PROGRAM, FOLDER, UP, JOB = sys.argv[1:]
AXE = (Path(sys.prefix) / "axe.min.js").read_text()
GUARD_MS = 200_000
NAMES = ["<script>alert(1)</script>", "=1+1"]


def cluster(*words):
    printed = subprocess.check_output([PROGRAM, "--dir", FOLDER, "--json", *words], text=True)
    return json.loads(printed.splitlines()[-1])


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
    for children in Path(f"/proc/{UP}/task").glob("*/children"):
        for pid in children.read_text().split():
            if f"RANK={rank}".encode() in Path(f"/proc/{pid}/environ").read_bytes().split(b"\0"):
                return os.kill(int(pid), signal.SIGKILL)
    raise AssertionError(f"rank {rank} has no process")


def check(page):
    """Nothing serious for axe-core in both themes, and nothing wider than a phone."""
    page.evaluate(AXE + ";0")
    for theme, rules in [("dark", {"runOnly": ["color-contrast"]}), ("light", {})]:
        page.emulate_media(color_scheme=theme)
        found = page.evaluate("rules => axe.run({ ...rules, resultTypes: ['violations'] })", rules)
        serious = [one for one in found["violations"] if one["impact"] in ("serious", "critical")]
        assert not serious, (page.url, theme, [(it["id"], it["nodes"][0]) for it in serious])
    page.set_viewport_size({"width": 390, "height": 800})
    page.locator("xpath=/html").evaluate("html => new Promise(requestAnimationFrame)")
    expect(page.locator("html")).to_have_js_property("scrollWidth", 390)
    tops = page.locator(".bar nav a").evaluate_all("all => all.map(it => it.offsetTop)")
    assert len(set(tops)) == 1, tops
    page.set_viewport_size({"width": 1280, "height": 800})


def press(page, name):
    """Follows an action's link, and confirms it with the keyboard."""
    page.get_by_role("link", name=name, exact=True).click()
    page.get_by_role("button", name=name, exact=True).press("Enter")


def state(page):
    return expect(page.locator(".heading .state"))


def begin(page, console):
    assert page.goto(console["url"]).status == 401
    expect(page.locator("main")).to_contain_text("cluster console")
    page.goto(console["link"])
    expect(page.locator(".empty").last).to_contain_text("cluster submit")
    check(page)


def watch(page):
    cluster("submit", JOB, "--set", "stop.max_steps=10000000", "--set", "resources.ranks=2")
    # The overview is live.
    page.get_by_role("link", name="small", exact=True).click()
    chart = page.locator("[data-points]:not([data-points='0'])").first
    points = chart.get_attribute("data-points")
    expect(chart).not_to_have_attribute("data-points", points)
    kill_rank(1)
    expect(page.locator("#quality")).to_contain_text("loss")
    page.get_by_role("link", name="Timeline").click()
    expect(page.locator("main .failure", has_text="rank 1").last).to_be_visible()
    press(page, "Stop")
    state(page).to_have_text("stopped")
    expect(page.get_by_role("link", name="Resume")).to_be_visible()
    for tab in page.locator("main nav.tabs").first.get_by_role("link").all():
        tab.click()
        check(page)


def compare(page):
    sets = ["name=other", "stop.max_steps=5", "hyperparameters.learning_rate=0.01"]
    cluster("submit", JOB, "--follow", *[word for one in sets for word in ("--set", one)])
    for name in NAMES:
        create_run(name)
    page.get_by_role("link", name="Runs", exact=True).click()
    for name in NAMES:
        expect(page.get_by_role("link", name=name, exact=True)).to_be_visible()
    exported = page.request.get(page.get_by_role("link", name="CSV").evaluate("it => it.href"))
    assert "'=1+1" in exported.text() and NAMES[0] in exported.text(), exported.text()
    check(page)
    for name in ("small", "other"):
        row = page.get_by_role("row").filter(has=page.get_by_role("link", name=name, exact=True))
        row.get_by_role("checkbox").check()
    page.get_by_role("button", name=re.compile("^Compare")).first.click()
    differing = page.get_by_role("row").filter(has_text="learning_rate").first
    expect(differing).to_contain_text("0.003")
    expect(differing).to_contain_text("0.01")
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
    state(page).to_have_text("running")
    expect(page.locator("#address")).to_contain_text("/endpoints/other/invocations")
    expect(page.get_by_label("Body")).to_have_value(re.compile("prompt"))
    line = page.locator("#curl").inner_text() + " --silent --noproxy '*'"
    assert "text" in json.loads(subprocess.check_output(["sh", "-c", line]))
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
    console, faults = cluster("console"), []
    page = playwright.chromium.launch(executable_path=shutil.which("chromium")).new_page()
    page.set_default_timeout(GUARD_MS)
    expect.set_options(timeout=GUARD_MS)
    page.on("pageerror", faults.append)
    page.on("dialog", faults.append)
    page.on("console", lambda it: "Content Security Policy" in it.text and faults.append(it.text))
    page.on("request", lambda it: it.url.startswith(console["url"]) or faults.append(it.url))
    begin(page, console)
    for part in (watch, compare, serve):
        part(page)
        print(json.dumps(part.__name__), flush=True)
    assert not faults, faults
