"""Builds a five-step data preparation flow in the console's editor, using Chromium, and runs it.

Arguments: the `cluster` binary, the cluster folder, and a folder for files and screenshots.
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

BINARY, CLUSTER_DIR, WORK_DIR = sys.argv[1:]
AXE_SCRIPT = (Path(sys.prefix) / "axe.min.js").read_text()
TIMEOUT_MS = 200_000
DATA_PATH = Path(WORK_DIR, "customers.csv")
OUTPUT_DIR = Path(WORK_DIR, "prepared")
CITY_COLUMN = '<b onclick="x">city'


def write_data():
    """Writes 300 adults and 100 children. The `refund` column leaks the target."""
    rng = random.Random(0)
    with DATA_PATH.open("w", newline="") as file:
        writer = csv.writer(file)
        writer.writerow(["age", "income", CITY_COLUMN, "refund", "left"])
        for row in range(400):
            has_churned = rng.choice([0, 1])
            age = rng.randint(18, 80) if row % 4 else 9
            income = round(rng.gauss(3000, 600), 2) if row % 7 else ""
            city = rng.choice(["Köln", "<script>alert(1)</script>"])
            writer.writerow([age, income, city, has_churned * 20, has_churned])


def check(page, name):
    """Asserts that axe-core finds no serious violation, and that the page fits a phone screen."""
    page.screenshot(path=Path(WORK_DIR, f"{name}.png"), full_page=True)
    page.evaluate(AXE_SCRIPT + ";0")
    violations = page.evaluate("axe.run({ resultTypes: ['violations'] })")["violations"]
    serious_violations = [
        (violation["id"], violation["nodes"][0])
        for violation in violations
        if violation["impact"] in ("serious", "critical")
    ]
    assert not serious_violations, (name, serious_violations)

    page.set_viewport_size({"width": 390, "height": 800})
    expect(page.locator("html")).to_have_js_property("scrollWidth", 390)
    page.set_viewport_size({"width": 1280, "height": 800})


def press(page, name):
    with page.expect_navigation():
        page.get_by_role("button", name=name, exact=True).press("Enter")


def add_step(page, step, checkboxes=(), **values):
    page.locator("#add select").select_option(label=step)
    press(page, "Add step")
    for name in checkboxes:
        page.get_by_role("checkbox", name=name, exact=True).press("Space")
    for name, value in values.items():
        field = page.locator(f"[name='key.{name}']")
        is_dropdown = field.evaluate("it => it.matches('select')")
        if is_dropdown:
            field.select_option(value)
        else:
            field.fill(value)
    press(page, "Apply")


def build_flow(page):
    page.get_by_role("link", name="New flow").click()
    page.get_by_label("Name").fill("churn")
    page.get_by_label("Data:").fill("customers.csv")
    press(page, "Create")
    expect(page.get_by_role("alert")).to_contain_text("expected the absolute path")

    page.get_by_label("Data:").fill(str(DATA_PATH))
    press(page, "Create")
    expect(page.locator("#rows")).to_contain_text("400 rows and 5 columns")

    page.get_by_role("link", name="Choose a target").click()
    page.get_by_role("combobox", name="Target").select_option("left")
    page.get_by_role("textbox", name="Output").fill(str(OUTPUT_DIR))
    page.get_by_role("combobox", name="Header").select_option("true")
    press(page, "Apply")
    leak_warning = page.locator(".notice.warning", has_text="Leak")
    expect(leak_warning).to_contain_text("refund")
    check(page, "leak")

    add_step(page, "Drop", ["refund"])
    expect(leak_warning).to_have_count(0)

    add_step(page, "Filter", keep=">=", column="age", value="grown up")
    expect(page.get_by_role("alert")).to_contain_text("Step 2 failed")
    expect(page.get_by_role("textbox", name="Condition")).to_be_hidden()
    page.get_by_role("textbox", name="Value", exact=True).fill("18")
    press(page, "Apply")
    expect(page.locator("#rows")).to_contain_text("300 rows and 4 columns")

    add_step(page, "Fill", ["income"])
    add_step(page, "Encode", [CITY_COLUMN])
    check(page, "step")
    add_step(page, "Split", test="0.25")


def run_flow(page):
    with page.expect_download() as download:
        page.get_by_role("link", name="Download").click()
    steps = tomllib.loads(Path(download.value.path()).read_text())["steps"]
    assert [step["type"] for step in steps] == ["drop", "filter", "fill", "encode", "split"], steps

    press(page, "Run")
    state = page.locator(".heading .state")
    expect(state.and_(page.locator(".succeeded, .failed"))).to_be_visible()
    assert state.inner_text() == "succeeded", page.locator(".lead").inner_text()

    while not all((OUTPUT_DIR / f"{part}.csv").exists() for part in ("train", "test")):
        page.wait_for_timeout(100)
    train, test = (
        list(csv.reader((OUTPUT_DIR / f"{split}.csv").open())) for split in ("train", "test")
    )
    assert (len(train), len(test)) == (1 + 225, 1 + 75), (len(train), len(test))
    assert train[0][:3] == ["left", "age", "income"] and len(train[0]) == 5, train[0]
    assert all(float(row[1]) >= 18 and float(row[2]) > 0 for row in train[1:] + test[1:])


with sync_playwright() as playwright:
    write_data()
    console = subprocess.check_output(
        [BINARY, "--dir", CLUSTER_DIR, "--json", "console"], text=True
    )
    console = json.loads(console)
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

    page.goto(console["link"])
    page.goto(console["url"].rstrip("/") + "/records/flow")
    build_flow(page)
    run_flow(page)
    assert not browser_errors, browser_errors
