"""Drives Chromium through each form that starts work, to the end of that work.

Arguments: the program, the cluster's folder, and a folder for files.
"""

import json
import random
import re
import shutil
import subprocess
import sys
from pathlib import Path

from playwright.sync_api import expect, sync_playwright

PROGRAM, DIR, FOLDER = sys.argv[1:]
AXE = (Path(sys.prefix) / "axe.min.js").read_text()
GUARD_MS = 200_000
TABLE, GATE = Path(FOLDER) / "rows.csv", Path(FOLDER) / "gate"
# TOML, a page and a shell must all take it for text.
LABEL = '<b>"y"</b>'
PIPELINE = f"""
name = "greet"
[parameters]
word = "hello"
times = 1
[steps.say]
run = {{ command = ["sh", "-c", 'test -e {GATE} && echo "$0"', "{{parameters.word}} {{parameters.times}}"] }}
"""


def cluster(*words, cwd=FOLDER):
    line = [PROGRAM, "--dir", DIR, "--json", *words]
    return [json.loads(it) for it in subprocess.check_output(line, cwd=cwd).splitlines()]


def fill(page, fields):
    for name, value in fields.items():
        field = page.locator(f"[name='{name}']")
        field.evaluate("it => it.closest('details')?.setAttribute('open', '')")
        is_choice = field.evaluate("it => it.tagName") == "SELECT"
        field.select_option(value) if is_choice else field.fill(value)


def follow(page, *names):
    for name in names:
        page.get_by_role("link", name=name, exact=True).first.click()


def refused(page, verb, why):
    """It says why, keeps all fields, and has nothing serious for axe-core."""
    typed = "form => [...new FormData(form)].filter(([name]) => name != 'once')"
    before = page.locator("form.start").evaluate(typed)
    page.get_by_role("button", name=verb, exact=True).click()
    expect(page.get_by_role("alert")).to_contain_text(why)
    page.wait_for_load_state()
    assert sorted(page.locator("form.start").evaluate(typed)) == sorted(before)
    page.evaluate(AXE + ";0")
    found = page.evaluate("axe.run({ resultTypes: ['violations'] })")["violations"]
    assert not [it["id"] for it in found if it["impact"] in ("serious", "critical")], found


def send(page, verb, state="succeeded"):
    """Sends the form twice, as a double click does. Both lead to the same record."""
    first = page.locator("form.start").evaluate("""async form => {
        const sent = ([name, value]) => [name, value.replaceAll("\\n", "\\r\\n")];
        const body = new URLSearchParams([...new FormData(form)].map(sent));
        const answer = await fetch(location.href, { method: "POST", body });
        return answer.ok ? answer.url : answer.text();
    }""")
    page.get_by_role("button", name=verb, exact=True).click()
    assert first.startswith("http"), first
    expect(page).to_have_url(first)
    expect(page.locator(".heading .state").first).to_have_text(state)


def submit(page):
    follow(page, "New job")
    page.get_by_role("link", name="linear-learner").click()
    fill(page, {"name": "first", "experiment": "tables", "channels.train.uri": f"{TABLE}.gone"})
    fill(page, {"channels.validation.uri": str(TABLE), "hyperparameters.label": LABEL})
    fill(page, {"hyperparameters.predictor_type": "binary_classifier"})
    fill(page, {"hyperparameters.num_models": "1", "hyperparameters.epochs": "none"})
    refused(page, "Submit", "epochs is none, expected a whole number")
    fill(page, {"hyperparameters.epochs": "5"})
    refused(page, "Submit", "rows.csv.gone does not exist")
    fill(page, {"channels.train.uri": str(TABLE)})
    send(page, "Submit")
    expect(page.locator("#quality")).to_contain_text("validation:")

    follow(page, "Runs", "New job", "Paste a job file")
    text = f'name = "pasted"\nalgorithm = "kmeans"\nchannels.train.uri = "{TABLE}"\n'
    fill(page, {"file": text})
    refused(page, "Submit", "needs the hyperparameter k")
    fill(page, {"file": text + "hyperparameters.k = 2"})
    send(page, "Submit")


def rerun(page):
    follow(page, "Runs", "first", "Rerun")
    fill(page, {"name": "second", "hyperparameters.epochs": "6", "more": "sead=1"})
    refused(page, "Submit", "did you mean seed?")
    fill(page, {"more": "seed=1"})
    send(page, "Submit")
    first, second = (cluster("get", "job", name)[-1]["spec"] for name in ("first", "second"))
    assert second["hyperparameters"] == first["hyperparameters"] | {"epochs": 6}
    assert (second["seed"], second["channels"]) == (1, first["channels"])
    assert second["origin"]["repeats"]["run"] == "first"

    script = Path(FOLDER) / "own/say.sh"
    script.parent.mkdir()
    script.write_text('echo "first code $2"')
    cluster("run", "--name", "own", "--", "sh", "say.sh", "--word", "old", cwd=script.parent)
    script.write_text("exit 1")
    follow(page, "Runs", "own", "Rerun")
    fill(page, {"hyperparameters.word": "$(new)"})
    page.get_by_role("button", name="Submit").click()
    expect(page.locator("form .warning").first).to_contain_text("has changed (say.sh)")
    page.wait_for_load_state()
    send(page, "Submit anyway")
    follow(page, "Logs")
    expect(page.locator("main")).to_contain_text("first code $(new)")


def tune(page):
    follow(page, "Runs", "second", "Tune")
    fill(page, {"name": "search", "trials": "2", "range.wd": "5..1"})
    refused(page, "Start tuning", "the range is empty")
    fill(page, {"range.wd": "log:1e-4..0.1"})
    send(page, "Start tuning")
    space = cluster("get", "tuning", "search")[-1]["spec"]["definitions"][0]["space"]
    assert sorted(space) == ["learning_rate", "wd"], space
    follow(page, "Models")
    expect(page.locator("[id='model-second:1']")).to_contain_text(
        re.compile(r"\d\.\d{4} validation:")
    )
    expect(page.locator("[id^=model-search-t]")).to_have_count(0)
    follow(page, "search", "Best model", "Register")
    fill(page, {"group": "No group", "alias": "champion"})
    page.get_by_label("Approve it at once").check()
    refused(page, "Register", "No group")
    fill(page, {"group": "best"})
    send(page, "Register")
    (version,) = cluster("models", "best")
    assert (version["approval"], version["aliases"]) == ("approved", ["champion"]), version


def pipeline(page):
    (Path(FOLDER) / "steps").mkdir()
    (Path(FOLDER) / "steps/pipeline.toml").write_text(PIPELINE)
    cluster("pipeline", "save", "steps/pipeline.toml")
    follow(page, "Pipelines", "greet", "Run")
    fill(page, {"parameter.word": "<i>hi</i>", "parameter.times": "often"})
    refused(page, "Run", "times")
    fill(page, {"parameter.times": "3"})
    send(page, "Run", "failed")
    GATE.touch()
    page.get_by_role("button", name="Retry").click()
    expect(page.locator(".heading .state")).to_have_text("succeeded")
    assert len(cluster("pipeline", "runs")) == 1
    page.locator("#step-say a").click()
    follow(page, "Logs")
    expect(page.locator("main")).to_contain_text("<i>hi</i> 3")


def monitor(page):
    follow(page, "Models", "best:1", "Deploy")
    page.get_by_role("button", name="Deploy").click()
    expect(page.locator(".heading .state")).to_have_text("running")
    follow(page, "New monitor")
    expect(page.locator("#captures")).to_be_visible()
    expect(page.locator("[name=label]")).to_have_value(LABEL)
    fill(page, {"watch": "bias", "min_rows": "1"})
    refused(page, "Create", "name the groups with Groups")
    fill(page, {"watch": ""})
    send(page, "Create", "running")
    expect(page.locator("main")).to_contain_text("not enough data")
    address = page.url
    follow(page, "Alarms")
    expect(page.locator("#alarm-best")).to_contain_text("not enough data")
    expect(page.locator("main")).not_to_contain_text("INSUFFICIENT_DATA")
    follow(page, "Endpoints", "best")
    expect(page.locator("#curl")).to_contain_text("size")
    line = page.locator("#curl").inner_text() + " --silent --noproxy '*'"
    assert json.loads(subprocess.check_output(["sh", "-c", line]))["predictions"]
    expect(page.locator(".figure", has_text="Written").first.locator("strong")).to_have_text("1")
    page.goto(address)
    follow(page, "Run now")
    page.get_by_role("button", name="Run").click()
    expect(page.locator("[id^=analysis-]").first).to_contain_text("1 row")


def viewer(page):
    cluster("user", "add", "boss", "--administrator")
    cluster("user", "add", "reader", "--role", "default=viewer")
    key = cluster("key", "create", "--user", "reader")[-1]["key"]
    cluster("roles", "on")
    page.get_by_role("button", name="Sign out").click()
    fill(page, {"key": key})
    page.get_by_role("button", name="Sign in").click()
    expect(page.locator("#who")).to_contain_text("reader")
    start = re.match(r"http://[^/]+", page.url)[0]
    run = cluster("pipeline", "runs")[0]["run"]
    records = f"tuning model/best:1 endpoint/best pipeline/greet pipeline-run/{run}"
    for path in ["", "runs", "runs/first", *[f"records/{it}" for it in records.split()]]:
        assert page.goto(f"{start}/{path}").ok, path
        expect(page.locator("a[href^='/new/'], main form[method=post]")).to_have_count(0)
    assert page.goto(f"{start}/new/job?run=first").status == 403


dice = random.Random(0)
sizes = [dice.uniform(0, 2) for _ in range(200)]
rows = [f"{it:.3f},{dice.choice(['red', 'blue'])},{int(it > 1)}\n" for it in sizes]
TABLE.write_text('size,colour,"{}"\n'.format(LABEL.replace('"', '""')) + "".join(rows))
with sync_playwright() as playwright:
    faults = []
    page = playwright.chromium.launch(executable_path=shutil.which("chromium")).new_page()
    page.set_default_timeout(GUARD_MS)
    expect.set_options(timeout=GUARD_MS)
    page.on("pageerror", faults.append)
    page.on("dialog", faults.append)
    page.on("console", lambda it: "Content Security Policy" in it.text and faults.append(it.text))
    page.goto(cluster("console")[-1]["link"])
    for part in (submit, rerun, tune, pipeline, monitor, viewer):
        part(page)
        print(json.dumps(part.__name__), flush=True)
    assert not faults, faults
