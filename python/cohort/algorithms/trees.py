"""What the training of LightGBM and CatBoost has in common: channels, problem and result."""

from __future__ import annotations

import json
import os
import sys
from pathlib import Path
from typing import Any

import numpy

from ..files import head, listed
from . import pictures, tables
from .job import Job
from .tables import Gather, Rows

TYPES = {
    "classifier": tables.CLASSES,
    "binary_classifier": tables.CLASSES,
    "multiclass_classifier": tables.CLASSES,
    "regressor": tables.NUMBERS,
}


def tuned_metric(job: Job) -> str | None:
    """The metric by which a search compares its trials, if the library has it."""
    name = job.written.get("_tuning_objective_metric", "").strip('"').removeprefix("validation:")
    return name if f"validation:{name}" in job.schema["metrics"] else None


def categorical_columns(files: list[Path]) -> list[int]:
    found = []
    for path in files:
        if path.name == tables.INDEX_FILE:
            try:
                (columns,) = json.loads(head(path)[0]).values()
                found += [int(str(column)) for column in columns]
            except (ValueError, TypeError, AttributeError):
                sys.exit(f'cannot read {path.name}: expected such as {{"cat_index_list": [1, 4]}}')
    return found


class Problem:
    """The rows of a job. Each instance has its own for training, and all for validation."""

    def __init__(self, job: Job, implied: str | None, gather: Gather = lambda it: [it]) -> None:
        """`implied`: what the labels must be for the job's other hyperparameters."""
        self.job, channels = job, job.channels
        if unknown := sorted(
            channels.keys() - {"train", "training", "validation", "model", "code"}
        ):
            sys.exit(f"unknown channel {listed(unknown)}: expected train and validation")
        if len(names := channels.keys() & {"train", "training"}) != 1:
            sys.exit("expected one channel with the name train")
        if "model" in channels:
            job.say("the channel model has no effect here: training starts from the beginning")
        if job.gpus:
            job.say(f"{job.schema['name']} trains on the processor: the GPUs are not used")
        own = channels[names.pop()]
        files, is_held_shared = {"train": own.files(), "validation": []}, own.is_sharded
        categorical = gather(categorical_columns(files["train"]))
        # One channel can have a folder for each.
        if any(gather(any((own.folder / name).is_dir() for name in files))):
            files = {
                name: [path for path in own.files() if own.folder / name in path.parents]
                for name in files
            }
            read = {*files["train"], *files["validation"]}
            if left := [it.name for it in own.files() if it not in read and tables.is_data(it)]:
                job.say(f"only the folders train and validation are read, not {listed(left)}")
        if "validation" in channels:
            files["validation"] = channels["validation"].files()
            is_held_shared = channels["validation"].is_sharded
        # SageMaker has a model for classification and one for regression.
        kind = job.settings["predictor_type"] or os.environ.get("COHORT_PREDICTOR_TYPE", "")
        target = TYPES.get(kind) or implied or tables.AUTO
        reader = tables.Reader(job.settings, target, gather, job.say)
        reader.categorical = set().union(*categorical)
        self.train, self.is_sharded = reader.read("train", files["train"]), own.is_sharded
        assert reader.preparation
        self.preparation, self.classes = reader.preparation, reader.preparation.classes or []
        if kind == "binary_classifier" and len(self.classes) != 2:
            sys.exit(f"predictor_type is {kind}, but the classes are {listed(self.classes)}")
        if target == tables.AUTO:
            problem = "classification" if self.classes else "regression"
            job.say(f"this is taken for a {problem}; predictor_type changes that")
        self.validation: Rows | None = None
        if "validation" in channels or any(gather(bool(files["validation"]))):
            self.validation = reader.read("validation", files["validation"])
        elif fraction := job.settings["validation_fraction"]:
            order = numpy.random.default_rng(job.seed).permutation(len(self.train.labels))
            if len(order) < 2:
                sys.exit("channel train has 1 row, which is too few")
            held = numpy.zeros(len(order), dtype=bool)
            held[order[: max(1, int(fraction * len(order)))]] = True
            self.train, self.validation = self.train[~held], self.train[held]
            job.say(f"{fraction:.0%} of the rows are kept for validation")
        if self.validation and is_held_shared and job.count > 1:
            parts = gather([self.validation.features.tolist(), self.validation.labels.tolist()])
            self.validation = Rows(*map(numpy.concatenate, zip(*parts, strict=True)))

    def measured(self) -> tuple[str, Rows]:
        return ("validation", self.validation) if self.validation else ("train", self.train)

    def finish(self, step: int, metrics: dict[str, float], predictions: Any, accuracy: str) -> None:
        """`predictions`: for the rows of `measured`. `accuracy`: the name of that metric."""
        channel, rows = self.measured()
        if self.classes:
            guesses = predictions.argmax(axis=1)
            metrics = metrics | {f"{channel}:{accuracy}": (guesses == rows.labels).mean()}
            picture = pictures.confusion(channel, rows.labels, guesses, self.classes)
        else:
            picture = pictures.residuals(channel, rows.labels, predictions)
        self.job.report(step, metrics, line_of("the model:", metrics))
        self.preparation.save(self.job.model)
        self.job.finish([picture])


def line_of(start: str, metrics: dict[str, float]) -> str:
    """In it, SageMaker's patterns such as `auc: ([0-9.]+)` find the values."""
    return "\t".join([start, *(f"{name}: {value:.6f}" for name, value in metrics.items())])
