"""Finds the label, the features and the problem in a table, and turns it into arrays."""

from __future__ import annotations

import json
import math
import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import numpy
import pandas

from .. import boosting, table
from ..files import Refusal, counted, listed, shown
from . import frames
from .frames import NUMERIC, Frame
from .job import Job
from .preparation import LARGEST, Preparation, amount, earlier_category, written

# The hyperparameters about tables.
OPTIONS = boosting.TABLES
# What the labels are. With AS_WRITTEN, numbers stay and texts are classes.
AUTO, NUMBERS, CLASSES, AS_WRITTEN = "auto", "numbers", "classes", "as written"
# More different whole numbers are amounts, unless the job says otherwise.
GUESSED_CLASSES_MAX = 20
CLASSES_MAX, CATEGORIES_MAX = 1000, 100_000
INDEX_FILE = "categorical_index.json"
NO_DATA = re.compile(r"(readme|license)(\.md|\.txt)?", re.IGNORECASE)
# The usual names of the label, as for the other algorithms.
LABELS = ("label", "labels", "class", "target", "y")

# Takes a value from each instance, and returns them all.
Gather = Callable[[Any], list[Any]]


@dataclass
class Rows:
    features: Any
    labels: Any
    weights: Any = None

    def __getitem__(self, which: Any) -> Rows:
        weights = None if self.weights is None else self.weights[which]
        return Rows(self.features[which], self.labels[which], weights)


def is_data(path: Path) -> bool:
    return path.name != INDEX_FILE and not NO_DATA.fullmatch(path.name)


@contextmanager
def about(channel: str) -> Iterator[None]:
    """Ends the job with one line if the data are refused."""
    try:
        yield
    except Refusal as refusal:
        raise SystemExit(f"channel {channel}: {refusal}") from None


def entries(text: str) -> list[str]:
    """Those of `a, b` or of a list in JSON."""
    try:
        found = json.loads(text.replace("'", '"')) if text.startswith("[") else text.split(",")
    except ValueError:
        found = [text]
    return [str(it).strip() for it in found if str(it).strip()]


def position(frame: Frame, option: str, text: str) -> int:
    """Of the column with this name, or with this number."""
    width = len(frame.columns)
    if (found := table.find(frame.names, text)) is not None:
        return found
    if text.isdecimal() and 1 <= int(text) <= width:
        return int(text) - 1
    expected = f"one of {listed(frame.names, 20)}" if frame.names else "a header"
    raise Refusal(
        f"{option} names {shown(text)}, expected {expected}, or a number from 1 to {width}"
    )


def texts_of(cells: Any, most: int) -> list[str]:
    """Some more than `most` of the different cells of a column."""
    found = cells.dropna().unique()[: most + 2]
    return [it if isinstance(it, str) else written(float(it)) for it in found]


def classes_of(texts: Iterable[str], target: str) -> list[str] | None:
    """The classes among these labels, or None if they are amounts."""
    values = {text: amount(text) for text in texts}
    if None in values.values():
        found = sorted(values)
    else:
        amounts = sorted({it for it in values.values() if it is not None})
        are_whole = all(it.is_integer() for it in amounts)
        are_few = are_whole and len(amounts) <= GUESSED_CLASSES_MAX
        if target != CLASSES and not (target == AUTO and are_few):
            return None
        # SageMaker's classes are their own indices, even if the data lack one.
        if are_whole and len(amounts) > 2 and amounts[0] == 0 and amounts[-1] < 2 * len(amounts):
            amounts = list(map(float, range(int(amounts[-1]) + 1)))
        found = list(map(written, amounts))
    if not 2 <= len(found) <= CLASSES_MAX:
        raise Refusal(
            f"the labels have {counted(len(found), 'different value')} ({listed(found, 3)}), "
            f"expected 2 to {CLASSES_MAX} classes; `label` names their column"
        )
    return found


def mapped(cells: Any, function: Callable[[str], float | None]) -> tuple[Any, Any]:
    """A number for each cell, or NaN; and whether the function had none for it."""
    codes, found = pandas.factorize(cells)
    values = [function(text) for text in texts_of(pandas.Series(found), len(found))]
    # The code of an empty cell is -1.
    is_unknown = numpy.array([*(it is None for it in values), False])
    return numpy.array([*values, math.nan], dtype=float)[codes], is_unknown[codes]


def check(cells: Any, is_wrong: Any, place: Callable[[int], str], what: str, expected: str) -> None:
    if is_wrong.any():
        row = int(is_wrong.argmax())
        found = [shown(it) for it in texts_of(cells[row : row + 1], 1)] or ["empty"]
        raise Refusal(f"{place(row)}: {what} is {found[0]}, expected {expected}")


def labels_of(cells: Any, place: Callable[[int], str], preparation: Preparation) -> Any:
    """Amounts, or the indices of the classes."""
    if (classes := preparation.classes) is None:
        labels = cells.to_numpy(dtype=float)
        check(cells, ~(abs(labels) <= LARGEST), place, "the label", "a number")
        return labels
    indices = {text: at for at, text in enumerate(classes)}

    def index(text: str) -> int | None:
        if not preparation.inputs:
            return indices.get(earlier_category(text))
        return indices.get(text, None if (it := amount(text)) is None else indices.get(written(it)))

    labels = mapped(cells, index)[0]
    check(cells, numpy.isnan(labels), place, "the label", f"one of {listed(classes)}")
    return labels


def is_missing(cells: Any) -> bool:
    """Whether no cell would have a value in a column of numbers."""
    with suppress(Refusal):
        body = json.dumps([[None, *texts_of(cells, 20)]]).encode()
        return not any(table.parse(body, "application/json", rest="number").cells[0])
    return False


def agreed(views: Sequence[dict[str, Any]]) -> dict[str, Any]:
    """One column, from what each instance has found in its own files."""
    filled = [it for it in views if not it.get("is_blank")]
    kinds = {it["type"] for it in filled}
    common = "number" if kinds <= set(NUMERIC) else "text"
    kind = kinds.pop() if len(kinds) == 1 else common
    telling = max(
        filled or views,
        key=lambda it: [
            bool(it.get("usual")),
            it.get("decimal") == ",",
            bool(it.get("date_format")),
        ],
    )
    return telling | {"type": kind}


class Reader:
    """Reads the channel `train` first, and the others like it."""

    def __init__(self, options: Mapping[str, Any], target: str, gather: Gather, job: Job) -> None:
        self.options = {name: str(options.get(name) or "") for name in OPTIONS}
        self.options = {name: "" if it == AUTO else it for name, it in self.options.items()}
        self.target, self.gather, self.say = target, gather, job.say
        self.preparation: Preparation | None = None
        # More columns with categories.
        self.categorical: set[int] = set()
        # Whether the first column besides the label has weights.
        self.has_weights = False
        # As on SageMaker, only the positions in the files count.
        self.is_positional = job.is_requested and not any(self.options[it] for it in OPTIONS[:3])
        self.uses_names = True
        # What a4043d3 would have read otherwise. Its checkpoints fit only if this is empty.
        self.changes: list[str] = []

    def read(self, channel: str, files: Sequence[Path], root: Path) -> Rows:
        """`root`: the folder below which the names of folders can be columns."""
        files = [path for path in files if is_data(path)]
        options = {} if self.is_positional else {"root": root}
        if not options and any("=" in str(path.parent.relative_to(root)) for path in files):
            self.say(
                f"channel {channel}: the names of folders are no columns, unless `label` is set"
            )
        with about(channel):
            if found := self.preparation:
                frame = frames.read(files, like=self.like(found), **options)
            else:
                frame, found = self.read_first(files, options)
            self.preparation = found
            for note in dict.fromkeys(it for notes in self.gather(frame.notes) for it in notes):
                self.say(f"channel {channel}: {note}")
                self.changes.append(note)
            return self.encode(channel, frame, found)

    def wanted(self, preparation: Preparation) -> list[int]:
        """The label, the features and the weights."""
        weights = [int(preparation.label == 0)] * self.has_weights
        return [preparation.label, *preparation.features, *weights]

    def like(self, preparation: Preparation) -> dict[str, Any]:
        like, wanted = preparation.like, self.wanted(preparation)
        columns = list(like["layout"]["columns"])
        if self.has_weights:
            columns[wanted[-1]] = columns[wanted[-1]] | {"type": "number"}
        orders = [list(range(preparation.width)), sorted(wanted)][: 2 - self.uses_names]
        layout = like["layout"] | {"columns": columns}
        return {"layout": layout, "needed": sorted(wanted), "orders": orders}

    def read_first(
        self, files: Sequence[Path], options: dict[str, Any]
    ) -> tuple[Frame, Preparation]:
        declared = entries(self.options["categorical_columns"])
        named = [self.options["label"] or LABELS[0], *entries(self.options["ignored_columns"])]
        # Small numbers are positions, and could be cells.
        names = [it for it in named + declared if not it.isdecimal() or len(it) > 3]
        options |= {"names": names, "merges": True}
        types = {name: "text" for name in declared if name in names}
        frame = frames.read(files, types=types, **options)
        if (
            self.is_positional
            and not frame.names
            and "text" in (it["type"] for it in frame.columns)
        ):
            # There, `01` is a number.
            with suppress(Refusal):
                frame, options = (
                    frames.read(files, rest="number", **options),
                    options | {"rest": "number"},
                )
        shapes = self.gather([frame.names, frame.columns, len(frame.cells)])
        if any((it[0], len(it[1])) != (frame.names, len(frame.columns)) for it in shapes):
            raise Refusal("the files of the instances have different columns or headers")
        label, features, categorical = self.columns(frame, files)
        found = Preparation(frame.names, len(frame.columns), label, features, [], None)
        columns, wanted = frame.columns, self.wanted(found)
        numbers = wanted[len(features) + 1 :] + [label] * (self.target == NUMBERS)
        for at in wanted:
            views = [shape[1][at] for shape in shapes]
            if len({view["type"] for view in views}) > 1:
                # Only the other instances may show that `NA` stands for a missing value.
                views = self.gather(columns[at] | {"is_blank": is_missing(frame.cells[at])})
            columns[at] = column = agreed(views)
            if at in numbers or at in categorical:
                kind = column["type"] if column["type"] in NUMERIC else "number"
                column |= {"type": kind if at in numbers else "text", "usual": None, "doubt": ""}
            elif column.get("usual"):
                raise Refusal(
                    f"{found.title(at)}: {column['doubt']}; correct it, or name the column in "
                    "categorical_columns or ignored_columns; if that line is a header, set `label`"
                )
            elif column.get("is_blank"):
                self.say(f"warning: {found.title(at)} is empty in all rows")
        # A declared type applies before any conversion.
        kinds = {at: (frame.columns[at]["type"], columns[at]["type"]) for at in wanted}
        changed = [
            at for at, (own, new) in kinds.items() if own != new and {own, new} - set(NUMERIC)
        ]
        if changed:
            types |= {frame.columns[at]["name"]: columns[at]["type"] for at in changed}
            frame = frames.read(files, types=types, **options)
        self.find_categories(frame, found, columns, sum(shape[2] for shape in shapes))
        found.inputs = table.inputs(frame.layout | {"columns": columns}, features, label)
        return frame, found

    def columns(self, frame: Frame, files: Sequence[Path]) -> tuple[int, list[int], set[int]]:
        """The label, the features, and the columns that are categories whatever they contain."""
        ignored, categorical = (
            {position(frame, option, text) for text in entries(self.options[option])}
            for option in ("ignored_columns", "categorical_columns")
        )
        width, names = len(frame.columns), frame.names if self.uses_names else []
        indexes = [] if self.uses_names else index_of(files[0])
        for at, column in enumerate(frame.columns):
            is_index = column.get("is_index") or column["name"] in indexes
            if is_index and self.options["label"] != str(at + 1):
                self.say(f"column {at + 1} is the index of a data frame: it is left out")
                ignored.add(at)
        usual = [it for name in LABELS if (it := table.find(names, name)) is not None]
        if self.options["label"]:
            label = position(frame, "label", self.options["label"])
        elif names and not usual:
            raise Refusal(
                "no column is named `label`: set the hyperparameter label to one of "
                + listed(names, 20)
            )
        else:
            label = usual[0] if usual else 0
        if wrong := [at for at in self.categorical if not 0 < at < width]:
            raise Refusal(f"{INDEX_FILE} has {wrong[0]}, expected columns from 1 to {width - 1}")
        if self.has_weights and (weights := int(label == 0)) in ignored:
            raise Refusal(
                f"csv_weights takes the weights from column {weights + 1}, which is left out: "
                "remove that column from the file"
            )
        others = [at for at in range(width) if at != label][self.has_weights :]
        features = [at for at in others if at not in ignored]
        if not features:
            raise Refusal(f"found {counted(width, 'column')}, expected a label and features")
        if (given := self.options["feature_dim"]) not in ("", str(len(features))):
            raise Refusal(f"feature_dim is {given}, but there are {len(features)} features")
        return label, features, categorical | self.categorical

    def find_categories(
        self, frame: Frame, found: Preparation, columns: list[dict[str, Any]], rows: int
    ) -> None:
        """Sets the classes and the categories, also in `columns`. `rows`: of all instances."""

        def texts(at: int, most: int) -> list[str]:
            return sorted(set().union(*self.gather(texts_of(frame.cells[at], most))))

        label = columns[found.label]
        if label["type"] not in NUMERIC or self.target in (AUTO, CLASSES):
            target = self.target if label["type"] in NUMERIC else CLASSES
            found.classes = classes_of(texts(found.label, CLASSES_MAX), target)
        if label["type"] == "text":
            label["categories"] = found.classes
        kind = f"{len(found.classes)} classes: {listed(found.classes)}" if found.classes else ""
        self.say(f"the label is {found.title(found.label)}, with {kind or 'numbers'}")
        for at in found.features:
            known = None if columns[at]["type"] in NUMERIC else texts(at, CATEGORIES_MAX)
            found.categories.append(known)
            if not known:
                continue
            if len(known) > CATEGORIES_MAX:
                raise Refusal(
                    f"{found.title(at)} has more than {CATEGORIES_MAX:,} different texts: "
                    "name it in ignored_columns"
                )
            columns[at]["categories"] = known if columns[at]["type"] == "text" else None
            self.changes += [it for it in known if earlier_category(it) != it][:1]
            if columns[at]["type"] in ("date", "timestamp"):
                self.say(
                    f"warning: {found.title(at)} has dates, which become {len(known):,} categories, "
                    "so any other date counts as missing: take it apart with a flow's step "
                    "`dates`, or leave it out with ignored_columns"
                )
                continue
            advice = "; if they identify rows, name it in ignored_columns" * (len(known) > rows / 2)
            self.say(f"{found.title(at)} has {len(known):,} categories{advice}")

    def encode(self, channel: str, frame: Frame, preparation: Preparation) -> Rows:
        places = {column["name"]: at for at, column in enumerate(frame.columns)}
        named = preparation.like["layout"]["columns"]
        label, *cells = (frame.cells[places[named[at]["name"]]] for at in self.wanted(preparation))
        features = numpy.empty((len(frame.cells), len(preparation.features)), order="F")
        separator, unknown = frame.layout["separator"], {}
        for at, column in enumerate(preparation.features):
            if preparation.categories[at] is None:
                features[:, at] = cells[at]
                is_huge, title = abs(features[:, at]) > LARGEST, preparation.title(column)
                check(cells[at], is_huge, frame.place, title, f"a number up to {LARGEST}")
                continue
            code = partial(preparation.code, at, separator=separator)
            features[:, at], is_new = mapped(cells[at], code)
            if is_new.any():
                unknown[preparation.name(at)] = int(is_new.sum())
        count = sum(unknown.values())
        empty = int(numpy.isnan(features).sum()) - count
        notes = f", {counted(empty, 'empty cell')}" * bool(empty)
        notes += f", {counted(count, 'cell')} with new categories in {listed([*unknown])}" * bool(
            count
        )
        size = f"{counted(len(features), 'row')} of {counted(features.shape[1], 'feature')}"
        self.say(f"channel {channel}: {size}{notes}")
        weights = cells[-1].to_numpy(dtype=float) if self.has_weights else None
        if weights is not None:
            check(cells[-1], numpy.isnan(weights), frame.place, "the weight", "a number")
        return Rows(features, labels_of(label, frame.place, preparation), weights)


def index_of(path: Path) -> list[Any]:
    """The columns of a Parquet file that pandas has made of its index."""
    from pyarrow import parquet

    with suppress(ValueError, OSError):
        found = (parquet.read_schema(path).pandas_metadata or {}).get("index_columns", [])
        return [it["name"] if isinstance(it, dict) else it for it in found]
    return []
