"""Runs a flow (a list of data preparation steps), generated or user-supplied, and loads its output as arrays."""

import copy
import json
import tempfile
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

import numpy

from ...files import InputError, format_count, format_list, format_value, plain_reading_problem
from ...flows import model
from ...flows.engine import (
    SOURCE,
    StepError,
    StepRunner,
    attribute_errors,
    read_source,
    source_settings,
    start,
)
from ...flows.profile import profile_table
from ...flows.settings import Settings
from ...flows.stored import run_with_its_reading
from ...flows.table import FlowTable
from ...reading import Column, Database, Frame, zones
from ...reading.database import NUMERIC_TYPES
from ...reading.exports import source_kind
from . import sampling, separate_test, typical_row
from . import target as targets
from .draft import FlowDrafter, format_flow
from .features import MAX_CATEGORIES, FeatureEncoder
from .loading import (
    LabeledRows,
    TableLoader,
    check_target_range,
)
from .measures import positive_class
from .sampling import Shards
from .spelling import choose_target_type
from .split_columns import SplitColumns
from .structure import SplitCandidate
from .target import Target

MEMORY_MIB = 1024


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
    # The index of the positive class of a binary problem.
    positive: int | None = None
    # The columns by which a stricter test could split the rows.
    split_candidates: list[SplitCandidate] = field(default_factory=list)
    # Marks the rows of a separate test table that are copies of training rows. None if there are none.
    test_copies: Any = None


def prepare(
    prepare_fn: Callable[..., PreparedData],
    settings: Mapping[str, Any],
    seed: int,
    paths: Mapping[str, Path],
    folder: Path,
) -> PreparedData:
    """Prepares the data, and saves the fitted flow in `folder`.

    `paths` locates the flow's tables and the optional `test` table. `prepare_fn` is the tabular or the forecasting
    implementation. `settings["read_options"]`, if present, has the encodings and sheets of those tables.
    `settings["plain_tables"]` names those whose format defaults to `files`.
    """
    read_options = settings.get("read_options", {})
    plain_tables = settings.get("plain_tables", ())
    is_test_checked = "test" in paths and "test" not in plain_tables
    if is_test_checked and (problem := plain_reading_problem(paths["test"])):
        raise InputError(f"the test table: {problem}, and test on the flow's output")

    if not settings["flow"]:
        if not settings["target"]:
            raise InputError(
                "the hyperparameter `target` is missing: specify the column to predict"
            )
        source = {"uri": settings["source"] or "table.csv"} | read_options.get("source", {})
        if SOURCE in plain_tables:
            source["format"] = "files"
        flow = {"target": settings["target"], "seed": seed % 2**32, "source": source}
        return prepare_fn(settings, paths, folder, flow)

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

    for name, table_settings in {
        "source": flow.get("source"),
        **(flow.get("tables") or {}),
    }.items():
        if table_settings:
            table_settings.update(read_options.get(name, {}))
            if name in plain_tables and source_kind(paths[name], table_settings) == "files":
                table_settings["format"] = "files"

    flow["target"] = settings["target"] or flow.get("target")
    if not flow["target"]:
        raise InputError('the flow has no target: add a line such as target = "price"')
    return run_with_its_reading(flow, partial(prepare_fn, settings, paths, folder))


@contextmanager
def open_sources(
    flow: Settings,
    paths: Mapping[str, Path],
    folder: Path,
    notes: list[str],
    revise: Callable[[Database, dict[str, Frame]], None] | None = None,
) -> Iterator[tuple[Database, dict[str, Frame]]]:
    """Opens a flow's source tables, and appends the reader's remarks to `notes`.

    `revise` may replace tables while files can still be read.
    """
    with (
        tempfile.TemporaryDirectory(dir=folder.parent) as scratch,
        Database(Path(scratch), MEMORY_MIB) as db,
    ):
        try:
            frames = {
                name: read_source(db, flow, name, paths.get(name)) for name in source_settings(flow)
            }
            if revise:
                revise(db, frames)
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
    scratch: Path | None = None,
    may_sample: Callable[[], bool] = lambda: True,
) -> PreparedData:
    """A large table leaves its shards below `scratch`, which defaults to the parent of `folder`."""
    notes = list[str]()

    def retype_target(db: Database, frames: dict[str, Frame]) -> None:
        table = start(db, flow, frames)
        source = paths.get(SOURCE)
        if kind := choose_target_type(table, source, settings["problem"], settings["metric"]):
            flow[SOURCE]["types"] = {flow["target"]: kind}
            frames[SOURCE] = read_source(db, flow, SOURCE, source)

    revise = None if settings["flow"] else retype_target
    with open_sources(flow, paths, folder, notes, revise) as (db, frames):
        find_target = partial(
            targets.infer_target, problem=settings["problem"], metric=settings["metric"]
        )
        table = start(db, flow, frames)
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
            table = start(db, flow, frames)

        steps = list(flow.get("steps") or ())
        if not any(it.get("type") == "split" for it in steps):
            steps.append({"type": "split", "test": settings["test_fraction"]})
            notes += ["the flow has no split, so the test rows are sampled at random"] * (
                "test" not in paths
            )

        split_columns = SplitColumns(table, steps, settings["weight"])
        # With a separate test table, all rows are for training, so the split must not leave any out.
        table.keeps_all_rows = "test" in paths
        previous_columns = dict(table.columns)
        previous_rows = table.rows
        for number, step_notes in StepRunner(table, steps):
            step = steps[number - 1]
            if settings["flow"] and step["type"] == "drop":
                warnings += dropped_leak_warnings(table, previous_columns)
            previous_columns = dict(table.columns)
            notes += [f"step {number}: {it}" for it in step_notes]
            split_columns.follow(step)
            if step["type"] == "split" and table.rows < previous_rows:
                warnings.append(describe_split_loss(previous_rows - table.rows, previous_rows))
            previous_rows = table.rows
            if step.get("method") == "oversample":
                notes.append(
                    "duplicate rows can make validation scores optimistic; the test is not affected"
                )

        if not table.unservable_reason:
            warnings += split_columns.take_weight()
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
                warnings += warn_of_decimal_classes(table, target, settings)
                warnings += [
                    it for it in profile_table(table)["warnings"] if it["kind"] != "missing"
                ]
            loader = TableLoader(table, target, split_columns, "test" in paths, may_sample)
            max_shards = 1 if settings["draft_only"] else sampling.MAX_SHARDS
            data = fetch_arrays(loader, split_columns.method, scratch or folder.parent, max_shards)
            required_columns = model.save(table, folder)
            typical_row.save(table, required_columns, folder)

        data.file = format_flow(flow, reasons)
        data.method = split_columns.method
        data.split_candidates = split_columns.candidates
        data.report |= {
            "warnings": warnings + data.report["warnings"],
            "notes": notes + loader.notes,
            "needed": required_columns,
        }
        data.report["example"] = example_request(table, required_columns)
        if "test" in paths:
            read_options = settings.get("read_options", {}).get("test", {})
            data.test = separate_test.read_test_table(
                data, split_columns, paths["test"], folder, may_sample, read_options
            )
            separate_test.find_shared_groups(data)
            # A draft stores only the sample of a large table, and would understate the overlap.
            if not (data.shards and settings["draft_only"]):
                separate_test.find_shared_rows(data)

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

    if settings["positive"]:
        data.positive = targets.find_positive_class(target, data.classes, settings["positive"])
    elif len(data.classes or ()) == 2:
        labels = data.train.labels
        data.positive = positive_class(numpy.bincount(labels, data.train.weights(labels)))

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
        "positive": data.classes[data.positive]
        if data.classes and data.positive is not None
        else None,
        "weight": settings["weight"] or None,
        "rows": rows,
    }
    if data.train.sampler or data.test.sampler:
        data.report["sampling"] = describe_samples(data)
        data.report["notes"] += data.report["sampling"]["messages"]
    return data


def warn_of_decimal_classes(
    table: FlowTable, target: Target, settings: Mapping[str, Any]
) -> list[Settings]:
    """Warns the owners of saved pipelines, for whom a target such as 1.0 to 5.0 used to be a regression."""
    is_inferred = not (settings["problem"] or settings["metric"])
    if not (
        is_inferred
        and target.problem == "multiclass"
        and table.column(target.name).type == "number"
    ):
        return []
    message = (
        f"{format_value(target.name)} has only a few whole numbers, so they are classes; "
        "to predict a quantity, use --problem regression"
    )
    return [{"column": target.name, "kind": "classes", "message": message}]


def describe_split_loss(lost_rows: int, all_rows: int) -> Settings:
    message = (
        f"the split by group and time leaves out {lost_rows:,} of the {all_rows:,} rows: "
        "the earlier rows of the test's groups, and the later rows of the others"
    )
    return {"column": "", "kind": "split", "message": message}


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
    warnings = loader.warnings
    used_rows = loaded.train.total_rows + loaded.test.total_rows
    if missing := table.rows - used_rows - loader.left_out_rows:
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
