"""Reads a test table that the user supplies, and finds what it shares with the training rows."""

from __future__ import annotations

import csv
import itertools
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy

from ... import table as reader
from ...files import InputError, format_count, format_value
from ...flows.settings import Settings
from ...flows.table import FlowTable
from ...reading import Column
from ...reading.database import NUMERIC_TYPES, SQL_TYPES
from ...reading.sources import files_of
from ...serving import tables
from ...serving.formats import RequestError
from ..flow.serve import Served
from . import sampling
from .copies import are_rows_distinctive
from .loading import LabeledRows, count_strata, encode_labels, strata_of
from .sampling import StratifiedSampler
from .split_columns import SplitColumns
from .structure import group_sql

if TYPE_CHECKING:
    from .prepared import PreparedData

# Number of rows passed through the saved flow at a time.
FLOW_BATCH_ROWS = 20_000
# If fewer test rows belong to an entity of the training rows, the test already measures new entities.
MIN_SHARED_FRACTION = 0.1


def read_test_table(
    data: PreparedData,
    split_columns: SplitColumns,
    path: Path,
    folder: Path,
    may_sample: Callable[[], bool],
    read_options: dict[str, Any],
) -> LabeledRows:
    """Reads a separate test table through the same code path as inference requests."""
    table = split_columns.table
    flow = Served()
    name = data.target.name
    connection = flow.load(folder)
    if flow.inputs["label"] is None or table.columns[name].sql != table.source.columns[name].sql:
        raise InputError(
            "the flow computes the target, so it cannot read a test table: split its source"
        )

    needed = {*flow.inputs["needed"], flow.inputs["label"]}
    weight_name = split_columns.weight and source_name(table, split_columns.weight)
    if weight_name:
        needed.add(list(table.source.columns).index(weight_name))
    elif split_columns.weight:
        raise InputError(
            "the flow computes the weight, so it cannot read a test table: split its source"
        )
    input_layout: Settings = flow.inputs | {"needed": sorted(needed)}

    group_columns = {it.field: it.column for it in split_columns.candidates if it.kind == "group"}
    if split_columns.group:
        group_columns["group"] = split_columns.group

    normalized_csv = table.db.new_file("csv")
    parse_label = float if table.columns[name].type in NUMERIC_TYPES else str

    def weight_of(row: list[str]) -> float:
        return parse_weight(weight_name, row[cells.names.index(weight_name)]) if weight_name else 1

    def labeled_batches() -> Iterator[tuple[list[list[str]], Any]]:
        """Yields the rows that have a target and a weight above 0, with their labels."""
        label_index = cells.names.index(
            input_layout["layout"]["columns"][input_layout["label"]]["name"]
        )
        batch_rows = min(FLOW_BATCH_ROWS, sampling.CHUNK_CELLS // len(cells.names))
        csv.field_size_limit(sys.maxsize)
        with normalized_csv.open(newline="", encoding="utf-8") as file:
            rows = (row for row in csv.reader(file) if row[label_index] and weight_of(row))
            while batch := list(itertools.islice(rows, batch_rows)):
                values = [parse_label(row[label_index]) for row in batch]
                yield batch, encode_labels(values, data.classes)

    try:
        root = path if path.is_dir() else path.parent
        integer_types = {column: it for column, it in flow.types.items() if it == "integer"}
        cells = reader.read(
            files_of(path),
            normalized_csv,
            root=root,
            like=input_layout,
            types=integer_types,
            **read_options,
        )
        positions = [cells.names.index(it["name"]) for it in tables.needed_columns(flow.inputs)]
        all_labels = (labels for _, labels in labeled_batches())
        sampler = plan_test_sample(data, all_labels, table.seed)
        if sampler and not may_sample():
            sampler = None

        matrices = []
        label_batches = []
        weights = list[float]()
        # The test table may lack these columns.
        group_positions = {
            field: cells.names.index(group_name)
            for field, column in group_columns.items()
            if (group_name := source_name(table, column)) in cells.names
        }
        group_cells = {field: list[str]() for field in group_positions}
        for batch, labels in labeled_batches():
            is_used = numpy.full(len(batch), True)
            if sampler:
                is_used = sampler.assign_parts(strata_of(labels, data.classes)) == 0

            used_rows = list(itertools.compress(batch, is_used))
            weights += map(weight_of, used_rows)
            for field, position in group_positions.items():
                group_cells[field] += (row[position] for row in used_rows)
            if inputs := [[row[it] or None for it in positions] for row in used_rows]:
                matrices.append(data.features.encode_rows(flow.prepared(inputs, connection)))
                label_batches.append(labels[is_used])
        if not matrices:
            raise InputError(f"no row has a value of {format_value(name)}")
    except (InputError, RequestError) as error:
        raise InputError(f"the test table: {error.args[-1]}") from None
    finally:
        connection.close()

    context = {it: hash_groups(table, group_columns[it], group_cells[it]) for it in group_cells}
    if weight_name:
        context["weight"] = numpy.array(weights)
    test = LabeledRows(numpy.vstack(matrices), numpy.hstack(label_batches), sampler, context)

    data.report["notes"] += [f"the test table: {it}" for it in cells.notes]
    if missing := cells.rows - test.total_rows:
        cause = "is missing the target" + " or has a weight of 0" * bool(weight_name)
        data.report["notes"].append(
            f"the test table {cause} in {format_count(missing, 'row')}: these rows are dropped"
        )
    return test


def plan_test_sample(
    data: PreparedData, label_batches: Iterator[Any], seed: int
) -> StratifiedSampler | None:
    """Returns a sampler for a separate test table, or None if neither it nor the training table is large."""
    sizes = numpy.zeros(count_strata(data.classes), int)
    for labels in label_batches:
        sizes += numpy.bincount(strata_of(labels, data.classes), minlength=len(sizes))

    shard_rows = sampling.max_shard_rows(len(data.features.sizes), len(data.classes or ()))
    if not (data.shards or sampling.is_large(int(sizes.sum()), shard_rows)):
        return None
    return StratifiedSampler(sizes.tolist(), sampling.max_test_sample_rows(shard_rows), seed)


def source_name(table: FlowTable, column: Column) -> str | None:
    """Returns the name of a column in the source, or None if the flow computes it."""
    return next((name for name, it in table.source.columns.items() if it.sql == column.sql), None)


def parse_weight(name: str, cell: str) -> float:
    try:
        weight = float(cell)
    except ValueError:
        weight = numpy.nan
    if not 0 <= weight < numpy.inf:
        found = format_value(cell) if cell else "an empty cell"
        raise InputError(f"the weight {format_value(name)} has {found}, expected a number from 0")
    return weight


def hash_groups(table: FlowTable, column: Column, cells: list[str]) -> Any:
    """Returns the numbers that stand for these values in the context of the training rows."""
    value = f"coalesce(TRY_CAST(cell AS {SQL_TYPES[column.type]})::VARCHAR, cell)"
    query = f"SELECT cell, ({group_sql(value)})::DOUBLE FROM unnest(?::VARCHAR[]) t(cell)"
    hashes = dict(table.db.connection.execute(query, [list(set(cells))]).fetchall())
    # Rows without a value are not related to each other.
    return numpy.array([hashes[it] if it else -1.0 - row for row, it in enumerate(cells)])


def hash_rows(rows: LabeledRows) -> Any:
    digest = rows.labels.astype(float).view("uint64")
    for cells in rows.features.T:
        digest = (digest ^ digest >> 32) * 0x9E3779B97F4A7C15 + cells.view("uint32")
    return digest


def find_shared_rows(data: PreparedData) -> None:
    """Marks the test rows that are copies of training rows, and warns of them."""
    is_text = [it is not None for it in data.features.categories]
    is_distinctive = are_rows_distinctive(data.train.features, is_text)
    train_hashes, counts = numpy.unique(hash_rows(data.train), return_counts=True)
    test_hashes = hash_rows(data.test)

    is_copy = numpy.isin(test_hashes, train_hashes)
    is_repeated = counts > 1
    for rows in data.shards.rows_outside_sample() if data.shards else ():
        other_hashes = hash_rows(LabeledRows(rows["features"], rows["label"]))
        is_copy |= numpy.isin(test_hashes, other_hashes)
        is_repeated |= numpy.isin(train_hashes, other_hashes)

    # Where rows are equal by chance, the test may repeat the training rows as often as these repeat each other.
    chance = counts[is_repeated].sum() / counts.sum()
    exceeds_chance = is_copy.sum() >= 5 and is_copy.mean() > 0.2 + chance
    has_only_copies = is_distinctive and (chance == 0 or "copy" in data.train.context)
    if has_only_copies:
        data.test.context["copy"] = test_hashes

    if exceeds_chance or (has_only_copies and is_copy.any()):
        data.test_copies = is_copy
        share = f"{is_copy.mean():.0%}" if is_copy.mean() >= 0.01 else f"{is_copy.sum():,}"
        message = (
            f"{share} of the test rows are also in the training set, so test scores are optimistic"
        )
        data.report["warnings"].append({"column": "", "kind": "duplicates", "message": message})


def find_shared_groups(data: PreparedData) -> None:
    """Keeps only the split candidates whose entities are in both tables, and warns of shared groups."""

    def shared_fraction(field: str) -> float:
        if field not in data.test.context:
            return 0.0
        return float(numpy.isin(data.test.context[field], data.train.context[field]).mean())

    data.split_candidates = [
        it for it in data.split_candidates if shared_fraction(it.field) >= MIN_SHARED_FRACTION
    ]
    if (share := shared_fraction("group")) >= 0.01:
        message = (
            f"{share:.0%} of the test rows belong to groups that are also in the training set, "
            "so test scores are optimistic for new groups"
        )
        data.report["warnings"].append({"column": "", "kind": "group", "message": message})
