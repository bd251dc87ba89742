"""Submits each console form that starts work in Chromium, and waits for that work to finish.

Arguments: the `cluster` binary, the cluster folder, and a folder for files.
"""

import json
import random
import re
import shutil
import subprocess
import sys
from pathlib import Path

from playwright.sync_api import expect, sync_playwright

BINARY, CLUSTER_DIR, WORK_DIR = sys.argv[1:]
AXE_SCRIPT = (Path(sys.prefix) / "axe.min.js").read_text()
TIMEOUT_MS = 200_000
TABLE_PATH = Path(WORK_DIR) / "rows.csv"
# The pipeline's step fails until this file exists.
GATE_FILE = Path(WORK_DIR) / "gate"
# This column name must survive quoting in TOML, HTML and the shell.
LABEL = '<b>"y"</b>'
PIPELINE = f"""
name = "greet"
[parameters]
word = "hello"
times = 1
[steps.say]
run = {{ command = ["sh", "-c", 'test -e {GATE_FILE} && echo "$0"', "{{parameters.word}} {{parameters.times}}"] }}
"""


def cluster(*args, cwd=WORK_DIR):
    command = [BINARY, "--dir", CLUSTER_DIR, "--json", *args]
    return [
        json.loads(document) for document in subprocess.check_output(command, cwd=cwd).splitlines()
    ]


def fill_form(page, fields):
    for name, value in fields.items():
        field = page.locator(f"[name='{name}']")
        field.evaluate("it => it.closest('details')?.setAttribute('open', '')")
        is_dropdown = field.evaluate("it => it.tagName") == "SELECT"
        if is_dropdown:
            field.select_option(value)
        else:
            field.fill(value)


def click_links(page, *names):
    for name in names:
        page.get_by_role("link", name=name, exact=True).first.click()


def assert_form_rejected(page, button_name, expected_error):
    """Submits the form, and asserts that it shows the error, keeps its values and has no serious axe-core
    violation.
    """
    read_fields_js = "form => [...new FormData(form)].filter(([name]) => name != 'once')"
    original_fields = page.locator("form.start").evaluate(read_fields_js)
    page.get_by_role("button", name=button_name, exact=True).click()
    expect(page.get_by_role("alert")).to_contain_text(expected_error)
    page.wait_for_load_state()
    assert sorted(page.locator("form.start").evaluate(read_fields_js)) == sorted(original_fields)

    page.evaluate(AXE_SCRIPT + ";0")
    violations = page.evaluate("axe.run({ resultTypes: ['violations'] })")["violations"]
    assert not [
        violation["id"]
        for violation in violations
        if violation["impact"] in ("serious", "critical")
    ], violations


def submit_form(page, button_name, state="succeeded"):
    """Submits the form twice, like a double click, and asserts that both lead to the same record."""
    first_result_url = page.locator("form.start").evaluate("""async form => {
        const sent = ([name, value]) => [name, value.replaceAll("\\n", "\\r\\n")];
        const body = new URLSearchParams([...new FormData(form)].map(sent));
        const answer = await fetch(location.href, { method: "POST", body });
        return answer.ok ? answer.url : answer.text();
    }""")

    page.get_by_role("button", name=button_name, exact=True).click()
    assert first_result_url.startswith("http"), first_result_url
    expect(page).to_have_url(first_result_url)
    expect(page.locator(".heading .state").first).to_have_text(state)


def submit(page):
    click_links(page, "New job")
    page.get_by_role("link", name="linear-learner").click()
    fill_form(
        page, {"name": "first", "experiment": "tables", "channels.train.uri": f"{TABLE_PATH}.gone"}
    )
    fill_form(page, {"channels.validation.uri": str(TABLE_PATH), "hyperparameters.label": LABEL})
    fill_form(page, {"hyperparameters.predictor_type": "binary_classifier"})
    fill_form(page, {"hyperparameters.num_models": "1", "hyperparameters.epochs": "none"})
    assert_form_rejected(page, "Submit", "epochs is none, expected a whole number")

    fill_form(page, {"hyperparameters.epochs": "5"})
    assert_form_rejected(page, "Submit", "rows.csv.gone does not exist")
    fill_form(page, {"channels.train.uri": str(TABLE_PATH)})
    submit_form(page, "Submit")
    expect(page.locator("#quality")).to_contain_text("validation:")

    click_links(page, "Runs", "New job", "Paste a job file")
    text = f'name = "pasted"\nalgorithm = "kmeans"\nchannels.train.uri = "{TABLE_PATH}"\n'
    fill_form(page, {"file": text})
    assert_form_rejected(page, "Submit", "needs the hyperparameter k")
    fill_form(page, {"file": text + "hyperparameters.k = 2"})
    submit_form(page, "Submit")


def rerun(page):
    click_links(page, "Runs", "first", "Rerun")
    fill_form(page, {"name": "second", "hyperparameters.epochs": "6", "more": "sead=1"})
    assert_form_rejected(page, "Submit", "did you mean seed?")
    fill_form(page, {"more": "seed=1"})
    submit_form(page, "Submit")
    first, second = (cluster("get", "job", name)[-1]["spec"] for name in ("first", "second"))
    assert second["hyperparameters"] == first["hyperparameters"] | {"epochs": 6}
    assert (second["seed"], second["channels"]) == (1, first["channels"])
    assert second["origin"]["repeats"]["run"] == "first"

    script = Path(WORK_DIR) / "own/say.sh"
    script.parent.mkdir()
    script.write_text('echo "first code $2"')
    cluster("run", "--name", "own", "--", "sh", "say.sh", "--word", "old", cwd=script.parent)
    script.write_text("exit 1")

    click_links(page, "Runs", "own", "Rerun")
    fill_form(page, {"hyperparameters.word": "$(new)"})
    page.get_by_role("button", name="Submit").click()
    expect(page.locator("form .warning").first).to_contain_text("has changed (say.sh)")
    page.wait_for_load_state()
    submit_form(page, "Submit anyway")
    click_links(page, "Logs")
    expect(page.locator("main")).to_contain_text("first code $(new)")


def tune(page):
    click_links(page, "Runs", "second", "Tune")
    fill_form(page, {"name": "search", "trials": "2", "range.wd": "5..1"})
    assert_form_rejected(page, "Start tuning", "the range is empty")
    fill_form(page, {"range.wd": "log:1e-4..0.1"})
    submit_form(page, "Start tuning")
    space = cluster("get", "tuning", "search")[-1]["spec"]["definitions"][0]["space"]
    assert sorted(space) == ["learning_rate", "wd"], space

    click_links(page, "Models")
    expect(page.locator("[id='model-second:1']")).to_contain_text(
        re.compile(r"\d\.\d{4} validation:")
    )
    expect(page.locator("[id^=model-search-t]")).to_have_count(0)

    click_links(page, "search", "Best model", "Register")
    fill_form(page, {"group": "No group", "alias": "champion"})
    page.get_by_label("Approve immediately").check()
    assert_form_rejected(page, "Register", "No group")
    fill_form(page, {"group": "best"})
    submit_form(page, "Register")
    (version,) = cluster("models", "best")
    assert (version["approval"], version["aliases"]) == ("approved", ["champion"]), version


def pipeline(page):
    (Path(WORK_DIR) / "steps").mkdir()
    (Path(WORK_DIR) / "steps/pipeline.toml").write_text(PIPELINE)
    cluster("pipeline", "save", "steps/pipeline.toml")

    click_links(page, "Pipelines", "greet", "Run")
    fill_form(page, {"parameter.word": "<i>hi</i>", "parameter.times": "often"})
    assert_form_rejected(page, "Run", "times")
    fill_form(page, {"parameter.times": "3"})
    submit_form(page, "Run", "failed")

    GATE_FILE.touch()
    page.get_by_role("button", name="Retry").click()
    expect(page.locator(".heading .state")).to_have_text("succeeded")
    assert len(cluster("pipeline", "runs")) == 1
    page.locator("#step-say a").click()
    click_links(page, "Logs")
    expect(page.locator("main")).to_contain_text("<i>hi</i> 3")


def monitor(page):
    click_links(page, "Models", "best:1", "Deploy")
    page.get_by_role("button", name="Deploy").click()
    expect(page.locator(".heading .state")).to_have_text("running")

    click_links(page, "New monitor")
    expect(page.locator("#captures")).to_be_visible()
    expect(page.locator("[name=label]")).to_have_value(LABEL)
    fill_form(page, {"watch": "bias", "min_rows": "1"})
    assert_form_rejected(page, "Create", "specify the groups with Groups")
    fill_form(page, {"watch": ""})
    submit_form(page, "Create", "running")
    expect(page.locator("main")).to_contain_text("not enough data")

    monitor_url = page.url
    click_links(page, "Alarms")
    expect(page.locator("#alarm-best")).to_contain_text("not enough data")
    expect(page.locator("main")).not_to_contain_text("INSUFFICIENT_DATA")

    click_links(page, "Endpoints", "best")
    expect(page.locator("#curl")).to_contain_text("size")
    command = page.locator("#curl").inner_text() + " --silent --noproxy '*'"
    assert json.loads(subprocess.check_output(["sh", "-c", command]))["predictions"]
    expect(page.locator(".figure", has_text="Written").first.locator("strong")).to_have_text("1")

    page.goto(monitor_url)
    click_links(page, "Run now")
    page.get_by_role("button", name="Run").click()
    expect(page.locator("[id^=analysis-]").first).to_contain_text("1 row")


def viewer(page):
    cluster("user", "add", "boss", "--administrator")
    cluster("user", "add", "reader", "--role", "default=viewer", "--without-roles")
    key = cluster("key", "create", "--user", "reader")[-1]["key"]
    cluster("roles", "on", "--strict=false")

    page.get_by_role("button", name="Sign out").click()
    fill_form(page, {"key": key})
    page.get_by_role("button", name="Sign in").click()
    expect(page.locator("#who")).to_contain_text("reader")

    base_url = re.match(r"http://[^/]+", page.url)[0]
    run = cluster("pipeline", "runs")[0]["run"]
    records = f"tuning model/best:1 endpoint/best pipeline/greet pipeline-run/{run}"
    for path in ["", "runs", "runs/first", *[f"records/{record}" for record in records.split()]]:
        assert page.goto(f"{base_url}/{path}").ok, path
        expect(page.locator("a[href^='/new/'], main form[method=post]")).to_have_count(0)
    assert page.goto(f"{base_url}/new/job?run=first").status == 403


rng = random.Random(0)
sizes = [rng.uniform(0, 2) for _ in range(200)]
rows = [f"{size:.3f},{rng.choice(['red', 'blue'])},{int(size > 1)}\n" for size in sizes]
TABLE_PATH.write_text('size,colour,"{}"\n'.format(LABEL.replace('"', '""')) + "".join(rows))

with sync_playwright() as playwright:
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
    page.goto(cluster("console")[-1]["link"])
    # The Rust test waits for these function names on stdout.
    for scenario in (submit, rerun, tune, pipeline, monitor, viewer):
        scenario(page)
        print(json.dumps(scenario.__name__), flush=True)
    assert not browser_errors, browser_errors
