"""Signs in to the console in Chromium: at a real OpenID provider, with a key, and with a login's link.

Arguments: the program, and a folder for files. Screenshots go there, too.
"""

import json
import os
import shutil
import socket
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

from playwright.sync_api import expect, sync_playwright

PROGRAM, WORK = sys.argv[1:]
OPENID = os.environ["COHORT_TEST_OPENID"]
AXE = (Path(sys.prefix) / "axe.min.js").read_text()
GUARD_MS = 100_000
SECRET = "a secret: with + and %"
with socket.create_server(("127.0.0.1", 0)) as free:
    # For browsers, this is another site than the console at 127.0.0.1.
    ISSUER = f"http://localhost:{free.getsockname()[1]}"
CONFIG = f"""
[openid]
issuer = "{ISSUER}"
client_id = "cohort"
client_secret = "{SECRET}"
[openid.roles]
admins = ["administrator"]
eyes = ["vision=member", "speech=member"]
"""
PEOPLE = {
    "1": {"preferred_username": "Ann@example.org", "name": "<b>Ann</b>", "groups": ["eyes"]},
    "2": {"preferred_username": "ada", "groups": ["admins"]},
    "3": {"preferred_username": "eve", "groups": ["guests"]},
}
SETTINGS = {"issuer": ISSUER, "people": PEOPLE}


def cluster(line, folder="cluster", key=""):
    words = [PROGRAM, "--dir", folder, "--json", *line.split()]
    printed = subprocess.check_output(words, cwd=WORK, env=os.environ | {"COHORT_KEY": key})
    return [json.loads(line) for line in printed.splitlines()]


def start(stack, word, *words):
    process = stack.enter_context(subprocess.Popen(words, cwd=WORK, stdout=subprocess.PIPE))
    stack.callback(process.terminate)
    assert any(word in line for line in process.stdout), words


def save():
    Path(WORK, "provider.json").write_text(json.dumps(SETTINGS))


def check(page, name):
    """Nothing serious for axe-core, and nothing wider than a phone."""
    page.screenshot(path=Path(WORK, f"{name}.png"), full_page=True)
    page.evaluate(AXE + ";0")
    found = page.evaluate("axe.run({ resultTypes: ['violations'] })")["violations"]
    assert not [it for it in found if it["impact"] in ("serious", "critical")], (name, found)
    page.set_viewport_size({"width": 390, "height": 800})
    expect(page.locator("html")).to_have_js_property("scrollWidth", 390)
    page.set_viewport_size({"width": 1280, "height": 800})


def press(page, name, role="button"):
    with page.expect_navigation():
        page.get_by_role(role, name=name, exact=True).press("Enter")


def open_page(browser, url):
    page = browser.new_context().new_page()
    page.set_default_timeout(GUARD_MS)
    page.goto(url)
    return page


def sign_in(browser, url, person):
    page = open_page(browser, url)
    press(page, f"Sign in with {ISSUER.removeprefix('http://')}", "link")
    page.get_by_label("Person").fill(person)
    press(page, "Continue")
    return page


def says(page, text, url=None):
    if url:
        page.goto(url)
    expect(page.locator("body")).to_contain_text(text)


def roles():
    return {user["name"]: user["roles"] for user in cluster("user list")}


def journey(browser, url, old_link):
    old = open_page(browser, old_link)
    says(sign_in(browser, url, "3"), "openid.roles gives none to the groups guests")
    says(sign_in(browser, url, "nobody"), "the provider says access_denied")

    # A name at the provider does not make anybody an existing user.
    ada = sign_in(browser, url, "2")
    expect(ada.locator("#who")).to_have_text("ada-2")
    ann = open_page(browser, url)
    check(ann, "sign-in")
    callbacks = []
    ann.on("request", lambda it: "/callback" in it.url and callbacks.append(it.url))
    press(ann, f"Sign in with {ISSUER.removeprefix('http://')}", "link")
    ann.get_by_label("Person").fill("1")
    press(ann, "Continue")
    assert roles() == {"ada": {}, "ada-2": {}, "ann": {"speech": "member", "vision": "member"}}
    says(open_page(browser, callbacks[0]), "it was not begun in this browser")

    # Her work goes to the project that she chooses.
    press(ann, "ann", "link")
    says(ann, "<b>Ann</b>")
    ann.get_by_label("Show only").select_option("speech")
    press(ann, "Choose")
    ann.goto(f"{url}notebooks")
    ann.get_by_label("Name", exact=True).fill("lab")
    ann.get_by_label("GPUs").fill("9")
    press(ann, "Create")
    assert cluster("get notebook lab")[0]["project"] == "speech"

    # A key from the console logs the command line in, whose link signs another browser in.
    press(ann, "ann · speech", "link")
    ann.get_by_label("Label").fill("laptop")
    press(ann, "Create key")
    key = ann.locator("#key").inner_text()
    access = json.loads(Path(WORK, "cluster/client.json").read_text())
    cluster(f"login {access['coordinators'][0]} --ca {access['tls']['ca']}", "ann", key)
    linked = open_page(browser, cluster("console", "ann")[0]["link"])
    typed = open_page(browser, url)
    typed.get_by_label("your key").fill(f" {key} ")
    press(typed, "Sign in with a key")
    for page in (linked, typed):
        expect(page.locator("#who")).to_have_text("ann")

    # An app is open only while its user is a member of its project.
    linked.goto(f"{url}apps/lab")
    says(linked, "is not ready yet")
    for name in ("queue", "cost", "audit", "team"):
        ada.goto(url + name)
        check(ada, name)
    ada.get_by_label("Name of the user").fill("ann")
    ada.locator("select[name=role]").select_option("viewer")
    ada.get_by_label("In the project").select_option("speech")
    press(ada, "Save user")
    says(linked, "this needs the role member in project `speech`")
    says(typed, "Details", f"{url}records/notebook/lab")
    for name in ("Delete", "Open JupyterLab"):
        expect(typed.get_by_role("link", name=name)).to_have_count(0)

    # Sessions end with their key. Roles follow the groups at the next sign-in.
    press(ada, "Revoke laptop", "link")
    press(ada, "Revoke")
    says(typed, "is revoked", url)
    says(linked, "is revoked", linked.url)
    PEOPLE["1"]["groups"] = []
    save()
    says(sign_in(browser, url, "1"), "has no role here")
    assert roles()["ann"] == {}
    says(ann, "Not allowed", f"{url}records/notebook/lab")
    press(ada, "Remove ann", "link")
    press(ada, "Remove")
    cluster("user add ann --administrator")
    says(ann, "the user of this session was removed", url)
    says(old, "Overview", url)

    log = cluster("audit --limit 10000")
    assert any(it.get("user") == "ann" and it.get("target") == "session" for it in log), log
    assert any("gives none to the groups" in it.get("detail", "") for it in log), log
    assert not any(secret in json.dumps(log) for secret in (SECRET, key[-64:], "code="))


with ExitStack() as stack:
    Path(WORK, "cluster.toml").write_text(CONFIG)
    up = "--dir cluster --json up --port 0 --config cluster.toml"
    start(stack, b'"up"', PROGRAM, *up.split())
    console = cluster("console")[0]
    for line in [
        "project add vision",
        "project add speech",
        "user add ada --administrator",
        "roles on",
    ]:
        cluster(line)
    back = [f"{console['url']}sign-in/openid/callback"]
    SETTINGS["clients"] = [{"client_id": "cohort", "client_secret": SECRET, "redirect_uris": back}]
    save()
    script = Path(__file__).with_name("provider.mjs")
    start(stack, b"ready", f"{OPENID}/node", script, OPENID, "provider.json")
    expect.set_options(timeout=GUARD_MS)
    chromium = stack.enter_context(sync_playwright()).chromium
    journey(
        chromium.launch(executable_path=shutil.which("chromium")), console["url"], console["link"]
    )
