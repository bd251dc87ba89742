"""Uploads, browses and deletes files in Chromium, also with roles; or trains and deploys a model on one.

Arguments: the program, the cluster's folder, a folder for files and screenshots, and `files` or `train`.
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

PROGRAM, FOLDER, WORK, PART = sys.argv[1:]
AXE = (Path(sys.prefix) / "axe.min.js").read_text()
GUARD_MS = 200_000
FILE = "..<script>alert(1) \"a\" 'b' 100%25 #1?x=ü+{y}.csv"
COLUMN = '<img src=x onerror="alert(1)">, 5% {town}'
TABLE = "day;price;town\n31.01.2024;1,5;<script>alert(1)</script>\n01.02.2024;;Köln\n"


def cluster(line):
    printed = subprocess.check_output([PROGRAM, "--dir", FOLDER, "--json", *line.split()])
    return [json.loads(line) for line in printed.splitlines()]


def check(page, name):
    """Nothing serious for axe-core in both themes, and nothing wider than a phone."""
    page.evaluate(AXE + ";0")
    for theme, rules in [("dark", {"runOnly": ["color-contrast"]}), ("light", {})]:
        page.emulate_media(color_scheme=theme)
        page.screenshot(path=Path(WORK, f"{name}-{theme}.png"), full_page=True)
        found = page.evaluate("rules => axe.run({ ...rules, resultTypes: ['violations'] })", rules)
        serious = [one for one in found["violations"] if one["impact"] in ("serious", "critical")]
        assert not serious, (name, theme, [(it["id"], it["nodes"][0]) for it in serious])
    page.set_viewport_size({"width": 390, "height": 800})
    page.screenshot(path=Path(WORK, f"{name}-phone.png"), full_page=True)
    expect(page.locator("html")).to_have_js_property("scrollWidth", 390)
    page.set_viewport_size({"width": 1280, "height": 800})


def press(page, name, role="button"):
    with page.expect_navigation():
        page.get_by_role(role, name=name, exact=True).press("Enter")


def upload(page, *files):
    """Each file is a path, or a name with its bytes."""
    chosen = [
        it if isinstance(it, Path) else {"name": it[0], "mimeType": "text/csv", "buffer": it[1]}
        for it in files
    ]
    page.locator("#upload [type=file]").set_input_files(chosen)
    page.get_by_role("button", name="Upload").click()


def post(page, path, uri, data=b"", origin=None, **fields):
    url = f"{URL}{path}?{urlencode({'uri': uri, **fields})}"
    return page.request.post(url, data=data, headers={"origin": origin or URL}, max_redirects=0)


def get(page, path, uri):
    return page.request.get(f"{URL}{path}?{urlencode({'uri': uri})}")


def begin_upload(page, uri, length):
    """Sends the head of a request."""
    cookies = "; ".join(f"{it['name']}={it['value']}" for it in page.context.cookies())
    server = urlsplit(URL)
    connection = socket.create_connection((server.hostname, server.port))
    head = (
        f"host: {server.netloc}\r\norigin: {URL}\r\ncookie: {cookies}\r\ncontent-length: {length}"
    )
    connection.sendall(
        f"POST /data/upload?{urlencode({'uri': uri})} HTTP/1.1\r\n{head}\r\n\r\n".encode()
    )
    return connection


def browse(page):
    press(page, "Upload a table", "link")
    home = page.locator("#upload").get_attribute("data-folder")
    page.get_by_label("Subfolder").fill("a #?%2F <b>")
    upload(page, (FILE, TABLE.encode("cp1252")))
    expect(page.locator("h1")).to_have_text(FILE)
    expect(page.locator("#rows th")).to_have_text(["daydate", "pricenumber", "towntext"])
    cells = ["2024-01-31", "1.5", "<script>alert(1)</script>", "2024-02-01", "missing", "Köln"]
    expect(page.locator("#rows td")).to_have_text(cells)
    expect(page.locator(".notice", has_text="not UTF-8")).to_be_visible()
    check(page, "table")
    with page.expect_download() as download:
        page.get_by_role("link", name="Download").click()
    assert Path(download.value.path()).read_bytes() == TABLE.encode("cp1252")
    press(page, "New flow", "link")
    uri = f"{home}a #?%2F <b>/{FILE}"
    expect(page.get_by_label("Data:")).to_have_value(uri)
    page.go_back()
    press(page, "a #?%2F <b>", "link")

    # Nothing is replaced without asking, and the other files arrive.
    upload(page, (FILE, b"a,b\n1,2\n"), ("rows.csv.gz", gzip.compress(b"a,b\n1,2\n")))
    page.get_by_role("button", name="Keep the old file").wait_for()
    check(page, "folder")
    page.get_by_role("button", name="Keep the old file").click()
    expect(page.locator("#files tbody th")).to_have_text([FILE, "rows.csv.gz"])
    assert get(page, "/data/download", uri).body() == TABLE.encode("cp1252")
    with Path(WORK, "large.csv").open("wb") as large:
        large.truncate((10 << 30) + 1)
    upload(page, Path(large.name))
    expect(page.locator("#uploads .error")).to_contain_text("larger than the limit of 10.0 GiB")
    upload(page, (FILE, b"a,b\n1,2\n"))
    press(page, "Replace")
    expect(page.locator("#rows")).to_contain_text("1 row and 2 columns")
    press(page, "Delete", "link")
    press(page, "Delete")
    expect(page.locator("#files tbody th")).to_have_text(["rows.csv.gz"])
    press(page, "rows.csv.gz", "link")
    expect(page.locator("#rows")).to_contain_text("1 row and 2 columns")
    return home


def refuse(page, home):
    with begin_upload(page, f"{home}large", 11 << 30) as connection:
        assert connection.recv(12) == b"HTTP/1.1 413"
    # More than one part of an upload to S3.
    with begin_upload(page, f"{home}half", 7 << 20) as connection:
        connection.sendall(bytes(6 << 20))
        connection.shutdown(socket.SHUT_WR)
        connection.recv(12)
    with begin_upload(page, f"{home}raced", 7 << 20) as connection:
        connection.sendall(bytes(6 << 20))
        assert post(page, "/data/upload", f"{home}raced", b"first").status == 201
        connection.sendall(bytes(1 << 20))
        assert connection.recv(12) in (b"HTTP/1.1 400", b"HTTP/1.1 409")
    assert get(page, "/data/download", f"{home}raced").body() == b"first"
    assert get(page, "/data/download", f"{home}half").status == 404
    for uri in (f"{home}../a", f"{home}a//b", f"{home}a\nb", f"{home}{'a' * 256}", "/tmp/a"):
        assert post(page, "/data/upload", uri, b"a").status == 400, uri
    assert "begins with a period" in get(page, "/train", f"{home}.hidden.csv").text()
    assert post(page, "/data/upload", f"{home}a", b"a", "http://127.0.0.1:1").status == 403


def turn_pages(page, home):
    names = [f"{number:03}" for number in range(201)]
    for name in names:
        assert post(page, "/data/upload", f"{home}many/{name}").status == 201
    page.goto(f"{URL}/data")
    press(page, "many/", "link")
    expect(page.locator("#files tbody th")).to_have_text(names[:200])
    press(page, "Next page", "link")
    expect(page.locator("#files tbody th")).to_have_text(names[200:])


def with_roles(browser, others):
    for line in [
        "project add vision",
        "user add ada --administrator",
        "user add ann --role vision=member",
        "user add vic --role vision=viewer",
        "roles on",
    ]:
        cluster(line)
    ann, vic = open_page(browser), open_page(browser)
    for page, user in [(ann, "ann"), (vic, "vic")]:
        key = cluster(f"key create --user {user}")[0]["key"]
        page.request.post(f"{URL}/sign-in", form={"key": key}, headers={"origin": URL})
    ann.goto(f"{URL}/data")
    uri = ann.locator("#upload").get_attribute("data-folder") + "a.csv"
    assert uri.endswith("/projects/vision/data/a.csv"), uri
    assert post(ann, "/data/upload", uri, TABLE).status == 201
    vic.goto(f"{URL}/data")
    expect(vic.locator("#upload")).to_have_count(0)
    assert all("/projects/vision/" in it for it in vic.locator("#places a").all_inner_texts())
    press(vic, "a.csv", "link")
    expect(vic.locator(".actions a")).to_have_text(["Download"])
    for page, place in [(vic, uri), (ann, f"{others}raced")]:
        for path in ("/data/upload", "/data/delete", "/train"):
            assert post(page, path, place, b"target=a", replace=1).status == 403, (path, place)
    assert get(ann, "/data", others).status == 403
    assert get(ann, "/data/download", f"{others}raced").status == 403
    assert post(ann, "/data/delete", uri).status == 303
    expected = {
        ("ann", "POST /data/upload", "changed"),
        ("vic", "POST /data/upload", "refused"),
        ("ann", "POST /data/delete", "changed"),
    }
    log = [it for it in cluster("audit --limit 1000") if it.get("target") == uri]
    assert expected <= {(it["user"], it["action"], it["outcome"]) for it in log}, log


def write_bookings():
    """The price decides. `refund` gives the target away."""
    chance, path = random.Random(0), Path(WORK, f"a{FILE}")
    with path.open("w", newline="") as file:
        rows = csv.writer(file)
        rows.writerow(["id", "day", "price", COLUMN, "refund", "same", "left {?}"])
        for row in range(400):
            price = chance.uniform(500, 1500)
            left = price + chance.gauss(0, 200) > 1000
            day, town = f"2024-{row % 12 + 1:02}-{row % 28 + 1:02}", chance.choice(["Köln", "<b>"])
            label = "yes" if left else "no"
            rows.writerow([f"b-{row}", day, f"${price:,.2f}", town, left * 20, "a", label])
    return path


def train(page):
    press(page, "Upload a table", "link")
    upload(page, write_bookings())
    page.get_by_role("link", name="Train", exact=True).click()
    form = page.url
    page.locator("[name=target]").select_option("same")
    page.locator("[name=name]").fill("bookings")
    press(page, "Train")
    expect(page.get_by_role("alert")).to_contain_text("same")
    check(page, "failed")

    page.goto(form)
    page.locator("[name=target]").select_option("left {?}")
    page.locator("[name=name]").fill("bookings-2")
    page.locator("[name=time]").fill("soon")
    page.get_by_text("More options").click()
    page.locator("#ignore").get_by_role("checkbox", name="day", exact=True).check()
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
    # How good the model is depends on the machine's load.
    run = page.url.rsplit("/", 1)[1]
    uri = f"s3://cohort/pipelines/bookings-2/runs/{run}/train/report.json"
    report = get(page, "/data/download", uri).json()
    assert (score, baseline) == (f"{report['test']['auc']:.4f}", "0.5000"), (score, baseline)
    check(page, "report")
    result = page.url

    press(page, "Try the endpoint", "link")
    curl = page.locator("#curl").inner_text()
    assert "price" in curl and "day" not in curl, curl
    assert b"predicted_label" in subprocess.check_output(["bash", "-c", curl])
    page.locator("#try").get_by_role("button", name="Send", exact=True).click()
    expect(page.locator("#answer")).to_contain_text("predicted_label")
    check(page, "endpoint")
    page.goto(result)
    press(page, "Monitor", "link")
    expect(page.locator("h1")).to_contain_text("bookings-2")
    page.goto(result)
    page.get_by_text("The flow that prepares the table").click()
    press(page, "Open in the flow editor")
    expect(page.locator("#rows")).to_contain_text("400 rows and 7 columns")


def open_page(browser):
    page = browser.new_context().new_page()
    page.set_default_timeout(GUARD_MS)
    page.on("pageerror", FAULTS.append)
    page.on("dialog", FAULTS.append)
    page.on("console", lambda it: "Content Security Policy" in it.text and FAULTS.append(it.text))
    return page


with sync_playwright() as playwright:
    console = cluster("console")[0]
    URL, FAULTS = console["url"].rstrip("/"), []
    expect.set_options(timeout=GUARD_MS)
    browser = playwright.chromium.launch(executable_path=shutil.which("chromium"))
    page = open_page(browser)
    page.goto(console["link"])
    if PART == "train":
        train(page)
    else:
        home = browse(page)
        refuse(page, home)
        turn_pages(page, home)
        with_roles(browser, home)
    assert not FAULTS, FAULTS
