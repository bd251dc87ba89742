"""Computes 95 % confidence intervals for a forecast's test scores.

The errors of one forecast are dependent: if it misses the level, all its steps are wrong together. The unit of
evidence is therefore a whole forecast (one series from one origin), and never a single step. With many series, the
test has enough such units. With few, the forecasts of the validation period show how much a unit's score varies.
They also show how far the series move together, which a single test period cannot.

Each score is a ratio of two sums over rows, so the delta method gives its standard error.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Any

import numpy
from scipy.special import stdtrit

from .prepared import ForecastSplit

# With fewer series that matter to a score, the differences between them say too little about its noise.
MIN_EFFECTIVE_SERIES = 8
# Even a short validation period has many overlapping forecasts. With fewer degrees of freedom, simulated intervals
# were twice as wide as necessary.
MIN_DEGREES_OF_FREEDOM = 3


@dataclass
class Ratio:
    """A score on one split: the sum of `numerators` divided by the sum of `denominators`."""

    split: ForecastSplit
    numerators: Any
    denominators: Any

    @property
    def value(self) -> float:
        total = self.denominators.sum()
        return float(self.numerators.sum() / total) if total else 0.0

    @property
    def influences(self) -> Any:
        """How far each row pulls the ratio. The ratio's error is the mean of these values."""
        residuals = self.numerators - self.value * self.denominators
        return residuals / (self.denominators.mean() or 1)


@dataclass
class Variance:
    """One source of noise in a ratio."""

    value: float
    degrees_of_freedom: float

    def scaled(self, factor: float) -> Variance:
        return Variance(self.value * factor**2, self.degrees_of_freedom)


def margin_of(variances: list[Variance]) -> float:
    """Returns half the width of a 95 % interval, for independent sources of noise."""
    total = sum(it.value for it in variances)
    if not total:
        return 0.0
    # The Welch-Satterthwaite equation.
    degrees = 1 / sum(
        (it.value / total) ** 2 / max(MIN_DEGREES_OF_FREEDOM, it.degrees_of_freedom)
        for it in variances
    )
    return math.sqrt(total) * float(stdtrit(degrees, 0.975))


def sums_by(groups: numpy.ndarray, values: numpy.ndarray) -> tuple[Any, Any]:
    """Returns the sum of the values and their number for each group that occurs."""
    _, indices, sizes = numpy.unique(groups, return_inverse=True, return_counts=True)
    return numpy.bincount(indices, values), sizes


def pair_products(groups: numpy.ndarray, values: numpy.ndarray) -> tuple[float, int]:
    """Returns the sum of the products of all ordered pairs within a group, and the number of these pairs."""
    sums, sizes = sums_by(groups, values)
    return float((sums**2).sum() - (values**2).sum()), int((sizes * (sizes - 1)).sum())


def effective_series_count(test: Ratio) -> float:
    """Returns how many series of equal size would carry as much evidence. One large series can outweigh the rest."""
    sizes, _ = sums_by(test.split.queries.which, abs(test.numerators))
    if not sizes.any():
        return float(len(sizes))
    shares = sizes / sizes.sum()
    return float(1 / (shares**2).sum())


def between_series(test: Ratio) -> Variance:
    """Estimates the noise from the differences between the series in the test, which has one origin per series."""
    totals, _ = sums_by(test.split.queries.which, test.influences / len(test.numerators))
    variance = (totals**2).sum() * len(totals) / max(1, len(totals) - 1)
    return Variance(float(variance), effective_series_count(test) - 1)


class Backtest:
    """The forecasts of the validation period, which show how a score varies over time."""

    def __init__(self, validation: Ratio, horizon: int) -> None:
        queries = validation.split.queries
        self.horizon = horizon
        self.forecasts = queries.which
        self.origin_times = validation.split.origin_times[queries.which]

        _, owners = numpy.unique(queries.owners[queries.which], return_inverse=True)
        influences = validation.influences
        sums, sizes = sums_by(owners, influences)
        self.deviations = influences - (sums / sizes)[owners]
        self.rows_by_series = numpy.split(owners.argsort(kind="stable"), sizes.cumsum()[:-1])

        origins = queries.origins[queries.which]
        ends = origins + queries.steps
        self.step_counts = [int(ends[it].max() - origins[it].min()) for it in self.rows_by_series]

    def centering_correction(self, step_count: float) -> float:
        """A series' own mean absorbs part of the variance of its forecasts, and more so in a short period."""
        return 1 / (1 - min(0.5, self.horizon / step_count))

    def within_series(self) -> list[Variance]:
        variances = []
        for rows, step_count in zip(self.rows_by_series, self.step_counts, strict=True):
            # Weigh each series by its share of the rows, as the score does.
            deviations = self.deviations[rows] * len(rows) / len(self.deviations)
            row_variance = float((deviations**2).mean())
            if not row_variance:
                continue

            products, pair_count = pair_products(self.forecasts[rows], deviations)
            correlation = products / pair_count / row_variance if pair_count else 1.0
            # This many steps of a forecast are worth one independent value.
            dependent_steps = 1 + (self.horizon - 1) * correlation
            dependent_steps = max(1.0, dependent_steps * self.centering_correction(step_count))
            variance = row_variance * dependent_steps / self.horizon
            variances.append(Variance(variance, step_count / dependent_steps))
        return variances

    def shared_by_series(self) -> Variance:
        """Estimates the noise that hits all series at once, and therefore does not average out."""
        same_time, same_time_count = pair_products(self.origin_times, self.deviations)
        same_forecast, same_forecast_count = pair_products(self.forecasts, self.deviations)
        if same_time_count == same_forecast_count:
            return Variance(0.0, 1.0)

        covariance = (same_time - same_forecast) / (same_time_count - same_forecast_count)
        step_count = max(self.step_counts)
        variance = max(0.0, covariance) * self.centering_correction(step_count)
        return Variance(variance, step_count / self.horizon)


def own_noise(test: Ratio, backtest: Backtest, scale: float = 1.0) -> list[Variance]:
    """Estimates the noise that each series has by itself. `scale` converts the validation's noise to the test's."""
    if effective_series_count(test) < MIN_EFFECTIVE_SERIES and (within := backtest.within_series()):
        return [it.scaled(scale) for it in within]
    return [between_series(test)]


def score_noise(test: Ratio, validation: Ratio, horizon: int, scale: float = 1.0) -> list[Variance]:
    backtest = Backtest(validation, horizon)
    return [*own_noise(test, backtest, scale), backtest.shared_by_series().scaled(scale)]


def comparison_margin(test: Ratio, validation: Ratio, horizon: int) -> float:
    """Returns the margin of a comparison of two forecasts.

    It leaves out the shared noise: a model that loses on most series in the latest period must not pass as a tie.
    """
    return margin_of(own_noise(test, Backtest(validation, horizon)))


def error_interval(test: Ratio, validation: Ratio, horizon: int) -> list[float]:
    """Returns the interval of a mean error. It is symmetric on a logarithmic scale, because errors are skewed."""
    if not test.value:
        # A test without any error says nothing about the size of the errors.
        return [0.0, margin_of(Backtest(validation, horizon).within_series())]

    scale = test.value / validation.value if validation.value else 0.0
    noise = [it.scaled(1 / test.value) for it in score_noise(test, validation, horizon, scale)]
    # Convert the relative variance to the variance of the logarithm, as for a log-normal distribution.
    variance = sum(it.value for it in noise)
    to_logarithm = math.sqrt(math.log1p(variance) / variance) if variance else 0.0
    factor = math.exp(margin_of(noise) * to_logarithm)
    return [test.value / factor, test.value * factor]


def fraction_interval(test: Ratio, validation: Ratio, horizon: int) -> list[float]:
    # The margin is at least that of the "rule of three", even if all rows agree.
    margin = max(margin_of(score_noise(test, validation, horizon)), 3 / len(test.numerators))
    return [max(0.0, test.value - margin), min(1.0, test.value + margin)]
