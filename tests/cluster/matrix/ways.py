"""Sends each form of a table through the nine ways in which the program reads one.

Usage: ways.py PROGRAM CLUSTER_FOLDER [FORM...]
Learners, endpoints and transforms run in the cluster. So that it is quick, the commands in Python
run in this process, where they use the program's reader as they do on a worker.
"""

import contextlib
import csv
import io
import itertools
import json
import os
import re
import signal
import subprocess
import sys
import unicodedata
import urllib.error
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import xgboost
from forms import forms

ROOT = Path(__file__).resolve().parents[3]
PROGRAM, CLUSTER = sys.argv[1], Path(sys.argv[2])
os.environ["COHORT_PROGRAM"] = PROGRAM
sys.path.insert(0, str(ROOT / "python"))

from cohort.features import __main__ as features
from cohort.files import Refusal
from cohort.flows import __main__ as flows
from cohort.monitor import analyzer, job

NUMBERS = itertools.count()
FLOW = """
name = "prepared"
target = "sales"
source.uri = {}
steps = [
    {{ type = "drop", columns = ["id"] }},
    {{ type = "dates", columns = ["day"] }},
    {{ type = "encode" }},
]
"""
SETTINGS = {
    "linear-learner": {"predictor_type": "regressor", "epochs": "2"},
    "xgboost": {"objective": "reg:squarederror", "num_round": "4"},
}


class Refused(Exception):
    pass


def new_folder():
    folder = CLUSTER.parent / f"matrix{next(NUMBERS)}"
    folder.mkdir()
    return folder


def save(form):
    """The path of its file or folder."""
    folder, is_one = new_folder(), not isinstance(form.content, dict)
    for name, content in ({f"t.{form.ending}": form.content} if is_one else form.content).items():
        (folder / name).parent.mkdir(exist_ok=True)
        (folder / name).write_bytes(content.encode() if isinstance(content, str) else content)
    return folder / f"t.{form.ending}" if is_one else folder


def cluster(*words):
    """What a command has printed."""
    line = [PROGRAM, "--dir", CLUSTER, *words]
    ended = subprocess.run(line, capture_output=True, text=True, check=False)
    if ended.returncode:
        raise Refused(ended.stdout + ended.stderr)
    return ended.stdout + ended.stderr


def by_name(pairs, form):
    """Without regard to the style of names, to the form of accents, and to that of numbers."""

    def plain(value):
        with contextlib.suppress(ValueError, TypeError):
            return float(value)
        return unicodedata.normalize("NFC", value) if isinstance(value, str) else value

    return {k.lower().replace(" ", "_"): plain(v) for k, v in pairs if k not in form.more}


def settings(algorithm, form):
    ignored = ",".join(["id", "day", *form.more])
    return SETTINGS[algorithm] | {"label": "sales", "ignored_columns": ignored}


def train(algorithm, form, path, name=None):
    file = new_folder() / "job.toml"
    keys = {"name": name or file.parent.name, "algorithm": algorithm}
    keys |= {"channels.train.uri": str(path)}
    keys |= {f"hyperparameters.{k}": v for k, v in settings(algorithm, form).items()}
    lines = (f"{k} = {v if v.isdecimal() else json.dumps(v)}\n" for k, v in keys.items())
    file.write_text("".join(lines))
    return cluster("submit", file, "--follow")


# Each way returns its result, and what it has said.


def learner_trains(form, path):
    said = train("linear-learner", form, path)
    return re.search(r"sha256: (\w+)", said)[1], said


def transform(form, path):
    output = new_folder() / "answers"
    said = cluster(
        "transform", "linear", "--data", path, "--output", output, "--accept", "text/csv"
    )
    files = sorted(it for it in output.rglob("*") if it.is_file()) if output.is_dir() else [output]
    return [line for it in files for line in it.read_text().splitlines()], said


def request_to(model):
    cluster("deploy", model, "--listen", "127.0.0.1:0")
    address = json.loads(cluster("--json", "env").splitlines()[0])["AWS_ENDPOINT_URL"]
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))

    def request(form, path):
        answers, said = [], ""
        headers = {"Content-Type": form.content_type(), "Accept": "text/csv"}
        url = f"{address}/endpoints/{model}/invocations"
        try:
            with opener.open(urllib.request.Request(url, path.read_bytes(), headers)) as answer:
                answers, said = answer.read().splitlines(), str(answer.headers)
        except urllib.error.HTTPError as error:
            assert error.code == 400, (error.code, error.read())
            raise Refused(error.read().decode()) from None
        return answers[: len(answers) - form.trailing_rows], said

    return request


def trees_train(form, path):
    base = new_folder()
    for part in ("config", "data"):
        (base / "input" / part).mkdir(parents=True)
    (base / "input/data/train").symlink_to(path if path.is_dir() else path.parent)
    (base / "input/config/hyperparameters.json").write_text(json.dumps(settings("xgboost", form)))
    os.environ |= {"SAGEMAKER_BASE_DIR": str(base), "COHORT_THREADS": "1"}
    os.environ["CLUSTER_METRICS_FILE"] = str(base / "metrics")
    source = (ROOT / "frontends/sagemaker/src/xgboost.py").read_text()
    try:
        exec(source, {"__name__": "__main__", "__package__": "cohort.algorithms.xgboost"})  # noqa: S102
    finally:
        signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGTERM])
    booster = xgboost.Booster(model_file=bytearray((base / "model/xgboost-model").read_bytes()))
    booster.feature_names = None
    return booster.get_dump(), ""


def flow(form, path):
    output, model = new_folder(), new_folder()
    flows.run({"source": {}}, {"source": path}, output, model)
    with (output / "data.csv").open(encoding="utf-8") as file:
        return [by_name(row.items(), form) for row in csv.DictReader(file)], ""


def feature_store(form, path):
    task = {"do": "load", "identifier": "id", "event_time": "day", "file": "records"}
    task |= {"is_new": True} | {key: [] for key in ("groups", "features", "read", "without")}
    summary = features.run(task, {"table": path}, output := new_folder())
    if "error" in summary:
        raise Refused(summary["error"])
    lines = (output / "result/records").read_text().splitlines()
    return [by_name(json.loads(it)[1].items(), form) for it in lines], " ".join(summary["notes"])


def monitor(form, path):
    output = new_folder()
    code, message = job.run(
        analyzer.analyze, {"dataset_source": str(path), "output_path": str(output)}
    )
    if code:
        raise Refused(message)
    found = json.loads((output / "statistics.json").read_text())["features"]
    described = [(it.pop("name"), json.dumps(it, ensure_ascii=False)) for it in found]
    return by_name(described, form), (output / "summary.json").read_text()


def here(way):
    """What a command in Python prints is a part of what it says."""

    def captured(form, path):
        with contextlib.redirect_stdout(io.StringIO()) as printed:
            try:
                result, said = way(form, path)
            except (Refusal, SystemExit) as error:
                raise Refused(str(error)) from None
        return result, said + printed.getvalue()

    return captured


def outcome(way, form, path):
    try:
        return way(form, path)
    except Refused as refused:
        return None, str(refused)


def fault(form, found, expected, title):
    (result, said), end = found, " ".join(found[1].split())[-300:]
    if result is None and not form.is_refused:
        return f"refused: {end}"
    # A monitor reports rows that it cannot read, and checks the others.
    if form.is_refused and result is not None and not (title == "a monitor" and form.says):
        return "accepted"
    if not form.is_refused and (result != expected[0] or not result):
        parts = (it.items() if isinstance(it, dict) else it or () for it in (result, expected[0]))
        first = next((it for it in itertools.zip_longest(*parts) if it[0] != it[1]), ())
        return f"another result: {first!r:.400}"
    is_said = re.search(form.says, said, re.IGNORECASE)
    return None if is_said else f"no `{form.says}` in: {end}"


def main(chosen):
    every = forms()
    names = dict.fromkeys(["clean", *(every[it].like for it in chosen), *(chosen or every)])
    paths = {name: save(every[name]) for name in names}
    train("linear-learner", every["clean"], paths["clean"], "linear")
    train("xgboost", every["clean"], paths["clean"], "trees")
    file = new_folder() / "flow.toml"
    file.write_text(FLOW.format(json.dumps(str(paths["clean"]))))
    cluster("flow", "run", file)
    requests = {f"a request to `{it}`": request_to(it) for it in ("linear", "trees", "prepared")}
    jobs = {"a learner trains": learner_trains, "a transform": transform}
    commands = {"trees train": trees_train, "a flow": flow}
    commands |= {"the feature store": feature_store, "a monitor": monitor}
    with ThreadPoolExecutor(2) as pool:
        started = {
            (name, title): pool.submit(outcome, way, every[name], paths[name])
            for name in names
            for title, way in (jobs | requests).items()
            # A folder is no request.
            if title in jobs or paths[name].is_file()
        }
        found = {
            (name, title): outcome(here(way), every[name], paths[name])
            for name in names
            for title, way in commands.items()
        }
        found |= {key: it.result() for key, it in started.items()}
    faults = [
        f"{name}; {title}: {text}"
        for (name, title), it in sorted(found.items())
        if (text := fault(every[name], it, found[every[name].like, title], title))
    ]
    print(*faults, f"{len(faults)} faults in {len(found)} readings of {len(names)} forms", sep="\n")
    sys.exit(bool(faults))


main(sys.argv[3:])
