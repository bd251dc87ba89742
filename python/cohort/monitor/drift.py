"""Tells a real difference from the noise of sampling."""

import math
import zlib
from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
from scipy import stats

from .profile import Floats, Profile

# The chance that a window without any change has a violation. It is divided among the tests.
SIGNIFICANCE_LEVEL = 0.01
# A share or a metric that is worse by less than this is no violation, however sure it is.
TOLERANCE = 0.01
REPLICATES = 500
# Beyond this, the exact distribution of D is slow to compute, and its limit is close.
MOST_EXACT_ROWS = 20_000
# The usual condition of the chi-squared test.
LEAST_EXPECTED = 5


@dataclass(frozen=True)
class Drift:
    distance: float
    p_value: float
    # Of the test: Kolmogorov-Smirnov's D, or chi-squared.
    statistic: float


def between(baseline: Profile, current: Profile, method: str) -> Drift | None:
    """None if either has no distribution."""
    if len(baseline.points) and len(current.points):
        return of_numbers(baseline, current)
    if baseline.categories and current.categories:
        return of_categories(baseline, current, method)
    return None


def of_numbers(baseline: Profile, current: Profile) -> Drift:
    """The two-sample Kolmogorov-Smirnov test."""
    points = current.points.copy()
    # A frequent value such as 0.1 is still that value after a trip through float32.
    is_frequent = baseline.weights >= 0.01 * baseline.weights.sum()
    for value in baseline.points[is_frequent & (baseline.points % 1 != 0)]:
        points[points == float(np.float32(value)) if abs(value) < 1e38 else []] = value
    _, places = np.unique(np.concatenate([baseline.points, points]), return_inverse=True)
    m, n = baseline.weights.sum(), current.weights.sum()
    steps = np.bincount(places, np.concatenate([baseline.weights * n, -current.weights * m]))
    distance = float(np.abs(np.cumsum(steps)).max() / (m * n))
    return smirnov(distance, m, n)


def outside(bounds: Sequence[Profile], current: Profile, precision: float = 0.0) -> Drift:
    """The same test, if every distribution between those of `bounds` is as good as the baseline's.

    Numbers are equal if they differ by less than `precision` times their size.
    """

    def shares(column: Profile, at: Floats) -> Floats:
        ranks = np.append(0, np.cumsum(column.weights)) / column.weights.sum()
        return np.asarray(ranks[np.searchsorted(column.points, at, "right")])

    at = np.concatenate([it.points for it in (*bounds, current)])
    blur = np.abs(at) * precision
    above = shares(current, at) - np.max([shares(it, at + blur) for it in bounds], 0)
    below = np.min([shares(it, at) for it in bounds], 0) - shares(current, at + blur)
    distance = max(float(above.max()), float(below.max()), 0.0)
    return smirnov(distance, bounds[0].weights.sum(), current.weights.sum())


def smirnov(distance: float, m: float, n: float) -> Drift:
    size = max(round(m * n / (m + n)), 1)
    if size <= MOST_EXACT_ROWS:
        p_value = stats.kstwo.sf(distance, size)
    else:
        p_value = stats.kstwobign.sf(distance * math.sqrt(size))
    return Drift(distance, float(p_value), distance)


def of_categories(baseline: Profile, current: Profile, method: str) -> Drift:
    """The chi-squared test, or Fisher's if the counts are too small for it."""
    is_whole = len(current.categories) == current.distinct
    values = list(baseline.categories | current.categories if is_whole else current.categories)
    # The order decides which values are pooled, so it must not depend on which side has them.
    values.sort(key=lambda it: zlib.crc32(it.encode(errors="replace")))
    rows = [[side.categories.get(it, 0) for it in values] for side in (baseline, current)]
    counts = np.array(rows, float)
    totals = np.array([[sum(baseline.categories.values())], [current.present]], float)
    largest = float(np.abs(np.subtract(*(counts / totals))).max())
    table = pooled(np.hstack([counts, totals - counts.sum(1, keepdims=True)]))
    if table.shape[1] < 2:
        return Drift(largest, 1.0, 0.0)
    test = stats.chi2_contingency(table, correction=False)
    is_small = test.expected_freq.min() < LEAST_EXPECTED * (1 - 1e-9)
    p_value = stats.fisher_exact(table.astype(np.int64)).pvalue if is_small else test.pvalue
    variation = float(np.abs(np.subtract(*(table / totals))).sum() / 2)
    distance = largest if method == "LInfinity" else variation
    return Drift(distance, float(p_value), float(test.statistic))


def pooled(counts: Floats) -> Floats:
    """Joins rare columns until each expects enough values, but keeps at least two."""
    counts = counts[:, counts.sum(0) > 0]
    counts = counts[:, np.argsort(-counts.sum(0), kind="stable")]
    least = LEAST_EXPECTED * counts.sum() / counts.sum(1).min()
    groups = [np.zeros(2)]
    for column in counts.T:
        if groups[-1].sum() >= least:
            groups.append(np.zeros(2))
        groups[-1] += column
    if len(groups) > 2 and groups[-1].sum() < least:
        groups[-2:] = [groups[-2] + groups[-1]]
    if len(groups) == 1 and counts.shape[1] > 1:
        groups = [counts[:, 0], counts[:, 1:].sum(1)]
    return np.array(groups).T


def shortfall(good: int, rows: int, required: float, baseline_rows: int) -> float:
    """The p-value of so few good rows, if the baseline had the required share of them."""
    if not baseline_rows:
        return float(stats.binom.cdf(good, rows, required))
    all_good = good + round(required * baseline_rows)
    return float(stats.hypergeom.cdf(good, rows + baseline_rows, all_good, rows))


def resampled(counts: Floats, prior: Floats | float) -> Floats:
    """The counts, and below them replicates by the Bayesian bootstrap.

    The prior gives a cell that happens to be empty its uncertainty.
    """
    draws = np.random.default_rng(0).gamma(counts + prior, size=(REPLICATES, *counts.shape))
    return np.concatenate([counts[None], draws])


@dataclass(frozen=True)
class Estimate:
    """A metric, and the values that it could have in other samples of the same size."""

    value: float
    replicates: Floats

    @staticmethod
    def of(values: Floats) -> "Estimate":
        """From a metric of the result of `resampled`."""
        return Estimate(float(values[0]), values[1:][np.isfinite(values[1:])])

    @property
    def error(self) -> float:
        return float(self.replicates.std()) if len(self.replicates) else math.nan

    def p_value(self, limit: float, sign: int, rows: int) -> float:
        """The chance that it is beyond the limit only by accident. Sign 1 means above it."""
        gap = sign * (self.value - limit)
        if not gap > 0 or rows < 2 or not len(self.replicates):
            return 1.0
        tail = stats.t.sf(gap / self.error, rows - 1) if self.error else 0.0
        # In small samples the replicates are skewed, and the tail is too hopeful.
        return float(max(tail, np.mean(sign * (self.replicates - limit) <= 0)))


def allowance(error: float, scale: float = 1.0) -> float:
    """How much worse than in the baseline a metric may be. The baseline is only a sample, too."""
    return (2.5 * error if math.isfinite(error) else 0.0) + TOLERANCE * scale
