"""Confidence intervals and significance tests for scores, by a bootstrap over clusters of related rows.

Each metric is written as a function of sums over rows. A resample then only reweights the sums of each cluster, so a
thousand resamples cost about as much as one evaluation.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Any

import numpy
from scipy import special

from .measures import MINIMIZED_METRICS

RESAMPLE_COUNT = 2000
# More clusters are merged at random, which leaves the variance of a sum as it is.
MAX_BLOCKS = 1000
CONFIDENCE = 0.95
FRACTION_METRICS = ("auc", "accuracy", "balanced_accuracy", "f1", "precision", "recall")


@dataclass
class Predictions:
    """A model's answers for some rows, with the truth."""

    labels: Any
    # One value per row for regression, or one probability per row and class.
    values: Any
    # The predicted classes, or None for regression.
    guesses: Any
    weights: Any
    # Rows with the same number are copies, or belong to one group.
    clusters: Any
    # The index of the positive class of a binary problem.
    positive: int | None = None

    def select(self, rows: numpy.ndarray) -> Predictions:
        return replace(
            self,
            labels=self.labels[rows],
            values=self.values[rows],
            guesses=None if self.guesses is None else self.guesses[rows],
            weights=self.weights[rows],
            clusters=self.clusters[rows],
        )

    @property
    def cluster_count(self) -> int:
        return len(numpy.unique(self.clusters))


def ratio(numerator: Any, denominator: Any, default: float = numpy.nan) -> Any:
    result = numpy.full(numpy.shape(numerator), default)
    return numpy.divide(numerator, denominator, result, where=denominator > 0)


def share_below(scores: numpy.ndarray, weights: numpy.ndarray) -> Any:
    """Returns for each row the share of the weight that has a lower score. Ties count half."""
    _, ranks = numpy.unique(scores, return_inverse=True)
    totals = numpy.bincount(ranks, weights)
    return ((totals.cumsum() - totals / 2) / totals.sum())[ranks]


class Bootstrap:
    """Resamples the clusters of some rows. In all results, entry 0 belongs to the rows as they are."""

    def __init__(self, rows: Predictions) -> None:
        rng = numpy.random.default_rng(0)
        self.rows = rows
        _, self.clusters = numpy.unique(rows.clusters, return_inverse=True)
        cluster_count = int(self.clusters.max()) + 1
        self.block_count = min(cluster_count, MAX_BLOCKS)
        self.blocks = (rng.permutation(cluster_count) % self.block_count)[self.clusters]

        chances = numpy.full(self.block_count, 1 / self.block_count)
        self.draws = rng.multinomial(self.block_count, chances, 1 + RESAMPLE_COUNT).astype(float)
        self.draws[0] = 1

        # Clusters of unequal weight say as much as fewer equal ones (Kish's effective sample size).
        cluster_weights = numpy.bincount(self.clusters, rows.weights)
        self.effective_count = max(2.0, cluster_weights.sum() ** 2 / (cluster_weights**2).sum())

    def sums(self, values: Any) -> Any:
        return self.draws @ numpy.bincount(self.blocks, self.rows.weights * values)

    def class_sums(self, classes: numpy.ndarray, is_counted: Any, class_count: int) -> Any:
        cells = self.blocks * class_count + classes.clip(0)
        sums = numpy.bincount(cells, self.rows.weights * is_counted, self.block_count * class_count)
        return self.draws @ sums.reshape(self.block_count, class_count)

    def metrics(self, answers: Predictions) -> dict[str, Any]:
        """Returns each metric in each resample, or NaN where it is undefined."""
        if answers.guesses is None:
            return self.regression_metrics(answers)
        return self.classification_metrics(answers) | self.auc(answers)

    def regression_metrics(self, answers: Predictions) -> dict[str, Any]:
        total = self.sums(1)
        errors = answers.values - answers.labels
        mse = self.sums(errors**2) / total

        centered = answers.labels - answers.labels.mean()
        mean_square = self.sums(centered**2) / total
        variance = mean_square - (self.sums(centered) / total) ** 2
        # Rounding errors can give equal labels a variance.
        variance[variance < 1e-9 * mean_square] = 0

        mae = self.sums(abs(errors)) / total
        return {"mse": mse, "rmse": mse**0.5, "mae": mae, "r2": 1 - ratio(mse, variance)}

    def classification_metrics(self, answers: Predictions) -> dict[str, Any]:
        labels = answers.labels
        class_count = answers.values.shape[1]
        total = self.sums(1)
        hits = self.class_sums(labels, labels == answers.guesses, class_count)
        actual = self.class_sums(labels, labels >= 0, class_count)
        predicted = self.class_sums(answers.guesses, 1, class_count)

        def mean_over(values: numpy.ndarray, is_scored: numpy.ndarray) -> Any:
            return ratio((values * is_scored).sum(axis=1), is_scored.sum(axis=1))

        is_scored = actual + predicted > 0
        if answers.positive is not None:
            is_scored = numpy.tile(numpy.arange(2) == answers.positive, (len(total), 1))

        recall = ratio(hits, actual, 0.0)
        likelihoods = numpy.where(labels < 0, 0, answers.values[numpy.arange(len(labels)), labels])
        return {
            "accuracy": hits.sum(axis=1) / total,
            "balanced_accuracy": mean_over(recall, actual > 0),
            "f1": mean_over(ratio(2 * hits, actual + predicted, 0.0), is_scored),
            "precision": mean_over(ratio(hits, predicted, 0.0), is_scored),
            "recall": mean_over(recall, is_scored),
            "log_loss": self.sums(-numpy.log(likelihoods.clip(1e-15))) / total,
        }

    def ranked_classes(self) -> list[int]:
        """Returns the classes that have a ROC curve."""
        labels = self.rows.labels
        class_count = self.rows.values.shape[1]
        classes = range(class_count == 2, class_count)
        return [it for it in classes if 0 < (labels == it).sum() < len(labels)]

    def auc(self, answers: Predictions) -> dict[str, Any]:
        """Uses DeLong's decomposition of the AUC into one term per row."""
        total = self.sums(1)
        weighted_sum = numpy.zeros(len(total))
        weight_sum = numpy.zeros(len(total))

        for label in self.ranked_classes():
            is_class = answers.labels == label
            scores = answers.values[:, label]
            others_below = share_below(scores, answers.weights * ~is_class)
            class_above = 1 - share_below(scores, answers.weights * is_class)

            class_weight = self.sums(is_class)
            by_class = ratio(self.sums(others_below * is_class), class_weight, 0.0)
            by_others = ratio(self.sums(class_above * ~is_class), self.sums(~is_class))
            weighted_sum += class_weight * (by_class + by_others - by_class[0]).clip(0, 1)
            weight_sum += class_weight
        return {"auc": ratio(weighted_sum, weight_sum)} if weight_sum[0] else {}

    def critical_value(self, confidence: float) -> float:
        """Returns how many standard errors are significant. Few clusters need more (Student's t)."""
        count = self.effective_count
        return float(
            special.stdtrit(count - 1, (1 + confidence) / 2) * (count / (count - 1)) ** 0.5
        )

    def bounds(self, values: numpy.ndarray, confidence: float = CONFIDENCE) -> tuple[float, float]:
        """Returns the 95 % percentile interval, stretched for few clusters or a higher `confidence`."""
        low, high = numpy.nanquantile(values, [0.025, 0.975])
        stretch = self.critical_value(confidence) / special.ndtri(0.975)
        score = values[0]
        return score - stretch * max(0, score - low), score + stretch * max(0, high - score)

    def interval(self, metric: str, values: numpy.ndarray) -> list[float]:
        low, high = self.bounds(values)
        if metric in FRACTION_METRICS and high - low < 1e-9:
            # Resamples cannot show an error that the rows do not have. The rule of three bounds its rate.
            margin = 3 / self.decisive_count(metric)
            low, high = low - margin, high + margin

        minimum = -numpy.inf if metric == "r2" else 0
        maximum = numpy.inf if metric in MINIMIZED_METRICS else 1
        return [float(numpy.clip(it, minimum, maximum)) for it in (low, high)]

    def decisive_count(self, metric: str) -> float:
        """Returns the number of clusters on which a metric rests."""
        if metric == "accuracy":
            return self.effective_count
        labels = self.rows.labels
        return min(len(numpy.unique(self.clusters[labels == it])) for it in numpy.unique(labels))

    def chance_deviation_of_auc(self) -> float:
        """Returns the standard deviation of the AUC of random guesses.

        The bootstrap underestimates it if a rare class has only a few rows, and these happen to rank high.
        """
        weights = self.rows.weights
        shares = []
        variances = []
        for label in self.ranked_classes():
            is_class = self.rows.labels == label
            class_weight = weights[is_class].sum()
            terms = weights / numpy.where(is_class, class_weight, -weights[~is_class].sum())
            shares.append(class_weight)
            # A random rank is uniform, with a variance of 1/12.
            variances.append((numpy.bincount(self.clusters, terms) ** 2).sum() / 12)

        variance = numpy.square(shares) @ variances / sum(shares) ** 2
        # The probabilities of several classes add up to 1, so their AUCs are not independent.
        dependence = len(shares) / max(1, len(shares) - 1)
        return float(numpy.sqrt(variance * dependence))


def advantage(metric: str, first: Any, second: Any) -> Any:
    """Returns by how much the first score is better than the second."""
    return second - first if metric in MINIMIZED_METRICS else first - second


def score_intervals(rows: Predictions) -> dict[str, list[float]]:
    """Returns the 95 % confidence interval of each metric."""
    bootstrap = Bootstrap(rows)
    return {
        metric: bootstrap.interval(metric, values)
        for metric, values in bootstrap.metrics(rows).items()
        if not numpy.isnan(values[0])
    }
