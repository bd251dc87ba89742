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
import math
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
from ..results import Evaluation, roc_curve
from . import FAILED_CHECK_FILE, FLOW_FILE, REPORT_FILE, checkpoint
from .autopilot import Autopilot
from .forecast import prepared as forecast
from .measures import MINIMIZED_METRICS
from .prepared import PreparedData, prepare, prepare_table
from .table_files import table_folder

if TYPE_CHECKING:
    from .training import TrainingResult

# Random guessing often reaches this AUC on a test set of a few hundred rows.
CHANCE_AUC = 0.55
# The default `min_gain` of a table's pipeline.
MIN_USEFUL_GAIN = 0.01


def log_dataset_summary(job: Job, data: PreparedData) -> None:
    report = data.report
    target_kind = (
        f"{len(data.classes)} classes: {format_list(data.classes)}" if data.classes else "numbers"
    )
    job.log(f"the target is {format_value(report['target'])}, with {target_kind}")
    if report.get("positive") is not None:
        job.log(f"the positive class is {format_value(report['positive'])}")
    job.log(
        f"{format_count(report['rows']['train'], 'row')} for training, {report['rows']['test']:,} for testing"
    )

    for line in report["notes"]:
        job.log(f"note: {line}")
    for warning in report["warnings"]:
        job.log(f"warning: {warning['message']}")


def error_reduction(metric: str, model_score: float, baseline_score: float) -> float:
    """Returns the fraction of the baseline's error that the model removes, from -1 to 1."""
    is_error = metric in MINIMIZED_METRICS
    error = model_score if is_error else 1 - model_score
    baseline_error = baseline_score if is_error else 1 - baseline_score
    if baseline_error <= 0:
        return 0.0 if error <= 0 else -1.0
    return max(-1.0, 1 - error / baseline_error)


def compare_with_baseline(
    metric: str, test: dict[str, float], baseline: dict[str, float]
) -> dict[str, float]:
    """Returns the metrics that a pipeline condition can test.

    `gain` is the fraction of the baseline's error that the model removes.
    """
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


def confirmed_gain(report: dict[str, Any], test_gain: float) -> float:
    """Returns `test_gain`, unless the check had to use another metric or other rows than the test score."""
    check = report["check"]
    if check["score"] is None:
        return test_gain

    test_score = report["test"].get(report["metric"], math.nan)
    is_test_score = check["metric"] == report["metric"] and math.isclose(
        check["score"], test_score, rel_tol=1e-6
    )
    if is_test_score:
        return test_gain
    return round(error_reduction(check["metric"], check["score"], check["baseline"]["score"]), 4)


def checked_gain(report: dict[str, Any], gain: float) -> float:
    """Returns the metric that new pipelines compare with `min_gain`: the gain, as far as the check confirms it."""
    check = report["check"]
    if report["problem"] != "forecast":
        return confirmed_gain(report, gain) if check["passed"] else min(gain, 0.0)

    # A forecast's `min_gain` is negative, so a failure must be lower still.
    if not check["passed"]:
        return -1.0
    scores = check["score"], check["baseline"]["score"]
    return 0.0 if None in scores else max(0.0, round(error_reduction(check["metric"], *scores), 4))


def collect_metrics(report: dict[str, Any]) -> dict[str, float]:
    metric = report["metric"]
    # Saved pipelines compare a forecast with the baseline that they were written for.
    baseline = report.get("seasonal_baseline", report["baseline"])["test"]
    intervals = report.get("intervals", {})
    scores = {
        "validation": report["validation"],
        "test": report["test"],
        "baseline": baseline,
        "test_low": {name: low for name, (low, _) in intervals.items()},
        "test_high": {name: high for name, (_, high) in intervals.items()},
    }
    # If two columns give the same kind of split, the first one wins.
    for split in reversed(report.get("other_splits", ())):
        scores[split["kind"]] = {split["metric"]: split["score"]}
    metrics = {
        f"{split}:{name}": value
        for split, split_scores in scores.items()
        for name, value in split_scores.items()
    }

    compared = next(
        it for it in (metric, "accuracy", "mae") if it in report["test"] and it in baseline
    )
    metrics |= compare_with_baseline(compared, report["test"], baseline)
    if compared in intervals:
        metrics["score_low"], metrics["score_high"] = intervals[compared]
    if "seasonal_baseline" in report:
        strongest = compare_with_baseline(compared, report["test"], report["baseline"]["test"])
        metrics[f"strongest_baseline:{compared}"] = strongest["baseline"]
        metrics[f"strongest_gain:{compared}"] = strongest["gain"]
    return metrics


def record_scores(job: Job, report: dict[str, Any]) -> None:
    """Records the scores and the check, and warns if they are missing, poor or suspiciously good."""
    metric = report["metric"]
    check = report["check"]
    metrics = collect_metrics(report)

    # On a large test set, even a useless gain is significant.
    gain = confirmed_gain(report, metrics["gain"])
    if check["passed"] and report["problem"] != "forecast" and gain < MIN_USEFUL_GAIN:
        reason = (
            f"its gain of {gain:g} over {report['baseline']['name']} is below {MIN_USEFUL_GAIN}"
        )
        check |= {"passed": False, "verdict": "tie", "reason": reason}

    metrics["checked_gain"] = checked_gain(report, metrics["gain"])
    metrics["check_passed"] = check["passed"]
    job.report(report["trials"] + 1, metrics, "")

    def warn(message: str) -> None:
        job.log(f"warning: {message}")
        report["warnings"].append({"column": "", "kind": "score", "message": message})

    baseline = report["baseline"]
    if metric in report["test"] and metric in baseline["test"]:
        job.log(
            f"test {metric}: {report['test'][metric]:.4g}; {baseline['name']}: {baseline['test'][metric]:.4g}"
        )
    else:
        warn(f"the test rows all have the same target, so {metric} is undefined")

    # An earlier attempt may have left this file behind.
    (job.model / FAILED_CHECK_FILE).unlink(missing_ok=True)
    best_fraction = max(report["test"].get(it, 0) for it in ("auc", "r2"))
    if not check["passed"]:
        warn(f"the model fails the check against the baseline: {check['reason']}")
        (job.model / FAILED_CHECK_FILE).write_text(check["reason"], encoding="utf-8")
    elif check["verdict"] != "better":
        job.log(f"note: {check['reason']}")
        report["notes"].append(check["reason"])
    elif best_fraction > 0.9999 and report["problem"] != "multiclass":
        columns = format_list([it for it, _ in report["importances"][:3]])
        warn(
            f"the model is almost perfect: check that {columns} are known at prediction time, or use --ignore"
        )


def finish(job: Job, data: PreparedData, result: TrainingResult) -> None:
    is_known = data.test.labels >= 0 if data.classes else slice(None)
    labels = data.test.labels[is_known]
    predictions = result.test[is_known]
    weights = data.test.score_weights(is_known)
    classes = [str(it) for it in data.classes or ()]

    charts = []
    if len(labels):
        charts = Evaluation("test", labels, predictions, weights).build_charts(classes)
    if charts and classes:
        guesses = result.model.guesses(predictions)
        charts[0] = pictures.confusion_matrix_chart("test", labels, guesses, classes)

    positive = data.positive
    if positive is not None and (
        curve := roc_curve(labels == positive, predictions[:, positive], weights)
    ):
        charts[1] = pictures.roc_chart("test", [(classes[positive], *curve)])

    job.finish([*charts, pictures.importance_chart("columns", data.report["importances"])])


def check_settings(settings: dict[str, Any]) -> None:
    """Refuses settings that would have no effect."""
    for name in ("known", "sum_values"):
        if settings[name] and not settings["horizon"]:
            raise InputError(f"`{name}` is for forecasts: set `horizon`, or remove it")
    for name in ("positive", "weight"):
        if settings[name] and settings["horizon"]:
            raise InputError(f"`{name}` does not apply to a forecast: remove it")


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

    check_settings(settings)
    if any(it.is_sharded for it in job.channels.values()) and job.count > 1:
        raise InputError("each instance needs the whole table: use FullyReplicated")
    if not settings["flow"] and (job.channels.keys() - {"test"}) != {"train"}:
        raise InputError(
            f"found the channels {format_list(sorted(job.channels))}, expected train, and optionally test"
        )

    paths = {
        "source" if name == "train" else name: table_folder(job, channel, scratch)
        for name, channel in job.channels.items()
    }
    settings["read_options"] = {
        "source" if name == "train" else name: channel.read_options
        for name, channel in job.channels.items()
        if channel.read_options
    }
    settings["plain_tables"] = [
        name for name, path in paths.items() if checkpoint.began_with_plain_files(job, path)
    ]
    saves_model = job.rank == 0 and not settings["draft_only"]
    (scratch / "model").mkdir()
    folder = job.model if saves_model else scratch / "model"

    connect_peers = cache(lambda: Peers(job.rank, job.count))
    needs_whole_table = saves_model and checkpoint.needs_whole_table(job)

    @cache
    def may_sample() -> bool:
        """Asks all instances on first use. Only large tables need the answer."""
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
        from .verdict import judge

        training_class = ForecastTraining if settings["horizon"] else Training
        training = training_class(job, data, START_TIME, may_sample=not needs_whole_table)
        if not (result := training.run(connect_peers())):
            return

        data.report |= result.report
        if not settings["horizon"]:
            data.report |= judge(training, result)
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
        (job.checkpoints / checkpoint.CHECKPOINT_FILE).unlink(missing_ok=True)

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
