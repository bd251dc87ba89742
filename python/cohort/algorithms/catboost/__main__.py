"""The CatBoost training entry point."""

from __future__ import annotations

import re
import sys
import tempfile
from typing import Any

import catboost

from .. import tables, trees
from ..job import STOPPED_EXIT_CODE, Job
from .serve import MODEL_FILE, build_pool, predict

CHECKPOINT_SECONDS = 30
# These settings are not passed to CatBoost.
OWN = (*tables.TABLE_OPTIONS, "predictor_type", "validation_fraction")
REGRESSION_METRICS = (
    "RMSE",
    "MAE",
    "MedianAbsoluteError",
    "R2",
    "MAPE",
    "SMAPE",
    "MSLE",
    "Quantile",
    "Huber",
)
# Maps Cohort's metric names to CatBoost's.
METRIC_NAMES = {"accuracy": "Accuracy", "auc": "AUC", "rmse": "RMSE", "mae": "MAE", "r2": "R2"}


def build_params(job: Job, problem: trees.TabularProblem) -> dict[str, Any]:
    params = {
        name: value for name, value in job.settings.items() if name not in OWN and value is not None
    }
    classes = len(problem.classes)
    policy = params["grow_policy"]
    if params["eval_metric"].lower() == "auto":
        del params["eval_metric"]
    if params["boosting_type"] == "Auto":
        del params["boosting_type"]

    is_unused_by_name = {
        "max_leaves": policy != "Lossguide",
        "min_data_in_leaf": policy == "SymmetricTree",
        "scale_pos_weight": classes != 2,
        "early_stopping_rounds": not problem.validation,
    }
    for name in (name for name, is_unused in is_unused_by_name.items() if is_unused):
        params.pop(name, None)
        if name in job.user_set_names:
            job.log(
                f"warning: hyperparameter `{name}` has no effect with these labels and settings"
            )

    if params.get("early_stopping_rounds", 1) < 1:
        del params["early_stopping_rounds"]
    if "bagging_temperature" in params:
        params["bootstrap_type"] = "Bayesian"

    if tuning_metric := trees.tuned_metric(job):
        # CatBoost would report one value per class.
        if classes > 2 and tuning_metric in ("Precision", "Recall", "F1"):
            sys.exit(
                f"validation:{tuning_metric} is for 2 classes, not {classes}: use BalancedAccuracy"
            )
        params["custom_metric"] = [tuning_metric]

    params["loss_function"] = "RMSE" if not classes else "Logloss" if classes == 2 else "MultiClass"
    if classes > 2:
        # List all classes, including any that are absent from the training rows.
        params["class_names"] = list(range(classes))
    params.setdefault("random_seed", job.seed)
    params["thread_count"] = params["thread_count"] if params["thread_count"] > 0 else job.threads
    return params


class ProgressCallback:
    """Reports each round's metrics, and ends training on a stop request. CatBoost does its own logging."""

    def __init__(self, job: Job) -> None:
        self.job = job
        self.is_stopped = False

    def after_iteration(self, info: Any) -> bool:
        self.job.report(info.iteration, metrics_at(info.metrics, -1), "")
        self.is_stopped = self.job.is_stopping()
        return not self.is_stopped


def metrics_at(curves: dict[str, dict[str, list[float]]], round_index: int) -> dict[str, float]:
    return {
        f"{channel.replace('learn', 'train')}:{name.split(':')[0]}": values[round_index]
        for channel, channel_curves in curves.items()
        for name, values in channel_curves.items()
    }


def train(job: Job, scratch: str) -> None:
    if job.count > 1:
        sys.exit(f"CatBoost trains on one instance, not on {job.count}; LightGBM can use several")

    metric = job.settings["eval_metric"].split(":")[0]
    metric = trees.tuned_metric(job) if metric.lower() == "auto" else metric
    is_known_metric = f"validation:{metric}" in job.schema["metrics"]
    implied_label_kind = (
        tables.NUMBERS
        if metric in REGRESSION_METRICS
        else tables.CLASSES
        if is_known_metric
        else None
    )
    problem = trees.TabularProblem(job, implied_label_kind)

    label_type = int if problem.classes else float
    pools = [
        rows and build_pool(rows.features, problem.preparation, rows.labels.astype(label_type))
        for rows in (problem.train, problem.validation)
    ]

    snapshot = job.checkpoints / f"catboost-{job.identity(more=problem.changes)[:16]}"
    if snapshot.exists():
        job.log("continuing from the checkpoint")

    model = catboost.CatBoost(build_params(job, problem) | {"train_dir": scratch})
    progress = ProgressCallback(job)
    job.defer_stop()
    model.fit(
        pools[0],
        eval_set=pools[1],
        callbacks=[progress],
        save_snapshot=True,
        snapshot_file=str(snapshot),
        snapshot_interval=CHECKPOINT_SECONDS,
    )
    model.save_model(str(job.model / MODEL_FILE))

    curves = model.get_evals_result()
    rounds = max(
        len(values) for channel_curves in curves.values() for values in channel_curves.values()
    )
    metrics = metrics_at(curves, model.tree_count_ - 1)
    if test := problem.test:
        rows = build_pool(test.features, problem.preparation, test.labels.astype(label_type))
        names = list({name: None for channel_curves in curves.values() for name in channel_curves})
        test_curves = model.eval_metrics(
            rows, names, eval_period=model.tree_count_, tmp_dir=scratch
        )
        metrics |= metrics_at({"test": test_curves}, -1)

    problem.finish(
        rounds,
        metrics,
        lambda features: predict(model, features, problem.preparation, job.threads),
        model.get_feature_importance(type="PredictionValuesChange", thread_count=job.threads),
        METRIC_NAMES,
    )

    if progress.is_stopped:
        # CatBoost has already written a snapshot after its last round.
        job.log(f"stopped at round {rounds}, checkpoint saved")
        sys.exit(STOPPED_EXIT_CODE)
    snapshot.unlink(missing_ok=True)


try:
    with tempfile.TemporaryDirectory() as folder:
        train(Job(__package__), folder)
except catboost.CatBoostError as error:
    # Strip the C++ source location from the message.
    sys.exit("CatBoost: " + " ".join(re.sub(r"\S+\.(cpp|h):\d+: ", "", str(error)).split()))
