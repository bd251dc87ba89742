"""What XGBoost does beyond SageMaker's image: names, texts, defaults and results."""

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
from ...files import Refusal
from ...serving import boosters
from ...table import INPUTS_FILE
from .. import results, tables
from ..job import Job
from ..preparation import FILE, Preparation, written

LIBSVM = re.compile(r"(\s*#.*\n)*\s*[-+.\deE:]+([ \t]+(\d+|qid):\S+)+\s*(#|$)", re.MULTILINE)
AMOUNTS = ("rmse", "rmsle", "mse", "mae", "mape", "mphe", "r2")


def written_of(job: Job) -> dict[str, str]:
    """The hyperparameters, with what a job file says elsewhere."""
    if job.is_requested:
        return job.written
    found = {"num_round": str(job.settings["num_round"])}
    if job.seed and "random_state" not in job.written:
        found["seed"] = str(job.seed % (2**31 - 1))
    if "n_jobs" not in job.written:
        found["nthread"] = str(job.threads)
    return found | job.written


def format_of(job: Job, content_type: str, files: Sequence[Path]) -> str:
    kind = content_type.split(";")[0].strip().lower().rsplit("/")[-1].removeprefix("x-")
    if kind or job.is_requested:
        return kind or "libsvm"
    with files[0].open("rb") as file:
        start = file.read(1 << 20).decode("utf-8-sig", "replace")
    return "libsvm" if LIBSVM.match(start) else "csv"


def former_preparation(job: Job) -> Preparation | None:
    """That of the model from which training continues. Its categories must keep their numbers."""
    for path in job.channels["model"].files() if "model" in job.channels else []:
        if path.name == FILE:
            return Preparation.load(path.parent)
        if path.name == "model.tar.gz":
            with tarfile.open(path) as archive:
                names = {FILE, INPUTS_FILE}.intersection(archive.getnames())
                files = {name: archive.extractfile(name) for name in names}
                return Preparation.read({name: it.read() for name, it in files.items() if it}.get)
    return None


def of_numbers(width: int, classes: list[str] | None) -> Preparation:
    return Preparation([], width + 1, 0, list(range(1, width + 1)), [None] * width, classes)


class Data:
    """Reads tables, and completes `given` by what they contain."""

    def __init__(self, job: Job, given: dict[str, str], gather: tables.Gather) -> None:
        self.job, self.given, self.gather = job, given, gather
        if job.gpus and given.get("tree_method") != "gpu_hist" and given.get("device") != "cuda":
            job.say("training on the processor; set tree_method to gpu_hist to use a GPU")
        objective, target = given.get("objective"), tables.AS_WRITTEN
        if objective and not objective.startswith(("binary:", "multi:")):
            target = tables.NUMBERS
        elif not objective and not job.is_requested:
            is_regression = set(boosting.metrics_of(given)) & set(AMOUNTS)
            target = tables.AS_WRITTEN if is_regression else tables.AUTO
        self.reader = tables.Reader(given, target, gather, job)
        self.reader.has_weights = given.get("csv_weights") == "1"
        self.reader.preparation = former_preparation(job)
        self.is_libsvm = self.has_names = False

    def table(self, channel: str, files: Sequence[Path], kind: str) -> dict[str, Any]:
        """Arguments of DMatrix."""
        # On SageMaker, the names in such a file mean nothing.
        self.reader.uses_names = kind != "parquet" or not self.reader.is_positional
        rows = self.reader.read(channel, files, self.job.channels[channel].folder)
        self.has_names |= self.reader.uses_names and channel == "train"
        weights = {} if rows.weights is None else {"weight": rows.weights}
        return {"data": rows.features, "label": rows.labels} | weights

    def labels(self, channel: str, labels: Any, width: int) -> Any:
        """Those of libsvm, as the library needs them."""
        reader, self.is_libsvm = self.reader, True
        with tables.about(channel):
            # Indices can begin with 0 or with 1.
            if (most := reader.options["feature_dim"]).isdecimal() and width - 1 > int(most):
                raise Refusal(f"feature_dim is {most}, but the data have the index {width - 1}")
            if not reader.preparation:
                for name in tables.OPTIONS:
                    if reader.options[name] and name != "feature_dim":
                        raise Refusal(f"{name} is for tables, but the data are libsvm: remove it")
                texts = self.gather(list(map(written, numpy.unique(labels)[:100].tolist())))
                classes = tables.classes_of(set().union(*texts), reader.target)
                reader.preparation = of_numbers(width, classes)
            if not reader.preparation.classes:
                return labels
            cells = pandas.Series(labels)
            return tables.labels_of(cells, lambda row: f"row {row + 1}", reader.preparation)

    def settle(self, width: int) -> None:
        """Chooses the objective, and writes what serves the model beside it."""
        found, given, job = self.reader.preparation, self.given, self.job
        assert found, "the channel train was read"
        if len(found.features) < width:
            found = of_numbers(width, found.classes)
        self.preparation, count = found, len(found.classes or [])
        if count and "objective" not in given:
            many = {"objective": "multi:softprob", "num_class": str(count)}
            given |= many if count > 2 else {"objective": "binary:logistic"}
            job.say(f"the objective is {given['objective']}; set `objective` for another")
        elif count and count != int(given.get("num_class", 2)):
            expected = given.get("num_class", 2)
            raise SystemExit(f"the labels have {count} classes, but the objective {expected}")
        if found.categorical():
            if given.get("booster") == "gblinear" or given.get("tree_method") == "exact":
                title = found.title(found.features[found.categorical()[0]])
                raise SystemExit(f"{title} has categories, which gblinear and exact cannot use")
            if given.get("tree_method", "auto") == "auto":
                given["tree_method"] = "hist"
        # Programs for SageMaker expect nothing but models in the archive of such a job.
        is_positional = found.features == list(range(1 + self.reader.has_weights, found.width))
        is_positional = (is_positional and not found.names) or not (
            self.has_names or self.is_libsvm
        )
        is_plain = is_positional and not (found.categorical() or count)
        self.is_described = not (job.is_requested and is_plain)
        if self.is_described and job.rank == 0:
            found.save(job.model)
            job.finish([])

    def types(self) -> dict[str, Any]:
        """More arguments of DMatrix."""
        kinds = ["q" if texts is None else "c" for texts in self.preparation.categories]
        return {"feature_types": kinds, "enable_categorical": True} if "c" in kinds else {}

    def predict(self, models: Sequence[Any], features: Any) -> Any:
        """Amounts, or the probabilities of the classes. Several models answer as an endpoint does."""
        objective, found = self.given.get("objective", ""), []
        has_classes = objective.startswith(("binary:", "multi:"))
        rows = xgboost.DMatrix(features, **self.types())
        for model in models:
            scores = model.predict(rows, output_margin=has_classes).astype(float)
            if has_classes:
                scores = scores if scores.ndim == 2 else numpy.column_stack([0 * scores, scores])
                scores = special.softmax(scores, axis=1)
            if len(models) > 1 and objective in boosters.VOTING:
                scores = numpy.eye(scores.shape[1])[scores.argmax(axis=1)]
            found.append(scores)
        return numpy.mean(found, axis=0)

    def measure(self, channel: str, rows: Mapping[str, Any], predictions: Any) -> results.Measured:
        """Joins the rows of all instances."""
        parts = self.gather((rows["label"], predictions, rows.get("weight")))
        labels, predictions = (numpy.concatenate([it[at] for it in parts]) for at in (0, 1))
        weights = [numpy.ones(len(own)) if it is None else it for own, _, it in parts]
        # The objectives for two classes also learn probabilities.
        if predictions.ndim == 2 and (labels % 1).any():
            predictions = predictions[:, -1]
        return results.Measured(channel, labels, predictions, numpy.concatenate(weights))

    def finish(
        self,
        step: int,
        metrics: Mapping[str, float],
        models: Sequence[Any],
        measured: Sequence[results.Measured],
    ) -> None:
        """`metrics`: those by the library, as its log names them."""
        job, given = self.job, self.given
        if job.rank != 0:
            return
        known = {name.replace("-", ":", 1): value for name, value in metrics.items()}
        # The scores of these objectives are no estimates of the label.
        is_estimate = not given.get("objective", "").startswith(("rank:", "survival:"))
        # Programs for SageMaker expect the final metrics that they have asked for.
        results.report(job, step, known, measured if is_estimate else [], {}, not job.is_requested)
        gains = numpy.zeros(len(self.preparation.features))
        kind = "weight" if given.get("booster") == "gblinear" else "total_gain"
        for model in models:
            places = {name: at for at, name in enumerate(model.feature_names or ())}
            for name, gain in model.get_score(importance_type=kind).items():
                gains[places[name] if places else int(name[1:])] += numpy.abs(gain).sum()
        name = "index {}".format if self.is_libsvm else self.preparation.name
        used = [(name(at), gain) for at, gain in enumerate(gains) if gain or not self.is_libsvm]
        importances = results.importances(job, used)
        if self.is_described:
            classes = self.preparation.classes or list(
                map(str, range(int(given.get("num_class", 2))))
            )
            job.finish([it for one in measured for it in one.drawn(classes)] + importances)
