"""What stands around the ensemble: from series to its features, and from its outputs to forecasts."""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import Any

import numpy

from .frequency import Frequency
from .lags import Lagged, Lags, either
from .series import Key, Series

FILE, HISTORY = "forecast.json", "history.npz"
# The quantiles of a step come from at least so many errors, if need be from those of nearby steps.
POOLED = 400


def softened(values: Any, bend: float) -> Any:
    """About the same up to `bend`, and logarithmic beyond it."""
    return bend * numpy.arcsinh(values / bend)


def margins_of(
    errors: Any, steps: Any, horizon: int, levels: Sequence[float], is_median: bool
) -> list[list[float]]:
    """For each step, how far its quantiles are from the forecast. `is_median`: that aims at the median."""
    counts = numpy.bincount(steps)
    seen = numpy.flatnonzero(counts)
    sizes = numpy.bincount(steps, abs(softened(errors, 1)))[seen] / counts[seen]
    # Errors grow like a power of the step. Without that, those of different steps can be pooled.
    power = 0.0
    if len(seen) > 1 and sizes.all():
        line = numpy.polyfit(numpy.log(seen), numpy.log(sizes), 1, w=counts[seen] ** 0.5)
        power = float(numpy.clip(line[0], 0, 1))
    order = steps.argsort(kind="stable")
    steps, errors, found = steps[order], (errors / steps**power)[order], []
    for step in range(1, horizon + 1):
        low, high = steps.searchsorted([step / 1.3, step * 1.3])
        more = max(0, POOLED - (high - low) + 1) // 2
        low, high = low - more - max(0, high + more - len(steps)), high + more + max(0, more - low)
        own = errors[max(0, low) : high]
        # The model is fitted again afterwards, so its bias can as well have the other sign.
        own = numpy.hstack([own, own - 2 * (numpy.median(own) if is_median else own.mean())])
        margins = numpy.quantile(own, [*levels, 0.5], method="weibull")
        found.append(((margins[:-1] - is_median * margins[-1]) * step**power).tolist())
    return found


@dataclass
class Forecaster:
    # The columns that the flow gives: those of the series, the time and the target.
    columns: list[str]
    # The type of the times: `date`, `timestamp`, or `integer` for years.
    kind: str
    frequency: Frequency
    lags: Lags
    levels: list[float]
    # Whether training has no negative value.
    is_positive: bool
    # The ensemble corrects a mix of the simple forecasts with these weights. It gives the softened
    # correction, which stays in the range that training has had.
    weights: list[float] = field(default_factory=list)
    bend: float = 1.0
    limits: list[float] = field(default_factory=list)
    # For each step and level, in units of the spread.
    margins: list[list[float]] = field(default_factory=list)

    @property
    def names(self) -> list[str]:
        return [f"p{100 * it:g}" for it in self.levels]

    def start(self, lagged: Lagged) -> Any:
        """The forecast without the ensemble, in units of the spread."""
        return (lagged.guesses * self.weights).sum(axis=1)

    def features(self, lagged: Lagged, codes: Any) -> Any:
        """`codes`: the category of each row's series. The first column is the softened `start`."""
        start = self.start(lagged)[:, None]
        past = softened(numpy.hstack([start, lagged.guesses - start, lagged.past]), 2)
        return numpy.column_stack([past, lagged.future, codes]).astype("float32")

    def correction(self, outputs: Any) -> Any:
        return self.bend * numpy.sinh(numpy.clip(outputs, *self.limits) / self.bend)

    def scores(self, lagged: Lagged, outputs: Any) -> Any:
        """A series that is too short keeps its level."""
        moved = either(lagged.spread, 0) * (self.start(lagged) + self.correction(outputs))
        return self.allowed(lagged.level + moved, lagged.has_negative)

    def quantiles(self, lagged: Lagged, scores: Any) -> Any:
        """A column for each level; NaN for a series that is too short."""
        margins = numpy.array(self.margins)[lagged.future[:, 0].astype(int) - 1]
        found = scores[:, None] + lagged.spread[:, None] * margins
        return self.allowed(found, lagged.has_negative[:, None])

    def allowed(self, values: Any, has_negative: Any) -> Any:
        return numpy.where(self.is_positive & ~has_negative & (values < 0), 0.0, values)

    def save(self, folder: Path, series: Sequence[Series]) -> None:
        """With the ends of the series, which complete a short request."""
        cuts = [max(0, len(it.values) - self.lags.lookback) for it in series]
        ends = [it.values[cut:] for it, cut in zip(series, cuts, strict=True)]
        known = [
            [it.key, it.anchor, it.anchored - cut, len(it.values) - cut]
            for it, cut in zip(series, cuts, strict=True)
        ]
        (folder / FILE).write_text(json.dumps(asdict(self) | {"series": known}))
        numpy.savez_compressed(folder / HISTORY, values=numpy.hstack(ends))

    @classmethod
    def read(cls, folder: Path) -> tuple[Forecaster, dict[Key, Series]]:
        keys, known, at = json.loads((folder / FILE).read_text()), {}, 0
        with numpy.load(folder / HISTORY) as arrays:
            values = arrays["values"]
        for key, anchor, anchored, size in keys.pop("series"):
            known[tuple(key)] = Series(tuple(key), values[at : (at := at + size)], anchor, anchored)
        keys |= {"frequency": Frequency(**keys["frequency"]), "lags": Lags(**keys["lags"])}
        return cls(**keys), known

    def completed(self, series: Series, known: Series) -> Series:
        """With the values of training that lie before its first one, as far as they are used."""
        room = self.lags.lookback - len(series.values)
        (step,), (is_off,) = self.frequency.steps(series.anchor, numpy.array([known.anchor]))
        places = numpy.arange(len(known.values)) - known.anchored + step + series.anchored + room
        is_used = (places >= 0) & (places < room) & ~numpy.isnan(known.values)
        if is_off or not is_used.any():
            return series
        values = numpy.hstack([numpy.full(room, numpy.nan), series.values])
        values[places[is_used]] = known.values[is_used]
        return replace(series, values=values, anchored=series.anchored + room)
