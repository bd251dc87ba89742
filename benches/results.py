"""Reports the measurements of the benchmark scripts. For example:

    results.ratio("reads at the leader", ours, theirs, "reads/s", peer="Feast", target=10)
    results.figure("loading 1,000,000 rows", seconds, "s", at_most=9.8)
    results.check("every acknowledged write is read back", not lost)
    results.finish()

A peer is the system that Cohort is compared with. Each call prints a line. Under `benches/all`, it also becomes a
row of `docs/benchmarks.md`, with the name as its first cell.
"""

import json
import math
import os
import statistics
import sys
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field
from typing import NoReturn

# This environment variable names a file that receives each row as a JSON line, followed by `END` if the script
# reaches `finish`.
VARIABLE = "COHORT_BENCH_RESULTS"
END = "null"

_missed: list[str] = []


def format_number(value: float) -> str:
    """Formats a value with three significant digits, keeping all digits before the decimal point."""
    value = float(value)
    if value and abs(value) < 1e-3:
        return f"{value:.1e}"
    rounded = abs(float(f"{value:.3g}"))
    digits = max(0, 2 - math.floor(math.log10(rounded))) if value else 0
    return f"{value:,.{digits}f}"


def format_spread(values: Sequence[float]) -> str:
    """Formats the median, plus the range if the values differ. Integers get no decimals."""
    are_counts = all(isinstance(value, int) for value in values)
    low, median, high = (
        f"{value:,.0f}" if are_counts else format_number(value)
        for value in (min(values), statistics.median(values), max(values))
    )
    return median if low == high else f"{median} ({low}–{high})"


@dataclass
class Row:
    """A benchmark result with one value per round. A row with a peer is a comparison."""

    name: str
    unit: str
    ours: list[float]
    peer: str = ""
    theirs: list[float] = field(default_factory=list)
    at_least: float | None = None
    at_most: float | None = None
    note: str = ""
    # The quality score of each tool, Cohort first.
    scores: dict[str, float] = field(default_factory=dict)

    @property
    def values(self) -> list[float]:
        """Returns the values that the target applies to: per-round ratios for a comparison, otherwise our
        measurements.
        """
        if not self.peer:
            return self.ours
        pairs = zip(self.ours, self.theirs, strict=True)
        return [
            our_value / peer_value if self.unit.endswith("/s") else peer_value / our_value
            for our_value, peer_value in pairs
        ]

    @property
    def median(self) -> float:
        return statistics.median(self.values)

    @property
    def met(self) -> bool:
        return (self.at_least is None or self.median >= self.at_least) and (
            self.at_most is None or self.median <= self.at_most
        )

    @property
    def target(self) -> str:
        bounds = (("≥", self.at_least), ("≤", self.at_most))
        text = ", ".join(f"{sign} {bound:,.10g}" for sign, bound in bounds if bound is not None)
        return text if self.met else f"{text}, missed"

    def __str__(self) -> str:
        text = f"{self.name}: {format_spread(self.ours)} {self.unit}".rstrip()
        if self.scores:
            cells = (f"{tool} {score:.4g}" for tool, score in self.scores.items())
            text = f"{self.name}, {self.unit}: {', '.join(cells)}"
        if self.peer:
            text += (
                f"; {self.peer}: {format_spread(self.theirs)}; ratio {format_spread(self.values)}"
            )
        if self.target:
            text += f"; target {self.target}"
        return f"{text}; {self.note}" if self.note else text


def ratio(
    name: str,
    ours: Sequence[float],
    theirs: Sequence[float],
    unit: str,
    *,
    peer: str,
    target: float | None = None,
    note: str = "",
) -> Row:
    """Reports a comparison from alternating rounds. The median ratio must reach `target`.

    A unit that ends with `/s` is a rate and any other is a cost, so a ratio above 1 always favours `ours`.
    """
    return _report(Row(name, unit, list(ours), peer, list(theirs), at_least=target, note=note))


def figure(
    name: str,
    values: Sequence[float] | float,
    unit: str = "",
    *,
    at_least: float | None = None,
    at_most: float | None = None,
    note: str = "",
) -> Row:
    """Reports one value, or one for each round. The bounds apply to the median."""
    ours = list(values) if isinstance(values, Sequence) else [values]
    return _report(Row(name, unit, ours, at_least=at_least, at_most=at_most, note=note))


def scores(name: str, metric: str, scores_by_tool: Mapping[str, float]) -> Row:
    """Reports each tool's quality score, Cohort first."""
    return _report(Row(name, metric, [*scores_by_tool.values()][:1], scores=dict(scores_by_tool)))


def check(claim: str, holds: bool) -> None:
    """Reports a correctness check.

    Unlike a missed target, a failed check keeps the script's rows out of `docs/benchmarks.md`.
    """
    print(f"{claim}: {'yes' if holds else 'NO'}", flush=True)
    if not holds:
        _missed.append(claim)
        _store(json.dumps(claim))


def finish() -> NoReturn:
    """Exits the script, with status 1 if a target was missed or a check failed."""
    _store(END)
    sys.exit("missed: " + "; ".join(_missed) if _missed else 0)


def _report(row: Row) -> Row:
    if not row.ours or not all(map(math.isfinite, [*row.ours, *row.theirs, *row.scores.values()])):
        raise ValueError(f"`{row.name}` needs finite values, but has {row.ours} and {row.theirs}")

    print(row, flush=True)
    if not row.met:
        _missed.append(row.name)
    _store(json.dumps(asdict(row), default=float))
    return row


def _store(line: str) -> None:
    if path := os.environ.get(VARIABLE):
        with open(path, "a") as file:
            print(line, file=file)
