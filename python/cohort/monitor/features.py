"""Builds the table that a data quality job analyzes, using its baseline's column names."""

import io
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from .. import table as reader
from ..files import InputError, format_list, format_value, list_data_files
from . import capture, datasets, payloads
from .answers import ResponseParser
from .job import Job, Json
from .payloads import Row
from .profile import NUMERIC_TYPES
from .tables import Cell, Table
from .watch import PREDICTION_COLUMNS, cells


@dataclass
class ColumnMapping:
    """Maps positional values to the baseline's column names, and records what did not match."""

    # The baseline's columns. Empty while the baseline itself is being created.
    names: Sequence[str] = ()
    # The label column, if it was excluded from the baseline. Responses are then not compared with it.
    label: str | None = None
    outputs_first: bool = True
    excluded: Sequence[str] = ()
    # Whether columns missing from the rows are assumed to be the label, as in SageMaker.
    guesses: bool = True
    # The saved layout for the table reader, and whether an earlier release created the baseline.
    like: Json | None = None
    is_legacy_baseline: bool = False
    # Whether rare spellings of a category are merged into the most common one.
    merges: bool = False
    # Whether to add each response's class and score to the captured rows.
    watches_answers: bool = False
    # Counts of rows with an unreadable response, by reason.
    lacks_answers: Counter[str] = field(default_factory=Counter)
    # The times of the first and the last request.
    period: tuple[float, float] | None = None
    # Counts of rows that do not match the baseline, by their number of values.
    misfits: Counter[int] = field(default_factory=Counter)
    # The columns filled from the model's responses.
    answered: set[str] = field(default_factory=set)
    # The label column, if the rows have no value for it.
    unanswered: set[str] = field(default_factory=set)
    # Whether the excluded indices referred to values that are not in the baseline.
    has_dropped: bool = False

    def arrange(self, input_count: int, output_count: int) -> list[str | None] | None:
        """Returns names for the inputs followed by the outputs, or None if the counts do not match."""
        excluded_indices = {
            int(it) for it in self.excluded if it.isdecimal() and int(it) < input_count
        }
        for dropped_indices in (set[int](), excluded_indices):
            surplus = len(self.names) - input_count + len(dropped_indices)
            if surplus == 0 or (
                self.guesses and self.label is None and surplus in (output_count, 1)
            ):
                split_at = surplus if self.outputs_first else len(self.names) - surplus
                head = self.names[:split_at]
                tail = self.names[split_at:]
                output_names, input_names = (head, tail) if self.outputs_first else (tail, head)
                names = iter(input_names)
                self.has_dropped = self.has_dropped or bool(dropped_indices)
                assigned_names = [
                    None if index in dropped_indices else next(names)
                    for index in range(input_count)
                ]
                (self.answered if surplus == output_count else self.unanswered).update(output_names)
                return [
                    *assigned_names,
                    *(output_names if surplus == output_count else [None] * output_count),
                ]
        return None


def like_baseline(table: Table, label: str | None, model: Json | None) -> Json:
    """Builds the layout for parsing requests.

    The model's input columns are described as in the model's layout, and other columns as in the baseline.
    """
    columns = {it: datasets.column_info(table, it) for it in table.columns}
    # Use the dominant type for columns that are mostly numbers or dates, with a little text.
    columns = {
        k: it | {"type": it.get("usual") or it["type"], "usual": None} for k, it in columns.items()
    }

    layout = table.layout
    orders = list[list[int]]()
    model_features = datasets.model_columns(model, columns)
    if model and model_features:
        layout, all_indices = model["layout"], list(range(len(model["layout"]["columns"])))
        default_orders = [
            model["needed"],
            [it for it in all_indices if it != model.get("label")],
            all_indices,
        ]
        orders = [model["needed"], *(model.get("orders") or default_orders)]
        other_columns = {name: it for name, it in columns.items() if name not in model_features}
        columns = {it["name"]: it for it in layout["columns"]} | other_columns

    index_by_name = {name: index for index, name in enumerate(columns)}
    orders.append([index_by_name[it] for it in table.columns if it != label])
    column_specs = [it | {"doubt": ""} for it in columns.values()]
    csv_options = {key: layout[key] for key in ("separator", "missing") if key in layout}
    input_layout = datasets.input_layout(
        column_specs, orders, has_header=table.is_named, **csv_options
    )
    return input_layout | {
        "is_of_model": bool(model_features),
        "with_label": [index_by_name[it] for it in table.columns],
    }


def legacy_request_layout(names: Sequence[str], types: Mapping[str, str]) -> Json:
    """Builds the request layout for a SageMaker or earlier-release baseline, which records only types."""
    columns = [
        {"name": it, "type": "number" if types.get(it) in NUMERIC_TYPES else "text"} for it in names
    ]
    return datasets.input_layout(
        columns, has_header=list(names) != datasets.positional_names(len(names))
    )


def read(job: Job, source: Path, mapping: ColumnMapping, response_parser: ResponseParser) -> Table:
    files = list_data_files(source)
    data_format = datasets.format_of(job, files)
    mapping.outputs_first = mapping.outputs_first and data_format.outputs_first
    handler = job.run_script("record_preprocessor_script", "preprocess_handler")

    needs_types = True
    if data_format.kind == "capture" and handler is None:
        table = datasets.table_from_rows(job, captured_rows(job, files, mapping, response_parser))
    elif handler and (data_format.kind == "capture" or job.get("baseline_dataset") != str(source)):
        table = datasets.table_from_rows(job, preprocessed_rows(job, files, data_format, handler))
        # SageMaker sorts a preprocessor's columns by name, and matches them by position.
        if mapping.names and not table.columns.keys() & set(mapping.names):
            table = Table(table.source, dict(sorted(table.columns.items())), table.rows, False)
    else:
        known_names = [*mapping.names, *filter(None, [mapping.label])]
        options = {"like": mapping.like} if mapping.like else {}
        if mapping.like and "with_label" in mapping.like:
            # Unlike a request, a file may include the label column.
            orders = [*mapping.like["orders"], mapping.like["with_label"]]
            options["like"] = mapping.like | {"orders": orders}
        table = datasets.read(
            job,
            source,
            data_format,
            names=known_names,
            is_earlier=mapping.is_legacy_baseline,
            merges=mapping.merges,
            **options,
        )
        needs_types = False

    has_positional_names = list(mapping.names) == datasets.positional_names(len(mapping.names))
    has_all_columns = has_positional_names and set(mapping.names) <= table.columns.keys()
    width = sum(it not in PREDICTION_COLUMNS.values() for it in table.columns)
    if (
        mapping.names
        and table.rows
        and (has_positional_names or not table.is_named)
        and not has_all_columns
    ):
        if has_positional_names and data_format.kind == "capture" and handler is None:
            # Captured rows were already named one by one.
            pass
        elif names := mapping.arrange(width, 0):
            table = table.rename_columns(names)
            needs_types = True
        else:
            mapping.misfits[width] += table.rows
            return Table(table.source, {}, 0)

    return datasets.assign_types(job, table, mapping.like) if needs_types else table


def captured_rows(
    job: Job, files: Sequence[Path], mapping: ColumnMapping, response_parser: ResponseParser
) -> Iterator[tuple[Row, str]]:
    known_names = set(mapping.names)
    names_by_shape: dict[tuple[int, int], list[str | None] | None] = {}
    requests = (
        capture.requests_after_sampling(job, files, response_parser, mapping.like)
        if mapping.watches_answers
        else capture.read_requests(job, files)
    )

    for request in requests:
        try:
            inputs = [payloads.flatten(it) for it in request.inputs(job, mapping.like)]
        except ValueError as error:
            job.skip(str(error), request.where)
            continue

        if (time := request.time()) is not None:
            first, last = mapping.period or (time, time)
            mapping.period = min(first, time), max(last, time)

        outputs: list[Row] = [[] for _ in inputs]
        prediction_cells: list[dict[str, Cell]] = [{} for _ in inputs]
        try:
            responses = request.outputs(len(inputs))
            if mapping.label is None:
                outputs = [payloads.flatten(it) for it in responses]
            if mapping.watches_answers:
                prediction_cells = [cells(response_parser.read(it)) for it in responses]
        except ValueError as error:
            # The inputs are still worth checking without their responses.
            mapping.lacks_answers[str(error)] += len(inputs)

        for row, response, extra_cells in zip(inputs, outputs, prediction_cells, strict=True):
            if isinstance(row, dict):
                response_fields = response.items() if isinstance(response, dict) else ()
                response_values = {
                    name: it
                    for name, it in response_fields
                    if name in known_names and name not in row
                }
                mapping.answered.update(response_values)
                yield row | response_values | extra_cells, request.where
                continue

            values = response if isinstance(response, list) else []
            if not known_names:
                yield [*values, *row] if mapping.outputs_first else [*row, *values], request.where
                continue

            if (shape := (len(row), len(values))) not in names_by_shape:
                names_by_shape[shape] = mapping.arrange(*shape)
            if (names := names_by_shape[shape]) is None:
                mapping.misfits[len(row)] += 1
            else:
                pairs = zip(names, [*row, *values], strict=True)
                yield (
                    {name: it for name, it in pairs if name is not None} | extra_cells,
                    request.where,
                )


def preprocessed_rows(
    job: Job,
    files: Sequence[Path],
    data_format: datasets.DatasetFormat,
    handler: Callable[..., Any],
) -> Iterator[tuple[Row, str]]:
    def arguments() -> Iterator[tuple[Any, str]]:
        if data_format.kind == "capture":
            for request in capture.read_requests(job, files):
                yield capture.inference_record(request), request.where
            return
        for file in files:
            with reader.open_as_utf8(file, job.note) as stream:
                for line_number, line in enumerate(
                    io.TextIOWrapper(stream, "utf-8-sig", "replace"), 1
                ):
                    if line_number == 1 and line.startswith("PAR1"):
                        raise InputError(
                            "a preprocessor cannot read Parquet: use CSV or JSON Lines"
                        )
                    if line.strip():
                        yield line.rstrip("\n"), f"{file.name}, line {line_number}"

    for argument, location in arguments():
        try:
            rows = capture.apply_preprocessor(handler, argument)
        except ValueError as error:
            job.skip(str(error), location)
        else:
            yield from ((row, location) for row in rows)


def resolve_column(table: Table, name: object, description: str) -> str:
    """Resolves a setting to a column name, or raises an error that lists the available columns."""
    if (column_name := table.find(name)) is None:
        columns = format_list(list(table.columns))
        raise InputError(
            f"{description} is {format_value(name)}, but the data has only the columns {columns}"
        )
    return column_name
