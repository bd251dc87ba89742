"""Tests console sign-in in Chromium: through a real OpenID provider, with a key, and with a link from a logged-in
CLI.

Arguments: the `cluster` binary, and a folder for files and screenshots.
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

BINARY, WORK_DIR = sys.argv[1:]
OPENID_DIR = os.environ["COHORT_TEST_OPENID"]
AXE_SCRIPT = (Path(sys.prefix) / "axe.min.js").read_text()
LONG_LEASE = (Path(__file__).parents[1] / "common/long_lease.toml").read_text()
TIMEOUT_MS = 100_000
CLIENT_SECRET = "a secret: with + and %"
with socket.create_server(("127.0.0.1", 0)) as port_probe:
    # Browsers treat localhost as a different site from the console at 127.0.0.1.
    ISSUER = f"http://localhost:{port_probe.getsockname()[1]}"
CONFIG = f"""
[openid]
issuer = "{ISSUER}"
client_id = "cohort"
client_secret = "{CLIENT_SECRET}"
[openid.roles]
admins = ["administrator"]
eyes = ["vision=member", "speech=member"]
"""
PROVIDER_ACCOUNTS = {
    "1": {"preferred_username": "Ann@example.org", "name": "<b>Ann</b>", "groups": ["eyes"]},
    "2": {"preferred_username": "ada", "groups": ["admins"]},
    "3": {"preferred_username": "eve", "groups": ["guests"]},
}
PROVIDER_SETTINGS = {"issuer": ISSUER, "people": PROVIDER_ACCOUNTS}


def cluster(line, folder="cluster", key=""):
    command = [BINARY, "--dir", folder, "--json", *line.split()]
    stdout = subprocess.check_output(command, cwd=WORK_DIR, env=os.environ | {"COHORT_KEY": key})
    return [json.loads(line) for line in stdout.splitlines()]


def start_process(stack, ready_marker, *command):
    process = stack.enter_context(subprocess.Popen(command, cwd=WORK_DIR, stdout=subprocess.PIPE))
    stack.callback(process.terminate)
    assert any(ready_marker in line for line in process.stdout), command


def write_provider_settings():
    Path(WORK_DIR, "provider.json").write_text(json.dumps(PROVIDER_SETTINGS))


def check(page, name):
    """Asserts that axe-core finds no serious violation, and that the page fits a phone screen."""
    page.screenshot(path=Path(WORK_DIR, f"{name}.png"), full_page=True)
    page.evaluate(AXE_SCRIPT + ";0")
    violations = page.evaluate("axe.run({ resultTypes: ['violations'] })")["violations"]
    assert not [
        violation for violation in violations if violation["impact"] in ("serious", "critical")
    ], (name, violations)

    page.set_viewport_size({"width": 390, "height": 800})
    expect(page.locator("html")).to_have_js_property("scrollWidth", 390)
    page.set_viewport_size({"width": 1280, "height": 800})


def press(page, name, role="button"):
    with page.expect_navigation():
        page.get_by_role(role, name=name, exact=True).press("Enter")


def open_page(browser, url):
    page = browser.new_context().new_page()
    page.set_default_timeout(TIMEOUT_MS)
    page.goto(url)
    return page


def sign_in(browser, url, person):
    page = open_page(browser, url)
    press(page, f"Sign in with {ISSUER.removeprefix('http://')}", "link")
    page.get_by_label("Person").fill(person)
    press(page, "Continue")
    return page


def expect_text(page, text, url=None):
    if url:
        page.goto(url)
    expect(page.locator("body")).to_contain_text(text)


def roles_by_user():
    return {user["name"]: user["roles"] for user in cluster("user list")}


def check_sign_in_flows(browser, url, pre_roles_link):
    # This sign-in link was created before roles were turned on.
    pre_roles_page = open_page(browser, pre_roles_link)
    expect_text(sign_in(browser, url, "3"), "openid.roles assigns no role to the groups guests")
    expect_text(sign_in(browser, url, "nobody"), "the provider returned access_denied")

    # A matching user name at the provider does not grant access to an existing account.
    ada = sign_in(browser, url, "2")
    expect(ada.locator("#who")).to_have_text("ada-2")

    ann = open_page(browser, url)
    check(ann, "sign-in")
    callbacks = []
    ann.on("request", lambda request: "/callback" in request.url and callbacks.append(request.url))
    press(ann, f"Sign in with {ISSUER.removeprefix('http://')}", "link")
    ann.get_by_label("Person").fill("1")
    press(ann, "Continue")
    assert roles_by_user() == {
        "ada": {},
        "ada-2": {},
        "ann": {"speech": "member", "vision": "member"},
    }
    expect_text(open_page(browser, callbacks[0]), "it was not started in this browser")

    # Ann's work goes to the project that she selects.
    press(ann, "ann", "link")
    expect_text(ann, "<b>Ann</b>")
    ann.get_by_label("Filter by").select_option("speech")
    press(ann, "Choose")
    ann.goto(f"{url}notebooks")
    ann.get_by_label("Name", exact=True).fill("lab")
    ann.get_by_label("GPUs").fill("9")
    press(ann, "Create")
    assert cluster("get notebook lab")[0]["project"] == "speech"

    # A key created in the console logs in the CLI, whose console link then signs in another browser.
    press(ann, "ann · speech", "link")
    ann.get_by_label("Label").fill("laptop")
    press(ann, "Create key")
    key = ann.locator("#key").inner_text()
    client_config = json.loads(Path(WORK_DIR, "cluster/client.json").read_text())
    cluster(
        f"login {client_config['coordinators'][0]} --ca {client_config['tls']['ca']}", "ann", key
    )

    link_session = open_page(browser, cluster("console", "ann")[0]["link"])
    key_session = open_page(browser, url)
    key_session.get_by_label("your key").fill(f" {key} ")
    press(key_session, "Sign in with a key")
    for page in (link_session, key_session):
        expect(page.locator("#who")).to_have_text("ann")

    # An app is accessible only while the user is a member of its project.
    link_session.goto(f"{url}apps/lab")
    expect_text(link_session, "is not ready yet")
    for name in ("queue", "cost", "audit", "team"):
        ada.goto(url + name)
        check(ada, name)

    ada.get_by_label("Name of the user").fill("ann")
    ada.locator("select[name=role]").select_option("viewer")
    ada.get_by_label("In the project").select_option("speech")
    press(ada, "Save user")
    expect_text(link_session, "this needs the role member in project `speech`")
    expect_text(key_session, "Details", f"{url}records/notebook/lab")
    for name in ("Delete", "Open JupyterLab"):
        expect(key_session.get_by_role("link", name=name)).to_have_count(0)

    # Revoking a key ends its sessions. Roles are updated from the groups at the next sign-in.
    press(ada, "Revoke laptop", "link")
    press(ada, "Revoke")
    expect_text(key_session, "is revoked", url)
    expect_text(link_session, "is revoked", link_session.url)

    PROVIDER_ACCOUNTS["1"]["groups"] = []
    write_provider_settings()
    expect_text(sign_in(browser, url, "1"), "has no role here")
    assert roles_by_user()["ann"] == {}
    expect_text(ann, "Not allowed", f"{url}records/notebook/lab")

    press(ada, "Remove ann", "link")
    press(ada, "Remove")
    cluster("user add ann --administrator")
    expect_text(ann, "the user of this session was removed", url)
    expect_text(pre_roles_page, "Overview", url)

    log = cluster("audit --limit 10000")
    assert any(entry.get("user") == "ann" and entry.get("target") == "session" for entry in log), (
        log
    )
    assert any("assigns no role to the groups" in entry.get("detail", "") for entry in log), log
    assert not any(secret in json.dumps(log) for secret in (CLIENT_SECRET, key[-64:], "code="))


with ExitStack() as stack:
    Path(WORK_DIR, "cluster.toml").write_text(LONG_LEASE + CONFIG)
    up_args = "--dir cluster --json up --port 0 --config cluster.toml"
    start_process(stack, b'"up"', BINARY, *up_args.split())
    console = cluster("console")[0]
    for line in [
        "project add vision",
        "project add speech",
        "user add ada --administrator",
        "roles on --strict=false",
    ]:
        cluster(line)

    redirect_uris = [f"{console['url']}sign-in/openid/callback"]
    PROVIDER_SETTINGS["clients"] = [
        {"client_id": "cohort", "client_secret": CLIENT_SECRET, "redirect_uris": redirect_uris}
    ]
    write_provider_settings()
    script = Path(__file__).with_name("provider.mjs")
    start_process(stack, b"ready", f"{OPENID_DIR}/node", script, OPENID_DIR, "provider.json")

    expect.set_options(timeout=TIMEOUT_MS)
    chromium = stack.enter_context(sync_playwright()).chromium
    check_sign_in_flows(
        chromium.launch(executable_path=shutil.which("chromium")), console["url"], console["link"]
    )
