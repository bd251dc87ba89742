"""Runs the search on prepared rows, and saves the ensemble."""

from __future__ import annotations

import math
import sys
import time
import zlib
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, TypeVar

import numpy

from ...files import InputError, format_count
from ..job import STOPPED_EXIT_CODE, Job
from ..peers import Peers
from . import checkpoint, measures, mixing, sampling
from .ensemble import MEMBERS_DIR, Ensemble, EnsembleMember
from .features import DenseEncoder
from .intervals import Predictions
from .lanes import WORKER_DIED_MESSAGE, Data, WorkerPool
from .loading import LabeledRows
from .prepared import PreparedData
from .refit import Refit
from .search import (
    DEFAULT_TRIALS,
    PILOT_LEARNING_RATE,
    Candidate,
    FitResult,
    Search,
    Task,
    assign_folds,
)

T = TypeVar("T")

CHECKPOINT_SECONDS = 120
# Row limits for permutation importance.
MAX_PERMUTED_ROWS = 8000
MAX_PERMUTED_ROWS_PER_COLUMN = 400
PERMUTATION_BATCH_CELLS = 2_000_000
# The share of the time limit for `other_splits.py`, if it has something to measure.
OTHER_SPLITS_TIME_FRACTION = 0.1


@dataclass
class TrainingResult:
    model: Ensemble
    # The indices of the validation rows within `train`. `validation` holds their out-of-fold predictions.
    held: Any
    validation: Any
    test: Any
    # Has the keys `validation`, `test`, `baseline`, `importances`, `trials` and `candidates`.
    report: dict[str, Any]


def weighted_median(values: numpy.ndarray, weights: numpy.ndarray | None) -> float:
    if weights is None or weights.min() == weights.max():
        return float(numpy.median(values))
    return float(numpy.quantile(values, 0.5, weights=weights, method="inverted_cdf"))


class Training:
    def __init__(self, job: Job, rows: PreparedData, start_time: float, may_sample: bool) -> None:
        """Sets up the search. `start_time` is the `time.monotonic` value from which the time limit counts."""
        self.job = job
        self.may_sample = may_sample
        self.rows = rows
        self.started = start_time
        self.metric = rows.target.metric
        labels = rows.train.labels
        has_classes = bool(rows.classes)
        self.model = model = Ensemble(
            DenseEncoder.fit(rows.train.features, rows.features.sizes), [], rows.classes
        )

        context = rows.train.context
        self.class_priors = None
        if has_classes:
            class_sizes = numpy.bincount(labels, rows.train.score_weights())
            self.class_priors = class_sizes / class_sizes.sum()
        if (class_weights := rows.train.weights(numpy.arange(len(rows.classes or ())))) is not None:
            model.prior_corrections = class_weights.tolist()
        if not has_classes:
            model.mean, model.deviation = float(labels.mean()), float(labels.std()) or 1.0
            labels = (labels - model.mean) / model.deviation

        folds = assign_folds(
            labels,
            has_classes,
            rows.method,
            rows.ranks,
            job.seed,
            context.get("copy"),
            context.get("group"),
        )
        if folds.max() < 0 or (folds == 0).all():
            kinds = " or ".join(it for it in ("time", "group") if it in context) or rows.method
            raise InputError(
                f"the training rows have only one {kinds}, expected several: split by another column"
            )

        classes = len(rows.classes or ())
        fold_count = int(folds.max()) + 1
        # One fold of a large table's sample has thousands of rows, but may have few groups or rare-class rows.
        if rows.shards and rows.method != "group" and not model.prior_corrections:
            fold_count = 1
        self.data = Data(
            rows.train.features,
            labels,
            classes,
            folds,
            rows.test.features,
            model.dense,
            job.seed,
            rows.shards,
            model.mean,
            model.deviation,
        )

        if "weight" in context:
            # With a mean of 1, the learners' penalties keep their strength.
            self.data.weight_scale = float(context["weight"].mean())
            self.data.weights = context["weight"] / self.data.weight_scale

        trials = job.settings["trials"]
        self.limit = job.settings["time"]
        self.search = Search(
            fold_count,
            fold_count,
            rows.method == "time" or bool(rows.shards),
            trials or DEFAULT_TRIALS,
            job.seed,
            lambda pieces: len(labels) * model.dense.width(pieces),
            bool(self.limit),
        )

        # A checkpoint is resumed only if the data and the settings match this fingerprint.
        self.identity = f"{zlib.crc32(rows.train.features.tobytes())} {zlib.crc32(labels.tobytes())} {zlib.crc32(rows.test.features.tobytes())} {checkpoint.describe_settings(job)}"
        if rows.shards:
            self.identity += f" {rows.shards.checksum}"
        for name in ("copy", "weight"):
            if name in context:
                self.identity = f"{zlib.crc32(context[name].tobytes())} {self.identity}"
        self.saved = time.monotonic()
        self.failure = ""
        # Number of fits whose worker process died.
        self.lost_fits = 0
        self.threads_per_search_fit = 1

    def seconds_left(self) -> float:
        """Returns the seconds left for fitting, after reserving time for the report and for saving the model."""
        elapsed = time.monotonic() - self.started
        fraction = 0.96 - OTHER_SPLITS_TIME_FRACTION * bool(self.rows.split_candidates)
        return fraction * self.limit - 1 - elapsed if self.limit else math.inf

    def held(self, folds: int) -> Any:
        return numpy.hstack([numpy.flatnonzero(self.data.folds == it) for it in range(folds)])

    def measure(self, labels: numpy.ndarray, outputs: numpy.ndarray) -> dict[str, float]:
        """Scores a candidate's outputs for the rows on which candidates are compared."""
        rows = self.held(self.search.compared)
        return self.score(self.rows.train, rows, self.model.finished(outputs))

    def score(
        self, split: LabeledRows, rows: numpy.ndarray | slice, predictions: numpy.ndarray
    ) -> dict[str, float]:
        """Scores the predictions for some rows of `split`."""
        return measures.measure(
            self.model,
            split.labels[rows],
            predictions,
            self.class_priors,
            split.score_weights(rows),
            self.rows.positive,
        )

    def answers(
        self, split: LabeledRows, rows: numpy.ndarray | slice, predictions: numpy.ndarray
    ) -> Predictions:
        """Pairs the predictions for some rows of `split` with what is known about these rows."""
        return Predictions(
            labels=split.labels[rows],
            values=predictions,
            guesses=self.model.guesses(predictions) if self.rows.classes else None,
            weights=split.all_weights()[rows],
            clusters=split.clusters()[rows],
            positive=self.rows.positive,
        )

    def choose(self, candidates: list[Candidate], folds: int) -> list[tuple[Candidate, float]]:
        rows = self.held(folds)
        weights = mixing.fit_ensemble_weights(
            [it.held(folds) for it in candidates],
            self.data.labels[rows],
            self.metric,
            self.data.weights_of(rows),
        )
        pairs = (it for it in zip(candidates, weights, strict=True) if it[1])
        return sorted(pairs, key=lambda it: -it[1])

    def record(self, task: Task, fit: FitResult | str) -> None:
        search = self.search
        metric = self.metric
        if isinstance(fit, str):
            self.failure, self.lost_fits = fit, self.lost_fits + (fit == WORKER_DIED_MESSAGE)
            self.job.log(f"trial {task.trial + 1} ({task.family}) failed: {fit}")
        if not (candidate := search.record(task, None if isinstance(fit, str) else fit)):
            return

        validation_rows = self.held(search.compared)
        outputs = candidate.held(search.compared)
        candidate.loss = mixing.loss_for_metric(
            metric,
            self.data.labels[validation_rows],
            outputs.shape[1],
            self.data.weights_of(validation_rows),
        )(outputs)
        candidate.metrics = self.measure(self.rows.train.labels[validation_rows], outputs)
        # Free the models of candidates that are no longer eligible for the ensemble.
        search.kept()

        scores = [it.metrics[metric] for it in search.ranked_candidates() if metric in it.metrics]
        line = f"trial {len(search.ranked_candidates())}: {candidate.name}"
        if metric in candidate.metrics:
            best = (min if metric in measures.MINIMIZED_METRICS else max)(scores)
            line += f" {metric} {candidate.metrics[metric]:.4g}, best {best:.4g}"
            self.job.report(len(scores), {f"validation:{metric}": best}, "")
        self.job.log(f"{line} ({candidate.seconds:.1f} s)")

    def run_tasks(
        self,
        pool: WorkerPool,
        next_task: Callable[[], Task | None],
        record: Callable[[Task, FitResult | str], None],
    ) -> None:
        """Feeds tasks to the workers until none remain, or until time is up and at least one model exists."""
        while True:
            while pool.idle and (task := next_task()):
                pool.submit_task(task)
            if not pool.busy or (self.seconds_left() < 0 and self.search.ranked_candidates()):
                return

            results = pool.finished(0.1)
            is_stopping = self.job.is_stopping()
            for task, fit in [] if is_stopping else results:
                record(task, fit)

            if is_stopping or time.monotonic() - self.saved > CHECKPOINT_SECONDS:
                self.saved = time.monotonic()
                checkpoint.save(
                    self.job.checkpoints,
                    self.search,
                    self.identity,
                    self.saved - self.started,
                    self.may_sample,
                )
            if is_stopping:
                self.job.log(
                    f"stopped after {format_count(len(self.search.ranked_candidates()), 'trial')}, checkpoint saved"
                )
                sys.exit(STOPPED_EXIT_CODE)

    def find(self, pool: WorkerPool) -> tuple[list[tuple[Candidate, float]], int]:
        """Returns the selected candidates with their weights, and the number of folds that all of them completed."""
        search = self.search
        self.threads_per_search_fit = pool.threads
        if elapsed := checkpoint.restore(self.job.checkpoints, search, self.identity):
            self.started -= elapsed
            self.job.log(
                f"continuing from the checkpoint after {format_count(len(search.ranked_candidates()), 'trial')}"
            )
        elif self.limit:
            # The pilot is a quick first fit that measures the training cost.
            pool.submit_task(search.pilot_task(max(1, self.seconds_left())))
            ((task, fit),) = pool.finished(1e6)
            if isinstance(fit, str):
                raise InputError(f"no model can be fitted: {fit}")
            search.plan(
                max(0.02, float(fit.seconds)),
                len(fit.held),
                max(1, self.seconds_left()),
                pool.count,
            )
            # If there is no time for a lower learning rate, reuse the pilot as the first trial's first fit.
            if search.rate >= PILOT_LEARNING_RATE and (
                first_task := search.next(max(1, self.seconds_left()), pool.count)
            ):
                search.candidates[0].settings = first_task.settings | task.settings
                self.record(first_task, fit)

        self.job.log(
            f"comparing models on {search.compared} of {format_count(search.folds, 'fold')}, {pool.count} at a time"
        )
        self.run_tasks(pool, lambda: search.next(self.seconds_left(), pool.count), self.record)
        if not (candidates := search.kept()):
            raise InputError(f"no model can be fitted: {self.failure}")

        members = self.choose(candidates, search.compared)
        if self.rows.shards:
            return members, search.compared

        search.complete(members)
        self.run_tasks(pool, lambda: search.next_final_task(self.seconds_left()), self.record)

        folds = search.compared
        while all(folds in it.fits for it, _ in members):
            folds += 1
        return self.choose(
            [it for it, _ in members], folds
        ) if folds > search.compared else members, folds

    def refit(self, pool: WorkerPool, members: list[tuple[Candidate, float]]) -> None:
        """Fits the members on as many of a large table's rows as the time allows."""
        shards = self.rows.shards
        assert shards, "only large tables are refitted"
        # Training does not scale linearly with threads.
        speedup = math.sqrt(pool.threads / self.threads_per_search_fit)
        refit = Refit(self.search, members, shards.count, speedup)
        refit.plan(self.seconds_left(), pool.count)

        def record(task: Task, fit: FitResult | str) -> None:
            outcome = refit.record(task, fit)
            name = self.search.candidates[task.trial].name
            self.job.log(
                f"refitting {name} on {shards.distinct_rows(task.shards):,} rows {outcome}"
            )

        self.run_tasks(pool, lambda: refit.next_task(self.seconds_left()), record)

        # If the search used only one fold, no model was fitted on that fold's rows.
        unused_rows = len(self.held(1)) if self.search.compared == 1 else 0
        self.job.log(refit.add_to_report(self.rows, len(self.data.labels) - unused_rows))

    def importances(self) -> list[tuple[str, float]]:
        """Returns permutation importances: how much shuffling each column changes the predictions, normalized to
        sum to 1.
        """
        features_by_column = self.rows.origins
        rng = numpy.random.default_rng(0)
        # Load only one model per ensemble member.
        predict = self.model.predictor(self.job.model, 1)
        features = self.rows.train.features
        count = max(
            20, min(MAX_PERMUTED_ROWS_PER_COLUMN, MAX_PERMUTED_ROWS // len(features_by_column))
        )
        original_rows, donor_rows = (
            features[rng.integers(len(features), size=count)] for _ in range(2)
        )

        start = time.monotonic()
        original_predictions = predict(original_rows)
        if self.limit:
            affordable_fraction = (
                (0.3 + 0.015 * self.limit) / (time.monotonic() - start) / len(features_by_column)
            )
            count = max(
                min(10, 1 + 2000 // len(features_by_column)),
                int(count * min(1, affordable_fraction)),
            )

        groups = list(features_by_column.values())
        parts = []
        groups_per_batch = max(1, PERMUTATION_BATCH_CELLS // original_rows[:count].size)
        for group_batch in (
            groups[index : index + groups_per_batch]
            for index in range(0, len(groups), groups_per_batch)
        ):
            permuted_rows = numpy.tile(original_rows[:count], (len(group_batch), 1, 1))
            for block, columns in zip(permuted_rows, group_batch, strict=True):
                block[:, columns] = donor_rows[:count, columns]
            parts.append(predict(permuted_rows.reshape(-1, original_rows.shape[1])))

        permuted_predictions = numpy.concatenate(parts).reshape(len(features_by_column), count, -1)
        mean_changes = abs(
            permuted_predictions - original_predictions[:count].reshape(count, -1)
        ).mean(axis=(1, 2))
        shares = (mean_changes / (mean_changes.sum() or 1)).round(4).tolist()
        return sorted(zip(features_by_column, shares, strict=True), key=lambda it: -it[1])

    def baseline(self) -> dict[str, Any]:
        labels = self.rows.test.labels
        has_classes = bool(self.rows.classes)
        train = self.rows.train
        constant = numpy.average(train.labels, weights=train.score_weights())
        if self.metric == "mae":
            constant = weighted_median(train.labels, train.score_weights())
        predictions = (
            numpy.tile(self.class_priors, (len(labels), 1))
            if has_classes
            else numpy.full(len(labels), constant)
        )
        name = (
            "the most frequent class"
            if has_classes
            else "the median"
            if self.metric == "mae"
            else "the mean"
        )

        empty_model = Ensemble(self.model.dense, [], self.model.classes)
        return {
            "name": name,
            "test": measures.measure(
                empty_model,
                labels,
                predictions,
                self.class_priors,
                self.rows.test.score_weights(),
                self.rows.positive,
            ),
        }

    def warn_if_search_incomplete(self) -> None:
        """Reports lost fits, or a time limit that allowed very few trials."""
        report = self.rows.report
        trials = len(self.search.ranked_candidates())
        if self.lost_fits:
            message = f"the search lost {format_count(self.lost_fits, 'fit')}, possibly from running out of memory: with more memory, the model may be better"
            self.job.log(f"warning: {message}")
            report["warnings"].append({"column": "", "kind": "trials", "message": message})
        elif self.limit and trials < min(3, self.search.trials):
            message = f"the time limit allowed only {format_count(trials, 'trial')}: with more time, the model may be much better"
            self.job.log(f"note: {message}")
            report["notes"].append(message)

    def run_on_pool(
        self, peers: Peers, cells_per_fit: int, lead: Callable[[WorkerPool], T]
    ) -> T | None:
        """Starts workers on all instances, and calls `lead` on rank 0. The other ranks wait, and return None."""
        pool = WorkerPool(self.data, peers, self.job.threads, cells_per_fit)
        try:
            if self.job.rank > 0:
                if peers.gather(None)[0] == STOPPED_EXIT_CODE:
                    sys.exit(STOPPED_EXIT_CODE)
                return None
            try:
                result = lead(pool)
            except SystemExit:
                peers.gather(STOPPED_EXIT_CODE)
                raise
            peers.gather(None)
            return result
        finally:
            pool.close()

    def run(self, peers: Peers) -> TrainingResult | None:
        """Trains and saves the ensemble. Returns None on all instances except rank 0."""
        job = self.job
        model = self.model
        rows = self.rows
        # Defer stop requests before forking, so that the workers inherit the signal handling. Otherwise a stop
        # would kill them, which would look like a failed trial.
        job.defer_stop()
        sample_cells = rows.train.features.size
        members, folds = self.run_on_pool(peers, sample_cells, self.find) or ([], 0)
        if rows.shards:
            # These fits are larger, so a new pool runs fewer of them at a time.
            refit_cells = sampling.MAX_SHARDS_IN_MEMORY * sample_cells
            self.run_on_pool(peers, refit_cells, lambda pool: self.refit(pool, members))
        if job.rank > 0:
            return None

        self.warn_if_search_incomplete()
        (job.model / MEMBERS_DIR).mkdir(exist_ok=True)
        for candidate, weight in members:
            model.members.append(
                EnsembleMember(candidate.name, candidate.family, weight, len(candidate.saved()))
            )
            for index, fit in enumerate(candidate.saved()):
                (job.model / MEMBERS_DIR / f"{candidate.name}.{index}").write_bytes(
                    fit.model.tobytes()
                )

        validation_rows = self.held(folds)
        validation_labels = rows.train.labels[validation_rows]
        validation = model.finished(
            sum(weight * it.held(folds).astype(float) for it, weight in members)
        )
        test = model.finished(sum(weight * it.tested() for it, weight in members))
        if rows.classes:
            model.factors = measures.tune_class_factors(
                self.metric,
                validation_labels,
                validation,
                self.class_priors,
                rows.train.score_weights(validation_rows),
                rows.positive,
            )

        model.save(job.model, rows.features)

        weights = {it.name: it.weight for it in model.members}
        ranked = self.search.ranked_candidates()
        sign = 1 if self.metric in measures.MINIMIZED_METRICS else -1
        report = {
            "validation": self.score(rows.train, validation_rows, validation),
            "test": self.score(rows.test, slice(None), test),
            "baseline": self.baseline(),
            "importances": self.importances(),
            "trials": len(ranked),
            "candidates": [
                {
                    "name": candidate.name,
                    "family": candidate.family,
                    "settings": candidate.settings,
                    "validation": candidate.metrics,
                }
                | {"weight": weights.get(candidate.name, 0), "seconds": round(candidate.seconds, 2)}
                for candidate in sorted(
                    ranked, key=lambda candidate: sign * candidate.metrics.get(self.metric, 0)
                )
            ],
        }
        return TrainingResult(model, validation_rows, validation, test, report)
