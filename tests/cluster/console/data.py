"""Tests the console's data pages in Chromium.

The `files` scenario uploads, browses and deletes files, with and without roles. The `train` scenario trains and
deploys a model on an uploaded table.

Arguments: the `cluster` binary, the cluster folder, a folder for files and screenshots, and the scenario.
"""

import csv
import gzip
import json
import random
import shutil
import socket
import subprocess
import sys
from pathlib import Path
from urllib.parse import urlencode, urlsplit

from playwright.sync_api import expect, sync_playwright

BINARY, CLUSTER_DIR, WORK_DIR, SCENARIO = sys.argv[1:]
AXE_SCRIPT = (Path(sys.prefix) / "axe.min.js").read_text()
TIMEOUT_MS = 200_000
HOSTILE_FILE_NAME = "..<script>alert(1) \"a\" 'b' 100%25 #1?x=ü+{y}.csv"
HOSTILE_COLUMN_NAME = '<img src=x onerror="alert(1)">, 5% {town}'
TABLE = "day;price;town\n31.01.2024;1,5;<script>alert(1)</script>\n01.02.2024;;Köln\n"


def cluster(line):
    stdout = subprocess.check_output([BINARY, "--dir", CLUSTER_DIR, "--json", *line.split()])
    return [json.loads(line) for line in stdout.splitlines()]


def check(page, name):
    """Asserts that axe-core finds no serious violation in either theme, and that the page fits a phone screen."""
    page.evaluate(AXE_SCRIPT + ";0")
    for theme, rules in [("dark", {"runOnly": ["color-contrast"]}), ("light", {})]:
        page.emulate_media(color_scheme=theme)
        page.screenshot(path=Path(WORK_DIR, f"{name}-{theme}.png"), full_page=True)
        results = page.evaluate(
            "rules => axe.run({ ...rules, resultTypes: ['violations'] })", rules
        )
        serious_violations = [
            violation
            for violation in results["violations"]
            if violation["impact"] in ("serious", "critical")
        ]
        assert not serious_violations, (
            name,
            theme,
            [(violation["id"], violation["nodes"][0]) for violation in serious_violations],
        )

    page.set_viewport_size({"width": 390, "height": 800})
    page.screenshot(path=Path(WORK_DIR, f"{name}-phone.png"), full_page=True)
    expect(page.locator("html")).to_have_js_property("scrollWidth", 390)
    page.set_viewport_size({"width": 1280, "height": 800})


def press(page, name, role="button"):
    with page.expect_navigation():
        page.get_by_role(role, name=name, exact=True).press("Enter")


def upload(page, *files):
    """Uploads files, each given as a path or a (name, bytes) pair."""
    input_files = [
        file
        if isinstance(file, Path)
        else {"name": file[0], "mimeType": "text/csv", "buffer": file[1]}
        for file in files
    ]
    page.locator("#upload [type=file]").set_input_files(input_files)
    page.get_by_role("button", name="Upload").click()


def post(page, path, uri, data=b"", origin=None, **fields):
    url = f"{URL}{path}?{urlencode({'uri': uri, **fields})}"
    return page.request.post(url, data=data, headers={"origin": origin or URL}, max_redirects=0)


def get(page, path, uri):
    return page.request.get(f"{URL}{path}?{urlencode({'uri': uri})}")


def start_upload(page, uri, length):
    """Sends only the headers of an upload request, and returns the open connection."""
    cookies = "; ".join(f"{cookie['name']}={cookie['value']}" for cookie in page.context.cookies())
    server = urlsplit(URL)
    connection = socket.create_connection((server.hostname, server.port))
    headers = (
        f"host: {server.netloc}\r\norigin: {URL}\r\ncookie: {cookies}\r\ncontent-length: {length}"
    )
    connection.sendall(
        f"POST /data/upload?{urlencode({'uri': uri})} HTTP/1.1\r\n{headers}\r\n\r\n".encode()
    )
    return connection


def check_file_browser(page):
    press(page, "Upload a table", "link")
    home_uri = page.locator("#upload").get_attribute("data-folder")
    page.get_by_label("Subfolder").fill("a #?%2F <b>")
    upload(page, (HOSTILE_FILE_NAME, TABLE.encode("utf-16")))
    expect(page.locator("h1")).to_have_text(HOSTILE_FILE_NAME)
    expect(page.locator("#rows th")).to_have_text(["daydate", "pricenumber", "towntext"])
    cells = ["2024-01-31", "1.5", "<script>alert(1)</script>", "2024-02-01", "missing", "Köln"]
    expect(page.locator("#rows td")).to_have_text(cells)
    expect(page.locator(".notice", has_text="not UTF-8")).to_be_visible()
    check(page, "table")

    with page.expect_download() as download:
        page.get_by_role("link", name="Download").click()
    assert Path(download.value.path()).read_bytes() == TABLE.encode("utf-16")

    press(page, "New flow", "link")
    uri = f"{home_uri}a #?%2F <b>/{HOSTILE_FILE_NAME}"
    expect(page.get_by_label("Data:")).to_have_value(uri)
    page.go_back()
    press(page, "a #?%2F <b>", "link")

    # Replacing a file needs confirmation, and the other files are uploaded regardless.
    upload(page, (HOSTILE_FILE_NAME, b"a,b\n1,2\n"), ("rows.csv.gz", gzip.compress(b"a,b\n1,2\n")))
    page.get_by_role("button", name="Keep the old file").wait_for()
    check(page, "folder")
    page.get_by_role("button", name="Keep the old file").click()
    expect(page.locator("#files tbody th")).to_have_text([HOSTILE_FILE_NAME, "rows.csv.gz"])
    assert get(page, "/data/download", uri).body() == TABLE.encode("utf-16")

    with Path(WORK_DIR, "large.csv").open("wb") as large_file:
        large_file.truncate((10 << 30) + 1)
    upload(page, Path(large_file.name))
    expect(page.locator("#uploads .error")).to_contain_text("larger than the limit of 10.0 GiB")

    upload(page, (HOSTILE_FILE_NAME, b"a,b\n1,2\n"))
    press(page, "Replace")
    expect(page.locator("#rows")).to_contain_text("1 row and 2 columns")

    press(page, "Delete", "link")
    press(page, "Delete")
    expect(page.locator("#files tbody th")).to_have_text(["rows.csv.gz"])
    press(page, "rows.csv.gz", "link")
    expect(page.locator("#rows")).to_contain_text("1 row and 2 columns")
    return home_uri


def check_rejected_uploads(page, home_uri):
    with start_upload(page, f"{home_uri}large", 11 << 30) as connection:
        assert connection.recv(12) == b"HTTP/1.1 413"

    # These uploads are larger than one part of an S3 multipart upload.
    with start_upload(page, f"{home_uri}half", 7 << 20) as connection:
        connection.sendall(bytes(6 << 20))
        connection.shutdown(socket.SHUT_WR)
        connection.recv(12)
    with start_upload(page, f"{home_uri}raced", 7 << 20) as connection:
        connection.sendall(bytes(6 << 20))
        assert post(page, "/data/upload", f"{home_uri}raced", b"first").status == 201
        connection.sendall(bytes(1 << 20))
        assert connection.recv(12) in (b"HTTP/1.1 400", b"HTTP/1.1 409")
    assert get(page, "/data/download", f"{home_uri}raced").body() == b"first"
    assert get(page, "/data/download", f"{home_uri}half").status == 404

    for uri in (
        f"{home_uri}../a",
        f"{home_uri}a//b",
        f"{home_uri}a\nb",
        f"{home_uri}{'a' * 256}",
        "/tmp/a",
    ):
        assert post(page, "/data/upload", uri, b"a").status == 400, uri
    assert "begins with a period" in get(page, "/train", f"{home_uri}.hidden.csv").text()
    assert post(page, "/data/upload", f"{home_uri}a", b"a", "http://127.0.0.1:1").status == 403


def check_pagination(page, home_uri):
    names = [f"{number:03}" for number in range(201)]
    for name in names:
        assert post(page, "/data/upload", f"{home_uri}many/{name}").status == 201

    page.goto(f"{URL}/data")
    press(page, "many/", "link")
    expect(page.locator("#files tbody th")).to_have_text(names[:200])
    press(page, "Next page", "link")
    expect(page.locator("#files tbody th")).to_have_text(names[200:])


def check_permissions(browser, other_project_uri):
    for line in [
        "project add vision",
        "user add ada --administrator",
        "user add ann --role vision=member --without-roles",
        "user add vic --role vision=viewer",
        "roles on --strict=false",
    ]:
        cluster(line)

    ann = open_page(browser)
    vic = open_page(browser)
    for page, user in [(ann, "ann"), (vic, "vic")]:
        key = cluster(f"key create --user {user}")[0]["key"]
        page.request.post(f"{URL}/sign-in", form={"key": key}, headers={"origin": URL})

    ann.goto(f"{URL}/data")
    uri = ann.locator("#upload").get_attribute("data-folder") + "a.csv"
    assert uri.endswith("/projects/vision/data/a.csv"), uri
    assert post(ann, "/data/upload", uri, TABLE).status == 201

    vic.goto(f"{URL}/data")
    expect(vic.locator("#upload")).to_have_count(0)
    assert all("/projects/vision/" in link for link in vic.locator("#places a").all_inner_texts())
    press(vic, "a.csv", "link")
    expect(vic.locator(".actions a")).to_have_text(["Download"])

    for page, target_uri in [(vic, uri), (ann, f"{other_project_uri}raced")]:
        for path in ("/data/upload", "/data/delete", "/train"):
            assert post(page, path, target_uri, b"target=a", replace=1).status == 403, (
                path,
                target_uri,
            )
    assert get(ann, "/data", other_project_uri).status == 403
    assert get(ann, "/data/download", f"{other_project_uri}raced").status == 403
    assert post(ann, "/data/delete", uri).status == 303

    expected = {
        ("ann", "POST /data/upload", "changed"),
        ("vic", "POST /data/upload", "refused"),
        ("ann", "POST /data/delete", "changed"),
    }
    log = [entry for entry in cluster("audit --limit 1000") if entry.get("target") == uri]
    assert expected <= {(entry["user"], entry["action"], entry["outcome"]) for entry in log}, log


def write_bookings():
    """Writes a table whose target depends on the price. The `refund` column leaks the target."""
    rng = random.Random(0)
    path = Path(WORK_DIR, f"a{HOSTILE_FILE_NAME}")
    with path.open("w", newline="") as file:
        writer = csv.writer(file)
        writer.writerow(["id", "day", "price", HOSTILE_COLUMN_NAME, "refund", "same", "left {?}"])
        for row in range(400):
            price = rng.uniform(500, 1500)
            has_churned = price + rng.gauss(0, 200) > 1000
            day = f"2024-{row % 12 + 1:02}-{row % 28 + 1:02}"
            town = rng.choice(["Köln", "<b>"])
            label = "yes" if has_churned else "no"
            writer.writerow([f"b-{row}", day, f"${price:,.2f}", town, has_churned * 20, "a", label])
    return path


def check_training(page):
    press(page, "Upload a table", "link")
    upload(page, write_bookings())
    page.get_by_role("link", name="Train", exact=True).click()
    form_url = page.url
    page.locator("[name=target]").select_option("same")
    page.locator("[name=name]").fill("bookings")
    press(page, "Train")
    expect(page.get_by_role("alert")).to_contain_text("same")
    check(page, "failed")

    page.goto(form_url)
    page.locator("[name=target]").select_option("left {?}")
    page.locator("[name=name]").fill("bookings-2")
    page.locator("[name=time]").fill("soon")
    page.get_by_text("More options").click()
    page.locator("#ignore").get_by_role("checkbox", name="day", exact=True).check()
    page.locator("[name=positive]").fill("yes")
    press(page, "Train")
    expect(page.get_by_role("alert")).to_contain_text("soon")
    expect(page.locator("#ignore").get_by_role("checkbox", name="day", exact=True)).to_be_checked()
    check(page, "train")

    page.locator("[name=time]").fill("10s")
    press(page, "Train")
    state = page.locator(".heading .state")
    expect(state.and_(page.locator(".succeeded, .failed"))).to_be_visible()
    assert state.inner_text() == "succeeded", page.locator("main").inner_text()
    expect(page.locator(".notice.warning", has_text="refund")).to_be_visible()

    score, baseline = page.locator("#report .figure strong").all_inner_texts()[:2]
    # Compare with the stored report, because the model's quality depends on the machine's load.
    run_id = page.url.rsplit("/", 1)[1]
    uri = f"s3://cohort/pipelines/bookings-2/runs/{run_id}/train/report.json"
    report = get(page, "/data/download", uri).json()
    assert (score, baseline) == (f"{report['test']['auc']:.4f}", "0.5000"), (score, baseline)
    low, high = report["intervals"]["auc"]
    expect(page.locator("#report")).to_contain_text(f"95 % interval {low:.4f} to {high:.4f}")
    expect(page.locator("#check")).to_contain_text("passed its check")
    expect(page.get_by_role("rowheader", name="precision of “yes”")).to_be_visible()
    expect(page.locator("main")).not_to_contain_text("not cached")
    check(page, "report")
    result_url = page.url

    press(page, "Try the endpoint", "link")
    curl = page.locator("#curl").inner_text()
    assert "price" in curl and "day" not in curl, curl
    assert b"predicted_label" in subprocess.check_output(["bash", "-c", curl])
    for price, likely_class in [("$500.00", "no"), ("$1,500.00", "yes")]:
        page.locator("#row-fields").get_by_label("price").fill(price)
        page.locator("#try").get_by_role("button", name="Send", exact=True).click()
        expect(page.locator("#answer-classes td").first).to_have_text(likely_class)
    expect(page.locator("#answer")).to_contain_text("predicted_label")
    check(page, "endpoint")

    # The model is listed once, with the metric that was optimized, and waits for no approval.
    page.goto(f"{URL}/records/model")
    expect(page.locator("tbody th")).to_have_text(["bookings-2:1"])
    expect(page.locator("tbody")).to_contain_text(f"{score} test:auc")
    expect(page.locator("tbody")).not_to_contain_text("pending")

    page.goto(result_url)
    press(page, "Monitor", "link")
    expect(page.locator("h1")).to_contain_text("bookings-2")

    page.goto(result_url)
    page.get_by_text("Data preparation flow").click()
    press(page, "Open in the flow editor")
    expect(page.locator("#rows")).to_contain_text("400 rows and 7 columns")


def open_page(browser):
    page = browser.new_context().new_page()
    page.set_default_timeout(TIMEOUT_MS)
    page.on("pageerror", BROWSER_ERRORS.append)
    page.on("dialog", BROWSER_ERRORS.append)
    page.on(
        "console",
        lambda message: (
            "Content Security Policy" in message.text and BROWSER_ERRORS.append(message.text)
        ),
    )
    return page


with sync_playwright() as playwright:
    console = cluster("console")[0]
    URL = console["url"].rstrip("/")
    BROWSER_ERRORS = []
    expect.set_options(timeout=TIMEOUT_MS)
    browser = playwright.chromium.launch(executable_path=shutil.which("chromium"))
    page = open_page(browser)
    page.goto(console["link"])

    if SCENARIO == "train":
        check_training(page)
    else:
        home_uri = check_file_browser(page)
        check_rejected_uploads(page, home_uri)
        check_pagination(page, home_uri)
        check_permissions(browser, home_uri)
    assert not BROWSER_ERRORS, BROWSER_ERRORS
