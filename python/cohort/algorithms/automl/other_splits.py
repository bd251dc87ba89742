"""Estimates the score that a split by group or by time would give.

A second search would double the training time. Instead, one quick model is cross-validated on the training rows twice:
split as the job is, and split by the candidate column too.
"""

from __future__ import annotations

import math
import time
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any

import numpy

from . import families
from .clusters import merge_clusters
from .ensemble import Batch, load_predictor
from .intervals import Bootstrap, Predictions, advantage
from .measures import MINIMIZED_METRICS, THRESHOLD_SENSITIVE_METRICS
from .search import LATE_FRACTION
from .structure import SplitCandidate
from .training import OTHER_SPLITS_TIME_FRACTION, Training

FOLD_COUNT = 4
# One in this many parts of a fold's training rows decides when to stop.
STOPPING_PARTS = 5
MAX_ROWS = 20_000
MAX_CELLS = 1_000_000
MIN_ROWS = 20
MAX_ROUNDS = 150
# Small leaves let the model memorize entities, as some candidates of the search do.
QUICK_MODEL = {
    "learning_rate": 0.1,
    "num_leaves": 31,
    "min_data_in_leaf": 5,
    "feature_fraction": 0.7,
    "lambda_l2": 1.0,
}
# A score is clearly worse if it is significantly worse, and by this much: absolute for scores up to 1, relative for errors.
MIN_SCORE_LOSS = 0.02
MIN_ERROR_GROWTH = 0.1


@dataclass
class OtherSplit:
    candidate: SplitCandidate
    metric: str
    # The quick model's answers for the rows that the other split holds out.
    answers: Predictions
    is_clearly_worse: bool
    # Whether the estimate uses all training rows that the search has.
    is_complete: bool


def assign_parts(clusters: numpy.ndarray, labels: numpy.ndarray, seed: int) -> Any:
    """Deals whole clusters into parts, in the order of their mean label, so that the parts are alike."""
    _, clusters = numpy.unique(clusters, return_inverse=True)
    mean_labels = numpy.bincount(clusters, labels) / numpy.bincount(clusters)
    order = numpy.random.default_rng(seed).permutation(len(mean_labels))
    order = order[mean_labels[order].argsort(kind="stable")]

    parts = numpy.empty(len(order), int)
    parts[order] = numpy.arange(len(order)) % (FOLD_COUNT * STOPPING_PARTS)
    return parts[clusters]


def is_late(times: numpy.ndarray) -> Any:
    """Marks the latest rows. Rows without a time are early."""
    earlier_times = times[times < numpy.nanmax(times, initial=-numpy.inf)]
    if not len(earlier_times):
        return numpy.full(len(times), False)
    return times > min(numpy.nanquantile(times, 1 - LATE_FRACTION), earlier_times.max())


def is_clearly_worse(metric: str, other: Predictions, usual: Predictions) -> bool:
    bootstrap = Bootstrap(other)
    other_scores = bootstrap.metrics(other).get(metric)
    if other_scores is None or numpy.isnan(other_scores[0]):
        return False

    usual_scores = bootstrap.metrics(usual)[metric]
    losses = advantage(metric, usual_scores, other_scores)
    min_loss = MIN_ERROR_GROWTH * usual_scores[0] if metric in MINIMIZED_METRICS else MIN_SCORE_LOSS
    return bool(losses[0] >= min_loss and bootstrap.bounds(losses)[0] > 0)


class SplitProbe:
    def __init__(self, training: Training) -> None:
        self.training = training
        self.train = training.rows.train
        self.seed = training.job.seed % 2**31
        # The quick model has no tuned decision threshold.
        is_tuned = training.metric in THRESHOLD_SENSITIVE_METRICS
        self.metric = "auc" if is_tuned else training.metric

        fit_count = 2 * FOLD_COUNT * max(1, len(training.rows.split_candidates))
        self.seconds_per_fit = OTHER_SPLITS_TIME_FRACTION * training.limit / fit_count or math.inf

    def sample(self, clusters: numpy.ndarray) -> Any:
        """Returns the indices of the rows to use, keeping clusters whole if they are small enough."""
        width = self.train.features.shape[1] * max(1, self.training.data.classes - 1)
        max_rows = int(numpy.clip(MAX_CELLS // width, MAX_ROWS // 10, MAX_ROWS))
        rng = numpy.random.default_rng(self.seed)
        _, clusters, sizes = numpy.unique(clusters, return_inverse=True, return_counts=True)

        has_small_clusters = sizes.max() <= max_rows / 100
        order = (
            rng.random(len(sizes))[clusters] if has_small_clusters else rng.random(len(clusters))
        )
        return numpy.sort(order.argsort(kind="stable")[:max_rows])

    def cross_validate(
        self, rows: numpy.ndarray, clusters: numpy.ndarray, late: Any, hidden: Sequence[int] = ()
    ) -> Any:
        """Returns out-of-fold outputs, or NaN where there is none.

        No model trains on the `late` rows, or sees the `hidden` features.
        """
        data = self.training.data
        features = data.features[rows]
        features[:, list(hidden)] = 0
        labels = data.labels[rows]
        weights = data.weights_of(rows)
        parts = assign_parts(clusters, labels, self.seed)
        outputs = numpy.full((len(rows), data.classes if data.classes > 2 else 1), numpy.nan)

        for index in range(FOLD_COUNT):
            is_tested = parts % FOLD_COUNT == index
            is_available = ~is_tested & ~late
            is_stopping = is_available & (parts % STOPPING_PARTS == index)
            is_fitted = is_available & ~is_stopping
            if not (is_tested.any() and is_stopping.any() and is_fitted.sum() >= MIN_ROWS / 2):
                continue

            fold = families.Fold(
                train=Batch(features[is_fitted], data.dense),
                labels=labels[is_fitted],
                held=Batch(features[is_stopping], data.dense),
                held_labels=labels[is_stopping],
                classes=data.classes,
                seed=self.seed,
                rounds=MAX_ROUNDS,
                deadline=time.monotonic() + self.seconds_per_fit,
                weights=None if weights is None else weights[is_fitted],
                held_weights=None if weights is None else weights[is_stopping],
            )
            content, _ = families.fit("lightgbm", fold, QUICK_MODEL)
            predict = load_predictor("lightgbm", content, data.classes > 0)
            outputs[is_tested] = predict(Batch(features[is_tested], data.dense))
        return outputs

    def measure(self, candidate: SplitCandidate) -> OtherSplit | None:
        """Returns None if the column cannot split the rows."""
        usual_clusters = self.train.clusters()
        values = self.train.context[candidate.field]
        is_group = candidate.kind == "group"
        other_clusters = merge_clusters(values, usual_clusters) if is_group else usual_clusters

        rows = self.sample(other_clusters)
        has_time_split = self.training.rows.method == "time"
        usual_late = numpy.full(len(rows), False)
        if has_time_split:
            usual_late = is_late(self.train.context["time"][rows])
        other_late = usual_late if is_group else is_late(values[rows])

        usual = self.cross_validate(rows, usual_clusters[rows], usual_late)
        # A split by group also removes its column from the features.
        hidden = self.training.rows.origins.get(candidate.name, []) if is_group else []
        other = self.cross_validate(rows, other_clusters[rows], other_late, hidden)
        is_scored = ~numpy.isnan(usual[:, 0] + other[:, 0])
        if has_time_split or not is_group:
            is_scored &= other_late
        if is_scored.sum() < MIN_ROWS:
            return None

        def to_answers(outputs: numpy.ndarray) -> Predictions:
            scored_rows = rows[is_scored]
            predictions = self.training.model.finished(outputs[is_scored])
            answers = self.training.answers(self.train, scored_rows, predictions)
            return replace(answers, clusters=other_clusters[scored_rows])

        answers = to_answers(other)
        is_worse = is_clearly_worse(self.metric, answers, to_answers(usual))
        is_complete = len(rows) == len(values) and not has_time_split
        return OtherSplit(candidate, self.metric, answers, is_worse, is_complete)
