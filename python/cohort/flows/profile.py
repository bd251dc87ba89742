"""Profiles a sample of each column, and warns about columns that would mislead a model."""

from dataclasses import dataclass
from typing import Any

import numpy

from ..files import format_value
from ..reading.database import NUMERIC_TYPES
from .settings import Settings
from .table import FlowTable

SAMPLE_ROWS = 10_000
HISTOGRAM_BARS = 10
# Warnings based on fewer rows would be unreliable.
MIN_ROWS = 30
# A column that predicts the target this well on its own is probably leaking it.
LEAK_THRESHOLD = 0.85
# A numeric target with more distinct values is treated as continuous.
MAX_CLASSES = 20


@dataclass
class ColumnSample:
    # The sorted distinct values, and the count of each.
    values: Any
    counts: Any
    # Each row's index into `values`, or -1 if the value is missing.
    codes: Any

    @classmethod
    def of(cls, cells: Any) -> "ColumnSample":
        is_present = ~numpy.ma.getmaskarray(cells)
        codes = numpy.full(len(cells), -1)
        present_values = numpy.ma.getdata(cells)[is_present]
        if present_values.dtype == object:
            # Deduplicate first, since sorting all the strings would be slow.
            index = {it: position for position, it in enumerate(sorted(set(present_values)))}
            values = numpy.array(list(index), object)
            codes[is_present] = [index[it] for it in present_values]
        else:
            values, codes[is_present] = numpy.unique(present_values, return_inverse=True)
        return cls(values, numpy.bincount(codes[is_present], minlength=len(values)), codes)


def format_cell(value: Any, kind: str) -> str:
    if kind in ("date", "timestamp"):
        return str(numpy.datetime64(value, "D" if kind == "date" else "s")).replace("T", " ")
    return (
        f"{value:.6g}"
        if kind == "number"
        else str(value).lower()
        if kind == "boolean"
        else str(value)[:200]
    )


def histogram(sample: ColumnSample, kind: str) -> list[Settings]:
    values = sample.values
    counts = sample.counts
    if kind == "text" or len(values) <= HISTOGRAM_BARS:
        order = (
            numpy.argsort(-counts, kind="stable")[:HISTOGRAM_BARS]
            if kind == "text"
            else range(len(values))
        )
        return [{"label": format_cell(values[it], kind), "count": int(counts[it])} for it in order]

    numbers = (
        values.astype(float)
        if kind in NUMERIC_TYPES
        else values.astype("datetime64[s]").astype(float)
    )
    edges = numbers[0] * numpy.linspace(1, 0, HISTOGRAM_BARS + 1) + numbers[-1] * numpy.linspace(
        0, 1, HISTOGRAM_BARS + 1
    )
    bin_counts = numpy.bincount(
        numpy.searchsorted(edges[1:-1], numbers, "right"), counts, HISTOGRAM_BARS
    )

    labels = [
        f"{edge:.4g}"
        if kind in NUMERIC_TYPES
        else format_cell(numpy.datetime64(int(edge), "s"), kind)
        for edge in edges
    ]
    return [
        {"label": f"{labels[position]} to {labels[position + 1]}", "count": int(count)}
        for position, count in enumerate(bin_counts)
    ]


def describe_column(name: str, kind: str, sample: ColumnSample) -> Settings:
    values = sample.values
    counts = sample.counts
    summary: Settings = {
        "name": name,
        "type": kind,
        "missing": int((sample.codes < 0).sum()),
        "distinct": len(values),
    }
    summary |= dict.fromkeys(("min", "max", "mean", "deviation")) | {
        "bars": histogram(sample, kind)
    }

    if len(values):
        summary |= {"min": format_cell(values[0], kind), "max": format_cell(values[-1], kind)}
    # Skip huge values, whose squares could overflow.
    if len(values) and kind in NUMERIC_TYPES and max(-float(values[0]), float(values[-1])) < 1e150:
        mean = numpy.average(values.astype(float), weights=counts)
        variance = numpy.average((values - mean) ** 2, weights=counts)
        summary |= {"mean": float(mean), "deviation": float(variance**0.5)}
    return summary


def predictive_power(
    feature: ColumnSample, has_order: bool, target: ColumnSample, has_classes: bool
) -> float:
    """Scores how well a column predicts the target, from about 0 to 1.

    Like Chatterjee's coefficient, this compares the targets of rows that are adjacent when sorted by the column.
    """
    rows = numpy.random.default_rng(0).permutation(numpy.flatnonzero(target.codes >= 0))
    rows = rows[
        numpy.argsort(
            feature.codes[rows].astype("int16" if len(feature.values) < 30_000 else int),
            kind="stable",
        )
    ]

    ranks = numpy.cumsum(target.counts)[target.codes[rows]]
    rank_gaps = numpy.abs(numpy.diff(ranks)).astype(float)
    frequencies = target.counts / target.counts.sum()
    if has_classes:
        rank_gaps = numpy.minimum(rank_gaps, 1)
        expected_gap = 1 - (frequencies**2).sum()
    else:
        cumulative = numpy.cumsum(frequencies)[:-1]
        expected_gap = 2 * (cumulative * (1 - cumulative) * target.counts[1:]).sum()

    if not has_order:
        # Adjacent but different strings are unrelated, so score those pairs at chance level.
        rank_gaps[numpy.diff(feature.codes[rows]) != 0] = expected_gap
    return float(1 - rank_gaps.mean() / expected_gap)


def find_warnings(table: FlowTable, samples: dict[str, ColumnSample]) -> list[Settings]:
    results = list[Settings]()
    target_name = table.target or ""
    target = samples.get(target_name)
    has_classes = False

    def warn(name: str, kind: str, text: str) -> None:
        results.append({"column": name, "kind": kind, "message": f"{format_value(name)} {text}"})

    if target and len(target.values) > 1 and target.counts.sum() >= MIN_ROWS:
        has_classes = table.columns[target_name].type == "text" or len(target.values) <= MAX_CLASSES
        if has_classes and 20 * target.counts.min() < target.counts.max():
            rarest_class = format_cell(
                target.values[target.counts.argmin()], table.columns[target_name].type
            )
            warn(
                target_name,
                "imbalance",
                f"is {format_value(rarest_class)} in only {target.counts.min() / target.counts.sum():.1%} of the rows",
            )
    else:
        target = None

    for name, sample in samples.items():
        column = table.columns[name]
        row_count = len(sample.codes)
        present_count = int(sample.counts.sum())
        is_feature = name != target_name
        if row_count < MIN_ROWS:
            break

        if (
            target
            and is_feature
            and (score := predictive_power(sample, column.type != "text", target, has_classes))
            >= LEAK_THRESHOLD
        ):
            warn(
                name,
                "leak",
                f"alone predicts the target ({score:.2f} of 1): drop it if it is not known at prediction time",
            )
            results[-1]["score"] = score
        elif (
            target
            and is_feature
            and frozenset() < table.columns[target_name].origins <= column.origins
        ):
            warn(name, "leak", "is computed from the same columns as the target")
        elif 2 * present_count < row_count or (present_count < row_count and not is_feature):
            warn(
                name,
                "missing",
                f"is missing in {row_count - present_count:,} of {row_count:,} rows",
            )
        elif (
            len(sample.values) == 1
            and present_count == row_count
            and not name.startswith(tuple(f"{it}_" for it in column.origins))
        ):
            warn(name, "constant", "has only one value")
        elif (
            is_feature
            and len(sample.values) == present_count
            and (column.type == "text" or (column.type == "integer" and present_count >= 1000))
        ):
            warn(name, "identifier", "has another value in each row, like an id")

    return sorted(results, key=lambda it: it["kind"] != "leak")


def profile_table(table: FlowTable) -> Settings:
    rows = table.sql
    if table.rows > SAMPLE_ROWS:
        # Sample by the 64-bit hash of `place`, the row index.
        rows = f"(FROM {rows} WHERE hash(place) < {SAMPLE_ROWS * 2**64 // table.rows})"

    columns = ", ".join(it.sql for it in table.columns.values())
    sample = table.db.gather(f"SELECT {columns} FROM {rows}")
    cells = table.db.connection.execute(f"FROM {sample}").fetchnumpy()
    samples = {name: ColumnSample.of(cells[it.sql]) for name, it in table.columns.items()}
    return {
        "profile": [
            describe_column(name, table.columns[name].type, it) for name, it in samples.items()
        ],
        "warnings": find_warnings(table, samples),
    }
