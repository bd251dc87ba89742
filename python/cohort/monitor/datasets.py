"""Has the reader of tables read files, and keeps their rows in DuckDB."""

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
from ..files import Refusal, check_width, counted, files_in, opened, shown
from . import payloads
from .api import Api
from .job import Job, Json
from .payloads import Row
from .tables import Cell, Table, literal, paths

TIMES = ("date", "timestamp")
# Before its name, the column with the clean cells of a text column. No header has such a name.
CLEAN = "\0clean "
# So many rows show whether a text column has dates.
GLANCE_ROWS = 1000


@dataclass(frozen=True)
class Format:
    # `capture`, or what the user calls a table.
    kind: str
    header: bool | None = None
    outputs_first: bool = True


def format_of(job: Job, files: Sequence[Path]) -> Format:
    """What `dataset_format` says, or else what the first file looks like."""
    try:
        ((name, given),) = json.loads(job.get("dataset_format") or '{"": {}}').items()
        options = {key.lower(): value for key, value in given.items()}
        kind = {"sagemakercapturejson": "capture"}.get(name.lower(), name.lower())
        if kind not in ("", "csv", "json", "parquet", "capture"):
            raise ValueError
    except (ValueError, AttributeError):
        found, expected = shown(job.get("dataset_format")), '{"csv": {"header": true}}'
        raise Refusal(f"dataset_format is {found}: expected, for example, {expected}") from None
    outputs_first = options.get("output_columns_position") != "END"
    return Format(kind or detect(files), options.get("header"), outputs_first)


def detect(files: Sequence[Path]) -> str:
    """Only captures are no business of the reader."""
    if not files:
        return ""
    with opened(files[0]) as stream:
        return (
            "capture" if re.match(rb'\W*\{.*"captureData"', stream.read(1 << 20), re.DOTALL) else ""
        )


def local(job: Job, uri: str, is_patient: bool = True) -> Path:
    """A file that a setting names."""
    if not uri.startswith(("s3://", "gs://", "az://")):
        return Path(uri.removeprefix("file://"))
    file = job.database.new_file("data")
    with closing(Api(job.settings, is_patient)) as api:
        file.write_bytes(api.download(uri))
    return file


def positions(width: int) -> list[str]:
    return [f"_c{index}" for index in range(width)]


def numbered(row: Sequence[Cell]) -> dict[str, Cell]:
    return dict(zip(positions(len(row)), row, strict=True))


def inputs(columns: Sequence[Json], orders: Sequence[Sequence[int]] = (), **layout: Any) -> Json:
    """For the reader's `like`. Rows without a header have one of `orders`, or else all columns."""
    orders = orders or [list(range(len(columns)))]
    return {"layout": {**layout, "columns": list(columns)}, "needed": orders[0], "orders": orders}


def needed(model: Json | None, columns: Iterable[str]) -> list[str]:
    """The columns of a model that knows their names, if all are among `columns`."""
    if not model or not model["layout"].get("has_header", True):
        return []
    names = [str(model["layout"]["columns"][at]["name"]) for at in model["needed"]]
    return names if set(names) <= set(columns) else []


def read(job: Job, source: Path, form: Format, **options: Any) -> Table:
    """`options` are the reader's.

    An unnamed index is left out, unless it is among their `names`.
    """
    db, files = job.database, files_in(source)
    if not files:
        return db.build([])
    given = {"header": form.header} if form.header is not None else {}
    options = {"is_lenient": True, "ragged": "skip", **given, **options}
    clean = db.new_file("csv")
    if is_plain_parquet(files, source, options.get("like")):
        # Programs write these, so their spellings are left alone.
        options |= {"like": None, "merges": False}
    try:
        found = reader.read(files, clean, root=source, direct=True, **options)
    except Refusal:
        if not reader.is_json(files[0]):
            raise
        # Some lines may be readable.
        return read_nested(job, files, options)
    check_width(len(found.names))
    table = (
        of_parquet(job, found.direct, found.names)
        if found.direct
        else db.load(clean, found.names, found.rows)
    )
    if reader.is_json(files[0]) and any(
        payloads.is_nested(it) for row in db.rows(db.first(table, GLANCE_ROWS)) for it in row
    ):
        return read_nested(job, files, options)
    for note in found.notes:
        job.note(note)
    if found.skipped:
        job.skip("the row has another number of cells than the others", source.name, found.skipped)
    indexes = [it["name"] for it in found.columns if it.get("is_index")]
    is_named = found.layout["has_header"] or found.names != positions(len(found.names))
    table = replace(table, is_named=is_named, layout=found.layout)
    return table.without(it for it in indexes if it not in options.get("names", ()))


def is_plain_parquet(files: Sequence[Path], source: Path, like: Json | None) -> bool:
    """Whether the files have the names and types of `like` already, so that DuckDB can read them
    itself.
    """
    with opened(files[0]) as stream:
        if stream.read(4) != b"PAR1" or (like and like["layout"].get("missing")):
            return False
    found = reader.read(files, None, root=source, direct=True, is_lenient=True, limit=GLANCE_ROWS)
    columns = like["layout"]["columns"] if like else found.columns
    kinds = {it["name"]: it.get("type") for it in columns}
    return bool(found.direct) and all(kinds.get(it["name"]) == it["type"] for it in found.columns)


def of_parquet(
    job: Job, files: Sequence[tuple[Path, Mapping[str, Cell]]], names: Sequence[str]
) -> Table:
    """Files whose values need no conversion, each with the values of its folders."""
    parts = []
    for folders, group in itertools.groupby(files, lambda it: it[1]):
        listing = paths(it for it, _ in group)
        scan = f"read_parquet({listing}, union_by_name = true, hive_partitioning = false)"
        own = [column[0] for column in job.database.all(f"DESCRIBE FROM {scan}")]
        sources = {name: f"p{index}" for index, name in enumerate(own)}
        sources |= {name: "NULL" if it is None else literal(it) for name, it in folders.items()}
        chosen = ", ".join(f"{sources.get(name, 'NULL')} AS c{at}" for at, name in enumerate(names))
        parts.append(
            f"SELECT {chosen} FROM {scan} t({', '.join(f'p{at}' for at in range(len(own)))})"
        )
    source = f"({' UNION ALL '.join(parts)})"
    (rows,) = job.database.one(f"SELECT count(*) FROM {source}")
    return Table(source, {name: f"c{at}" for at, name in enumerate(names)}, rows)


def read_nested(job: Job, files: Sequence[Path], options: Json) -> Table:
    """JSON, with a column for each value inside an object or a list, such as `address.town`."""
    table = of_rows(job, json_rows(job, files, payloads.records, payloads.flatten))
    return table if options.get("rest") else typed(job, table, options.get("like"))


def for_model(
    job: Job, source: Path, form: Format, model: Json | None, names: Iterable[object]
) -> tuple[Table, list[str]]:
    """A table whose rows a model will get, and the model's columns if it takes them clean and by
    name.
    """
    known = [str(it) for it in names if it is not None]
    if model and model["layout"].get("has_header", True):
        table = read(job, source, form, names=known, like=model | {"label": None})
        if found := needed(model, table.columns):
            return table, found
    table = read(job, source, form, names=known)
    return as_typed(job, source, form, table), []


def as_typed(job: Job, source: Path, form: Format, table: Table) -> Table:
    """A model without a layout may expect dates and amounts as the file has them."""
    columns = table.layout.get("columns", ())
    kept = [it["name"] for it in columns if it.get("unit") or it["type"] in (*TIMES, "boolean")]
    if not kept:
        return table
    unreadable, form = job.unreadable.copy(), replace(form, header=table.layout["has_header"])
    found = read(job, source, form, names=list(table.columns), types=dict.fromkeys(kept, "text"))
    job.unreadable = unreadable
    return found


def again(
    job: Job, table: Table, like: Iterable[Json] = (), **options: Any
) -> tuple[Table, list[str]]:
    """Has the reader read cells that we have collected, and returns its notes, too.

    `like`: one for each column.
    """
    db, edge = job.database, {"type": "integer"}
    source, clean = db.new_file("csv"), db.new_file("csv")
    # The outer cells keep missing values from being taken for an empty line or a last separator.
    chosen = ", ".join(["0", *table.columns.values(), "0"])
    db.all(f"COPY (SELECT {chosen} FROM {table.source}) TO {literal(str(source))} (HEADER false)")
    if like := list(like):
        options["like"] = inputs(
            [it | {"name": f"_c{at}"} for at, it in enumerate([edge, *like, edge])]
        )
    options |= {"header": False, "separator": ",", "encoding": "utf-8", "skip": 0}
    found = reader.read([source], clean, is_lenient=True, is_request=True, **options)
    source.unlink()
    names = ["\0first", *table.columns, "\0last"]

    def own_words(text: str) -> str:
        text = text.replace(f"({source.name}, line", "(row")
        return re.sub(r"`_c(\d+)`", lambda it: shown(names[min(int(it[1]), len(names) - 1)]), text)

    pairs = zip(found.columns[1:-1], table.columns, strict=True)
    columns = [it | {"name": name, "doubt": own_words(it["doubt"])} for it, name in pairs]
    layout = {"has_header": table.is_named, "columns": columns}
    loaded = replace(
        db.load(clean, names, found.rows).only(table.columns),
        is_named=table.is_named,
        layout=layout,
    )
    return loaded, [own_words(it) for it in found.notes]


def typed(job: Job, table: Table, like: Json | None) -> Table:
    """Gives types to cells that have come from many requests or records: those of `like`, where it
    has them.
    """
    if not table.rows or not table.columns:
        return table
    # Numbers with a decimal comma were cleaned, request by request.
    known = {
        it["name"]: it | {"decimal": None} for it in (like["layout"]["columns"] if like else ())
    }
    known |= {it: {"type": "text"} for it in table.columns if it.startswith("\0")}
    own, others = table.only(it for it in table.columns if it in known), table.without(known)
    parts = []
    for part, columns in ((own, [known[it] for it in own.columns]), (others, [])):
        if part.columns:
            found, notes = again(job, part, columns)
            parts.append(found)
            for note in notes:
                job.note(note)
    both = job.database.beside(*parts) if len(parts) > 1 else parts[0]
    layout = {
        "has_header": table.is_named,
        "columns": [it for part in parts for it in part.layout["columns"]],
    }
    return replace(both.only(table.columns), is_named=table.is_named, layout=layout)


def column_of(table: Table, name: str) -> Json:
    return next(
        (it for it in table.layout.get("columns", ()) if it["name"] == name),
        {"name": name, "type": "text"},
    )


def hidden(job: Job, table: Table, is_earlier: bool) -> dict[str, Json]:
    """The text columns that hold dates or amounts, each as it is to be read.

    A model or an earlier release may have declared them text, or a few of their cells may be.
    """
    texts = [
        it
        for it in table.columns
        if not it.startswith("\0") and column_of(table, it)["type"] == "text"
    ]
    if not texts or not table.rows:
        return {}
    first, found = job.database.first(table.only(texts), GLANCE_ROWS), {}
    # Months are dates, too.
    for options in ({}, {"date_format": "%Y-%m"}, {"date_format": "%Y/%m"}):
        for it in again(job, first, (), **options)[0].layout["columns"]:
            kind = it.get("usual") or it["type"]
            # Whole numbers are text because they are ids.
            is_amount = kind == "number" or (
                kind == "integer" and (is_earlier or it.get("unit") or it.get("usual"))
            )
            if it["name"] not in found and (kind in TIMES or is_amount):
                kind = kind if kind in TIMES else "number"
                found[it["name"]] = (
                    options | {k: v for k, v in it.items() if v} | {"type": kind, "usual": None}
                )
    return found


def with_clean(job: Job, table: Table, columns: Mapping[str, Json]) -> Table:
    """Adds the clean cells of these text columns."""
    if not columns:
        return table
    clean, _ = again(job, table.only(columns), columns.values())
    both = job.database.beside(table, clean.renamed([CLEAN + it for it in columns]))
    return replace(both, layout=table.layout)


def documents(job: Job, files: Iterable[Path]) -> Iterator[tuple[Any, str]]:
    """Each line of JSON Lines, or the whole of a JSON file, with where it is."""
    for file in files:
        with reader.in_utf8(file, job.note) as stream:
            lines = io.TextIOWrapper(stream, "utf-8-sig", "replace")
            first = next(filter(None, map(str.strip, lines)), "")
            lines.seek(0)
            if first.endswith(("{", "[", ",")):
                try:
                    document = json.load(lines)
                except (ValueError, RecursionError) as error:
                    if len(first) == 1:
                        raise Refusal(f"{shown(file.name)} is not valid JSON: {error}") from None
                    lines.seek(0)
                else:
                    yield document, file.name
                    continue
            for number, line in enumerate(lines, 1):
                if not line.isspace():
                    where = f"{file.name}, line {number}"
                    try:
                        document = json.loads(line)
                    except (ValueError, RecursionError):
                        job.skip("the line is not valid JSON", where)
                    else:
                        yield document, where


def json_rows(
    job: Job, files: Iterable[Path], split: Callable[[Any], list[Any]], row: Callable[[Any], Row]
) -> Iterator[tuple[Row, str]]:
    for document, where in documents(job, files):
        try:
            rows = [row(record) for record in split(document)]
        except ValueError as error:
            job.skip(f"the record cannot be used: {error}", where)
        else:
            yield from ((it, where) for it in rows)


def of_rows(job: Job, rows: Iterable[tuple[Row, str]]) -> Table:
    """A table of the rows that have the form of most of the first ones."""
    rows = iter(rows)
    first = list(itertools.islice(rows, 200))
    widths = Counter(len(row) if isinstance(row, list) else None for row, _ in first)
    width = widths.most_common(1)[0][0] if first else None
    check_width(width or 0)
    seen = set[str]()

    def fitting() -> Iterator[dict[str, Cell]]:
        for row, where in itertools.chain(first, rows):
            if isinstance(row, dict) and width is None:
                seen.update(row)
                check_width(len(seen))
                yield row
            elif isinstance(row, list) and len(row) == width:
                yield numbered(row)
            else:
                form = "names" if width is None else counted(width, "value")
                job.skip(f"the other rows have {form}", where)

    return job.database.build(fitting(), width is None)
