"""What the training of LightGBM and CatBoost has in common: channels, problem and result."""

from __future__ import annotations

import json
import os
import sys
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy

from ..files import listed
from . import results, tables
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
                (columns,) = json.loads(path.read_bytes()).values()
                found += [int(str(column)) for column in columns]
            except (ValueError, TypeError, AttributeError):
                sys.exit(f'cannot read {path.name}: expected such as {{"cat_index_list": [1, 4]}}')
    return found


class Problem:
    """The rows of a job. Each instance has its own for training, and all the others."""

    def __init__(self, job: Job, implied: str | None, gather: Gather = lambda it: [it]) -> None:
        """`implied`: what the labels must be for the job's other hyperparameters."""
        self.job, channels = job, job.channels
        if unknown := sorted(
            channels.keys() - {"train", "training", "validation", "test", "model", "code"}
        ):
            sys.exit(f"unknown channel {listed(unknown)}: expected train, validation and test")
        if len(names := channels.keys() & {"train", "training"}) != 1:
            sys.exit("expected one channel with the name train")
        if "model" in channels:
            job.say("the channel model has no effect here: training starts from the beginning")
        if job.gpus:
            job.say(f"{job.schema['name']} trains on the processor: the GPUs are not used")
        own = channels[names.pop()]
        files, held_out = {"train": own.files(), "validation": []}, channels.get("validation", own)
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
            files["validation"] = held_out.files()
        # SageMaker has a model for classification and one for regression.
        kind = job.settings["predictor_type"] or os.environ.get("COHORT_PREDICTOR_TYPE", "")
        target = TYPES.get(kind) or implied or tables.AUTO
        reader = tables.Reader(job.settings, target, gather, job)
        reader.categorical = set().union(*categorical)
        self.train = reader.read("train", files["train"], own.folder)
        self.is_sharded, self.changes = own.is_sharded, reader.changes
        assert reader.preparation
        self.preparation, self.classes = reader.preparation, reader.preparation.classes or []
        if kind == "binary_classifier" and len(self.classes) != 2:
            sys.exit(f"predictor_type is {kind}, but the classes are {listed(self.classes)}")
        if target == tables.AUTO:
            problem = "classification" if self.classes else "regression"
            job.say(f"this is taken for a {problem}; predictor_type changes that")
        self.validation: Rows | None = None
        if "validation" in channels or any(gather(bool(files["validation"]))):
            self.validation = reader.read("validation", files["validation"], held_out.folder)
        elif fraction := job.settings["validation_fraction"]:
            order = numpy.random.default_rng(job.seed).permutation(len(self.train.labels))
            if len(order) < 2:
                sys.exit("channel train has 1 row, which is too few")
            held = numpy.zeros(len(order), dtype=bool)
            held[order[: max(1, int(fraction * len(order)))]] = True
            self.train, self.validation = self.train[~held], self.train[held]
            job.say(f"{fraction:.0%} of the rows are kept for validation")

        def whole(rows: Rows, is_sharded: bool) -> Rows:
            if not is_sharded or job.count == 1:
                return rows
            parts = gather([rows.features.tolist(), rows.labels.tolist()])
            return Rows(*map(numpy.concatenate, zip(*parts, strict=True)))

        self.validation = self.validation and whole(self.validation, held_out.is_sharded)
        self.test: Rows | None = None
        if test := channels.get("test"):
            self.test = whole(reader.read("test", test.files(), test.folder), test.is_sharded)

    def measured(self) -> dict[str, Rows]:
        """By channel. The first is watched during the training."""
        found = {"validation": self.validation} if self.validation else {"train": self.train}
        return found | ({"test": self.test} if self.test else {})

    def finish(
        self,
        step: int,
        metrics: Mapping[str, float],
        predict: Callable[[Any], Any],
        gains: Sequence[float],
        names: Mapping[str, str],
    ) -> None:
        """`gains`: of each feature. `names`: as for `results.report`."""
        measured = [
            results.Measured(channel, rows.labels, predict(rows.features))
            for channel, rows in self.measured().items()
        ]
        results.report(self.job, step, metrics, measured, names)
        named = [(self.preparation.name(at), gain) for at, gain in enumerate(gains)]
        drawn = [picture for one in measured for picture in one.drawn(self.classes)]
        self.preparation.save(self.job.model)
        self.job.finish(drawn + results.importances(self.job, named))
