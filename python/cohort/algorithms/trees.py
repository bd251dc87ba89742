"""Training code shared by LightGBM and CatBoost: reading channels, inferring the problem, and reporting results."""

from __future__ import annotations

import json
import os
import sys
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy

from ..files import format_list
from . import results, tables
from .job import Job
from .tables import Gather, LabeledRows

LABEL_KIND_BY_PREDICTOR_TYPE = {
    "classifier": tables.CLASSES,
    "binary_classifier": tables.CLASSES,
    "multiclass_classifier": tables.CLASSES,
    "regressor": tables.NUMBERS,
}


def tuned_metric(job: Job) -> str | None:
    """Returns the objective metric of the enclosing tuning job, if the library supports it."""
    name = (
        job.raw_hyperparameters.get("_tuning_objective_metric", "")
        .strip('"')
        .removeprefix("validation:")
    )
    return name if f"validation:{name}" in job.schema["metrics"] else None


def categorical_columns(files: list[Path]) -> list[int]:
    indices = []
    for path in files:
        if path.name == tables.CATEGORICAL_INDEX_FILE:
            try:
                (columns,) = json.loads(path.read_bytes()).values()
                indices += [int(str(column)) for column in columns]
            except (ValueError, TypeError, AttributeError):
                sys.exit(
                    f'cannot read {path.name}: expected JSON such as {{"cat_index_list": [1, 4]}}'
                )
    return indices


class TabularProblem:
    """A job's data. Each instance has its own training rows, and all of the validation and test rows."""

    def __init__(
        self, job: Job, implied_label_kind: str | None, gather: Gather = lambda it: [it]
    ) -> None:
        """Reads the channels. `implied_label_kind` is the label kind that other hyperparameters require."""
        self.job = job
        channels = job.channels
        if unknown_channels := sorted(
            channels.keys() - {"train", "training", "validation", "test", "model", "code"}
        ):
            sys.exit(
                f"unknown channel {format_list(unknown_channels)}: expected train, validation and test"
            )
        if len(train_names := channels.keys() & {"train", "training"}) != 1:
            sys.exit("expected one channel with the name train")
        if "model" in channels:
            job.log("the `model` channel has no effect here: training starts from scratch")
        if job.gpus:
            job.log(f"{job.schema['name']} trains on the CPU: the GPUs are not used")

        train_channel = channels[train_names.pop()]
        files = {"train": train_channel.files(), "validation": []}
        validation_channel = channels.get("validation", train_channel)
        categorical = gather(categorical_columns(files["train"]))
        # A single channel may contain `train` and `validation` directories.
        if any(gather(any((train_channel.folder / name).is_dir() for name in files))):
            files = {
                name: [
                    path
                    for path in train_channel.files()
                    if train_channel.folder / name in path.parents
                ]
                for name in files
            }
            used_files = {*files["train"], *files["validation"]}
            if skipped_names := [
                it.name
                for it in train_channel.files()
                if it not in used_files and tables.is_data_file(it)
            ]:
                job.log(
                    f"only the folders train and validation are read, not {format_list(skipped_names)}"
                )
        if "validation" in channels:
            files["validation"] = validation_channel.files()

        # SageMaker has separate models for classification and regression. This environment variable says which
        # model the user chose.
        predictor_type = job.settings["predictor_type"] or os.environ.get(
            "COHORT_PREDICTOR_TYPE", ""
        )
        label_kind = (
            LABEL_KIND_BY_PREDICTOR_TYPE.get(predictor_type) or implied_label_kind or tables.AUTO
        )
        reader = tables.TableReader(job.settings, label_kind, gather, job)
        reader.categorical = set().union(*categorical)
        self.train = reader.read("train", files["train"], train_channel.folder)
        self.is_sharded = train_channel.is_sharded
        self.changes = reader.changes
        assert reader.preparation
        self.preparation = reader.preparation
        self.classes = reader.preparation.classes or []

        if predictor_type == "binary_classifier" and len(self.classes) != 2:
            sys.exit(
                f"predictor_type is {predictor_type}, but the classes are {format_list(self.classes)}"
            )
        if label_kind == tables.AUTO:
            problem = "classification" if self.classes else "regression"
            job.log(f"treating this as a {problem}; set predictor_type to override")

        self.validation: LabeledRows | None = None
        if "validation" in channels or any(gather(bool(files["validation"]))):
            self.validation = reader.read(
                "validation", files["validation"], validation_channel.folder
            )
        elif fraction := job.settings["validation_fraction"]:
            order = numpy.random.default_rng(job.seed).permutation(len(self.train.labels))
            if len(order) < 2:
                sys.exit("channel train has 1 row, which is too few")
            is_validation = numpy.zeros(len(order), dtype=bool)
            is_validation[order[: max(1, int(fraction * len(order)))]] = True
            self.train, self.validation = self.train[~is_validation], self.train[is_validation]
            job.log(f"{fraction:.0%} of the rows are held out for validation")

        def gather_rows(rows: LabeledRows, is_sharded: bool) -> LabeledRows:
            if not is_sharded or job.count == 1:
                return rows
            parts = gather([rows.features.tolist(), rows.labels.tolist()])
            return LabeledRows(*map(numpy.concatenate, zip(*parts, strict=True)))

        self.validation = self.validation and gather_rows(
            self.validation, validation_channel.is_sharded
        )
        self.test: LabeledRows | None = None
        if test := channels.get("test"):
            self.test = gather_rows(reader.read("test", test.files(), test.folder), test.is_sharded)

    def evaluation_sets(self) -> dict[str, LabeledRows]:
        """Returns the rows to evaluate, by channel. The first entry is monitored during training."""
        primary = {"validation": self.validation} if self.validation else {"train": self.train}
        return primary | ({"test": self.test} if self.test else {})

    def finish(
        self,
        step: int,
        metrics: Mapping[str, float],
        predict: Callable[[Any], Any],
        gains: Sequence[float],
        names: Mapping[str, str],
    ) -> None:
        """Reports the final metrics and charts, and saves the preprocessing.

        `gains` holds each feature's importance, and `names` maps Cohort's metric names to the library's.
        """
        evaluations = [
            results.Evaluation(channel, rows.labels, predict(rows.features))
            for channel, rows in self.evaluation_sets().items()
        ]
        results.report(self.job, step, metrics, evaluations, names)

        named_gains = [(self.preparation.name(index), gain) for index, gain in enumerate(gains)]
        charts = [
            chart for evaluation in evaluations for chart in evaluation.build_charts(self.classes)
        ]
        self.preparation.save(self.job.model)
        self.job.finish(charts + results.report_importances(self.job, named_gains))
