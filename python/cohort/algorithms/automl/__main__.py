"""Trains a model on a raw table."""

import sys
import time
from types import TracebackType

STARTED = time.monotonic()
# EX_SOFTWARE. `cluster train` takes the code 1 for bad input, shows only the last line, and deletes the log.
CRASHED = 70


def crash(kind: type[BaseException], error: BaseException, trace: TracebackType | None) -> None:
    sys.__excepthook__(kind, error, trace)
    sys.exit(CRASHED)


# Imports can fail, too.
sys.excepthook = crash

import json
import os
import tempfile
from importlib.metadata import version
from pathlib import Path
from typing import Any

from ...files import Refusal, counted, listed, shown
from .. import pictures
from ..job import Job
from ..results import Measured
from . import FLOW, REPORT
from .autopilot import Autopilot
from .forecast import prepared as forecast
from .measures import MINIMIZED
from .prepared import Prepared, attempt, prepare

# On a test of a few hundred rows, guessing often reaches it.
AUC_OF_CHANCE = 0.55


def describe(job: Job, rows: Prepared) -> None:
    report = rows.report
    kind = f"{len(rows.classes)} classes: {listed(rows.classes)}" if rows.classes else "numbers"
    job.say(f"the target is {shown(report['target'])}, with {kind}")
    job.say(
        f"{counted(report['rows']['train'], 'row')} for training, {report['rows']['test']:,} for the test"
    )
    for line in report["notes"]:
        job.say(f"note: {line}")
    for warning in report["warnings"]:
        job.say(f"warning: {warning['message']}")


def compare(metric: str, test: dict[str, float], baseline: dict[str, float]) -> dict[str, float]:
    """The metrics for a pipeline's condition. `gain`: the share of the baseline's error that the model removes."""

    def gain(name: str, own: float, usual: float) -> float:
        error, most = (own, usual) if name in MINIMIZED else (1 - own, 1 - usual)
        return max(-1.0, 1 - error / most) if most > 0 else 0.0 if error <= 0 else -1.0

    own, usual = (float(f"{it[metric]:.5g}") for it in (test, baseline))
    found = gain(metric, own, usual)
    # Guessing also beats the most frequent class in metrics such as recall.
    if "auc" in test:
        found = min(found, gain("auc", test["auc"], AUC_OF_CHANCE))
    # Only rounding keeps such a forecast from a baseline that is perfect.
    if test.get("wape", 1) < 1e-4:
        found = max(found, 0.0)
    found = round(found, 4)
    return {"score": own, "baseline": usual, "gain": found, f"gain:{metric}": found}


def judge(job: Job, report: dict[str, Any]) -> None:
    """Records the scores, and warns if they say nothing, or nothing good."""
    metric, baseline = report["metric"], report["baseline"]
    scores = {
        "validation": report["validation"],
        "test": report["test"],
        "baseline": baseline["test"],
    }
    metrics = {f"{part}:{name}": it for part, own in scores.items() for name, it in own.items()}
    known = [
        it for it in (metric, "accuracy", "mae") if it in report["test"] and it in baseline["test"]
    ]
    if known:
        metrics |= compare(known[0], report["test"], baseline["test"])
    job.report(report["trials"] + 1, metrics, "")
    own, usual, text = report["test"].get(metric), baseline["test"].get(metric), ""
    if own is None or usual is None:
        text = f"the rows of the test all have the same target, so they have no {metric}"
    else:
        job.say(f"test {metric}: {own:.4g}; {baseline['name']}: {usual:.4g}")
        if metrics["gain"] < 0.01:
            lead = (metrics["score"] - metrics["baseline"]) * (-1 if metric in MINIMIZED else 1)
            text = (
                f"the model is {'worse' if lead < 0 else 'hardly better'} than {baseline['name']}"
            )
        elif (
            max(report["test"].get(it, 0) for it in ("auc", "r2")) > 0.9999
            and report["problem"] != "multiclass"
        ):
            text = f"the model is almost perfect: check that {listed([it for it, _ in report['importances'][:3]])} are known beforehand, or else use --ignore"
    if text:
        job.say(f"warning: {text}")
        report["warnings"].append({"column": "", "kind": "score", "message": text})


def finish(job: Job, rows: Prepared, result: Any) -> None:
    is_known = rows.test.labels >= 0 if rows.classes else slice(None)
    tested = Measured("test", rows.test.labels[is_known], result.test[is_known])
    drawn = tested.drawn([str(it) for it in rows.classes or ()]) if len(tested.labels) else []
    if drawn and rows.classes:
        guesses = result.model.guesses(tested.predictions)
        drawn[0] = pictures.confusion(
            "test", tested.labels, guesses, [str(it) for it in rows.classes]
        )
    job.finish([*drawn, pictures.bars("Importance of the columns", rows.report["importances"])])


def write(folder: Path, rows: Prepared) -> None:
    rows.report["seconds"] = round(time.monotonic() - STARTED, 2)
    (folder / REPORT).write_text(json.dumps(rows.report, allow_nan=False))
    (folder / FLOW).write_text(rows.file, encoding="utf-8")


def train(job: Job, scratch: Path) -> None:
    is_drafted = job.settings["target"] and not job.settings["flow"] and "train" in job.channels
    autopilot = Autopilot(job, scratch) if job.is_requested and is_drafted else None
    settings = job.settings | {
        it: None for it in ("problem", "metric") if job.settings[it] == "auto"
    }
    if any(it.is_sharded for it in job.channels.values()) and job.count > 1:
        raise Refusal("each instance needs the whole table: use FullyReplicated")
    if not settings["flow"] and (job.channels.keys() - {"test"}) != {"train"}:
        raise Refusal(
            f"found the channels {listed(sorted(job.channels))}, expected train, and perhaps test"
        )
    paths = {"source" if name == "train" else name: it.folder for name, it in job.channels.items()}
    has_model = job.rank == 0 and not settings["draft_only"]
    (scratch / "model").mkdir()
    folder = job.model if has_model else scratch / "model"
    rows = prepare(
        forecast.attempt if settings["horizon"] else attempt, settings, job.seed, paths, folder
    )
    describe(job, rows)
    if not settings["draft_only"]:
        # The libraries take long to load.
        from .forecast.training import Forecasting
        from .training import Training

        training = (Forecasting if settings["horizon"] else Training)(job, rows, STARTED)
        if not (result := training.run()):
            return
        rows.report |= result.report
        judge(job, rows.report)
        if isinstance(training, Forecasting):
            training.finish(result)
        else:
            finish(job, rows, result)
        # Another version of DuckDB could compute the flow differently.
        packages = job.files.joinpath("requirements.txt").read_text().splitlines(True)
        kept = "".join(it for it in packages if not it.startswith(("psycopg", "duckdb")))
        (job.model / "requirements.txt").write_text(f"{kept}duckdb=={version('duckdb')}\n")
        write(job.model, rows)
    if job.rank == 0:
        output = Path(os.environ.get("CLUSTER_OUTPUT_DIR") or job.base / "output/data")
        output.mkdir(parents=True, exist_ok=True)
        write(output, rows)
        if autopilot:
            autopilot.finish(output, rows.report, rows.file)


def main() -> None:
    job = Job(__package__)
    try:
        # /tmp can be in memory.
        with tempfile.TemporaryDirectory(dir=job.base) as scratch:
            train(job, Path(scratch))
    except Refusal as refusal:
        sys.exit(str(refusal))
    # Unloading the libraries would take a second.
    sys.stdout.flush()
    os._exit(0)


main()
