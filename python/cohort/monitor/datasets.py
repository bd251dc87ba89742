"""Reads files of CSV, JSON, JSON Lines and Parquet into a table."""

import io
import itertools
import json
import re
import shutil
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from ..files import Refusal, check_width, counted, head, is_number, layout, opened, shown
from . import payloads
from .job import Job
from .payloads import Row
from .tables import Cell, Table, literal, paths, text_columns


@dataclass(frozen=True)
class Format:
    # csv, json, parquet or capture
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
    start = head(files[0])[0].lstrip() if files else ""
    if start.startswith("PAR1"):
        return "parquet"
    if '"captureData"' in start:
        return "capture"
    if files and files[0].name.removesuffix(".gz").endswith((".json", ".jsonl")):
        return "json"
    return "json" if start[:1] == "{" or (start[:1] == "[" and files[0].suffix != ".csv") else "csv"


def positions(width: int) -> list[str]:
    return [f"_c{index}" for index in range(width)]


def read(job: Job, files: Sequence[Path], form: Format, known: Collection[str] = ()) -> Table:
    """`known` are names by which a header is recognized."""
    if not files:
        return job.database.build([])
    if form.kind == "parquet":
        return read_parquet(job, files)
    if form.kind == "json":
        return of_rows(job, json_rows(job, files, payloads.records, payloads.flatten))
    return read_csv(job, files, form.header, known)


def read_parquet(job: Job, files: Sequence[Path]) -> Table:
    scan = f"read_parquet({paths(files)}, union_by_name = true, hive_partitioning = false)"
    names = [column[0] for column in job.database.all(f"DESCRIBE FROM {scan}")]
    check_width(len(names))
    columns = {name: f"c{index}" for index, name in enumerate(names)}
    (rows,) = job.database.one(f"SELECT count(*) FROM {scan}")
    table = Table(f"(FROM {scan} t({', '.join(columns.values())}))", columns, rows)
    return table.without(["__index_level_0__"])


@dataclass(frozen=True)
class Dialect:
    delimiter: str
    # The lines before the first row of data.
    skipped: int
    names: tuple[str, ...]
    is_named: bool


def dialect_of(text: str, name: str, header: bool | None, known: Collection[str]) -> Dialect | None:
    """None for a file of empty lines."""
    delimiter, width, start, rows = layout(text, name, header)
    if not width:
        return None
    check_width(width)
    first = [it.strip() for it in rows[start]]
    if header is None:
        is_range = len(first) > 2 and first == [str(it) for it in range(len(first))]
        is_words = not any(is_number(it) for it in first)
        header = is_range or is_words or sum(it in known for it in first) > width / 2
    if not header and first != list(known):
        return Dialect(delimiter, 0, tuple(positions(width)), False)
    names = [it or f"_c{index}" for index, it in enumerate(first)]
    if not any(row[-1].strip() for row in rows[start:] if row):
        # Each line ends with a delimiter.
        names[-1] = ""
    if twice := [it for it, count in Counter(names).items() if count > 1]:
        raise Refusal(f"{shown(name)} has two columns named {shown(twice[0])}: rename one")
    return Dialect(delimiter, start + 1, tuple(names), True)


def read_csv(job: Job, files: Sequence[Path], header: bool | None, known: Collection[str]) -> Table:
    db, groups, origins = job.database, defaultdict[Dialect, list[Path]](list), {}
    for file in files:
        text, encoding = head(file)
        if dialect := dialect_of(text, file.name, header, known):
            # DuckDB needs UTF-8, and one kind of line end.
            copy = db.new_file("csv")
            with opened(file) as stream, copy.open("w", encoding="utf-8") as target:
                shutil.copyfileobj(io.TextIOWrapper(stream, encoding, "replace"), target)
            groups[dialect].append(copy)
            origins[str(copy)] = file.name
    if not groups:
        return db.build([])
    if len({(it.is_named, it.is_named or len(it.names)) for it in groups}) > 1:
        one, other = [shown(origins[str(group[0])]) for group in groups.values()][:2]
        raise Refusal(f"files such as {one} and {other} have different columns: give each a header")
    names = list(dict.fromkeys(name for dialect in groups for name in dialect.names))
    check_width(len(names))
    parts = [
        db.store(csv_query(dialect, group, names), names, dialect.is_named)
        for dialect, group in groups.items()
    ]
    rejected = db.all(
        "SELECT lower(CAST(error_type AS VARCHAR)), count(*), min((file_path, line)) FROM "
        "(SELECT DISTINCT ON (scan_id, file_id, line) * FROM reject_errors) "
        "JOIN reject_scans USING (scan_id, file_id) GROUP BY 1 ORDER BY 1"
    )
    for reason, rows, (path, line) in rejected:
        job.skip(f"invalid CSV: {reason}", f"{origins[path]}, line {line}", rows)
    db.all("DROP TABLE reject_errors; DROP TABLE reject_scans")
    for path in origins:
        Path(path).unlink()
    source = " UNION ALL ".join(f"FROM {it.source}" for it in parts)
    return replace(parts[0], source=f"({source})", rows=sum(it.rows for it in parts)).without([""])


def csv_query(dialect: Dialect, files: Sequence[Path], names: Sequence[str]) -> str:
    own = {name: f"c{index}" for index, name in enumerate(dialect.names)}
    columns = [own.get(name, "CAST(NULL AS VARCHAR)") for name in names]
    if dialect.delimiter == ";":
        pattern = r"'^(-?[0-9]+),([0-9]+([eE][-+]?[0-9]+)?)$', '\1.\2'"
        columns = [f"regexp_replace({it}, {pattern})" for it in columns]
    # Spreadsheets leave rows of empty cells.
    filled = f"WHERE coalesce({', '.join(own.values())}) IS NOT NULL" if len(own) > 1 else ""
    return (
        f"SELECT {', '.join(columns)} FROM read_csv({paths(files)}, auto_detect = false, "
        f"columns = {text_columns(len(own))}, header = false, skip = {dialect.skipped}, "
        f"delim = {literal(dialect.delimiter)}, quote = '\"', escape = '\"', new_line = '\\n', "
        f"buffer_size = {1 << 22}, store_rejects = true, hive_partitioning = false) {filled}"
    )


def documents(job: Job, files: Iterable[Path]) -> Iterator[tuple[Any, str]]:
    """Each line of JSON Lines, or the whole of a JSON file, with where it is."""
    for file in files:
        text, encoding = head(file)
        with opened(file) as stream:
            lines = io.TextIOWrapper(stream, encoding, "replace")
            first = re.split("[\r\n]", text.lstrip(), maxsplit=1)[0].rstrip()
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
    names, seen = positions(width or 0), set[str]()

    def fitting() -> Iterator[dict[str, Cell]]:
        for row, where in itertools.chain(first, rows):
            if isinstance(row, dict) and width is None:
                seen.update(row)
                check_width(len(seen))
                yield row
            elif isinstance(row, list) and len(row) == width:
                yield dict(zip(names, row, strict=True))
            else:
                form = "names" if width is None else counted(width, "value")
                job.skip(f"the other rows have {form}", where)

    return job.database.build(fitting(), width is None)
