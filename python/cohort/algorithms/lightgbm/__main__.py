"""The LightGBM training entry point."""

from __future__ import annotations

import json
import pickle
import sys
import time
from typing import TYPE_CHECKING, Any

import lightgbm

from .. import tables, trees
from ..job import STOPPED_EXIT_CODE, Job
from ..partitioned.reader import check_numbered_files, should_partition
from ..peers import Peers
from ..results import format_metrics_line
from .large_tables import PartitionedProblem, SequenceDataset
from .serve import MODEL_FILE, predict

if TYPE_CHECKING:
    from lightgbm.callback import CallbackEnv

CHECKPOINT_FILE = "lightgbm-checkpoint.json"
CHECKPOINT_SECONDS = 30
# These settings are not passed directly to LightGBM.
OWN = {*tables.TABLE_OPTIONS, "predictor_type", "validation_fraction", "metric", "objective"}
OWN |= {"num_boost_round", "early_stopping_rounds"}
REGRESSION_METRICS = ("rmse", "l1", "l2", "huber", "fair")
BINARY_METRICS = ("binary_logloss", "binary_error", "auc", "average_precision", "cross_entropy")
MULTICLASS_METRICS = ("multi_logloss", "multi_error", "auc_mu")


def build_params(job: Job, class_count: int, metrics: list[str]) -> dict[str, Any]:
    settings = job.settings
    params = {
        name: value for name, value in settings.items() if name not in OWN and value is not None
    }
    allowed_metrics = (
        REGRESSION_METRICS
        if not class_count
        else BINARY_METRICS
        if class_count == 2
        else MULTICLASS_METRICS
    )
    if class_count == 2 and metrics and metrics[0] in MULTICLASS_METRICS:
        allowed_metrics = MULTICLASS_METRICS
    if invalid_metrics := [name for name in metrics if name not in allowed_metrics]:
        problem = f"{class_count} classes" if class_count else "a regression"
        sys.exit(
            f"the metric {invalid_metrics[0]} does not fit {problem}: use {', '.join(allowed_metrics)}"
        )
    if class_count and settings["objective"]:
        sys.exit(
            f"the objective {settings['objective']} is for regression, but the labels are classes"
        )

    params |= {"metric": metrics or [allowed_metrics[0]], "seed": job.seed % (1 << 31)}
    params |= {"objective": settings["objective"] or "regression"}
    if class_count:
        is_binary = allowed_metrics == BINARY_METRICS
        params |= {"objective": "binary"} if is_binary else {"objective": "multiclass"}
        params |= {"num_class": 1 if is_binary else class_count}

    is_unused_by_name = {"tweedie_variance_power": params["objective"] != "tweedie"}
    is_unused_by_name |= dict.fromkeys(
        ("scale_pos_weight", "is_unbalance"), allowed_metrics != BINARY_METRICS
    )
    is_unused_by_name |= dict.fromkeys(
        ("bagging_fraction", "bagging_freq"), params["boosting"] == "goss"
    )
    is_unused_by_name |= {"early_stopping_rounds": params["boosting"] == "dart"}
    for name in (name for name, is_unused in is_unused_by_name.items() if is_unused):
        params.pop(name, None)
        if name in job.user_set_names:
            job.log(
                f"warning: hyperparameter `{name}` has no effect with these labels and settings"
            )

    # Without this, LightGBM picks row-wise or column-wise histograms by timing both.
    params |= {"deterministic": True, "force_col_wise": True}
    return params | {"num_threads": params["num_threads"] or job.threads}


def has_whole_table_checkpoint(job: Job) -> bool:
    path = job.checkpoints / CHECKPOINT_FILE
    return path.exists() and is_from_whole_tables(json.loads(path.read_text()))


def is_from_whole_tables(checkpoint: dict[str, Any]) -> bool:
    # Such a run stores a hash for each instance, and a partitioned run stores a single one.
    return isinstance(checkpoint["identity"], list)


class ProgressCallback:
    """Reports metrics, saves checkpoints and ends the training early."""

    def __init__(
        self, problem: trees.TabularProblem, peers: Peers, stopping_metric: str, patience: int
    ) -> None:
        job = problem.job
        self.job = job
        self.stopping_metric = stopping_metric
        self.patience = patience
        self.saved = time.monotonic()
        self.peers = peers
        self.path = job.checkpoints / CHECKPOINT_FILE
        self.is_stopped = False
        # The other boosting types cannot resume from a saved model.
        self.is_saving = job.settings["boosting"] in ("gbdt", "goss")
        self.problem = problem
        self.identity = (
            problem.identity() if isinstance(problem, PartitionedProblem) else self.hash_files()
        )
        saved_identity = self.identity
        if isinstance(problem, PartitionedProblem) and any(
            peers.gather(job.rank == 0 and has_whole_table_checkpoint(job))
        ):
            saved_identity = self.hash_files()
        checkpoint = peers.gather(self.restore(saved_identity) if job.rank == 0 else None)[0]
        # `best` is the best model's round count, and `metrics` holds its scores.
        self.state = checkpoint or {"rounds": 0, "best": 0, "metrics": {}, "model": None}

    def hash_files(self) -> list[str]:
        return self.peers.gather(self.job.identity(["num_boost_round"], self.problem.changes))

    def restore(self, identity: object) -> Any:
        if not self.path.exists():
            return None

        checkpoint = json.loads(self.path.read_text())
        is_same_run = checkpoint["identity"] == identity
        if is_same_run and checkpoint["rounds"] < self.job.settings["num_boost_round"]:
            self.job.log(f"continuing from the checkpoint after round {checkpoint['rounds']}")
            return checkpoint
        self.job.log("the checkpoint has different data or settings: training starts from scratch")
        return None

    def __call__(self, callback_env: CallbackEnv) -> None:
        results = callback_env.evaluation_result_list
        state = self.state
        metrics = {f"{result[0]}:{result[1]}": result[2] for result in results}
        state["rounds"] += 1

        # Test metrics are only reported for the final model.
        visible_metrics = {
            name: value for name, value in metrics.items() if not name.startswith("test:")
        }
        line = format_metrics_line(f"[{state['rounds']}]", visible_metrics)
        self.job.report(
            state["rounds"], visible_metrics, line * (self.job.settings["verbosity"] > 0)
        )

        name, sign = next(
            (f"{dataset}:{metric}", 1 if is_higher_better else -1)
            for dataset, metric, _, is_higher_better, *_ in results
            if metric == self.stopping_metric
        )
        skips_comparison = not (self.patience and state["metrics"])
        if skips_comparison or sign * metrics[name] > sign * state["metrics"][name]:
            state |= {"best": state["rounds"], "metrics": metrics}
        elif state["rounds"] - state["best"] >= self.patience:
            raise lightgbm.callback.EarlyStopException(state["best"] - 1, results)

        if state["rounds"] < self.job.settings["num_boost_round"]:
            self.is_stopped = any(self.peers.gather(self.job.is_stopping()))
        is_due = self.is_stopped or time.monotonic() - self.saved > CHECKPOINT_SECONDS
        if is_due and self.is_saving and self.job.rank == 0:
            extra_state = {"model": callback_env.model.model_to_string(), "identity": self.identity}
            temp_path = self.path.with_suffix(".part")
            temp_path.write_text(json.dumps(state | extra_state))
            temp_path.replace(self.path)
            self.saved = time.monotonic()

        if self.is_stopped:
            self.job.log(
                f"stopped at round {state['rounds']}" + ", checkpoint saved" * self.is_saving
            )
            raise lightgbm.callback.EarlyStopException(state["best"] - 1, results)


def train(job: Job) -> None:
    settings = job.settings
    peers = Peers(job.rank, job.count)
    requested_metrics = dict.fromkeys([settings["metric"], trees.tuned_metric(job)])
    metrics = [name for name in requested_metrics if name and name not in ("accuracy", "r2")]
    implied_label_kind = tables.CLASSES if metrics else None
    is_regression = settings["objective"] or requested_metrics.keys() & {*REGRESSION_METRICS, "r2"}
    implied_label_kind = tables.NUMBERS if is_regression else implied_label_kind

    # Removing this setting keeps it out of the checkpoint's identity.
    data_loading = settings.pop("data_loading")
    is_partitioned = should_partition(
        job, data_loading, peers.gather, lambda: has_whole_table_checkpoint(job)
    )
    check_numbered_files(job, peers.gather, is_partitioned)
    problem_class = PartitionedProblem if is_partitioned else trees.TabularProblem
    problem = problem_class(job, implied_label_kind, peers.gather)

    parameters = build_params(job, len(problem.classes), metrics)
    if isinstance(problem, PartitionedProblem):
        parameters |= problem.dataset_parameters()
    rows = problem.train
    can_stop_early = problem.validation and settings["boosting"] != "dart"
    patience = max(0, settings["early_stopping_rounds"]) if can_stop_early else 0

    # Defer SIGTERM before the instances synchronize below, so that they all handle a later stop request the same
    # way.
    job.defer_stop()
    progress = ProgressCallback(problem, peers, parameters["metric"][0], patience)

    if job.count > 1:
        learner = parameters["tree_learner"].replace("serial", "data")
        if learner == "feature" and problem.is_sharded:
            sys.exit("with tree_learner feature, each instance needs all rows: use FullyReplicated")
        if learner != "feature" and not problem.is_sharded:
            if not is_partitioned:
                rows = rows[job.rank :: job.count]
            elif not problem.validation:
                job.log(f"the metrics of train are computed on one row in {job.count}")
        parameters |= peers.network() | {"tree_learner": learner, "pre_partition": True}

    categorical = problem.preparation.categorical()
    dataset_class = SequenceDataset if is_partitioned else lightgbm.Dataset
    data = dataset_class(rows.features, rows.labels, categorical_feature=categorical)
    eval_sets = problem.evaluation_sets()
    previous_model = progress.state["model"]
    booster = lightgbm.train(
        # Hide LightGBM's info messages, which add little.
        parameters | {"verbosity": parameters["verbosity"] if parameters["verbosity"] > 1 else -1},
        data,
        settings["num_boost_round"] - progress.state["rounds"],
        valid_sets=[
            data if eval_rows is rows else data.create_valid(eval_rows.features, eval_rows.labels)
            for eval_rows in eval_sets.values()
        ],
        valid_names=list(eval_sets),
        init_model=previous_model and lightgbm.Booster(model_str=previous_model),
        callbacks=[progress],
        keep_training_booster=True,
    )

    if job.rank == 0:
        job.log(f"keeping the model of round [{progress.state['best']}]")
        model_text = booster.model_to_string(num_iteration=progress.state["best"])
        (job.model / MODEL_FILE).write_text(model_text)
        # Free the binned rows, to make room for the evaluation.
        del booster, data

        best_booster = lightgbm.Booster(model_str=model_text)
        if job.is_requested:
            # Code written for SageMaker loads this file with joblib.
            (job.model / "model.pkl").write_bytes(pickle.dumps(best_booster))
        problem.finish(
            progress.state["rounds"],
            progress.state["metrics"],
            lambda features: predict(best_booster, features, problem.preparation, job.threads),
            best_booster.feature_importance("gain"),
            {"mae": "l1"},
        )

    if progress.is_stopped:
        # The other ranks wait until rank 0 has saved the model.
        peers.gather(None)
        sys.exit(STOPPED_EXIT_CODE)


try:
    train(Job(__package__))
except lightgbm.basic.LightGBMError as error:
    sys.exit("LightGBM: " + " ".join(str(error).split()))
