"""Trains with LightGBM."""

from __future__ import annotations

import json
import pickle
import sys
import time
from typing import Any

import lightgbm

from .. import tables, trees
from ..job import STOPPED, Job
from ..peers import Peers
from ..results import line_of
from .serve import MODEL, predict

CHECKPOINT, CHECKPOINT_SECONDS = "lightgbm-checkpoint.json", 30
# These are not for the library.
OWN = {*tables.OPTIONS, "predictor_type", "validation_fraction", "metric", "objective"}
OWN |= {"num_boost_round", "early_stopping_rounds"}
AMOUNTS = ("rmse", "l1", "l2", "huber", "fair")
TWO = ("binary_logloss", "binary_error", "auc", "average_precision", "cross_entropy")
MANY = ("multi_logloss", "multi_error", "auc_mu")


def parameters_of(job: Job, classes: int, metrics: list[str]) -> dict[str, Any]:
    settings = job.settings
    found = {name: it for name, it in settings.items() if name not in OWN and it is not None}
    allowed = AMOUNTS if not classes else TWO if classes == 2 else MANY
    if classes == 2 and metrics and metrics[0] in MANY:
        allowed = MANY
    if wrong := [name for name in metrics if name not in allowed]:
        problem = f"{classes} classes" if classes else "a regression"
        sys.exit(f"the metric {wrong[0]} does not fit {problem}: use {', '.join(allowed)}")
    if classes and settings["objective"]:
        sys.exit(
            f"the objective {settings['objective']} is for numbers, but the labels are classes"
        )
    found |= {"metric": metrics or [allowed[0]], "seed": job.seed % (1 << 31)}
    found |= {"objective": settings["objective"] or "regression"}
    if classes:
        is_binary = allowed == TWO
        found |= {"objective": "binary"} if is_binary else {"objective": "multiclass"}
        found |= {"num_class": 1 if is_binary else classes}
    unused = {"tweedie_variance_power": found["objective"] != "tweedie"}
    unused |= dict.fromkeys(("scale_pos_weight", "is_unbalance"), allowed != TWO)
    unused |= dict.fromkeys(("bagging_fraction", "bagging_freq"), found["boosting"] == "goss")
    unused |= {"early_stopping_rounds": found["boosting"] == "dart"}
    for name in (name for name, is_unused in unused.items() if is_unused):
        found.pop(name, None)
        if name in job.given:
            job.say(f"hyperparameter `{name}` has no effect with these labels and settings")
    # Otherwise the library chooses its method by timing both.
    found |= {"deterministic": True, "force_col_wise": True}
    return found | {"num_threads": found["num_threads"] or job.threads}


class Progress:
    """Reports metrics, saves checkpoints and ends the training early."""

    def __init__(self, problem: trees.Problem, peers: Peers, watched: str, patience: int) -> None:
        job = problem.job
        self.job, self.watched, self.patience, self.saved = job, watched, patience, time.monotonic()
        self.peers, self.path, self.is_stopped = peers, job.checkpoints / CHECKPOINT, False
        # The other kinds cannot continue from a model.
        self.is_saving = job.settings["boosting"] in ("gbdt", "goss")
        self.identity = peers.gather(job.identity(["num_boost_round"], problem.changes))
        found = peers.gather(self.restore() if job.rank == 0 else None)[0]
        # `best`: the rounds of the best model, with `metrics`.
        self.state = found or {"rounds": 0, "best": 0, "metrics": {}, "model": None}

    def restore(self) -> Any:
        if not self.path.exists():
            return None
        found = json.loads(self.path.read_text())
        is_same = found["identity"] == self.identity
        if is_same and found["rounds"] < self.job.settings["num_boost_round"]:
            self.job.say(f"continuing from the checkpoint after round {found['rounds']}")
            return found
        self.job.say(
            "the checkpoint has other data or settings: training starts from the beginning"
        )
        return None

    def __call__(self, round_: Any) -> None:
        results, state = round_.evaluation_result_list, self.state
        metrics = {f"{one[0]}:{one[1]}": one[2] for one in results}
        state["rounds"] += 1
        # The channel test is reported only for the model that is kept.
        seen = {name: value for name, value in metrics.items() if not name.startswith("test:")}
        line = line_of(f"[{state['rounds']}]", seen)
        self.job.report(state["rounds"], seen, line * (self.job.settings["verbosity"] > 0))
        name, sign = next(
            (f"{a}:{b}", 1 if up else -1) for a, b, _, up, *_ in results if b == self.watched
        )
        is_first = not (self.patience and state["metrics"])
        if is_first or sign * metrics[name] > sign * state["metrics"][name]:
            state |= {"best": state["rounds"], "metrics": metrics}
        elif state["rounds"] - state["best"] >= self.patience:
            raise lightgbm.callback.EarlyStopException(state["best"] - 1, results)
        if state["rounds"] < self.job.settings["num_boost_round"]:
            self.is_stopped = any(self.peers.gather(self.job.is_stopping()))
        is_due = self.is_stopped or time.monotonic() - self.saved > CHECKPOINT_SECONDS
        if is_due and self.is_saving and self.job.rank == 0:
            more = {"model": round_.model.model_to_string(), "identity": self.identity}
            part = self.path.with_suffix(".part")
            part.write_text(json.dumps(state | more))
            part.replace(self.path)
            self.saved = time.monotonic()
        if self.is_stopped:
            self.job.say(
                f"stopped at round {state['rounds']}" + ", checkpoint saved" * self.is_saving
            )
            raise lightgbm.callback.EarlyStopException(state["best"] - 1, results)


def train(job: Job) -> None:
    settings, peers = job.settings, Peers(job.rank, job.count)
    named = dict.fromkeys([settings["metric"], trees.tuned_metric(job)])
    metrics = [name for name in named if name and name not in ("accuracy", "r2")]
    implied = tables.CLASSES if metrics else None
    is_regression = settings["objective"] or named.keys() & {*AMOUNTS, "r2"}
    implied = tables.NUMBERS if is_regression else implied
    problem = trees.Problem(job, implied, peers.gather)
    parameters, rows = parameters_of(job, len(problem.classes), metrics), problem.train
    has_patience = problem.validation and settings["boosting"] != "dart"
    patience = max(0, settings["early_stopping_rounds"]) if has_patience else 0
    # Before the instances meet in `Progress`, so that all obey a later stop in the same way.
    job.defer_stop()
    progress = Progress(problem, peers, parameters["metric"][0], patience)
    if job.count > 1:
        learner = parameters["tree_learner"].replace("serial", "data")
        if learner == "feature" and problem.is_sharded:
            sys.exit("with tree_learner feature, each instance needs all rows: use FullyReplicated")
        if learner != "feature" and not problem.is_sharded:
            rows = rows[job.rank :: job.count]
        parameters |= peers.network() | {"tree_learner": learner, "pre_partition": True}
    categorical = problem.preparation.categorical()
    data = lightgbm.Dataset(rows.features, rows.labels, categorical_feature=categorical)
    measured = problem.measured()
    former = progress.state["model"]
    booster = lightgbm.train(
        # The library's own lines of information say little.
        parameters | {"verbosity": parameters["verbosity"] if parameters["verbosity"] > 1 else -1},
        data,
        settings["num_boost_round"] - progress.state["rounds"],
        valid_sets=[
            data if held is rows else data.create_valid(held.features, held.labels)
            for held in measured.values()
        ],
        valid_names=list(measured),
        init_model=former and lightgbm.Booster(model_str=former),
        callbacks=[progress],
        keep_training_booster=True,
    )
    if job.rank == 0:
        job.say(f"keeping the model of round [{progress.state['best']}]")
        text = booster.model_to_string(num_iteration=progress.state["best"])
        (job.model / MODEL).write_text(text)
        kept = lightgbm.Booster(model_str=text)
        if job.is_requested:
            # Programs for SageMaker load this file with joblib.
            (job.model / "model.pkl").write_bytes(pickle.dumps(kept))
        problem.finish(
            progress.state["rounds"],
            progress.state["metrics"],
            lambda features: predict(kept, features, problem.preparation, job.threads),
            kept.feature_importance("gain"),
            {"mae": "l1"},
        )
    if progress.is_stopped:
        # The others wait for the model.
        peers.gather(None)
        sys.exit(STOPPED)


try:
    train(Job(__package__))
except lightgbm.basic.LightGBMError as error:
    sys.exit("LightGBM: " + " ".join(str(error).split()))
