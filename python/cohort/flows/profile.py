"""Describes a sample of each column, and warns of columns that would mislead a model."""

from dataclasses import dataclass
from typing import Any

import numpy

from ..files import shown
from ..reading.database import NUMBERS
from .settings import Keys
from .table import Table

ROWS, BARS = 10_000, 10
# Fewer rows prove nothing.
ROWS_MIN = 30
# A column that predicts the target so well by itself is suspect.
LEAK = 0.85
# A target with more different numbers is an amount.
CLASSES_MAX = 20


@dataclass
class Sample:
    # The different values, sorted, and how often each occurs.
    values: Any
    counts: Any
    # For each row the index of its value, or -1.
    codes: Any

    @classmethod
    def of(cls, cells: Any) -> "Sample":
        is_there, codes = ~numpy.ma.getmaskarray(cells), numpy.full(len(cells), -1)
        there = numpy.ma.getdata(cells)[is_there]
        if there.dtype == object:
            # Sorting all texts would be slow.
            index = {it: at for at, it in enumerate(sorted(set(there)))}
            values, codes[is_there] = numpy.array(list(index), object), [index[it] for it in there]
        else:
            values, codes[is_there] = numpy.unique(there, return_inverse=True)
        return cls(values, numpy.bincount(codes[is_there], minlength=len(values)), codes)


def written(value: Any, kind: str) -> str:
    if kind in ("date", "timestamp"):
        return str(numpy.datetime64(value, "D" if kind == "date" else "s")).replace("T", " ")
    return (
        f"{value:.6g}"
        if kind == "number"
        else str(value).lower()
        if kind == "boolean"
        else str(value)[:200]
    )


def bars(sample: Sample, kind: str) -> list[Keys]:
    values, counts = sample.values, sample.counts
    if kind == "text" or len(values) <= BARS:
        order = (
            numpy.argsort(-counts, kind="stable")[:BARS] if kind == "text" else range(len(values))
        )
        return [{"label": written(values[it], kind), "count": int(counts[it])} for it in order]
    numbers = (
        values.astype(float) if kind in NUMBERS else values.astype("datetime64[s]").astype(float)
    )
    edges = numbers[0] * numpy.linspace(1, 0, BARS + 1) + numbers[-1] * numpy.linspace(
        0, 1, BARS + 1
    )
    found = numpy.bincount(numpy.searchsorted(edges[1:-1], numbers, "right"), counts, BARS)
    labels = [
        f"{it:.4g}" if kind in NUMBERS else written(numpy.datetime64(int(it), "s"), kind)
        for it in edges
    ]
    return [
        {"label": f"{labels[at]} to {labels[at + 1]}", "count": int(it)}
        for at, it in enumerate(found)
    ]


def described(name: str, kind: str, sample: Sample) -> Keys:
    values, counts = sample.values, sample.counts
    found: Keys = {
        "name": name,
        "type": kind,
        "missing": int((sample.codes < 0).sum()),
        "distinct": len(values),
    }
    found |= dict.fromkeys(("min", "max", "mean", "deviation")) | {"bars": bars(sample, kind)}
    if len(values):
        found |= {"min": written(values[0], kind), "max": written(values[-1], kind)}
    if len(values) and kind in NUMBERS and max(-float(values[0]), float(values[-1])) < 1e150:
        mean = numpy.average(values.astype(float), weights=counts)
        variance = numpy.average((values - mean) ** 2, weights=counts)
        found |= {"mean": float(mean), "deviation": float(variance**0.5)}
    return found


def power(feature: Sample, has_order: bool, target: Sample, has_classes: bool) -> float:
    """How well a column predicts the target, from about 0 to 1.

    As Chatterjee's coefficient, it compares the targets of rows that are neighbours in the column.
    """
    rows = numpy.random.default_rng(0).permutation(numpy.flatnonzero(target.codes >= 0))
    rows = rows[
        numpy.argsort(
            feature.codes[rows].astype("int16" if len(feature.values) < 30_000 else int),
            kind="stable",
        )
    ]
    ranks = numpy.cumsum(target.counts)[target.codes[rows]]
    steps = numpy.abs(numpy.diff(ranks)).astype(float)
    shares = target.counts / target.counts.sum()
    if has_classes:
        steps, chance = numpy.minimum(steps, 1), 1 - (shares**2).sum()
    else:
        below = numpy.cumsum(shares)[:-1]
        chance = 2 * (below * (1 - below) * target.counts[1:]).sum()
    if not has_order:
        # Another text says nothing about this one.
        steps[numpy.diff(feature.codes[rows]) != 0] = chance
    return float(1 - steps.mean() / chance)


def warnings(table: Table, samples: dict[str, Sample]) -> list[Keys]:
    found, name_of_target = list[Keys](), table.target or ""
    target, has_classes = samples.get(name_of_target), False

    def warn(name: str, kind: str, text: str) -> None:
        found.append({"column": name, "kind": kind, "message": f"{shown(name)} {text}"})

    if target and len(target.values) > 1 and target.counts.sum() >= ROWS_MIN:
        has_classes = (
            table.columns[name_of_target].type == "text" or len(target.values) <= CLASSES_MAX
        )
        if has_classes and 20 * target.counts.min() < target.counts.max():
            rarest = written(
                target.values[target.counts.argmin()], table.columns[name_of_target].type
            )
            warn(
                name_of_target,
                "imbalance",
                f"is {shown(rarest)} in only {target.counts.min() / target.counts.sum():.1%} of the rows",
            )
    else:
        target = None
    for name, sample in samples.items():
        column, rows, there = table.columns[name], len(sample.codes), int(sample.counts.sum())
        is_feature = name != name_of_target
        if rows < ROWS_MIN:
            break
        if (
            target
            and is_feature
            and (score := power(sample, column.type != "text", target, has_classes)) >= LEAK
        ):
            warn(
                name,
                "leak",
                f"alone predicts the target ({score:.2f} of 1): drop it if it is known only afterwards",
            )
            found[-1]["score"] = score
        elif (
            target
            and is_feature
            and frozenset() < table.columns[name_of_target].origins <= column.origins
        ):
            warn(name, "leak", "is computed from the same columns as the target")
        elif 2 * there < rows or (there < rows and not is_feature):
            warn(name, "missing", f"is missing in {rows - there:,} of {rows:,} rows")
        elif (
            len(sample.values) == 1
            and there == rows
            and not name.startswith(tuple(f"{it}_" for it in column.origins))
        ):
            warn(name, "constant", "has only one value")
        elif (
            is_feature
            and len(sample.values) == there
            and (column.type == "text" or (column.type == "integer" and there >= 1000))
        ):
            warn(name, "identifier", "has another value in each row, like an id")
    return sorted(found, key=lambda it: it["kind"] != "leak")


def profile(table: Table) -> Keys:
    rows = table.sql
    if table.rows > ROWS:
        rows = f"(FROM {rows} WHERE hash(place) < {ROWS * 2**64 // table.rows})"
    columns = ", ".join(it.sql for it in table.columns.values())
    cells = table.db.connection.execute(f"SELECT {columns} FROM {rows}").fetchnumpy()
    samples = {name: Sample.of(cells[it.sql]) for name, it in table.columns.items()}
    return {
        "profile": [described(name, table.columns[name].type, it) for name, it in samples.items()],
        "warnings": warnings(table, samples),
    }
