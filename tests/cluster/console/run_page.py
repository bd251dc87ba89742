"""Tests a run's console page in Chromium: its live log, its failure report and its files.

Arguments: the `cluster` binary, the cluster folder, and a folder for files.
"""

import json
import re
import shutil
import subprocess
import sys
from pathlib import Path

from playwright.sync_api import expect, sync_playwright

BINARY, CLUSTER_DIR, WORK_DIR = sys.argv[1:]
TIMEOUT_MS = 200_000
# Scripts pause until the test creates a file of the expected name in this folder.
GATES_DIR = Path(WORK_DIR, "gates")
SOURCE_DIR = Path(WORK_DIR, "source")
HOSTILE_FILE_NAME = 'a "b" <i>ä.html'
# Both ranks print hundreds of lines with the same millisecond timestamp.
SCRIPT = f"""
say() {{ seq -f "rank $RANK line %g" $1 $2; }}
gate() {{ until [ -e '{GATES_DIR}'/$1 ]; do sleep 0.05; done; }}
cd "$CLUSTER_OUTPUT_DIR"
echo '<script>alert(1)</script>' > '{HOSTILE_FILE_NAME}'
echo '<svg xmlns="http://www.w3.org/2000/svg" width="7" height="7" onload="alert(1)"/>' > a.svg
say 1 40; printf '10%%\\r\\033[31m<b>needle\\033[0m %s\\n' $RANK; say 41 700
gate more; say 701 720
gate end; [ $RANK = 0 ] && exec sleep 600
echo 'ValueError: no data' >&2; exit 3
"""


def cluster(*args):
    args = [BINARY, "--dir", CLUSTER_DIR, "--json", *args]
    stdout = subprocess.check_output(args, text=True, cwd=SOURCE_DIR)
    return [json.loads(line) for line in stdout.splitlines()]


def scroll_until(view, edge, text, count):
    """Keeps scrolling to the top (`edge` 0) or bottom (1) until `count` lines end with `text`."""
    view.page.wait_for_function(
        """([view, edge, text, count]) => {
            view.scrollTop = edge * view.scrollHeight;
            const all = [...view.querySelectorAll('.text')];
            return all.filter(it => it.textContent.endsWith(text)).length >= count;
        }""",
        arg=[view.element_handle(), edge, text, count],
        polling=50,
    )


def check_live_log(page):
    view = page.locator(".log-lines")
    while len(cluster("logs", "loud", "--grep", "line 700")) < 2:
        page.wait_for_timeout(100)
    page.reload()
    expect(page.locator(".log-status")).to_contain_text("Following")

    # Select a line and scroll up a little. New lines must disturb neither the selection nor the position.
    line = view.locator(".text").nth(-10).element_handle()
    line.evaluate("it => getSelection().selectAllChildren(it)")
    view.evaluate("it => it.scrollTop -= 60")
    position_and_selection_js = "it => [it.getBoundingClientRect().top, getSelection().toString()]"
    before = line.evaluate(position_and_selection_js)

    (GATES_DIR / "more").touch()
    expect(view.get_by_text("line 720")).to_have_count(2)
    assert line.evaluate(position_and_selection_js) == before and before[1], (
        line.evaluate(position_and_selection_js),
        before,
    )
    scroll_until(view, 0, "line 1", 2)
    assert_log_complete(view)


def assert_log_complete(view):
    """Asserts that every line appears once, and that each rank's lines are in order."""
    line_ids = view.locator(".line").evaluate_all("all => all.map(it => it.dataset.line)")
    for rank in (0, 1):
        rank_line_ids = [name for name in line_ids if name.startswith(f"1.{rank}.")]
        assert rank_line_ids == [f"1.{rank}.{number}" for number in range(721)], rank_line_ids


def check_log_search(page):
    view = page.locator(".log-lines")
    page.get_by_label("Search", exact=True).fill("<B>needle 1")
    page.keyboard.press("Enter")
    expect(page.locator(".log-search")).to_contain_text("1 line matches")
    expect(view.locator(".target .ansi-red mark")).to_have_text("<b>needle")

    # The URL now links to the matching line.
    page.goto(re.sub(r"\?.*line=", "?line=", page.url))
    expect(view.locator(".target .text")).to_have_text("<b>needle 1")
    expect(view.locator(".target")).to_be_in_viewport()
    scroll_until(view, 1, "line 720", 2)
    scroll_until(view, 0, "line 1", 2)
    assert_log_complete(view)

    page.goto(page.url.split("?")[0] + "?q=(&regex=1")
    expect(page.locator(".log-search")).to_contain_text("not a valid regular expression")


def check_failure_report(page, url):
    page.goto(url + "runs/loud")
    (GATES_DIR / "end").touch()
    cause = page.locator("#first-cause")
    expect(cause).to_contain_text(re.compile("Rank 1 on .*code 3: ValueError: no data"))
    cause.get_by_role("link").click()
    expect(page.locator(".log-lines .line").last).to_contain_text("ValueError")
    page.get_by_role("button", name="First error").click()
    expect(page.locator(".log-lines .target")).to_contain_text("ValueError")

    lines = page.request.get(url + "logs/loud/download").text().splitlines()
    cli_lines = [line["text"] for line in cluster("logs", "loud")]
    assert [line.split(" r", 1)[1][3:] for line in lines] == cli_lines

    page.get_by_role("link", name="Ranks").click()
    expect(page.locator("a.rank.failed")).to_have_text(re.compile("^1"))
    expect(page.locator("a.rank")).to_have_count(2)


def check_artifacts(page):
    page.get_by_role("link", name="Artifacts").click()
    for name in ("saved/", "output/", "a.svg"):
        page.get_by_role("link", name=name).click()
    expect(page.locator("#preview img")).to_have_js_property("naturalWidth", 7)
    with page.expect_download():
        page.get_by_role("link", name="Download").click()

    page.get_by_role("link", name=HOSTILE_FILE_NAME).click()
    expect(page.locator("#preview pre")).to_have_text("<script>alert(1)</script>")
    with page.expect_download() as download:
        page.get_by_role("link", name="Download").click()
    assert download.value.suggested_filename.endswith("ä.html")
    assert Path(download.value.path()).read_text() == "<script>alert(1)</script>\n"


def check_stable_colours(page, url):
    for name in "abc":
        wait_script = f"until [ -e '{GATES_DIR}'/{name} ]; do sleep 0.05; done"
        cluster(
            "run", "--detach", "--name", name, "--experiment", "live", "--", "sh", "-c", wait_script
        )

    page.goto(url + "compare?all=1&experiment=live&filter=state != succeeded")
    legend = page.locator(".legend .swatch")
    table = page.locator("#differences .swatch")
    colours = [f"swatch c{index} shade0" for index in range(3)]
    expect(legend).to_have_class(colours)
    expect(table).to_have_class(colours)

    (GATES_DIR / "a").touch()
    expect(table).to_have_class(colours[1:])
    for name in "bc":
        (GATES_DIR / name).touch()


with sync_playwright() as playwright:
    GATES_DIR.mkdir()
    SOURCE_DIR.mkdir()
    cluster("run", "--detach", "--name", "loud", "--ranks", "2", "--", "sh", "-c", SCRIPT)

    console = cluster("console")[-1]
    browser_errors = []
    page = playwright.chromium.launch(executable_path=shutil.which("chromium")).new_page()
    page.set_default_timeout(TIMEOUT_MS)
    expect.set_options(timeout=TIMEOUT_MS)
    page.on("pageerror", browser_errors.append)
    page.on("dialog", browser_errors.append)

    page.goto(console["link"])
    page.goto(console["url"] + "runs/loud/logs")
    check_live_log(page)
    check_log_search(page)
    check_failure_report(page, console["url"])
    check_artifacts(page)
    check_stable_colours(page, console["url"])
    assert not browser_errors, browser_errors
