"""Passes each variant ("form") of a table to the nine parts of Cohort that read tables, and compares the results.

Usage: ways.py PROGRAM CLUSTER_FOLDER [FORM...]

The linear learner, endpoints and batch transforms run in the cluster. For speed, the parts written in Python run in
this process, where they use the binary's table reader just as they do on a worker.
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
BINARY = sys.argv[1]
CLUSTER_DIR = Path(sys.argv[2])
os.environ["COHORT_PROGRAM"] = BINARY
sys.path.insert(0, str(ROOT / "python"))

from cohort.features import __main__ as features
from cohort.files import InputError
from cohort.flows import __main__ as flows
from cohort.monitor import analyzer, job

FOLDER_COUNTER = itertools.count()
FLOW_TEMPLATE = """
name = "prepared"
target = "sales"
source.uri = {}
steps = [
    {{ type = "drop", columns = ["id"] }},
    {{ type = "dates", columns = ["day"] }},
    {{ type = "encode" }},
]
"""
HYPERPARAMETERS = {
    "linear-learner": {"predictor_type": "regressor", "epochs": "2"},
    "xgboost": {"objective": "reg:squarederror", "num_round": "4"},
}


class TableRejected(Exception):
    pass


def new_folder():
    folder = CLUSTER_DIR.parent / f"matrix{next(FOLDER_COUNTER)}"
    folder.mkdir()
    return folder


def save(form):
    """Writes a table variant to a new folder, and returns the path of its file or folder."""
    folder = new_folder()
    is_single_file = not isinstance(form.content, dict)
    for name, content in (
        {f"t.{form.ending}": form.content} if is_single_file else form.content
    ).items():
        (folder / name).parent.mkdir(exist_ok=True)
        (folder / name).write_bytes(content.encode() if isinstance(content, str) else content)
    return folder / f"t.{form.ending}" if is_single_file else folder


def cluster(*args):
    """Runs a `cluster` command, and returns its stdout and stderr."""
    command = [BINARY, "--dir", CLUSTER_DIR, *args]
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    if result.returncode:
        raise TableRejected(result.stdout + result.stderr)
    return result.stdout + result.stderr


def normalize_columns(pairs, form):
    """Builds a dict of columns that ignores differences in name style, accent encoding and number format."""

    def normalize_value(value):
        with contextlib.suppress(ValueError, TypeError):
            return float(value)
        return unicodedata.normalize("NFC", value) if isinstance(value, str) else value

    return {k.lower().replace(" ", "_"): normalize_value(v) for k, v in pairs if k not in form.more}


def settings(algorithm, form):
    ignored = ",".join(["id", "day", *form.more])
    return HYPERPARAMETERS[algorithm] | {"label": "sales", "ignored_columns": ignored}


def train(algorithm, form, path, name=None):
    file = new_folder() / "job.toml"
    job_settings = {"name": name or file.parent.name, "algorithm": algorithm}
    job_settings |= {"channels.train.uri": str(path)}
    job_settings |= {f"hyperparameters.{k}": v for k, v in settings(algorithm, form).items()}
    lines = (f"{k} = {v if v.isdecimal() else json.dumps(v)}\n" for k, v in job_settings.items())
    file.write_text("".join(lines))
    return cluster("submit", file, "--follow")


# Each reader below returns its result and the messages that it printed.


def read_with_linear_learner(form, path):
    messages = train("linear-learner", form, path)
    return re.search(r"sha256: (\w+)", messages)[1], messages


def read_with_transform(form, path):
    output = new_folder() / "answers"
    messages = cluster(
        "transform", "linear", "--data", path, "--output", output, "--accept", "text/csv"
    )
    files = (
        sorted(file for file in output.rglob("*") if file.is_file())
        if output.is_dir()
        else [output]
    )
    return [line for file in files for line in file.read_text().splitlines()], messages


def make_endpoint_reader(model):
    cluster("deploy", model, "--listen", "127.0.0.1:0")
    address = json.loads(cluster("--json", "env").splitlines()[0])["AWS_ENDPOINT_URL"]
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))

    def request(form, path):
        predictions = []
        messages = ""
        headers = {"Content-Type": form.content_type(), "Accept": "text/csv"}
        url = f"{address}/endpoints/{model}/invocations"

        try:
            with opener.open(urllib.request.Request(url, path.read_bytes(), headers)) as response:
                predictions, messages = response.read().splitlines(), str(response.headers)
        except urllib.error.HTTPError as error:
            assert error.code == 400, (error.code, error.read())
            raise TableRejected(error.read().decode()) from None
        return predictions[: len(predictions) - form.trailing_rows], messages

    return request


def read_with_xgboost(form, path):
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


def read_with_flow(form, path):
    output = new_folder()
    model = new_folder()
    flows.run({"source": {}}, {"source": path}, output, model)
    with (output / "data.csv").open(encoding="utf-8") as file:
        return [normalize_columns(row.items(), form) for row in csv.DictReader(file)], ""


def read_with_feature_store(form, path):
    task = {"do": "load", "identifier": "id", "event_time": "day", "file": "records"}
    task |= {"is_new": True} | {key: [] for key in ("groups", "features", "read", "without")}
    summary = features.run(task, {"table": path}, output := new_folder())
    if "error" in summary:
        raise TableRejected(summary["error"])
    lines = (output / "result/records").read_text().splitlines()
    return [normalize_columns(json.loads(line)[1].items(), form) for line in lines], " ".join(
        summary["notes"]
    )


def read_with_monitor(form, path):
    output = new_folder()
    code, message = job.run(
        analyzer.analyze, {"dataset_source": str(path), "output_path": str(output)}
    )
    if code:
        raise TableRejected(message)

    statistics = json.loads((output / "statistics.json").read_text())["features"]
    column_statistics = [
        (column.pop("name"), json.dumps(column, ensure_ascii=False)) for column in statistics
    ]
    return normalize_columns(column_statistics, form), (output / "summary.json").read_text()


def with_captured_stdout(reader):
    """Wraps an in-process reader, so that its stdout counts among its messages."""

    def wrapper(form, path):
        with contextlib.redirect_stdout(io.StringIO()) as stdout:
            try:
                result, messages = reader(form, path)
            except (InputError, SystemExit) as error:
                raise TableRejected(str(error)) from None
        return result, messages + stdout.getvalue()

    return wrapper


def try_reader(reader, form, path):
    try:
        return reader(form, path)
    except TableRejected as error:
        return None, str(error)


def describe_mismatch(form, actual, expected, reader_name):
    (result, messages), message_tail = actual, " ".join(actual[1].split())[-300:]
    if result is None and not form.is_rejected:
        return f"refused: {message_tail}"
    # A monitor reports rows that it cannot read, and checks the others.
    if (
        form.is_rejected
        and result is not None
        and not (reader_name == "a monitor" and form.expected_message)
    ):
        return "accepted"
    if not form.is_rejected and (result != expected[0] or not result):
        parts = (
            value.items() if isinstance(value, dict) else value or ()
            for value in (result, expected[0])
        )
        first_difference = next(
            (pair for pair in itertools.zip_longest(*parts) if pair[0] != pair[1]), ()
        )
        return f"another result: {first_difference!r:.400}"

    has_message = re.search(form.expected_message, messages, re.IGNORECASE)
    return None if has_message else f"no `{form.expected_message}` in: {message_tail}"


def main(selected_names):
    all_forms = forms()
    names = dict.fromkeys(
        [
            "clean",
            *(all_forms[name].like for name in selected_names),
            *(selected_names or all_forms),
        ]
    )
    paths = {name: save(all_forms[name]) for name in names}

    train("linear-learner", all_forms["clean"], paths["clean"], "linear")
    train("xgboost", all_forms["clean"], paths["clean"], "trees")
    file = new_folder() / "flow.toml"
    file.write_text(FLOW_TEMPLATE.format(json.dumps(str(paths["clean"]))))
    cluster("flow", "run", file)

    endpoint_readers = {
        f"a request to `{model}`": make_endpoint_reader(model)
        for model in ("linear", "trees", "prepared")
    }
    job_readers = {"a learner trains": read_with_linear_learner, "a transform": read_with_transform}
    in_process_readers = {"trees train": read_with_xgboost, "a flow": read_with_flow}
    in_process_readers |= {
        "the feature store": read_with_feature_store,
        "a monitor": read_with_monitor,
    }

    with ThreadPoolExecutor(2) as pool:
        futures = {
            (name, reader_name): pool.submit(try_reader, reader, all_forms[name], paths[name])
            for name in names
            for reader_name, reader in (job_readers | endpoint_readers).items()
            # A folder cannot be sent as a request.
            if reader_name in job_readers or paths[name].is_file()
        }
        outcomes = {
            (name, reader_name): try_reader(
                with_captured_stdout(reader), all_forms[name], paths[name]
            )
            for name in names
            for reader_name, reader in in_process_readers.items()
        }
        outcomes |= {key: future.result() for key, future in futures.items()}

    failures = [
        f"{name}; {reader_name}: {text}"
        for (name, reader_name), actual in sorted(outcomes.items())
        if (
            text := describe_mismatch(
                all_forms[name], actual, outcomes[all_forms[name].like, reader_name], reader_name
            )
        )
    ]
    print(
        *failures,
        f"{len(failures)} faults in {len(outcomes)} readings of {len(names)} forms",
        sep="\n",
    )
    sys.exit(bool(failures))


main(sys.argv[3:])
