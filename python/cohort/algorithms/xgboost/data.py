"""Cohort's additions to SageMaker's XGBoost image: column names, string values, defaults and evaluation."""

from __future__ import annotations

import re
import tarfile
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy
import pandas
import xgboost
from scipy import special

from ... import boosting
from ...files import InputError
from ...serving import boosters
from ...table import INPUTS_FILE
from .. import results, tables
from ..job import Job
from ..preparation import PREPARATION_FILE, Preparation, format_class_label

LIBSVM_PATTERN = re.compile(
    r"(\s*#.*\n)*\s*[-+.\deE:]+([ \t]+(\d+|qid):\S+)+\s*(#|$)", re.MULTILINE
)
REGRESSION_METRICS = ("rmse", "rmsle", "mse", "mae", "mape", "mphe", "r2")


def written_of(job: Job) -> dict[str, str]:
    """Returns the raw hyperparameters. Jobs started from a job file also get a default round count, seed and thread
    count.
    """
    if job.is_requested:
        return job.raw_hyperparameters

    defaults = {"num_round": str(job.settings["num_round"])}
    if job.seed and "random_state" not in job.raw_hyperparameters:
        defaults["seed"] = str(job.seed % (2**31 - 1))
    if "n_jobs" not in job.raw_hyperparameters:
        defaults["nthread"] = str(job.threads)
    return defaults | job.raw_hyperparameters


def format_of(job: Job, content_type: str, files: Sequence[Path]) -> str:
    data_format = content_type.split(";")[0].strip().lower().rsplit("/")[-1].removeprefix("x-")
    if data_format or job.is_requested:
        return data_format or "libsvm"

    with files[0].open("rb") as file:
        file_start = file.read(1 << 20).decode("utf-8-sig", "replace")
    return "libsvm" if LIBSVM_PATTERN.match(file_start) else "csv"


def previous_preparation(job: Job) -> Preparation | None:
    """Returns the preprocessing of the model being continued, whose category codes must not change."""
    for path in job.channels["model"].files() if "model" in job.channels else []:
        if path.name == PREPARATION_FILE:
            return Preparation.load(path.parent)
        if path.name == "model.tar.gz":
            with tarfile.open(path) as archive:
                names = {PREPARATION_FILE, INPUTS_FILE}.intersection(archive.getnames())
                files = {name: archive.extractfile(name) for name in names}
                return Preparation.read({name: it.read() for name, it in files.items() if it}.get)
    return None


def numeric_preparation(width: int, classes: list[str] | None) -> Preparation:
    return Preparation([], width + 1, 0, list(range(1, width + 1)), [None] * width, classes)


def to_matrix(rows: Mapping[str, Any], types: Mapping[str, Any]) -> Any:
    """Returns the `DMatrix` of a channel's rows. A partitioned table already has one."""
    is_built = isinstance(rows["data"], xgboost.DMatrix)
    return rows["data"] if is_built else xgboost.DMatrix(**rows, **types)


class Data:
    """Reads tables, and fills in the hyperparameters that depend on their content."""

    def __init__(self, job: Job, hyperparameters: dict[str, str], gather: tables.Gather) -> None:
        self.job = job
        self.hyperparameters = hyperparameters
        self.gather = gather
        self.has_external_matrix = False

        objective = hyperparameters.get("objective")
        label_kind = tables.AS_WRITTEN
        if objective and not objective.startswith(("binary:", "multi:")):
            label_kind = tables.NUMBERS
        elif not objective and not job.is_requested:
            is_regression = set(boosting.metrics_of(hyperparameters)) & set(REGRESSION_METRICS)
            label_kind = tables.AS_WRITTEN if is_regression else tables.AUTO

        self.reader = self.create_reader(label_kind)
        self.reader.has_weights = hyperparameters.get("csv_weights") == "1"
        self.reader.preparation = previous_preparation(job)
        self.is_libsvm = self.has_names = False

    def create_reader(self, label_kind: str) -> tables.TableReader:
        return tables.TableReader(self.hyperparameters, label_kind, self.gather, self.job)

    def choose_column_matching(self, channel: str, data_format: str) -> None:
        # SageMaker ignores the column names in Parquet files.
        self.reader.uses_names = data_format != "parquet" or not self.reader.is_positional
        self.has_names |= self.reader.uses_names and channel == "train"

    def table(self, channel: str, files: Sequence[Path], data_format: str) -> dict[str, Any]:
        """Reads a channel and returns keyword arguments for `DMatrix`."""
        self.choose_column_matching(channel, data_format)
        rows = self.reader.read(channel, files, self.job.channels[channel].folder)
        weights = {} if rows.weights is None else {"weight": rows.weights}
        return {"data": rows.features, "label": rows.labels} | weights

    def labels(self, channel: str, labels: numpy.ndarray, width: int, first_row: int = 0) -> Any:
        """Encodes libsvm labels in the form that XGBoost needs."""
        reader = self.reader
        self.is_libsvm = True
        with tables.exit_on_channel_error(channel):
            # Feature indices may be 0-based or 1-based.
            if (feature_dim := reader.options["feature_dim"]).isdecimal() and width - 1 > int(
                feature_dim
            ):
                raise InputError(
                    f"feature_dim is {feature_dim}, but the data has the index {width - 1}"
                )

            if not reader.preparation:
                for name in tables.TABLE_OPTIONS:
                    if reader.options[name] and name != "feature_dim":
                        raise InputError(f"{name} is for tables, but the data is libsvm: remove it")
                labels_by_rank = self.gather(
                    list(map(format_class_label, numpy.unique(labels)[:100].tolist()))
                )
                classes = tables.infer_classes(set().union(*labels_by_rank), reader.target)
                reader.preparation = numeric_preparation(width, classes)

            if not reader.preparation.classes:
                return labels
            cells = pandas.Series(labels)
            return tables.encode_labels(
                cells, lambda row: f"row {first_row + row + 1}", reader.preparation
            )

    def settle(self, width: int) -> None:
        """Chooses the objective, and saves the serving metadata next to the model."""
        preparation = self.reader.preparation
        hyperparameters = self.hyperparameters
        job = self.job
        assert preparation, "the channel train was read"
        if len(preparation.features) < width:
            preparation = numeric_preparation(width, preparation.classes)
        self.preparation, class_count = preparation, len(preparation.classes or [])

        if class_count and "objective" not in hyperparameters:
            multiclass_params = {"objective": "multi:softprob", "num_class": str(class_count)}
            hyperparameters |= (
                multiclass_params if class_count > 2 else {"objective": "binary:logistic"}
            )
            job.log(
                f"the objective is {hyperparameters['objective']}; set `objective` to change it"
            )
        elif class_count and class_count != int(hyperparameters.get("num_class", 2)):
            expected = hyperparameters.get("num_class", 2)
            raise SystemExit(f"the labels have {class_count} classes, but the objective {expected}")

        if preparation.categorical():
            if (
                hyperparameters.get("booster") == "gblinear"
                or hyperparameters.get("tree_method") == "exact"
            ):
                title = preparation.title(preparation.features[preparation.categorical()[0]])
                raise SystemExit(f"{title} has categories, which gblinear and exact cannot use")
            if hyperparameters.get("tree_method", "auto") == "auto":
                hyperparameters["tree_method"] = "hist"

        # For a plain numeric job, code written for SageMaker expects only model files in the archive.
        is_positional = preparation.features == list(
            range(1 + self.reader.has_weights, preparation.width)
        )
        is_positional = (is_positional and not preparation.names) or not (
            self.has_names or self.is_libsvm
        )
        is_plain = is_positional and not (preparation.categorical() or class_count)
        self.saves_metadata = not (job.is_requested and is_plain)
        if self.saves_metadata and job.rank == 0:
            preparation.save(job.model)
            job.finish([])

    def types(self) -> dict[str, Any]:
        """Returns the `DMatrix` arguments for categorical features, if there are any."""
        # XGBoost's codes for quantitative and categorical features.
        feature_types = [
            "q" if categories is None else "c" for categories in self.preparation.categories
        ]
        return (
            {"feature_types": feature_types, "enable_categorical": True}
            if "c" in feature_types
            else {}
        )

    def predict(
        self, models: Sequence[Any], features: Any, sample: numpy.ndarray | slice = slice(None)
    ) -> Any:
        """Returns regression values or class probabilities. Multiple models are combined as in serving."""
        objective = self.hyperparameters.get("objective", "")
        model_scores = []
        has_classes = objective.startswith(("binary:", "multi:"))
        rows = to_matrix({"data": features}, self.types())

        for model in models:
            scores = model.predict(rows, output_margin=has_classes)[sample].astype(float)
            if has_classes:
                scores = scores if scores.ndim == 2 else numpy.column_stack([0 * scores, scores])
                scores = special.softmax(scores, axis=1)
            if len(models) > 1 and objective in boosters.LABEL_OBJECTIVES:
                scores = numpy.eye(scores.shape[1])[scores.argmax(axis=1)]
            model_scores.append(scores)
        return numpy.mean(model_scores, axis=0)

    def evaluate(self, channel: str, rows: Mapping[str, Any], model: Any) -> results.Evaluation:
        return self.measure(channel, rows, self.predict([model], rows["data"]))

    def measure(
        self, channel: str, rows: Mapping[str, Any], predictions: numpy.ndarray
    ) -> results.Evaluation:
        """Gathers the labels and predictions of all instances for evaluation."""
        parts = self.gather((rows["label"], predictions, rows.get("weight")))
        labels, predictions = (numpy.concatenate([it[index] for it in parts]) for index in (0, 1))
        weights = [
            numpy.ones(len(part_labels)) if part_weights is None else part_weights
            for part_labels, _, part_weights in parts
        ]
        # Binary objectives also accept fractional labels, which are evaluated as a regression.
        if predictions.ndim == 2 and (labels % 1).any():
            predictions = predictions[:, -1]
        return results.Evaluation(channel, labels, predictions, numpy.concatenate(weights))

    def finish(
        self,
        step: int,
        metrics: Mapping[str, float],
        models: Sequence[Any],
        evaluations: Sequence[results.Evaluation],
    ) -> None:
        """Reports the final results. `metrics` holds the metrics that XGBoost computed, named as in its log."""
        job = self.job
        hyperparameters = self.hyperparameters
        if job.rank != 0:
            return

        library_metrics = {name.replace("-", ":", 1): value for name, value in metrics.items()}
        # Ranking and survival scores do not estimate the label.
        predicts_label = not hyperparameters.get("objective", "").startswith(("rank:", "survival:"))
        # Code written for SageMaker expects only the final metrics that it requested.
        results.report(
            job,
            step,
            library_metrics,
            evaluations if predicts_label else [],
            {},
            not job.is_requested,
        )

        gains = numpy.zeros(len(self.preparation.features))
        importance_type = "weight" if hyperparameters.get("booster") == "gblinear" else "total_gain"
        for model in models:
            index_by_name = {name: index for index, name in enumerate(model.feature_names or ())}
            for name, gain in model.get_score(importance_type=importance_type).items():
                # XGBoost calls unnamed features f0, f1, and so on.
                gains[index_by_name[name] if index_by_name else int(name[1:])] += numpy.abs(
                    gain
                ).sum()
        name = "index {}".format if self.is_libsvm else self.preparation.name
        named_gains = [
            (name(index), gain) for index, gain in enumerate(gains) if gain or not self.is_libsvm
        ]
        importances = results.report_importances(job, named_gains)

        if self.saves_metadata:
            classes = self.preparation.classes or list(
                map(str, range(int(hyperparameters.get("num_class", 2))))
            )
            job.finish(
                [it for evaluation in evaluations for it in evaluation.build_charts(classes)]
                + importances
            )
