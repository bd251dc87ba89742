"""The AutoML training entry point."""

from __future__ import annotations

import sys
import time
from types import TracebackType
from typing import TYPE_CHECKING

START_TIME = time.monotonic()
# EX_SOFTWARE. Exit code 1 would make `cluster train` assume bad input, show only the last line and delete the log.
CRASH_EXIT_CODE = 70


def exit_on_uncaught_exception(
    error_type: type[BaseException], error: BaseException, trace: TracebackType | None
) -> None:
    sys.__excepthook__(error_type, error, trace)
    sys.exit(CRASH_EXIT_CODE)


# Install the hook first, because the imports below can fail too.
sys.excepthook = exit_on_uncaught_exception

import json
import os
import tempfile
from functools import cache, partial
from importlib.metadata import version
from pathlib import Path
from typing import Any

from ...files import InputError, format_count, format_list, format_value
from .. import pictures
from ..job import Job
from ..peers import Peers
from ..results import Evaluation
from . import FLOW_FILE, REPORT_FILE, checkpoint
from .autopilot import Autopilot
from .forecast import prepared as forecast
from .measures import MINIMIZED_METRICS
from .prepared import PreparedData, prepare, prepare_table

if TYPE_CHECKING:
    from .training import TrainingResult

# Random guessing often reaches this AUC on a test set of a few hundred rows.
CHANCE_AUC = 0.55


def log_dataset_summary(job: Job, data: PreparedData) -> None:
    report = data.report
    target_kind = (
        f"{len(data.classes)} classes: {format_list(data.classes)}" if data.classes else "numbers"
    )
    job.log(f"the target is {format_value(report['target'])}, with {target_kind}")
    job.log(
        f"{format_count(report['rows']['train'], 'row')} for training, {report['rows']['test']:,} for testing"
    )

    for line in report["notes"]:
        job.log(f"note: {line}")
    for warning in report["warnings"]:
        job.log(f"warning: {warning['message']}")


def compare_with_baseline(
    metric: str, test: dict[str, float], baseline: dict[str, float]
) -> dict[str, float]:
    """Returns the metrics that a pipeline condition can test.

    `gain` is the fraction of the baseline's error that the model removes.
    """

    def error_reduction(name: str, model_score: float, baseline_score: float) -> float:
        error, baseline_error = (
            (model_score, baseline_score)
            if name in MINIMIZED_METRICS
            else (1 - model_score, 1 - baseline_score)
        )
        return (
            max(-1.0, 1 - error / baseline_error)
            if baseline_error > 0
            else 0.0
            if error <= 0
            else -1.0
        )

    model_score, baseline_score = (float(f"{it[metric]:.5g}") for it in (test, baseline))
    relative_gain = error_reduction(metric, model_score, baseline_score)

    # Random guessing also beats the majority class on metrics such as recall, so check the AUC too.
    if "auc" in test:
        relative_gain = min(relative_gain, error_reduction("auc", test["auc"], CHANCE_AUC))
    # Do not report a negative gain for a nearly perfect forecast. It can trail the baseline only through rounding.
    if test.get("wape", 1) < 1e-4:
        relative_gain = max(relative_gain, 0.0)

    relative_gain = round(relative_gain, 4)
    return {
        "score": model_score,
        "baseline": baseline_score,
        "gain": relative_gain,
        f"gain:{metric}": relative_gain,
    }


def record_scores(job: Job, report: dict[str, Any]) -> None:
    """Records the scores, and warns if they are missing, poor or suspiciously good."""
    metric = report["metric"]
    baseline = report["baseline"]
    scores = {
        "validation": report["validation"],
        "test": report["test"],
        "baseline": baseline["test"],
    }
    metrics = {
        f"{split}:{name}": value
        for split, split_scores in scores.items()
        for name, value in split_scores.items()
    }

    comparable_metrics = [
        it for it in (metric, "accuracy", "mae") if it in report["test"] and it in baseline["test"]
    ]
    if comparable_metrics:
        metrics |= compare_with_baseline(comparable_metrics[0], report["test"], baseline["test"])
    job.report(report["trials"] + 1, metrics, "")

    model_score = report["test"].get(metric)
    baseline_score = baseline["test"].get(metric)
    warning = ""
    if model_score is None or baseline_score is None:
        warning = f"the test rows all have the same target, so {metric} is undefined"
    else:
        job.log(f"test {metric}: {model_score:.4g}; {baseline['name']}: {baseline_score:.4g}")
        if metrics["gain"] < 0.01:
            margin = (metrics["score"] - metrics["baseline"]) * (
                -1 if metric in MINIMIZED_METRICS else 1
            )
            warning = (
                f"the model is {'worse' if margin < 0 else 'hardly better'} than {baseline['name']}"
            )
        elif (
            max(report["test"].get(it, 0) for it in ("auc", "r2")) > 0.9999
            and report["problem"] != "multiclass"
        ):
            warning = f"the model is almost perfect: check that {format_list([it for it, _ in report['importances'][:3]])} are known at prediction time, or use --ignore"

    if warning:
        job.log(f"warning: {warning}")
        report["warnings"].append({"column": "", "kind": "score", "message": warning})


def finish(job: Job, data: PreparedData, result: TrainingResult) -> None:
    is_known = data.test.labels >= 0 if data.classes else slice(None)
    labels = data.test.labels[is_known]
    test_results = Evaluation("test", labels, result.test[is_known], data.test.weights(labels))
    charts = (
        test_results.build_charts([str(it) for it in data.classes or ()])
        if len(test_results.labels)
        else []
    )
    if charts and data.classes:
        predicted_classes = result.model.guesses(test_results.predictions)
        charts[0] = pictures.confusion_matrix_chart(
            "test", test_results.labels, predicted_classes, [str(it) for it in data.classes]
        )

    job.finish([*charts, pictures.importance_chart("columns", data.report["importances"])])


def write(folder: Path, data: PreparedData) -> None:
    data.report["seconds"] = round(time.monotonic() - START_TIME, 2)
    (folder / REPORT_FILE).write_text(json.dumps(data.report, allow_nan=False))
    (folder / FLOW_FILE).write_text(data.file, encoding="utf-8")


def train(job: Job, scratch: Path) -> None:
    # A flow is a list of data preparation steps. With `draft_only`, the job generates the flow and trains nothing.
    generates_flow = job.settings["target"] and not job.settings["flow"] and "train" in job.channels
    autopilot = Autopilot(job, scratch) if job.is_requested and generates_flow else None
    settings = job.settings | {
        key: None for key in ("problem", "metric") if job.settings[key] == "auto"
    }

    if any(it.is_sharded for it in job.channels.values()) and job.count > 1:
        raise InputError("each instance needs the whole table: use FullyReplicated")
    if not settings["flow"] and (job.channels.keys() - {"test"}) != {"train"}:
        raise InputError(
            f"found the channels {format_list(sorted(job.channels))}, expected train, and optionally test"
        )

    paths = {
        "source" if name == "train" else name: channel.folder
        for name, channel in job.channels.items()
    }
    saves_model = job.rank == 0 and not settings["draft_only"]
    (scratch / "model").mkdir()
    folder = job.model if saves_model else scratch / "model"

    connect_peers = cache(lambda: Peers(job.rank, job.count))
    needs_whole_table = saves_model and checkpoint.needs_whole_table(job)

    @cache
    def may_sample() -> bool:
        """Called only for large tables, because instances of an older release do not expect this message."""
        return not any(connect_peers().gather(needs_whole_table))

    prepare_fn = (
        partial(forecast.prepare_forecast, may_sample=may_sample)
        if settings["horizon"]
        else partial(prepare_table, scratch=scratch, may_sample=may_sample)
    )
    data = prepare(prepare_fn, settings, job.seed, paths, folder)
    log_dataset_summary(job, data)

    if not settings["draft_only"]:
        # Import lazily, because the ML libraries are slow to load.
        from .forecast.training import ForecastTraining
        from .training import Training

        training_class = ForecastTraining if settings["horizon"] else Training
        training = training_class(job, data, START_TIME, may_sample=not needs_whole_table)
        if not (result := training.run(connect_peers())):
            return

        data.report |= result.report
        record_scores(job, data.report)
        if isinstance(training, ForecastTraining):
            training.finish(result)
        else:
            finish(job, data, result)

        # Another version of DuckDB could compute the flow differently.
        packages = job.files.joinpath("requirements.txt").read_text().splitlines(True)
        requirements = "".join(
            line for line in packages if not line.startswith(("psycopg", "duckdb"))
        )
        (job.model / "requirements.txt").write_text(f"{requirements}duckdb=={version('duckdb')}\n")
        write(job.model, data)

    if job.rank == 0:
        output = Path(os.environ.get("CLUSTER_OUTPUT_DIR") or job.base / "output/data")
        output.mkdir(parents=True, exist_ok=True)
        write(output, data)
        if autopilot:
            autopilot.finish(output, data.report, data.file)


def main() -> None:
    job = Job(__package__)
    try:
        # Avoid /tmp, which may be backed by memory. On NFS, open files make the cleanup fail.
        with tempfile.TemporaryDirectory(dir=job.base, ignore_cleanup_errors=True) as scratch:
            train(job, Path(scratch))
    except InputError as error:
        sys.exit(str(error))

    # Skip interpreter shutdown, where unloading the libraries would take a second.
    sys.stdout.flush()
    os._exit(0)


main()
