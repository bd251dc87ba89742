"""Runs a flow, drafted or given, and takes its rows as arrays."""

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

from ... import table as reader
from ...files import Refusal, counted, listed, shown
from ...flows import model
from ...flows.engine import Failure, Steps, blamed, in_fitting_reading, read_source, sources, start
from ...flows.profile import Sample, profile
from ...flows.settings import Keys
from ...flows.table import Table
from ...reading import Column, Database, Frame, zones
from ...reading.database import NUMBERS
from ...reading.sources import files_of
from ...serving import tables
from ...serving.formats import Refused
from ..flow.serve import Served
from ..preparation import LARGEST
from . import target as targets
from .draft import Draft, written
from .features import CATEGORIES_MAX, Features
from .target import Target

MEMORY_MIB = 1024
# The rows that go through the saved flow at a time.
BATCH = 20_000


@dataclass
class Rows:
    features: Any
    # Amounts, or the indices of classes; -1 for a class that training does not have.
    labels: Any


@dataclass
class Prepared:
    target: Target
    # The text of the flow.
    file: str
    # The part of the report that needs no model.
    report: Keys
    features: Features
    classes: list[Any] | None
    train: Rows
    test: Rows
    # How the rows were split, and for `time` and `group` the rank of each row of `train`.
    method: str = "random"
    ranks: Any = None
    # For each column of the source, the features that are made from it.
    origins: dict[str, list[int]] = field(default_factory=dict)


def prepare(
    attempt: Callable[..., Prepared],
    settings: Mapping[str, Any],
    seed: int,
    paths: Mapping[str, Path],
    folder: Path,
) -> Prepared:
    """Saves the fitted flow in `folder`. `paths`: of the flow's tables, and of `test`.

    `attempt`: the function of that name below, or that of forecasts.
    """
    if not settings["flow"]:
        if not settings["target"]:
            raise Refusal("the hyperparameter `target` is missing: name the column to predict")
        source = {"uri": settings["source"] or "table.csv"}
        flow = {"target": settings["target"], "seed": seed % 2**32, "source": source}
        return attempt(settings, paths, folder, flow, False, [])
    try:
        flow = dict(json.loads(settings["flow"]))
    except (ValueError, TypeError):
        raise Refusal("the hyperparameter `flow` is no flow in JSON") from None
    if unused := [it for it in ("split_time", "split_group", "ignore", "keep") if settings[it]]:
        raise Refusal(f"{listed(unused)} cannot change a given flow: edit its steps instead")
    flow["target"] = settings["target"] or flow.get("target")
    if not flow["target"]:
        raise Refusal('the flow has no target: add a line such as target = "price"')
    return in_fitting_reading(flow, partial(attempt, settings, paths, folder))


@contextmanager
def opened(
    flow: Keys, paths: Mapping[str, Path], folder: Path, notes: list[str]
) -> Iterator[tuple[Database, dict[str, Frame]]]:
    """The tables of a flow. What the reader has noticed is added to `notes`."""
    with (
        tempfile.TemporaryDirectory(dir=folder.parent) as scratch,
        Database(Path(scratch), MEMORY_MIB) as db,
    ):
        try:
            frames = {name: read_source(db, flow, name, paths.get(name)) for name in sources(flow)}
        except Failure as failure:
            raise Refusal(str(failure).removeprefix("table `source`: ")) from None
        notes += [it for frame in frames.values() for it in frame.notes]
        db.lock([folder])
        yield db, frames


def dropped_leaks(table: Table, before: Mapping[str, Column]) -> list[Keys]:
    """Among the columns that a step has just dropped. So the report names them, also if the flow was drafted earlier."""
    if table.target not in table.columns:
        return []
    own = copy.copy(table)
    own.show({n: it for n, it in before.items() if n == table.target or n not in table.columns})
    text = "alone predicts the target ({:.2f} of 1), as a leak does; the flow leaves it out"
    return [
        it | {"message": f"{shown(it['column'])} {text.format(it['score'])}"}
        for it in profile(own)["warnings"]
        if "score" in it
    ]


def attempt(
    settings: Mapping[str, Any],
    paths: Mapping[str, Path],
    folder: Path,
    flow: Keys,
    is_strict: bool,
    notes: list[str],
) -> Prepared:
    with opened(flow, paths, folder, notes) as (db, frames):
        find = partial(targets.find, problem=settings["problem"], metric=settings["metric"])
        table, reasons, warnings = start(db, flow, frames, is_strict), list[str](), list[Keys]()
        if not settings["flow"]:
            find(table)
            draft = Draft(table, settings)
            draft.clean_rows()
            draft.complete(find(table))
            flow, reasons, warnings = flow | {"steps": draft.steps}, draft.reasons, draft.warnings
            table = start(db, flow, frames, is_strict)
        steps, method, order = list(flow.get("steps") or ()), "random", "0"
        if not any(it.get("type") == "split" for it in steps):
            steps.append({"type": "split", "test": settings["test_fraction"]})
            notes += ["the flow has no split, so the rows for the test are drawn at random"] * (
                "test" not in paths
            )
        before = dict(table.columns)
        for number, own in Steps(table, steps):
            step = steps[number - 1]
            if settings["flow"] and step["type"] == "drop":
                warnings += dropped_leaks(table, before)
            before = dict(table.columns)
            notes += [f"step {number}: {it}" for it in own]
            if step["type"] == "split" and step.get("method") in ("time", "group"):
                method, order = step["method"], table.column(step["column"]).sql
                table.carried.append(order)
            if step.get("method") == "oversample":
                notes.append("repeated rows make the validation too easy; the test is not affected")
        with blamed(len(steps), "the result"):
            target = find(table)
            if table.unserved or len(table.columns) < 2:
                raise Refusal(
                    f"it cannot prepare a request: {table.unserved or 'it has only the target'}"
                )
            if "test" not in paths and "test" not in table.parts:
                raise Refusal(
                    "the split keeps no rows for the test: give it a share such as test = 0.2"
                )
            if settings["flow"]:
                warnings += [it for it in profile(table)["warnings"] if it["kind"] != "missing"]
            found = fetch(table, target, order, "test" in paths)
            needed = model.save(table, folder)
        found.file, found.method = written(flow, reasons), method
        found.report |= {
            "warnings": warnings + found.report["warnings"],
            "notes": notes,
            "needed": needed,
        }
        found.report["example"] = example(table, needed)
        if "test" in paths:
            found.test = read_test(found, table, paths["test"], folder)
            check_copies(found)
    if not len(found.test.labels):
        raise Refusal(
            "no row is left for the test: keep a larger share, or split by another column"
        )
    if (largest := max(abs(it.labels).max() for it in (found.train, found.test))) > LARGEST:
        raise Refusal(
            f"the target {shown(target.name)} reaches {largest:g}, expected numbers up to {LARGEST:g}: "
            "correct the table, or use a larger unit"
        )
    if found.classes and found.test.labels.max() < 0:
        raise Refusal(
            f"no row of the test has a class of the training ({listed(found.classes)}): "
            "spell the classes alike, or split the rows in another way"
        )
    if unknown := int((found.test.labels < 0).sum() if found.classes else 0):
        text = f"the test has {counted(unknown, 'row')} of a class that training lacks: such rows count as wrong"
        found.report["warnings"].append({"column": target.name, "kind": "classes", "message": text})
    rows = {
        "source": table.source.rows,
        "train": len(found.train.labels),
        "test": len(found.test.labels),
    }
    found.report |= {
        "problem": target.problem,
        "target": target.name,
        "metric": target.metric,
        "classes": found.classes,
        "rows": rows,
    }
    return found


def check_copies(found: Prepared) -> None:
    """Warns if more rows of a test table equal rows of the training than chance explains."""

    def digests(rows: Rows) -> Any:
        digest = rows.labels.astype(float).view("uint64")
        for cells in rows.features.T:
            digest = (digest ^ digest >> 32) * 0x9E3779B97F4A7C15 + cells.view("uint32")
        return digest

    known, counts = numpy.unique(digests(found.train), return_counts=True)
    is_copy = numpy.isin(digests(found.test), known)
    if is_copy.sum() >= 5 and is_copy.mean() > 0.2 + counts[counts > 1].sum() / counts.sum():
        text = f"{is_copy.mean():.0%} of the test's rows are also in the training, so its scores are too good"
        found.report["warnings"].append({"column": "", "kind": "duplicates", "message": text})


def example(table: Table, needed: list[str]) -> dict[str, Any]:
    """A row for a request: the first of those with the fewest gaps."""
    columns = [table.source.columns[it] for it in needed]
    cells = ", ".join(
        it.sql if it.type in NUMBERS else f"{zones.written(it)}::VARCHAR" for it in columns
    )
    rows = table.db.all(f"SELECT {cells} FROM {table.source.sql} ORDER BY place LIMIT 100")
    return dict(zip(needed, min(rows, key=lambda row: row.count(None)), strict=True))


def labels_of(values: Any, classes: list[Any] | None) -> Any:
    if classes is None:
        return numpy.array(values, dtype=float)
    indices = {it: at for at, it in enumerate(classes)}
    return numpy.array([indices.get(it, -1) for it in values], dtype=int)


def fetch(table: Table, target: Target, order: str, has_test: bool) -> Prepared:
    """`order`: SQL for the time or the group of a row. With `has_test`, all rows are for training."""
    columns = {name: it for name, it in table.columns.items() if name != target.name}
    if dates := [name for name, it in columns.items() if it.type in ("date", "timestamp")]:
        raise Refusal(f"{listed(dates)} has dates, expected numbers or texts: add a step `dates`")
    label = table.columns[target.name]
    own = label.sql if label.type in NUMBERS else f"{label.sql}::VARCHAR"
    cells = ", ".join(
        f"{it.sql}::{'DOUBLE' if it.type in NUMBERS else 'VARCHAR'} AS f{at}"
        for at, it in enumerate(columns.values())
    )
    query = f"SELECT {cells}, {own} AS label, part, {order} AS rank FROM {table.sql} WHERE label NOT NULL ORDER BY place"
    found = table.db.connection.execute(query).fetchnumpy()
    warnings, values = list[Keys](), numpy.ma.getdata(found["label"])
    if missing := table.rows - len(values):
        text = (
            f"{shown(target.name)} is missing in {counted(missing, 'row')}: such rows are left out"
        )
        warnings.append({"column": target.name, "kind": "missing", "message": text})
    is_train = numpy.asarray(found["part"] != 2) | has_test
    arrays = [found[f"f{at}"] for at in range(len(columns))]
    features = Features.fit([it[is_train] for it in arrays])
    matrix, trained = features.of_columns(arrays), sorted(set(values[is_train].tolist()))
    if len(trained) < 2:
        raise Refusal(
            f"the rows for training have only one value of {shown(target.name)}: add rows, or split them in another way"
        )
    classes = trained if target.has_classes else None
    labels = labels_of(values.tolist(), classes)
    train, test = (Rows(matrix[it], labels[it]) for it in (is_train, ~is_train))
    prepared = Prepared(target, "", {"warnings": warnings}, features, classes, train, test)
    prepared.ranks = Sample.of(found["rank"][is_train]).codes
    raw = {it.sql: name for name, it in table.source.columns.items() if it.type == "text"}
    for at, (name, column) in enumerate(columns.items()):
        # Then the reader finds them in a request by other spellings, such as 2134 for `02134`.
        if column.sql in raw and 0 < len(known := features.categories[at] or []) < CATEGORIES_MAX:
            table.categories[raw[column.sql]] = known
        # What is computed from several columns counts by itself.
        origin = min(column.origins) if len(column.origins) == 1 else name
        prepared.origins.setdefault(origin, []).append(at)
    return prepared


def read_test(found: Prepared, table: Table, path: Path, folder: Path) -> Rows:
    """These rows take the way of a request."""
    flow, name = Served(), found.target.name
    connection = flow.load(folder)
    if flow.inputs["label"] is None or table.columns[name].sql != table.source.columns[name].sql:
        raise Refusal(
            "the flow computes the target, so it cannot read a test table: split its source"
        )
    like: Keys = flow.inputs | {"needed": sorted([*flow.inputs["needed"], flow.inputs["label"]])}
    try:
        root = path if path.is_dir() else path.parent
        whole = {column: it for column, it in flow.types.items() if it == "integer"}
        cells = reader.read(files_of(path), None, root=root, like=like, types=whole)
        at = cells.names.index(like["layout"]["columns"][like["label"]]["name"])
        rows = [
            pair
            for pair in zip(tables.rows(cells, flow.inputs), cells.cells, strict=True)
            if pair[1][at] is not None
        ]
        if not rows:
            raise Refusal(f"no row has a value of {shown(name)}")
        batches = ([own for own, _ in rows[it : it + BATCH]] for it in range(0, len(rows), BATCH))
        matrix = numpy.vstack(
            [found.features.of_rows(flow.prepared(it, connection)) for it in batches]
        )
    except (Refusal, Refused) as refusal:
        raise Refusal(f"the test table: {refusal.args[-1]}") from None
    finally:
        connection.close()
    found.report["notes"] += [f"the test table: {it}" for it in cells.notes]
    if missing := cells.rows - len(rows):
        found.report["notes"].append(
            f"the test table lacks the target in {counted(missing, 'row')}: such rows are left out"
        )
    value = float if table.columns[name].type in NUMBERS else str
    return Rows(matrix, labels_of([value(str(row[at])) for _, row in rows], found.classes))
