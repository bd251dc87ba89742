"""Runs a flow (a list of data preparation steps), generated or user-supplied, and loads its output as arrays."""

import copy
import csv
import itertools
import json
import sys
import tempfile
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

import numpy

from ... import table as reader
from ...files import InputError, format_count, format_list, format_value
from ...flows import model
from ...flows.engine import (
    StepError,
    StepRunner,
    attribute_errors,
    read_source,
    run_with_legacy_fallback,
    source_settings,
    start,
)
from ...flows.profile import profile_table
from ...flows.settings import Settings
from ...flows.table import FlowTable
from ...reading import Column, Database, Frame, zones
from ...reading.database import NUMERIC_TYPES
from ...reading.sources import files_of
from ...serving import tables
from ...serving.formats import RequestError
from ..flow.serve import Served
from . import sampling
from . import target as targets
from .draft import FlowDrafter, format_flow
from .features import MAX_CATEGORIES, FeatureEncoder
from .loading import (
    LabeledRows,
    TableLoader,
    check_target_range,
    count_strata,
    encode_labels,
    strata_of,
)
from .sampling import Shards, StratifiedSampler
from .target import Target

MEMORY_MIB = 1024
# Number of rows passed through the saved flow at a time.
FLOW_BATCH_ROWS = 20_000


@dataclass
class PreparedData:
    target: Target
    # The flow as TOML.
    file: str
    # The part of the report that needs no model.
    report: Settings
    features: FeatureEncoder
    classes: list[Any] | None
    train: LabeledRows
    test: LabeledRows
    # The split method and, for `time` and `group`, each training row's time rank or group index.
    method: str = "random"
    ranks: Any = None
    # Maps each source column to the indices of the features derived from it.
    origins: dict[str, list[int]] = field(default_factory=dict)
    # The training rows of a large table. `train` is then the first shard.
    shards: Shards | None = None


def prepare(
    prepare_fn: Callable[..., PreparedData],
    settings: Mapping[str, Any],
    seed: int,
    paths: Mapping[str, Path],
    folder: Path,
) -> PreparedData:
    """Prepares the data, and saves the fitted flow in `folder`.

    `paths` locates the flow's tables and the optional `test` table. `prepare_fn` is the tabular or the forecasting
    implementation.
    """
    if not settings["flow"]:
        if not settings["target"]:
            raise InputError(
                "the hyperparameter `target` is missing: specify the column to predict"
            )
        source = {"uri": settings["source"] or "table.csv"}
        flow = {"target": settings["target"], "seed": seed % 2**32, "source": source}
        return prepare_fn(settings, paths, folder, flow, False, [])

    try:
        flow = dict(json.loads(settings["flow"]))
    except (ValueError, TypeError):
        raise InputError("the hyperparameter `flow` is not a valid JSON flow") from None
    if conflicting_settings := [
        it for it in ("split_time", "split_group", "ignore", "keep") if settings[it]
    ]:
        raise InputError(
            f"{format_list(conflicting_settings)} cannot change an existing flow: edit its steps instead"
        )

    flow["target"] = settings["target"] or flow.get("target")
    if not flow["target"]:
        raise InputError('the flow has no target: add a line such as target = "price"')
    return run_with_legacy_fallback(flow, partial(prepare_fn, settings, paths, folder))


@contextmanager
def open_sources(
    flow: Settings, paths: Mapping[str, Path], folder: Path, notes: list[str]
) -> Iterator[tuple[Database, dict[str, Frame]]]:
    """Opens a flow's source tables, and appends the reader's remarks to `notes`."""
    with (
        tempfile.TemporaryDirectory(dir=folder.parent) as scratch,
        Database(Path(scratch), MEMORY_MIB) as db,
    ):
        try:
            frames = {
                name: read_source(db, flow, name, paths.get(name)) for name in source_settings(flow)
            }
        except StepError as failure:
            raise InputError(str(failure).removeprefix("table `source`: ")) from None
        notes += [it for frame in frames.values() for it in frame.notes]
        db.lock([folder])
        yield db, frames


def dropped_leak_warnings(
    table: FlowTable, previous_columns: Mapping[str, Column]
) -> list[Settings]:
    """Checks the columns that a step just dropped for leakage, so that the report lists them even for a reused
    flow.
    """
    if table.target not in table.columns:
        return []

    dropped_table = copy.copy(table)
    dropped_table.show(
        {
            name: it
            for name, it in previous_columns.items()
            if name == table.target or name not in table.columns
        }
    )
    message = "alone predicts the target ({:.2f} of 1), which suggests a leak; the flow drops it"
    return [
        warning
        | {"message": f"{format_value(warning['column'])} {message.format(warning['score'])}"}
        for warning in profile_table(dropped_table)["warnings"]
        if "score" in warning
    ]


def prepare_table(
    settings: Mapping[str, Any],
    paths: Mapping[str, Path],
    folder: Path,
    flow: Settings,
    is_strict: bool,
    notes: list[str],
    scratch: Path | None = None,
    may_sample: Callable[[], bool] = lambda: True,
) -> PreparedData:
    """A large table leaves its shards below `scratch`, which defaults to the parent of `folder`."""
    with open_sources(flow, paths, folder, notes) as (db, frames):
        find_target = partial(
            targets.infer_target, problem=settings["problem"], metric=settings["metric"]
        )
        table = start(db, flow, frames, is_strict)
        reasons = list[str]()
        warnings = list[Settings]()
        if not settings["flow"]:
            # Reject an unusable target before generating any steps.
            find_target(table)
            draft = FlowDrafter(table, settings)
            draft.clean_rows()
            draft.complete(find_target(table))
            flow = flow | {"steps": draft.steps}
            reasons = draft.reasons
            warnings = draft.warnings
            table = start(db, flow, frames, is_strict)

        steps = list(flow.get("steps") or ())
        method = "random"
        order_sql = "0"
        if not any(it.get("type") == "split" for it in steps):
            steps.append({"type": "split", "test": settings["test_fraction"]})
            notes += ["the flow has no split, so the test rows are sampled at random"] * (
                "test" not in paths
            )

        previous_columns = dict(table.columns)
        for number, step_notes in StepRunner(table, steps):
            step = steps[number - 1]
            if settings["flow"] and step["type"] == "drop":
                warnings += dropped_leak_warnings(table, previous_columns)
            previous_columns = dict(table.columns)
            notes += [f"step {number}: {it}" for it in step_notes]
            if step["type"] == "split" and step.get("method") in ("time", "group"):
                method = step["method"]
                order_sql = table.column(step["column"]).sql
                table.carried_columns.append(order_sql)
            if step.get("method") == "oversample":
                notes.append(
                    "duplicate rows make validation scores optimistic; the test is not affected"
                )

        with attribute_errors(len(steps), "the result"):
            target = find_target(table)
            if table.unservable_reason or len(table.columns) < 2:
                raise InputError(
                    f"it cannot prepare a request: {table.unservable_reason or 'it has only the target'}"
                )
            if "test" not in paths and "test" not in table.parts:
                raise InputError(
                    "the split holds out no test rows: set a fraction such as test = 0.2"
                )
            if settings["flow"]:
                warnings += [
                    it for it in profile_table(table)["warnings"] if it["kind"] != "missing"
                ]
            loader = TableLoader(table, target, order_sql, "test" in paths, may_sample)
            max_shards = 1 if settings["draft_only"] else sampling.MAX_SHARDS
            data = fetch_arrays(loader, method, scratch or folder.parent, max_shards)
            required_columns = model.save(table, folder)

        data.file = format_flow(flow, reasons)
        data.method = method
        data.report |= {
            "warnings": warnings + data.report["warnings"],
            "notes": notes,
            "needed": required_columns,
        }
        data.report["example"] = example_request(table, required_columns)
        if "test" in paths:
            data.test = read_test_table(data, table, paths["test"], folder, may_sample)
            # A draft stores only the sample of a large table, and would understate the overlap.
            if not (data.shards and settings["draft_only"]):
                warn_about_test_overlap(data)

    if not len(data.test.labels):
        raise InputError(
            "no row is left for the test set: hold out a larger fraction, or split by another column"
        )
    check_target_range(target.name, numpy.hstack([data.train.labels, data.test.labels]))
    if data.classes and data.test.labels.max() < 0:
        raise InputError(
            f"no test row has a class seen in training ({format_list(data.classes)}): "
            "spell the classes consistently, or split the rows differently"
        )
    if unknown_class_rows := int((data.test.labels < 0).sum() if data.classes else 0):
        message = f"the test set has {format_count(unknown_class_rows, 'row')} with a class not seen in training: these rows count as wrong"
        data.report["warnings"].append(
            {"column": target.name, "kind": "classes", "message": message}
        )

    rows = {
        "source": table.source.rows,
        "train": data.train.total_rows,
        "test": data.test.total_rows,
    }
    data.report |= {
        "problem": target.problem,
        "target": target.name,
        "metric": target.metric,
        "classes": data.classes,
        "rows": rows,
    }
    if data.train.sampler or data.test.sampler:
        data.report["sampling"] = describe_samples(data)
        data.report["notes"] += data.report["sampling"]["messages"]
    return data


def describe_samples(data: PreparedData) -> Settings:
    """Returns the report's `sampling` section, as far as it is known before training."""
    search_rows = len(data.train.labels)
    test_rows = len(data.test.labels)
    shard_rows = sampling.max_shard_rows(len(data.features.sizes), len(data.classes or ()))
    row_limit = sampling.MAX_SHARDS_IN_MEMORY * shard_rows

    messages = []
    if search_rows < data.train.total_rows:
        messages.append(
            f"the table has more than {row_limit:,} rows, so the search uses a sample of "
            f"{search_rows:,} of the {data.train.total_rows:,} training rows"
        )
    if test_rows < data.test.total_rows:
        messages.append(
            f"the test uses a sample of {test_rows:,} of the {data.test.total_rows:,} test rows"
        )
    if any(it.weights(it.labels) is not None for it in (data.train, data.test)):
        messages.append(
            "rare classes are oversampled; probabilities and scores are corrected for that"
        )
    return {"search_rows": search_rows, "test_rows": test_rows, "messages": messages}


def warn_about_test_overlap(data: PreparedData) -> None:
    """Warns if the test table shares more rows with the training data than chance would explain."""

    def hash_rows(rows: LabeledRows) -> Any:
        digest = rows.labels.astype(float).view("uint64")
        for cells in rows.features.T:
            digest = (digest ^ digest >> 32) * 0x9E3779B97F4A7C15 + cells.view("uint32")
        return digest

    train_hashes, counts = numpy.unique(hash_rows(data.train), return_counts=True)
    test_hashes = hash_rows(data.test)
    is_copy = numpy.isin(test_hashes, train_hashes)
    is_repeated = counts > 1
    for rows in data.shards.rows_outside_sample() if data.shards else ():
        other_hashes = hash_rows(LabeledRows(rows["features"], rows["label"]))
        is_copy |= numpy.isin(test_hashes, other_hashes)
        is_repeated |= numpy.isin(train_hashes, other_hashes)

    if is_copy.sum() >= 5 and is_copy.mean() > 0.2 + counts[is_repeated].sum() / counts.sum():
        message = f"{is_copy.mean():.0%} of the test rows are also in the training set, so test scores are optimistic"
        data.report["warnings"].append({"column": "", "kind": "duplicates", "message": message})


def example_request(table: FlowTable, required_columns: list[str]) -> dict[str, Any]:
    """Returns an example request: the most complete of the first 100 rows."""
    columns = [table.source.columns[it] for it in required_columns]
    cells = ", ".join(
        it.sql if it.type in NUMERIC_TYPES else f"{zones.text_output_sql(it)}::VARCHAR"
        for it in columns
    )
    # `place` is a row's position in the table.
    rows = table.db.all(f"SELECT {cells} FROM {table.source.sql} ORDER BY place LIMIT 100")
    return dict(zip(required_columns, min(rows, key=lambda row: row.count(None)), strict=True))


def fetch_arrays(
    loader: TableLoader, split_method: str, scratch: Path, max_shards: int
) -> PreparedData:
    """Loads the table, or a sample of it, into training and test arrays."""
    table = loader.table
    target = loader.target
    columns = loader.columns
    if dates := [name for name, it in columns.items() if it.type in ("date", "timestamp")]:
        raise InputError(
            f"{format_list(dates)} has dates, expected numbers or strings: add a `dates` step"
        )

    loaded = loader.load(split_method, scratch, max_shards)
    warnings = list[Settings]()
    if missing := table.rows - loaded.train.total_rows - loaded.test.total_rows:
        message = f"{format_value(target.name)} is missing in {format_count(missing, 'row')}: these rows are dropped"
        warnings.append({"column": target.name, "kind": "missing", "message": message})

    features = loaded.features
    prepared = PreparedData(target, "", {"warnings": warnings}, **vars(loaded))

    source_name_by_sql = {
        it.sql: name for name, it in table.source.columns.items() if it.type == "text"
    }
    for index, (name, column) in enumerate(columns.items()):
        # Recording the categories lets the reader match other spellings in requests, such as 2134 for `02134`.
        if (
            column.sql in source_name_by_sql
            and 0 < len(categories := features.categories[index] or []) < MAX_CATEGORIES
        ):
            table.categories[source_name_by_sql[column.sql]] = categories
        # A feature derived from several columns is listed under its own name.
        origin = min(column.origins) if len(column.origins) == 1 else name
        prepared.origins.setdefault(origin, []).append(index)
    return prepared


def read_test_table(
    data: PreparedData, table: FlowTable, path: Path, folder: Path, may_sample: Callable[[], bool]
) -> LabeledRows:
    """Reads a separate test table through the same code path as inference requests."""
    flow = Served()
    name = data.target.name
    connection = flow.load(folder)
    if flow.inputs["label"] is None or table.columns[name].sql != table.source.columns[name].sql:
        raise InputError(
            "the flow computes the target, so it cannot read a test table: split its source"
        )

    input_layout: Settings = flow.inputs | {
        "needed": sorted([*flow.inputs["needed"], flow.inputs["label"]])
    }
    normalized_csv = table.db.new_file("csv")
    parse_label = float if table.columns[name].type in NUMERIC_TYPES else str

    def labeled_batches() -> Iterator[tuple[list[list[str]], Any]]:
        """Yields the rows that have a target, with their labels."""
        label_index = cells.names.index(
            input_layout["layout"]["columns"][input_layout["label"]]["name"]
        )
        batch_rows = min(FLOW_BATCH_ROWS, sampling.CHUNK_CELLS // len(cells.names))
        csv.field_size_limit(sys.maxsize)
        with normalized_csv.open(newline="", encoding="utf-8") as file:
            rows = (row for row in csv.reader(file) if row[label_index])
            while batch := list(itertools.islice(rows, batch_rows)):
                values = [parse_label(row[label_index]) for row in batch]
                yield batch, encode_labels(values, data.classes)

    try:
        root = path if path.is_dir() else path.parent
        integer_types = {column: it for column, it in flow.types.items() if it == "integer"}
        cells = reader.read(
            files_of(path), normalized_csv, root=root, like=input_layout, types=integer_types
        )
        positions = [cells.names.index(it["name"]) for it in tables.needed_columns(flow.inputs)]
        all_labels = (labels for _, labels in labeled_batches())
        sampler = plan_test_sample(data, all_labels, table.seed)
        if sampler and not may_sample():
            sampler = None

        matrices = []
        label_batches = []
        for batch, labels in labeled_batches():
            is_used = numpy.full(len(batch), True)
            if sampler:
                is_used = sampler.assign_parts(strata_of(labels, data.classes)) == 0

            used_rows = itertools.compress(batch, is_used)
            if inputs := [[row[it] or None for it in positions] for row in used_rows]:
                matrices.append(data.features.encode_rows(flow.prepared(inputs, connection)))
                label_batches.append(labels[is_used])
        if not matrices:
            raise InputError(f"no row has a value of {format_value(name)}")
    except (InputError, RequestError) as error:
        raise InputError(f"the test table: {error.args[-1]}") from None
    finally:
        connection.close()

    test = LabeledRows(numpy.vstack(matrices), numpy.hstack(label_batches), sampler)
    data.report["notes"] += [f"the test table: {it}" for it in cells.notes]
    if missing := cells.rows - test.total_rows:
        data.report["notes"].append(
            f"the test table is missing the target in {format_count(missing, 'row')}: these rows are dropped"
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
