"""Trains with CatBoost."""

from __future__ import annotations

import re
import sys
import tempfile
from typing import Any

import catboost

from .. import tables, trees
from ..job import STOPPED, Job
from .serve import MODEL, pool, predict

CHECKPOINT_SECONDS = 30
# These are not for the library.
OWN = (*tables.OPTIONS, "predictor_type", "validation_fraction")
AMOUNTS = ("RMSE", "MAE", "MedianAbsoluteError", "R2", "MAPE", "SMAPE", "MSLE", "Quantile", "Huber")
NAMES = {"accuracy": "Accuracy", "auc": "AUC", "rmse": "RMSE", "mae": "MAE", "r2": "R2"}


def parameters_of(job: Job, problem: trees.Problem) -> dict[str, Any]:
    found = {name: it for name, it in job.settings.items() if name not in OWN and it is not None}
    classes, policy = len(problem.classes), found["grow_policy"]
    if found["eval_metric"].lower() == "auto":
        del found["eval_metric"]
    if found["boosting_type"] == "Auto":
        del found["boosting_type"]
    unused = {
        "max_leaves": policy != "Lossguide",
        "min_data_in_leaf": policy == "SymmetricTree",
        "scale_pos_weight": classes != 2,
        "early_stopping_rounds": not problem.validation,
    }
    for name in (name for name, is_unused in unused.items() if is_unused):
        found.pop(name, None)
        if name in job.given:
            job.say(f"hyperparameter `{name}` has no effect with these labels and settings")
    if found.get("early_stopping_rounds", 1) < 1:
        del found["early_stopping_rounds"]
    if "bagging_temperature" in found:
        found["bootstrap_type"] = "Bayesian"
    if tuned := trees.tuned_metric(job):
        # The library would give a value for each class.
        if classes > 2 and tuned in ("Precision", "Recall", "F1"):
            sys.exit(f"validation:{tuned} is for 2 classes, not {classes}: use BalancedAccuracy")
        found["custom_metric"] = [tuned]
    found["loss_function"] = "RMSE" if not classes else "Logloss" if classes == 2 else "MultiClass"
    if classes > 2:
        # Also those that the rows for training lack.
        found["class_names"] = list(range(classes))
    found.setdefault("random_seed", job.seed)
    found["thread_count"] = found["thread_count"] if found["thread_count"] > 0 else job.threads
    return found


class Progress:
    """Reports the metrics of each round, and ends the training at a stop. The library logs."""

    def __init__(self, job: Job) -> None:
        self.job, self.is_stopped = job, False

    def after_iteration(self, info: Any) -> bool:
        self.job.report(info.iteration, metrics_at(info.metrics, -1), "")
        self.is_stopped = self.job.is_stopping()
        return not self.is_stopped


def metrics_at(curves: dict[str, dict[str, list[float]]], round_: int) -> dict[str, float]:
    return {
        f"{channel.replace('learn', 'train')}:{name.split(':')[0]}": values[round_]
        for channel, own in curves.items()
        for name, values in own.items()
    }


def train(job: Job, scratch: str) -> None:
    if job.count > 1:
        sys.exit(f"CatBoost trains on one instance, not on {job.count}; LightGBM can use several")
    metric = job.settings["eval_metric"].split(":")[0]
    metric = trees.tuned_metric(job) if metric.lower() == "auto" else metric
    known = f"validation:{metric}" in job.schema["metrics"]
    implied = tables.NUMBERS if metric in AMOUNTS else tables.CLASSES if known else None
    problem = trees.Problem(job, implied)
    kind = int if problem.classes else float
    data = [
        rows and pool(rows.features, problem.preparation, rows.labels.astype(kind))
        for rows in (problem.train, problem.validation)
    ]
    snapshot = job.checkpoints / f"catboost-{job.identity(more=problem.changes)[:16]}"
    if snapshot.exists():
        job.say("continuing from the checkpoint")
    model = catboost.CatBoost(parameters_of(job, problem) | {"train_dir": scratch})
    progress = Progress(job)
    job.defer_stop()
    model.fit(
        data[0],
        eval_set=data[1],
        callbacks=[progress],
        save_snapshot=True,
        snapshot_file=str(snapshot),
        snapshot_interval=CHECKPOINT_SECONDS,
    )
    model.save_model(str(job.model / MODEL))
    curves = model.get_evals_result()
    rounds = max(len(values) for own in curves.values() for values in own.values())
    metrics = metrics_at(curves, model.tree_count_ - 1)
    if test := problem.test:
        rows = pool(test.features, problem.preparation, test.labels.astype(kind))
        names = list({name: None for own in curves.values() for name in own})
        found = model.eval_metrics(rows, names, eval_period=model.tree_count_, tmp_dir=scratch)
        metrics |= metrics_at({"test": found}, -1)
    problem.finish(
        rounds,
        metrics,
        lambda features: predict(model, features, problem.preparation, job.threads),
        model.get_feature_importance(type="PredictionValuesChange", thread_count=job.threads),
        NAMES,
    )
    if progress.is_stopped:
        # The library writes its snapshot also after the last round.
        job.say(f"stopped at round {rounds}, checkpoint saved")
        sys.exit(STOPPED)
    snapshot.unlink(missing_ok=True)


try:
    with tempfile.TemporaryDirectory() as folder:
        train(Job(__package__), folder)
except catboost.CatBoostError as error:
    # It begins with a place in the library's source.
    sys.exit("CatBoost: " + " ".join(re.sub(r"\S+\.(cpp|h):\d+: ", "", str(error)).split()))
