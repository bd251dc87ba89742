"""Training code shared by LightGBM and CatBoost: reading channels, inferring the problem, and reporting results."""

from __future__ import annotations

import json
import os
import re
import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import cached_property
from pathlib import Path
from typing import Any

import numpy

from ..files import format_list
from . import results, tables
from .job import Channel, Job
from .tables import Gather, LabeledRows

LABEL_KIND_BY_PREDICTOR_TYPE = {
    "classifier": tables.CLASSES,
    "binary_classifier": tables.CLASSES,
    "multiclass_classifier": tables.CLASSES,
    "regressor": tables.NUMBERS,
}
# JumpStart always passes one of these archives as the `model` channel. They hold no trees.
PLACEHOLDER_MODEL = re.compile(r"(sourcedir|train-(lightgbm|catboost)-\w+-model)\.tar\.gz")


def refuse_initial_model(files: Sequence[Path], algorithm: str) -> None:
    for path in files:
        if not PLACEHOLDER_MODEL.fullmatch(path.name):
            sys.exit(
                f"the `model` channel has {path.name}, but {algorithm} cannot continue from a model: "
                "remove the channel to train from scratch"
            )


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
        self.gather = gather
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
            refuse_initial_model(channels["model"].files(), job.schema["name"])
        if job.gpus:
            job.log(f"{job.schema['name']} trains on the CPU: the GPUs are not used")

        train_channel = channels[train_names.pop()]
        all_files = train_channel.all_files()
        split_folders = {name: train_channel.folder / name for name in ("train", "validation")}
        validation_channel = channels.get("validation", train_channel)
        categorical = gather(categorical_columns(all_files))
        # A single channel may contain `train` and `validation` directories.
        if any(gather(any(folder.is_dir() for folder in split_folders.values()))):
            files = {
                name: replace(train_channel, name=name, folder=folder).files()
                for name, folder in split_folders.items()
            }
            used_files = {*files["train"], *files["validation"]}
            if skipped_names := [
                it.name for it in all_files if it not in used_files and tables.is_data_file(it)
            ]:
                job.log(
                    f"only the folders train and validation are read, not {format_list(skipped_names)}"
                )
        else:
            files = {"train": train_channel.files(), "validation": []}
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
        self.reader = reader = self.create_reader(label_kind)
        reader.categorical = set().union(*categorical)
        self.validation_files = files["validation"]
        self.train, self.validation = self.read_training_rows(files["train"], train_channel)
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

        if self.has_validation_files:
            self.validation = self.read_evaluation_rows(
                "validation", files["validation"], validation_channel
            )
        elif fraction := self.validation_fraction():
            job.log(f"{fraction:.0%} of the rows are held out for validation")

        self.test: LabeledRows | None = None
        if test := channels.get("test"):
            self.test = self.read_evaluation_rows("test", test.files(), test)

    @cached_property
    def has_validation_files(self) -> bool:
        """Asks all instances on first use."""
        return "validation" in self.job.channels or any(self.gather(bool(self.validation_files)))

    def validation_fraction(self) -> float:
        return (
            0 if self.has_validation_files else float(self.job.settings["validation_fraction"] or 0)
        )

    def create_reader(self, label_kind: str) -> tables.TableReader:
        return tables.TableReader(self.job.settings, label_kind, self.gather, self.job)

    def read_training_rows(
        self, files: Sequence[Path], channel: Channel
    ) -> tuple[LabeledRows, LabeledRows | None]:
        """Returns the rows for training, and those that are held out."""
        rows = self.reader.read("train", files, channel.folder)
        validation_fraction = self.validation_fraction()
        if not validation_fraction:
            return rows, None

        is_validation = self.choose_validation_rows(len(rows.labels), validation_fraction)
        return rows[~is_validation], self.gather_rows(rows[is_validation], channel)

    def read_evaluation_rows(
        self, name: str, files: Sequence[Path], channel: Channel
    ) -> LabeledRows:
        return self.gather_rows(self.reader.read(name, files, channel.folder), channel)

    def choose_validation_rows(self, row_count: int, fraction: float) -> numpy.ndarray:
        """Returns a mask of the rows to hold out."""
        is_validation = numpy.zeros(row_count, dtype=bool)
        if fraction:
            if row_count < 2:
                sys.exit("channel train has 1 row, which is too few")
            order = numpy.random.default_rng(self.job.seed).permutation(row_count)
            is_validation[order[: max(1, int(fraction * row_count))]] = True
        return is_validation

    def gather_rows(self, rows: LabeledRows, channel: Channel) -> LabeledRows:
        if not channel.is_sharded or self.job.count == 1:
            return rows
        parts = self.gather([rows.features.tolist(), rows.labels.tolist()])
        return LabeledRows(*map(numpy.concatenate, zip(*parts, strict=True)))

    def evaluate(
        self, channel: str, rows: LabeledRows, predict: Callable[[Any], Any]
    ) -> results.Evaluation:
        return results.Evaluation(channel, rows.labels, predict(rows.features))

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
            self.evaluate(channel, rows, predict)
            for channel, rows in self.evaluation_sets().items()
        ]
        results.report(self.job, step, metrics, evaluations, names)

        named_gains = [(self.preparation.name(index), gain) for index, gain in enumerate(gains)]
        charts = [
            chart for evaluation in evaluations for chart in evaluation.build_charts(self.classes)
        ]
        self.preparation.save(self.job.model)
        self.job.finish(charts + results.report_importances(self.job, named_gains))
