"""Loads datasets into DuckDB through the table reader.

The reader produces *clean* cells: values normalized to a standard format. Its `like` option is a saved layout that
makes it parse new data with the same columns and types as earlier data.
"""

import io
import itertools
import json
import re
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from .. import table as reader
from ..files import (
    InputError,
    check_column_count,
    format_count,
    format_value,
    list_data_files,
    open_decompressed,
)
from . import payloads
from .api import ApiError, SageMakerClient
from .job import Job, Json
from .payloads import Row
from .tables import Cell, Table, literal, parquet_scan

TIME_TYPES = ("date", "timestamp")
# The name prefix for an added column that holds a text column's clean cells. The NUL prevents collisions with real
# headers.
CLEAN_PREFIX = "\0clean "
# Rows sampled to inspect the contents, such as whether a text column holds dates.
SNIFF_ROWS = 1000


@dataclass(frozen=True)
class DatasetFormat:
    # `capture`, or the user-specified table format, if any.
    kind: str
    header: bool | None = None
    outputs_first: bool = True


def format_of(job: Job, files: Sequence[Path]) -> DatasetFormat:
    """Returns the format set by `dataset_format`, or else the one detected from the first file."""
    try:
        ((name, raw_options),) = json.loads(job.get("dataset_format") or '{"": {}}').items()
        options = {key.lower(): value for key, value in raw_options.items()}
        kind = {"sagemakercapturejson": "capture"}.get(name.lower(), name.lower())
        if kind not in ("", "csv", "json", "parquet", "capture"):
            raise ValueError
    except (ValueError, AttributeError):
        actual = format_value(job.get("dataset_format"))
        expected = '{"csv": {"header": true}}'
        raise InputError(f"dataset_format is {actual}: expected, for example, {expected}") from None

    outputs_first = options.get("output_columns_position") != "END"
    header = options.get("header", {"yes": True, "no": False}.get(job.get("dataset_header") or ""))
    return DatasetFormat(kind or detect_capture(files), header, outputs_first)


def detect_capture(files: Sequence[Path]) -> str:
    """Detects data capture files. The table reader detects every other format itself."""
    if not files:
        return ""
    with open_decompressed(files[0]) as stream:
        return (
            "capture" if re.match(rb'\W*\{.*"captureData"', stream.read(1 << 20), re.DOTALL) else ""
        )


def local_path(job: Job, uri: str, is_required: bool = True) -> Path:
    """Returns a local path for a URI, downloading the file if necessary."""
    if not uri.startswith(("s3://", "gs://", "az://")):
        return Path(uri.removeprefix("file://"))

    file = job.database.new_file("data")
    with closing(SageMakerClient(job.settings, is_required)) as api:
        file.write_bytes(api.download(uri))
    return file


def local_dataset(job: Job, uri: str) -> Path:
    """Is like `local_path`, but an `s3://` URI may also be a folder, as in Clarify."""
    try:
        return local_path(job, uri)
    except ApiError as download_error:
        if not uri.startswith("s3://"):
            raise

        with closing(SageMakerClient(job.settings)) as api:
            try:
                paths = api.list_folder(uri)
            except ApiError:
                paths = []
            if not paths:
                raise download_error from None

            folder = job.database.new_file("dataset")
            for path in paths:
                file = folder / path
                if not file.resolve().is_relative_to(folder.resolve()):
                    raise InputError(f"{format_value(path)} leads out of {uri}") from None
                file.parent.mkdir(parents=True, exist_ok=True)
                file.write_bytes(api.download(f"{uri.rstrip('/')}/{path}"))
            return folder


def positional_names(width: int) -> list[str]:
    return [f"_c{index}" for index in range(width)]


def with_positional_names(row: Sequence[Cell]) -> dict[str, Cell]:
    return dict(zip(positional_names(len(row)), row, strict=True))


def input_layout(
    columns: Sequence[Json], orders: Sequence[Sequence[int]] = (), **layout: Any
) -> Json:
    """Builds the reader's `like` option. `orders` lists the column orders of headerless rows (default: all)."""
    orders = orders or [list(range(len(columns)))]
    return {"layout": {**layout, "columns": list(columns)}, "needed": orders[0], "orders": orders}


def model_columns(model: Json | None, columns: Iterable[str]) -> list[str]:
    """Returns the model's input columns, or an empty list unless they are named and all in `columns`."""
    if not model or not model["layout"].get("has_header", True):
        return []
    names = [str(model["layout"]["columns"][index]["name"]) for index in model["needed"]]
    return names if set(names) <= set(columns) else []


def read(job: Job, source: Path, data_format: DatasetFormat, **options: Any) -> Table:
    """Reads a dataset, passing `options` to the table reader.

    An unnamed index column is dropped, unless the `names` option lists it.
    """
    db = job.database
    files = list_data_files(source)
    if not files:
        return db.build([])

    header_option = {"header": data_format.header} if data_format.header is not None else {}
    options = {"is_lenient": True, "ragged": "skip", **header_option, **options}
    if encoding := job.get("dataset_encoding"):
        options["encoding"] = encoding
    if sheet := job.get("dataset_sheet"):
        options["sheet"] = sheet
    clean_file = db.new_file("csv")
    if is_plain_parquet(files, source, options.get("like")):
        # Parquet files are machine-written, so do not merge category spellings.
        options |= {"like": None, "merges": False}

    try:
        result = db.parse_table(files, clean_file, source, True, **options)
    except InputError:
        if not reader.is_json(files[0]):
            raise
        # Fall back to parsing line by line, since some lines may be readable.
        return read_nested(job, files, options)

    check_column_count(len(result.names))
    table = (
        table_from_parquet(job, result.direct, result.names)
        if result.direct
        else db.load_parsed(result, clean_file)
    )
    if reader.is_json(files[0]) and any(
        payloads.is_nested(it) for row in db.rows(db.first(table, SNIFF_ROWS)) for it in row
    ):
        return read_nested(job, files, options)

    # The reader does not guess if the first row has one of `names`.
    is_guessed = any(note.endswith(reader.GUESSED_HEADER_NOTE) for note in result.notes)
    if is_guessed and table.rows:
        # Only the tables that Clarify joins to the dataset are read without `names`.
        advice = (
            "add --header yes or --header no, or set `header` in dataset_format"
            if "names" in options
            else "list its columns in `facet_headers` or `predicted_label_headers`"
        )
        raise InputError(
            f"{format_value(source.name)} has only strings, so its first row could be a record or a "
            f"header: {advice}"
        )

    for note in result.notes:
        job.note(note)
    if result.skipped:
        job.skip(
            "the row has a different number of cells than the others", source.name, result.skipped
        )

    index_columns = [it["name"] for it in result.columns if it.get("is_index")]
    is_named = result.layout["has_header"] or result.names != positional_names(len(result.names))
    table = replace(table, is_named=is_named, layout=result.layout)
    return table.without(it for it in index_columns if it not in options.get("names", ()))


def is_plain_parquet(files: Sequence[Path], source: Path, like: Json | None) -> bool:
    """Returns whether the files are Parquet that already matches `like`, so DuckDB can read them directly."""
    with open_decompressed(files[0]) as stream:
        if stream.read(4) != b"PAR1" or (like and like["layout"].get("missing")):
            return False

    result = reader.read(files, None, root=source, direct=True, is_lenient=True, limit=SNIFF_ROWS)
    columns = like["layout"]["columns"] if like else result.columns
    types_by_name = {it["name"]: it.get("type") for it in columns}
    return bool(result.direct) and all(
        types_by_name.get(it["name"]) == it["type"] for it in result.columns
    )


def table_from_parquet(
    job: Job, files: Sequence[tuple[Path, Mapping[str, Cell]]], names: Sequence[str]
) -> Table:
    """Builds a table over Parquet files that need no conversion, adding their partition values."""
    paths = [path for path, _ in files]
    file_columns = [it[0] for it in job.database.all(f"DESCRIBE FROM {parquet_scan(paths)}")]
    aliases = {name: f"p{index}" for index, name in enumerate(file_columns)}

    def value_sql(name: str) -> str:
        stored_value = aliases.get(name, "NULL")
        if not any(name in partition_values for _, partition_values in files):
            return stored_value

        folder_values = (partition_values.get(name) for _, partition_values in files)
        values = ", ".join("NULL" if it is None else literal(it) for it in folder_values)
        return f"coalesce(([{values}]::VARCHAR[])[file_index::BIGINT + 1], {stored_value}::VARCHAR)"

    select_list = ", ".join(f"{value_sql(name)} AS c{index}" for index, name in enumerate(names))
    scan = job.database.scan_parquet(paths, has_positions=True)
    source = f"(SELECT {select_list} FROM {scan} t({', '.join(aliases.values())}))"
    rows = job.database.count(source)
    return Table(source, {name: f"c{index}" for index, name in enumerate(names)}, rows)


def read_nested(job: Job, files: Sequence[Path], options: Json) -> Table:
    """Reads JSON with one column per nested value, such as `address.town`."""
    table = table_from_rows(job, json_rows(job, files, payloads.split_records, payloads.flatten))
    return table if options.get("rest") else assign_types(job, table, options.get("like"))


def read_for_model(
    job: Job, source: Path, data_format: DatasetFormat, model: Json | None, names: Iterable[object]
) -> tuple[Table, list[str]]:
    """Reads rows to send to a model. Also returns its input columns, if it takes clean values by name."""
    known_names = [str(it) for it in names if it is not None]
    if model and model["layout"].get("has_header", True):
        table = read(job, source, data_format, names=known_names, like=model | {"label": None})
        if feature_names := model_columns(model, table.columns):
            return table, feature_names

    table = read(job, source, data_format, names=known_names)
    return with_original_text(job, source, data_format, table), []


def with_original_text(job: Job, source: Path, data_format: DatasetFormat, table: Table) -> Table:
    """Rereads dates, amounts and booleans verbatim, as a model without a layout may expect them."""
    columns = table.layout.get("columns", ())
    verbatim_columns = [
        it["name"] for it in columns if it.get("unit") or it["type"] in (*TIME_TYPES, "boolean")
    ]
    if not verbatim_columns:
        return table

    # The second read must not count the same unreadable rows again.
    unreadable = job.unreadable.copy()
    data_format = replace(data_format, header=table.layout["has_header"])
    result = read(
        job,
        source,
        data_format,
        names=list(table.columns),
        types=dict.fromkeys(verbatim_columns, "text"),
    )
    job.unreadable = unreadable
    return result


def reparse(
    job: Job, table: Table, like: Iterable[Json] = (), **options: Any
) -> tuple[Table, list[str]]:
    """Runs the table reader over an already loaded table. Returns the result and the reader's notes.

    `like` has one entry per column.
    """
    db = job.database
    sentinel = {"type": "integer"}
    source = db.new_file("csv")
    clean_file = db.new_file("csv")
    # Sentinel columns stop missing values from looking like an empty line or a trailing separator.
    select_list = ", ".join(["0", *table.columns.values(), "0"])
    rows = db.gather(f"SELECT {select_list} FROM {table.source}", is_large=True)
    db.all(f"COPY (FROM {rows}) TO {literal(str(source))} (HEADER false)")

    if like := list(like):
        options["like"] = input_layout(
            [it | {"name": f"_c{index}"} for index, it in enumerate([sentinel, *like, sentinel])]
        )
    options |= {"header": False, "separator": ",", "encoding": "utf-8", "skip": 0}
    result = reader.read([source], clean_file, is_lenient=True, is_request=True, **options)
    source.unlink()
    names = ["\0first", *table.columns, "\0last"]

    def restore_names(text: str) -> str:
        text = text.replace(f"({source.name}, line", "(row")
        return re.sub(
            r"`_c(\d+)`", lambda it: format_value(names[min(int(it[1]), len(names) - 1)]), text
        )

    pairs = zip(result.columns[1:-1], table.columns, strict=True)
    columns = [it | {"name": name, "doubt": restore_names(it["doubt"])} for it, name in pairs]
    layout = {"has_header": table.is_named, "columns": columns}
    parsed_table = replace(
        db.load(clean_file, names, result.rows).only(table.columns),
        is_named=table.is_named,
        layout=layout,
    )
    return parsed_table, [restore_names(it) for it in result.notes]


def assign_types(job: Job, table: Table, like: Json | None) -> Table:
    """Assigns types to cells collected from many requests or records, preferring the types in `like`."""
    if not table.rows or not table.columns:
        return table

    # Decimal commas were already normalized when each request was parsed.
    known_columns = {
        it["name"]: it | {"decimal": None} for it in (like["layout"]["columns"] if like else ())
    }
    known_columns |= {it: {"type": "text"} for it in table.columns if it.startswith("\0")}
    known_part = table.only(it for it in table.columns if it in known_columns)
    unknown_part = table.without(known_columns)

    parts = []
    for part, columns in (
        (known_part, [known_columns[it] for it in known_part.columns]),
        (unknown_part, []),
    ):
        if part.columns:
            result, notes = reparse(job, part, columns)
            parts.append(result)
            for note in notes:
                job.note(note)

    combined = job.database.concat_columns(*parts) if len(parts) > 1 else parts[0]
    layout = {
        "has_header": table.is_named,
        "columns": [it for part in parts for it in part.layout["columns"]],
    }
    return replace(combined.only(table.columns), is_named=table.is_named, layout=layout)


def column_info(table: Table, name: str) -> Json:
    return next(
        (it for it in table.layout.get("columns", ()) if it["name"] == name),
        {"name": name, "type": "text"},
    )


def find_typed_text_columns(job: Job, table: Table, is_legacy_baseline: bool) -> dict[str, Json]:
    """Finds text columns that really hold dates or amounts, and returns how to parse each.

    Such a column is text either because a model or an earlier release declared it as text, or because a few of its
    cells are text.
    """
    text_columns = [
        it
        for it in table.columns
        if not it.startswith("\0") and column_info(table, it)["type"] == "text"
    ]
    if not text_columns or not table.rows:
        return {}

    sample = job.database.first(table.only(text_columns), SNIFF_ROWS)
    typed_columns = {}
    # Also recognize year-month values as dates.
    for options in ({}, {"date_format": "%Y-%m"}, {"date_format": "%Y/%m"}):
        for column in reparse(job, sample, (), **options)[0].layout["columns"]:
            # `usual` is the type of most cells in a mixed column.
            column_type = column.get("usual") or column["type"]
            # Plain integers stored as text are usually IDs.
            is_amount = column_type == "number" or (
                column_type == "integer"
                and (is_legacy_baseline or column.get("unit") or column.get("usual"))
            )
            if column["name"] not in typed_columns and (column_type in TIME_TYPES or is_amount):
                column_type = column_type if column_type in TIME_TYPES else "number"
                typed_columns[column["name"]] = (
                    options
                    | {k: v for k, v in column.items() if v}
                    | {"type": column_type, "usual": None}
                )
    return typed_columns


def with_clean_columns(job: Job, table: Table, columns: Mapping[str, Json]) -> Table:
    """Adds a column of clean cells for each of these text columns."""
    if not columns:
        return table
    clean_table, _ = reparse(job, table.only(columns), columns.values())
    combined = job.database.concat_columns(
        table, clean_table.rename_columns([CLEAN_PREFIX + it for it in columns])
    )
    return replace(combined, layout=table.layout)


def json_documents(job: Job, files: Iterable[Path]) -> Iterator[tuple[Any, str]]:
    """Yields each line of a JSON Lines file, or a whole JSON file, with its location."""
    for file in files:
        with reader.open_as_utf8(file, job.note) as stream:
            lines = io.TextIOWrapper(stream, "utf-8-sig", "replace")
            first_line = next(filter(None, map(str.strip, lines)), "")
            lines.seek(0)

            # A first line that ends like this suggests a single multi-line document.
            if first_line.endswith(("{", "[", ",")):
                try:
                    document = json.load(lines)
                except (ValueError, RecursionError) as error:
                    if len(first_line) == 1:
                        raise InputError(
                            f"{format_value(file.name)} is not valid JSON: {error}"
                        ) from None
                    lines.seek(0)
                else:
                    yield document, file.name
                    continue

            for line_number, line in enumerate(lines, 1):
                if not line.isspace():
                    location = f"{file.name}, line {line_number}"
                    try:
                        document = json.loads(line)
                    except (ValueError, RecursionError):
                        job.skip("the line is not valid JSON", location)
                    else:
                        yield document, location


def json_rows(
    job: Job,
    files: Iterable[Path],
    split_records: Callable[[Any], list[Any]],
    to_row: Callable[[Any], Row],
) -> Iterator[tuple[Row, str]]:
    for document, location in json_documents(job, files):
        try:
            rows = [to_row(record) for record in split_records(document)]
        except ValueError as error:
            job.skip(f"the record cannot be used: {error}", location)
        else:
            yield from ((it, location) for it in rows)


def table_from_rows(job: Job, rows: Iterable[tuple[Row, str]]) -> Table:
    """Builds a table, skipping rows whose shape differs from the most common one in an initial sample."""
    rows = iter(rows)
    sample = list(itertools.islice(rows, 200))
    widths = Counter(len(row) if isinstance(row, list) else None for row, _ in sample)
    width = widths.most_common(1)[0][0] if sample else None
    check_column_count(width or 0)
    seen_names = set[str]()

    def matching_rows() -> Iterator[dict[str, Cell]]:
        for row, location in itertools.chain(sample, rows):
            if isinstance(row, dict) and width is None:
                seen_names.update(row)
                check_column_count(len(seen_names))
                yield row
            elif isinstance(row, list) and len(row) == width:
                yield with_positional_names(row)
            else:
                expected = "names" if width is None else format_count(width, "value")
                job.skip(f"the other rows have {expected}", location)

    return job.database.build(matching_rows(), width is None)
