"""Builds a flow of five steps in Chromium, without code, and runs it.

Arguments: the program, the cluster's folder, and a folder for files. Screenshots go there, too.
"""

import csv
import json
import random
import shutil
import subprocess
import sys
import tomllib
from pathlib import Path

from playwright.sync_api import expect, sync_playwright

PROGRAM, FOLDER, WORK = sys.argv[1:]
AXE = (Path(sys.prefix) / "axe.min.js").read_text()
GUARD_MS = 200_000
DATA, OUTPUT = Path(WORK, "customers.csv"), Path(WORK, "prepared")
CITY = '<b onclick="x">city'


def write_data():
    """300 adults and 100 children. `refund` gives the target away."""
    chance = random.Random(0)
    with DATA.open("w", newline="") as file:
        rows = csv.writer(file)
        rows.writerow(["age", "income", CITY, "refund", "left"])
        for row in range(400):
            left = chance.choice([0, 1])
            age = chance.randint(18, 80) if row % 4 else 9
            income = round(chance.gauss(3000, 600), 2) if row % 7 else ""
            city = chance.choice(["Köln", "<script>alert(1)</script>"])
            rows.writerow([age, income, city, left * 20, left])


def check(page, name):
    """Nothing serious for axe-core, and nothing wider than a phone."""
    page.screenshot(path=Path(WORK, f"{name}.png"), full_page=True)
    page.evaluate(AXE + ";0")
    found = page.evaluate("axe.run({ resultTypes: ['violations'] })")["violations"]
    serious = [
        (it["id"], it["nodes"][0]) for it in found if it["impact"] in ("serious", "critical")
    ]
    assert not serious, (name, serious)
    page.set_viewport_size({"width": 390, "height": 800})
    expect(page.locator("html")).to_have_js_property("scrollWidth", 390)
    page.set_viewport_size({"width": 1280, "height": 800})


def press(page, name):
    with page.expect_navigation():
        page.get_by_role("button", name=name, exact=True).press("Enter")


def add(page, step, ticks=(), **values):
    page.locator("#add select").select_option(label=step)
    press(page, "Add step")
    for name in ticks:
        page.get_by_role("checkbox", name=name, exact=True).press("Space")
    for name, value in values.items():
        field = page.locator(f"[name='key.{name}']")
        is_choice = field.evaluate("it => it.matches('select')")
        field.select_option(value) if is_choice else field.fill(value)
    press(page, "Apply")


def build(page):
    page.get_by_role("link", name="New flow").click()
    page.get_by_label("Name").fill("churn")
    page.get_by_label("Data:").fill("customers.csv")
    press(page, "Create")
    expect(page.get_by_role("alert")).to_contain_text("expected the whole path")
    page.get_by_label("Data:").fill(str(DATA))
    press(page, "Create")
    expect(page.locator("#rows")).to_contain_text("400 rows and 5 columns")
    page.get_by_role("link", name="Choose a target").click()
    page.get_by_role("combobox", name="Target").select_option("left")
    page.get_by_role("textbox", name="Output").fill(str(OUTPUT))
    page.get_by_role("combobox", name="Header").select_option("true")
    press(page, "Apply")
    leak = page.locator(".notice.warning", has_text="Leak")
    expect(leak).to_contain_text("refund")
    check(page, "leak")

    add(page, "Drop", ["refund"])
    expect(leak).to_have_count(0)
    add(page, "Filter", keep=">=", column="age", value="grown up")
    expect(page.get_by_role("alert")).to_contain_text("Step 2 fails")
    expect(page.get_by_role("textbox", name="Condition")).to_be_hidden()
    page.get_by_role("textbox", name="Value", exact=True).fill("18")
    press(page, "Apply")
    expect(page.locator("#rows")).to_contain_text("300 rows and 4 columns")
    add(page, "Fill", ["income"])
    add(page, "Encode", [CITY])
    check(page, "step")
    add(page, "Split", test="0.25")


def run(page):
    with page.expect_download() as download:
        page.get_by_role("link", name="Download").click()
    steps = tomllib.loads(Path(download.value.path()).read_text())["steps"]
    assert [step["type"] for step in steps] == ["drop", "filter", "fill", "encode", "split"], steps
    press(page, "Run")
    state = page.locator(".heading .state")
    expect(state.and_(page.locator(".succeeded, .failed"))).to_be_visible()
    assert state.inner_text() == "succeeded", page.locator(".lead").inner_text()
    while not all((OUTPUT / f"{part}.csv").exists() for part in ("train", "test")):
        page.wait_for_timeout(100)
    train, test = (list(csv.reader((OUTPUT / f"{it}.csv").open())) for it in ("train", "test"))
    assert (len(train), len(test)) == (1 + 225, 1 + 75), (len(train), len(test))
    assert train[0][:3] == ["left", "age", "income"] and len(train[0]) == 5, train[0]
    assert all(float(row[1]) >= 18 and float(row[2]) > 0 for row in train[1:] + test[1:])


with sync_playwright() as playwright:
    write_data()
    console = subprocess.check_output([PROGRAM, "--dir", FOLDER, "--json", "console"], text=True)
    console, faults = json.loads(console), []
    page = playwright.chromium.launch(executable_path=shutil.which("chromium")).new_page()
    page.set_default_timeout(GUARD_MS)
    expect.set_options(timeout=GUARD_MS)
    page.on("pageerror", faults.append)
    page.on("dialog", faults.append)
    page.on("console", lambda it: "Content Security Policy" in it.text and faults.append(it.text))
    page.goto(console["link"])
    page.goto(console["url"].rstrip("/") + "/records/flow")
    build(page)
    run(page)
    assert not faults, faults
