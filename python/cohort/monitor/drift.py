"""Statistical tests that distinguish real drift from sampling noise."""

import math
import zlib
from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
from scipy import stats

from .profile import ColumnProfile, Floats

# The probability that a monitor run raises a false alarm on unchanged data. It is divided among the run's tests.
SIGNIFICANCE_LEVEL = 0.01
# A fraction or metric that worsens by less than this is never a violation, however significant.
TOLERANCE = 0.01
REPLICATES = 500
# Above this size, the exact distribution of the Kolmogorov-Smirnov statistic is slow to compute and close to its
# asymptotic form.
MAX_EXACT_ROWS = 20_000
# The standard validity condition for the chi-squared test.
MIN_EXPECTED_COUNT = 5


@dataclass(frozen=True)
class Drift:
    distance: float
    p_value: float
    # The test statistic: Kolmogorov-Smirnov's D, or chi-squared.
    statistic: float


def measure_drift(baseline: ColumnProfile, current: ColumnProfile, method: str) -> Drift | None:
    """Compares two profiles, or returns None if either has no distribution."""
    if len(baseline.points) and len(current.points):
        return numeric_drift(baseline, current)
    if baseline.categories and current.categories:
        return categorical_drift(baseline, current, method)
    return None


def numeric_drift(baseline: ColumnProfile, current: ColumnProfile) -> Drift:
    """Runs the two-sample Kolmogorov-Smirnov test."""
    points = current.points.copy()
    # Treat a frequent value such as 0.1 as unchanged if it was only rounded to float32.
    is_frequent = baseline.weights >= 0.01 * baseline.weights.sum()
    for value in baseline.points[is_frequent & (baseline.points % 1 != 0)]:
        points[points == float(np.float32(value)) if abs(value) < 1e38 else []] = value

    _, point_indices = np.unique(np.concatenate([baseline.points, points]), return_inverse=True)
    baseline_size = baseline.weights.sum()
    current_size = current.weights.sum()
    cdf_steps = np.bincount(
        point_indices,
        np.concatenate([baseline.weights * current_size, -current.weights * baseline_size]),
    )
    distance = float(np.abs(np.cumsum(cdf_steps)).max() / (baseline_size * current_size))
    return ks_result(distance, baseline_size, current_size)


def drift_outside_bounds(
    bounds: Sequence[ColumnProfile], current: ColumnProfile, precision: float = 0.0
) -> Drift:
    """Runs a Kolmogorov-Smirnov test that accepts any distribution lying between those of `bounds`.

    Values count as equal if their relative difference is below `precision`.
    """

    def cdf(column: ColumnProfile, points: Floats) -> Floats:
        ranks = np.append(0, np.cumsum(column.weights)) / column.weights.sum()
        return np.asarray(ranks[np.searchsorted(column.points, points, "right")])

    points = np.concatenate([it.points for it in (*bounds, current)])
    tolerance = np.abs(points) * precision
    above = cdf(current, points) - np.max([cdf(it, points + tolerance) for it in bounds], 0)
    below = np.min([cdf(it, points) for it in bounds], 0) - cdf(current, points + tolerance)
    distance = max(float(above.max()), float(below.max()), 0.0)
    return ks_result(distance, bounds[0].weights.sum(), current.weights.sum())


def ks_result(distance: float, baseline_size: float, current_size: float) -> Drift:
    effective_size = max(round(baseline_size * current_size / (baseline_size + current_size)), 1)
    if effective_size <= MAX_EXACT_ROWS:
        p_value = stats.kstwo.sf(distance, effective_size)
    else:
        p_value = stats.kstwobign.sf(distance * math.sqrt(effective_size))
    return Drift(distance, float(p_value), distance)


def categorical_drift(baseline: ColumnProfile, current: ColumnProfile, method: str) -> Drift:
    """Runs the chi-squared test, or Fisher's exact test if the counts are too small."""
    has_all_categories = len(current.categories) == current.distinct
    values = list(
        baseline.categories | current.categories if has_all_categories else current.categories
    )
    # Sort by hash. The order determines which rare values are pooled, so it must not depend on which sample
    # contains a value.
    values.sort(key=lambda it: zlib.crc32(it.encode(errors="replace")))

    rows = [[profile.categories.get(it, 0) for it in values] for profile in (baseline, current)]
    counts = np.array(rows, float)
    totals = np.array([[sum(baseline.categories.values())], [current.present]], float)
    max_difference = float(np.abs(np.subtract(*(counts / totals))).max())
    table = pool_rare_categories(np.hstack([counts, totals - counts.sum(1, keepdims=True)]))
    if table.shape[1] < 2:
        return Drift(max_difference, 1.0, 0.0)

    test = stats.chi2_contingency(table, correction=False)
    is_small = test.expected_freq.min() < MIN_EXPECTED_COUNT * (1 - 1e-9)
    p_value = stats.fisher_exact(table.astype(np.int64)).pvalue if is_small else test.pvalue
    total_variation = float(np.abs(np.subtract(*(table / totals))).sum() / 2)
    distance = max_difference if method == "LInfinity" else total_variation
    return Drift(distance, float(p_value), float(test.statistic))


def pool_rare_categories(counts: Floats) -> Floats:
    """Merges rare categories until each has a large enough expected count, keeping at least two."""
    counts = counts[:, counts.sum(0) > 0]
    counts = counts[:, np.argsort(-counts.sum(0), kind="stable")]
    min_total = MIN_EXPECTED_COUNT * counts.sum() / counts.sum(1).min()

    groups = [np.zeros(2)]
    for column in counts.T:
        if groups[-1].sum() >= min_total:
            groups.append(np.zeros(2))
        groups[-1] += column

    if len(groups) > 2 and groups[-1].sum() < min_total:
        groups[-2:] = [groups[-2] + groups[-1]]
    if len(groups) == 1 and counts.shape[1] > 1:
        groups = [counts[:, 0], counts[:, 1:].sum(1)]
    return np.array(groups).T


def shortfall_p_value(passing_rows: int, rows: int, required: float, baseline_rows: int) -> float:
    """Returns the p-value of seeing this few passing rows, if the baseline had the required fraction."""
    if not baseline_rows:
        return float(stats.binom.cdf(passing_rows, rows, required))
    total_passing = passing_rows + round(required * baseline_rows)
    return float(stats.hypergeom.cdf(passing_rows, rows + baseline_rows, total_passing, rows))


def bootstrap_counts(counts: Floats, prior: Floats | float) -> Floats:
    """Stacks the counts, at index 0, with their Bayesian bootstrap replicates.

    The prior gives nonzero uncertainty to cells that happen to be empty.
    """
    draws = np.random.default_rng(0).gamma(counts + prior, size=(REPLICATES, *counts.shape))
    return np.concatenate([counts[None], draws])


@dataclass(frozen=True)
class Estimate:
    """A metric's value and its bootstrap replicates."""

    value: float
    replicates: Floats

    @staticmethod
    def of(values: Floats) -> "Estimate":
        """Builds an estimate from the observed value followed by its replicates."""
        return Estimate(float(values[0]), values[1:][np.isfinite(values[1:])])

    @property
    def error(self) -> float:
        return float(self.replicates.std()) if len(self.replicates) else math.nan

    def p_value(self, limit: float, sign: int, rows: int) -> float:
        """Returns the p-value for being beyond `limit`: above it if `sign` is 1, below it if -1."""
        gap = sign * (self.value - limit)
        if not gap > 0 or rows < 2 or not len(self.replicates):
            return 1.0

        tail = stats.t.sf(gap / self.error, rows - 1) if self.error else 0.0
        # In small samples the replicates are skewed, which makes the t distribution too optimistic.
        return float(max(tail, np.mean(sign * (self.replicates - limit) <= 0)))


def allowed_degradation(error: float, scale: float = 1.0) -> float:
    """Returns how much a metric may worsen, allowing for the baseline's own sampling error."""
    return (2.5 * error if math.isfinite(error) else 0.0) + TOLERANCE * scale
