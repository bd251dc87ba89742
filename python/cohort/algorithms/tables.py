"""Infers a table's label, features and problem type, and converts the table to arrays."""

from __future__ import annotations

import json
import math
import re
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

import numpy
import pandas

from .. import boosting, table
from ..files import InputError, format_count, format_list, format_value
from . import frames
from .frames import NUMERIC_TYPES, Frame
from .job import Job
from .preparation import (
    MAX_FLOAT32,
    Preparation,
    format_class_label,
    legacy_category,
    parse_lossless_number,
)

# The hyperparameters that control how tables are read.
TABLE_OPTIONS = boosting.TABLE_PARAMETERS
# How to interpret labels. With AS_WRITTEN, numbers stay unchanged and strings become classes.
AUTO = "auto"
NUMBERS = "numbers"
CLASSES = "classes"
AS_WRITTEN = "as written"
# Integer labels with more distinct values are treated as regression, unless the job says otherwise.
MAX_INFERRED_CLASSES = 20
MAX_CLASSES = 1000
MAX_CATEGORIES = 100_000
CATEGORICAL_INDEX_FILE = "categorical_index.json"
NON_DATA_FILE_PATTERN = re.compile(r"(readme|license)(\.md|\.txt)?", re.IGNORECASE)
# The conventional label column names, shared with the other algorithms.
LABEL_COLUMN_NAMES = ("label", "labels", "class", "target", "y")
HEADER_PARAMETER = re.compile(r';\s*header\s*=\s*"?(present|absent)', re.IGNORECASE)

# An all-gather: takes this instance's value, and returns the values of all instances.
Gather = Callable[[Any], list[Any]]


@dataclass
class LabeledRows:
    features: Any
    labels: Any
    weights: Any = None

    def __getitem__(self, selection: numpy.ndarray | slice) -> LabeledRows:
        weights = None if self.weights is None else self.weights[selection]
        return LabeledRows(self.features[selection], self.labels[selection], weights)


@dataclass
class CellCounts:
    rows: int = 0
    # The cells that are empty or have an unknown category.
    missing: int = 0
    # The cells with an unknown category, by column name.
    unknown: Counter[str] = field(default_factory=Counter)

    def describe(self, width: int) -> str:
        text = f"{format_count(self.rows, 'row')} of {format_count(width, 'feature')}"
        unknown_total = sum(self.unknown.values())
        if empty_count := self.missing - unknown_total:
            text += f", {format_count(empty_count, 'empty cell')}"
        if unknown_total:
            columns = format_list([*self.unknown])
            text += f", {format_count(unknown_total, 'cell')} with new categories in {columns}"
        return text


def is_data_file(path: Path) -> bool:
    return path.name != CATEGORICAL_INDEX_FILE and not NON_DATA_FILE_PATTERN.fullmatch(path.name)


@contextmanager
def exit_on_channel_error(channel: str) -> Iterator[None]:
    """Exits with a one-line message if the channel's data is rejected."""
    try:
        yield
    except InputError as error:
        raise SystemExit(f"channel {channel}: {error}") from None


def parse_list_option(text: str) -> list[str]:
    """Parses `a, b` or a JSON list."""
    try:
        items = json.loads(text.replace("'", '"')) if text.startswith("[") else text.split(",")
    except ValueError:
        items = [text]
    return [str(it).strip() for it in items if str(it).strip()]


def find_column(frame: Frame, option: str, text: str) -> int:
    """Returns the index of the column that `text` identifies by name or by 1-based number."""
    width = len(frame.columns)
    if (index := table.find(frame.names, text)) is not None:
        return index
    if text.isdecimal() and 1 <= int(text) <= width:
        return int(text) - 1

    expected = f"one of {format_list(frame.names, 20)}" if frame.names else "a header"
    raise InputError(
        f"{option} specifies {format_value(text)}, expected {expected}, or a number from 1 to {width}"
    )


def distinct_strings(cells: pandas.Series, limit: int) -> list[str]:
    """Returns a column's distinct values as strings.

    The list is truncated just above `limit`, so that callers can detect too many values.
    """
    values = cells.dropna().unique()[: limit + 2]
    return [it if isinstance(it, str) else format_class_label(float(it)) for it in values]


def infer_classes(texts: Iterable[str], target: str) -> list[str] | None:
    """Returns the classes among these labels, or None for regression."""
    values = {text: parse_lossless_number(text) for text in texts}
    if None in values.values():
        classes = sorted(values)
    else:
        numbers = sorted({it for it in values.values() if it is not None})
        are_integers = all(it.is_integer() for it in numbers)
        are_few = are_integers and len(numbers) <= MAX_INFERRED_CLASSES
        if target != CLASSES and not (target == AUTO and are_few):
            return None
        # SageMaker uses numeric labels directly as class indices, so add any indices that are absent from the data.
        if are_integers and len(numbers) > 2 and numbers[0] == 0 and numbers[-1] < 2 * len(numbers):
            numbers = list(map(float, range(int(numbers[-1]) + 1)))
        classes = list(map(format_class_label, numbers))

    if not 2 <= len(classes) <= MAX_CLASSES:
        raise InputError(
            f"the labels have {format_count(len(classes), 'different value')} ({format_list(classes, 3)}), "
            f"expected 2 to {MAX_CLASSES} classes; `label` selects the label column"
        )
    return classes


def map_cells(cells: pandas.Series, function: Callable[[str], float | None]) -> tuple[Any, Any]:
    """Maps each cell to a number or NaN. Also returns a mask of the cells for which `function` returned None."""
    codes, unique_cells = pandas.factorize(cells)
    values = [
        function(text) for text in distinct_strings(pandas.Series(unique_cells), len(unique_cells))
    ]
    # The code of an empty cell is -1.
    is_unknown = numpy.array([*(it is None for it in values), False])
    return numpy.array([*values, math.nan], dtype=float)[codes], is_unknown[codes]


def check(
    cells: pandas.Series,
    is_invalid: numpy.ndarray | pandas.Series,
    locate_row: Callable[[int], str],
    subject: str,
    expected: str,
) -> None:
    if is_invalid.any():
        row = int(is_invalid.argmax())
        cell_text = [format_value(it) for it in distinct_strings(cells[row : row + 1], 1)] or [
            "empty"
        ]
        raise InputError(f"{locate_row(row)}: {subject} is {cell_text[0]}, expected {expected}")


def encode_labels(
    cells: pandas.Series, locate_row: Callable[[int], str], preparation: Preparation
) -> Any:
    """Returns regression targets or class indices."""
    if (classes := preparation.classes) is None:
        labels = cells.to_numpy(dtype=float)
        check(cells, ~(abs(labels) <= MAX_FLOAT32), locate_row, "the label", "a number")
        return labels

    indices = {text: index for index, text in enumerate(classes)}

    def class_index(text: str) -> int | None:
        if not preparation.inputs:
            return indices.get(legacy_category(text))
        return indices.get(
            text,
            None
            if (number := parse_lossless_number(text)) is None
            else indices.get(format_class_label(number)),
        )

    labels = map_cells(cells, class_index)[0]
    check(cells, numpy.isnan(labels), locate_row, "the label", f"one of {format_list(classes)}")
    return labels


def is_all_missing(cells: pandas.Series) -> bool:
    """Returns whether every cell would count as missing in a numeric column."""
    with suppress(InputError):
        body = json.dumps([[None, *distinct_strings(cells, 20)]]).encode()
        return not any(table.parse(body, "application/json", rest="number", header=False).cells[0])
    return False


def merge_column_views(views: Sequence[dict[str, Any]]) -> dict[str, Any]:
    """Merges the descriptions of one column that the instances inferred from their own files."""
    non_blank_views = [it for it in views if not it.get("is_blank")]
    column_types = {it["type"] for it in non_blank_views}
    common_type = "number" if column_types <= set(NUMERIC_TYPES) else "text"
    merged_type = column_types.pop() if len(column_types) == 1 else common_type

    # The reader sets `usual` to a column's predominant type if some cells do not fit that type.
    most_informative = max(
        non_blank_views or views,
        key=lambda it: [
            bool(it.get("usual")),
            it.get("decimal") == ",",
            bool(it.get("date_format")),
        ],
    )
    return most_informative | {"type": merged_type}


class TableReader:
    """Infers the layout from the `train` channel, which is read first, and applies it to the other channels."""

    def __init__(self, options: Mapping[str, Any], target: str, gather: Gather, job: Job) -> None:
        self.options = {name: str(options.get(name) or "") for name in TABLE_OPTIONS}
        self.options = {name: "" if it == AUTO else it for name, it in self.options.items()}
        self.target = target
        self.gather = gather
        self.log = job.log
        self.preparation: Preparation | None = None
        # Additional columns to treat as categorical.
        self.categorical: set[int] = set()
        # Whether the first non-label column holds sample weights.
        self.has_weights = False
        # Whether columns are identified only by position, as on SageMaker.
        self.is_positional = job.is_requested and not any(
            self.options[it] for it in TABLE_OPTIONS[:3]
        )
        self.uses_names = True
        channels = getattr(job, "channels", {})
        self.read_options = {name: it.read_options for name, it in channels.items()}
        self.has_header = {
            name: match[1].lower() == "present"
            for name, it in channels.items()
            if (match := HEADER_PARAMETER.search(it.content_type))
        }
        # A job that an earlier release started must resume on the rows that it began with.
        self.may_guess_header = not getattr(job, "selects_files", True)
        # Differences from how an older release (a4043d3) read the data. Checkpoints from that release can be
        # resumed only if this list is empty.
        self.changes: list[str] = []

    def read(self, channel: str, files: Sequence[Path], root: Path) -> LabeledRows:
        """Reads a channel. Directory names below `root` may supply partition columns."""
        frame, preparation = self.parse(channel, files, root)
        counts = CellCounts()
        with exit_on_channel_error(channel):
            rows = self.encode(frame, preparation, counts)
        self.log(f"channel {channel}: {counts.describe(len(preparation.features))}")
        return rows

    def read_frame(self, files: Sequence[Path], **options: Any) -> Frame:
        return frames.read(files, **options)

    def parse(self, channel: str, files: Sequence[Path], root: Path) -> tuple[Frame, Preparation]:
        files = [path for path in files if is_data_file(path)]
        options: dict[str, Any] = {} if self.is_positional else {"root": root}
        if not options and any("=" in str(path.parent.relative_to(root)) for path in files):
            self.log(
                f"channel {channel}: the names of folders are not used as columns unless `label` is set"
            )
        options |= self.read_options.get(channel, {})
        if channel in self.has_header:
            options["header"] = self.has_header[channel]

        with exit_on_channel_error(channel):
            if preparation := self.preparation:
                frame = self.read_frame(files, like=self.like(preparation), **options)
                self.refuse_guessed_header(frame)
            else:
                frame, preparation = self.read_training_table(files, options)
            self.preparation = preparation
            for note in dict.fromkeys(it for notes in self.gather(frame.notes) for it in notes):
                self.log(f"channel {channel}: {note}")
                self.changes.append(note)
            return frame, preparation

    def refuse_guessed_header(self, frame: Frame) -> None:
        is_guessed = any(note.endswith(table.GUESSED_HEADER_NOTE) for note in frame.notes)
        # One batch of a partitioned table can have only strings, although others have numbers.
        has_only_strings = all(column["type"] == "text" for column in frame.columns)
        if is_guessed and has_only_strings and not self.may_guess_header:
            raise InputError(
                "all cells are strings, so the first row could be a record or a header: add "
                "`; header=present` or `; header=absent` to the channel's content type, or set "
                "`label` to a column's name"
            )

    def used_columns(self, preparation: Preparation) -> list[int]:
        """Returns the column indices of the label, the features and the weights, in that order."""
        weight_columns = [int(preparation.label == 0)] * self.has_weights
        return [preparation.label, *preparation.features, *weight_columns]

    def like(self, preparation: Preparation) -> dict[str, Any]:
        like = preparation.like
        used_columns = self.used_columns(preparation)
        columns = list(like["layout"]["columns"])
        if self.has_weights:
            columns[used_columns[-1]] = columns[used_columns[-1]] | {"type": "number"}

        # The accepted column orders: all columns or, if names are ignored, also just the used columns.
        orders = [list(range(preparation.width)), sorted(used_columns)][: 2 - self.uses_names]
        layout = like["layout"] | {"columns": columns}
        return {"layout": layout, "needed": sorted(used_columns), "orders": orders}

    def read_training_table(
        self, files: Sequence[Path], options: dict[str, Any]
    ) -> tuple[Frame, Preparation]:
        categorical_names = parse_list_option(self.options["categorical_columns"])
        other_names = [
            self.options["label"] or LABEL_COLUMN_NAMES[0],
            *parse_list_option(self.options["ignored_columns"]),
        ]
        # Short numbers are column positions, not names, and could be confused with data cells.
        names = [it for it in other_names + categorical_names if not it.isdecimal() or len(it) > 3]
        options |= {"names": names, "merges": True}
        types = {name: "text" for name in categorical_names if name in names}

        frame = self.read_frame(files, types=types, **options)
        self.refuse_guessed_header(frame)
        if (
            self.is_positional
            and not frame.names
            and "text" in (it["type"] for it in frame.columns)
        ):
            # SageMaker reads `01` as a number.
            with suppress(InputError):
                frame = self.read_frame(files, rest="number", **options)
                options = options | {"rest": "number"}

        summaries = self.gather([frame.names, frame.columns, len(frame.cells)])
        if any((it[0], len(it[1])) != (frame.names, len(frame.columns)) for it in summaries):
            raise InputError("the files of the instances have different columns or headers")

        label, features, categorical = self.columns(frame, files)
        preparation = Preparation(frame.names, len(frame.columns), label, features, [], None)
        columns = frame.columns
        used_columns = self.used_columns(preparation)
        numeric_columns = used_columns[len(features) + 1 :] + [label] * (self.target == NUMBERS)

        for index in used_columns:
            views = [summary[1][index] for summary in summaries]
            if len({view["type"] for view in views}) > 1:
                # Another instance's data may reveal that `NA` here means a missing number.
                views = self.gather(
                    columns[index] | {"is_blank": is_all_missing(frame.cells[index])}
                )
            columns[index] = column = merge_column_views(views)
            if index in numeric_columns or index in categorical:
                numeric_type = column["type"] if column["type"] in NUMERIC_TYPES else "number"
                column |= {
                    "type": numeric_type if index in numeric_columns else "text",
                    "usual": None,
                    "doubt": "",
                }
            elif column.get("usual"):
                raise InputError(
                    f"{preparation.title(index)}: {column['doubt']}; fix it, or list the column in "
                    "categorical_columns or ignored_columns; if that line is a header, set `label`"
                )
            elif column.get("is_blank"):
                self.log(f"warning: {preparation.title(index)} is empty in all rows")

        # Reread columns whose type changed, because a declared type must apply before any conversion.
        type_changes = {
            index: (frame.columns[index]["type"], columns[index]["type"]) for index in used_columns
        }
        retyped_columns = [
            index
            for index, (old_type, new_type) in type_changes.items()
            if old_type != new_type and {old_type, new_type} - set(NUMERIC_TYPES)
        ]
        if retyped_columns:
            types |= {
                frame.columns[index]["name"]: columns[index]["type"] for index in retyped_columns
            }
            frame = self.read_frame(files, types=types, **options)

        self.find_categories(frame, preparation, columns, sum(summary[2] for summary in summaries))
        preparation.inputs = table.inputs(frame.layout | {"columns": columns}, features, label)
        return frame, preparation

    def columns(self, frame: Frame, files: Sequence[Path]) -> tuple[int, list[int], set[int]]:
        """Returns the indices of the label, the features and the columns declared categorical."""
        ignored, categorical = (
            {find_column(frame, option, text) for text in parse_list_option(self.options[option])}
            for option in ("ignored_columns", "categorical_columns")
        )

        width = len(frame.columns)
        names = frame.names if self.uses_names else []
        index_names = [] if self.uses_names else pandas_index_columns(files[0])
        for index, column in enumerate(frame.columns):
            is_index = column.get("is_index") or column["name"] in index_names
            if is_index and self.options["label"] != str(index + 1):
                self.log(f"column {index + 1} is a DataFrame index: it is left out")
                ignored.add(index)

        label_candidates = [
            it for name in LABEL_COLUMN_NAMES if (it := table.find(names, name)) is not None
        ]
        if self.options["label"]:
            label = find_column(frame, "label", self.options["label"])
        elif names and not label_candidates:
            raise InputError(
                "no column is named `label`: set the hyperparameter label to one of "
                + format_list(names, 20)
            )
        else:
            label = label_candidates[0] if label_candidates else 0

        if out_of_range := [index for index in self.categorical if not 0 < index < width]:
            raise InputError(
                f"{CATEGORICAL_INDEX_FILE} has {out_of_range[0]}, expected columns from 1 to {width - 1}"
            )
        if self.has_weights and (weight_column := int(label == 0)) in ignored:
            raise InputError(
                f"csv_weights takes the weights from column {weight_column + 1}, which is left out: "
                "remove that column from the file"
            )

        non_label_columns = [index for index in range(width) if index != label][self.has_weights :]
        features = [index for index in non_label_columns if index not in ignored]
        if not features:
            raise InputError(
                f"found {format_count(width, 'column')}, expected a label and features"
            )
        if (feature_dim := self.options["feature_dim"]) not in ("", str(len(features))):
            raise InputError(
                f"feature_dim is {feature_dim}, but there are {len(features)} features"
            )
        return label, features, categorical | self.categorical

    def find_categories(
        self, frame: Frame, preparation: Preparation, columns: list[dict[str, Any]], rows: int
    ) -> None:
        """Records the classes and categories in `preparation` and `columns`. `rows` counts all instances' rows."""

        def gather_distinct(index: int, limit: int) -> list[str]:
            return sorted(set().union(*self.gather(distinct_strings(frame.cells[index], limit))))

        label = columns[preparation.label]
        if label["type"] not in NUMERIC_TYPES or self.target in (AUTO, CLASSES):
            label_kind = self.target if label["type"] in NUMERIC_TYPES else CLASSES
            preparation.classes = infer_classes(
                gather_distinct(preparation.label, MAX_CLASSES), label_kind
            )
        if label["type"] == "text":
            label["categories"] = preparation.classes
        class_summary = (
            f"{len(preparation.classes)} classes: {format_list(preparation.classes)}"
            if preparation.classes
            else ""
        )
        self.log(
            f"the label is {preparation.title(preparation.label)}, with {class_summary or 'numbers'}"
        )

        for index in preparation.features:
            categories = (
                None
                if columns[index]["type"] in NUMERIC_TYPES
                else gather_distinct(index, MAX_CATEGORIES)
            )
            preparation.categories.append(categories)
            if not categories:
                continue
            if len(categories) > MAX_CATEGORIES:
                raise InputError(
                    f"{preparation.title(index)} has more than {MAX_CATEGORIES:,} distinct strings: "
                    "add it to ignored_columns"
                )

            columns[index]["categories"] = categories if columns[index]["type"] == "text" else None
            self.changes += [it for it in categories if legacy_category(it) != it][:1]
            if columns[index]["type"] in ("date", "timestamp"):
                self.log(
                    f"warning: {preparation.title(index)} has dates, which become {len(categories):,} categories, "
                    "so any other date is treated as missing: split it up with the flow step "
                    "`dates`, or exclude it with ignored_columns"
                )
                continue
            advice = "; if they identify rows, add the column to ignored_columns" * (
                len(categories) > rows / 2
            )
            self.log(f"{preparation.title(index)} has {len(categories):,} categories{advice}")

    def encode(self, frame: Frame, preparation: Preparation, counts: CellCounts) -> LabeledRows:
        """Converts cells to arrays, and adds them to `counts`."""
        index_by_name = {column["name"]: index for index, column in enumerate(frame.columns)}
        model_columns = preparation.like["layout"]["columns"]
        label, *cells = (
            frame.cells[index_by_name[model_columns[index]["name"]]]
            for index in self.used_columns(preparation)
        )
        features = numpy.empty((len(frame.cells), len(preparation.features)), order="F")
        separator = frame.layout["separator"]

        for index, column in enumerate(preparation.features):
            if preparation.categories[index] is None:
                features[:, index] = cells[index]
                is_huge = abs(features[:, index]) > MAX_FLOAT32
                title = preparation.title(column)
                check(cells[index], is_huge, frame.place, title, f"a number up to {MAX_FLOAT32}")
                continue
            encode_category = partial(preparation.code, index, separator=separator)
            features[:, index], is_new = map_cells(cells[index], encode_category)
            if is_new.any():
                counts.unknown[preparation.name(index)] += int(is_new.sum())

        counts.rows += len(features)
        counts.missing += int(numpy.isnan(features).sum())

        weights = cells[-1].to_numpy(dtype=float) if self.has_weights else None
        if weights is not None:
            check(cells[-1], numpy.isnan(weights), frame.place, "the weight", "a number")
        return LabeledRows(features, encode_labels(label, frame.place, preparation), weights)


def pandas_index_columns(path: Path) -> list[Any]:
    """Returns the columns in which pandas stored a DataFrame's index in a Parquet file."""
    from pyarrow import parquet

    with suppress(ValueError, OSError):
        index_columns = (parquet.read_schema(path).pandas_metadata or {}).get("index_columns", [])
        return [it["name"] if isinstance(it, dict) else it for it in index_columns]
    return []
