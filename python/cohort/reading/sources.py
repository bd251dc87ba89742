"""Finds out what a source is, and gives its columns their names and types."""

import math
import re
from collections import Counter
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

import duckdb

from ..files import Refusal, check_width, files_in, listed, opened, shown
from ..monitor.tables import literal, paths
from .database import (
    NUMBERS,
    TYPES,
    Column,
    Database,
    Frame,
    explained,
    is_wide_integer,
    typed,
    unique,
)
from .databases import read_postgres, read_sqlite
from .forms import EXPONENT, SAMPLE_ROWS, Guess, begin, doubt_about, present, settle
from .texts import Texts, beginning, read_csv, read_json

NO_DATA = re.compile(r"_.*|(readme|license)(\.md|\.txt)?", re.IGNORECASE)
TOTAL = re.compile(r"(grand )?totals?:?|sum|summe|gesamt", re.IGNORECASE)
ZERO_AT_END = re.compile(r"[.,]\d*[1-9]0+$")
# Flows and the feature store declare types in different ways.
KEEP_TEXT = "if they are codes, declare the column as text"
OTHER_FORMATS = {
    b"PK\x03\x04": "a workbook or a zip archive",
    b"\xd0\xcf\x11\xe0": "a workbook",
    b"\x28\xb5\x2f\xfd": "compressed with zstd",
}


def read(
    db: Database,
    source: Path | str,
    options: Mapping[str, Any] | None = None,
    limit: int | None = None,
) -> Frame:
    """`source`: a file, a folder, or the address of PostgreSQL. `limit`: only the first rows."""
    options = options or {}
    try:
        if isinstance(source, str):
            return of_texts(db, read_postgres(db, source, options, limit), options, limit)
        files = [it for it in files_in(source) if it == source or not NO_DATA.fullmatch(it.name)]
        if not files:
            raise Refusal(f"{shown(source.name)} is empty")
        kinds = {kind_of(it, options): it for it in (files if limit is None else files[:20])}
        if len(kinds) > 1 or ("sqlite" in kinds and len(files) > 1):
            found = listed([it.name for it in (files if len(kinds) == 1 else kinds.values())])
            raise Refusal(f"{found} are not parts of one table: name one file")
        if "sqlite" in kinds:
            return of_texts(db, read_sqlite(db, files[0], options, limit), options, limit)
        if options.get("table") or options.get("query"):
            raise Refusal(f"{shown(source.name)} is no database: remove `table` and `query`")
        if "parquet" in kinds:
            frame = read_parquet(db, files, options, limit)
        else:
            reader = read_json if "json" in kinds else read_csv
            frame = of_texts(db, reader(db, files, options, limit), options, limit)
        folders = {part for it in files for part in it.relative_to(source).parts[:-1]}
        if lost := {it.split("=")[0] for it in folders if "=" in it} - frame.columns.keys():
            frame.notes.append(
                f"the names of the folders are not read, so there is no column {listed(sorted(lost))}"
            )
        return frame
    except (duckdb.Error, OSError) as error:
        raise Refusal(f"cannot read the table: {explained(error)}") from None
    finally:
        for copy in db.folder.glob("*.txt"):
            copy.unlink()


def kind_of(file: Path, options: Mapping[str, Any]) -> str:
    with opened(file) as stream:
        start = stream.read(16)
    if other := OTHER_FORMATS.get(start[:4]):
        raise Refusal(f"{shown(file.name)} is {other}: save the table as CSV or Parquet")
    if start.startswith((b"PAR1", b"SQLite format 3")):
        return "parquet" if start.startswith(b"PAR1") else "sqlite"
    is_json = re.match(r'\s*(\{\s*["}]|\[\s*[\[{\]])', beginning(file, options)[0])
    is_named = file.name.removesuffix(".gz").endswith((".json", ".jsonl"))
    return "json" if is_json or is_named else "csv"


def read_parquet(
    db: Database, files: Sequence[Path], options: Mapping[str, Any], limit: int | None
) -> Frame:
    scan = f"read_parquet({paths(files)}, union_by_name = true, hive_partitioning = false"
    described = db.types_of(f"FROM {scan})")
    wanted, columns, known = options.get("types") or {}, [], {}
    for index, (name, own) in enumerate(described):
        sql, kind = typed(f"c{index}", own)
        if not is_wide_integer(own) and wanted.get(name, kind) == kind:
            known[name] = kind
        else:
            sql = f"CAST({sql} AS VARCHAR)"
        if known.get(name, "text") == "text":
            sql = without_missing(trimmed(sql), options)
        elif missing := ", ".join(map(literal, options.get("missing") or ())):
            sql = f"CASE WHEN CAST({sql} AS VARCHAR) NOT IN ({missing}) THEN {sql} END"
        columns.append(f"{sql} AS c{index}")
    names = [name for name, _ in described]
    aliases = ", ".join(f"c{index}" for index in range(len(names)))
    # Reading one file again is faster than keeping it.
    is_direct = len(files) == 1 and limit is None and "file_row_number" not in map(str.lower, names)
    if is_direct:
        db.files.append(files[0])
        numbered = f"{scan}, file_row_number = true) t({aliases}, place)"
        relation = f"(SELECT {', '.join(columns)}, place FROM {numbered})"
        (rows,) = db.one(f"SELECT count(*) FROM {scan})")
    else:
        most = "" if limit is None else f" LIMIT {limit}"
        relation, rows = db.keep(f"SELECT {', '.join(columns)} FROM {scan}) t({aliases}){most}")
    texts = Texts(relation, names, types=known)
    guesses = guesses_for(db, texts, options, known)
    settle(db, relation, guesses)
    columns = [converted(it) for it in guesses]
    relation = f"(SELECT {', '.join(columns)}, place FROM {relation})"
    return finish(db, texts, guesses, relation, rows, options)


def trimmed(sql: str) -> str:
    # Twice as fast as trimming all.
    has_space = f"starts_with({sql}, ' ') OR ends_with({sql}, ' ') OR {sql} = ''"
    return f"CASE WHEN {has_space} THEN nullif(trim({sql}), '') ELSE {sql} END"


def without_missing(sql: str, options: Mapping[str, Any]) -> str:
    for text in options.get("missing") or ():
        sql = f"nullif({sql}, {literal(text)})"
    return sql


def without_missing_numbers(sql: str, column: Column, options: Mapping[str, Any]) -> str:
    """-99, -99.0 and -99e0 are one number, in a table and in a request."""
    point = "," if column.form.endswith(",") else options.get("decimal") or "."
    # `00` and `1.000` need not mean 0 and 1.
    plain = rf"[-+]?(0|[1-9]\d*)({re.escape(point)}(?!000$)\d+)?({EXPONENT})?"
    texts = [it for it in options.get("missing") or () if re.fullmatch(plain, it, re.ASCII)]
    if not texts or column.type not in NUMBERS:
        return sql
    numbers = ", ".join(f"{literal(it.replace(',', '.'))}::DOUBLE" for it in texts)
    return f"CASE WHEN {sql} NOT IN ({numbers}) THEN {sql} END"


def of_texts(db: Database, texts: Texts, options: Mapping[str, Any], limit: int | None) -> Frame:
    check_width(len(texts.names))
    if not texts.names:
        raise Refusal("the table has no columns")
    cells = (trimmed(f"c{index}") for index in range(len(texts.names)))
    columns = (f"{without_missing(it, options)} AS c{index}" for index, it in enumerate(cells))
    most = "" if limit is None else f" LIMIT {limit}"
    texts.sql = f"(SELECT {', '.join(columns)} FROM {texts.sql}{most})"
    try:
        guesses = guesses_for(db, texts, options, {})
        relation, rows = keep_converted(db, texts, guesses)
        if keep_codes(db, texts, guesses):
            db.drop(relation)
            relation, rows = db.keep(
                f"SELECT {', '.join(map(converted, guesses))} FROM {texts.sql}"
            )
    except duckdb.Error:
        texts.diagnose()
        raise
    share = share_of_sums(db, relation, rows, guesses) if texts.is_csv and rows != limit else 0
    if share >= 0.5:
        texts.notes.append("skipped the last row, which has the sums of the others")
        return of_texts(db, texts, options, rows - 1)
    if share:
        texts.notes.append("kept the last row, although some of its numbers are sums of the others")
    return finish(db, texts, guesses, relation, rows, options)


def keep_codes(db: Database, texts: Texts, guesses: Sequence[Guess]) -> bool:
    """Whether a column must stay text, because codes such as 1.1 and 1.10 would become one number."""
    is_changed = False
    for guess in guesses:
        if guess.wanted or not guess.forms or guess.forms[0].type not in NUMBERS:
            continue
        sql, number = guess.sql, guess.forms[0].convert(guess.sql)
        is_text = guess.name in texts.strings
        # CSV does not say what is text, so it gets only a note, from its first rows.
        if not is_text and not (texts.is_csv and any(map(ZERO_AT_END.search, guess.sample))):
            continue
        rows = texts.sql if is_text else f"(FROM {texts.sql} LIMIT {SAMPLE_ROWS})"
        groups = f"FROM {rows} WHERE {number} IS NOT NULL GROUP BY {number}"
        pairs = f"SELECT min({sql}) AS one, max({sql}) AS other {groups} HAVING one <> other"
        for one, other in db.all(f"{pairs} ORDER BY 1 LIMIT 1"):
            both = f"{shown(one)} and {shown(other)}"
            if is_text:
                guess.forms, guess.doubt, is_changed = [], f"{both} would be the same number", True
            elif not guess.note:
                guess.note = f"{both} were read as the same number; {KEEP_TEXT}"
    return is_changed


def share_of_sums(db: Database, relation: str, rows: int, guesses: Sequence[Guess]) -> float:
    """The share of the numeric columns that add up to a last row with a name such as `Total`."""
    last = db.all(f"FROM {relation} WHERE place = {rows - 1}") if rows > 2 else []
    if not any(isinstance(it, str) and TOTAL.fullmatch(it) for row in last for it in row):
        return 0
    sums, numeric = 0, sum(it.forms[0].type in NUMBERS for it in guesses if it.forms)
    for guess, value in zip(guesses, last[0], strict=False):
        if value and type(value) in (int, float):
            (total,) = db.one(f"SELECT sum({guess.sql}) FROM {relation}")
            sums += math.isclose(total, 2 * value, rel_tol=1e-3)
    return sums / max(numeric, 1)


def guesses_for(
    db: Database, texts: Texts, options: Mapping[str, Any], known: Mapping[str, str]
) -> list[Guess]:
    """`known`: the columns that have their types already."""
    check_width(len(texts.names))
    wanted = options.get("types") or {}
    for name, kind in wanted.items():
        if kind not in TYPES:
            raise Refusal(f"`types` has {shown(kind)}: expected one of {', '.join(TYPES)}")
        if name not in texts.names and not options.get("lenient_types"):
            raise Refusal(f"`types` names {shown(name)}, but the columns are {listed(texts.names)}")
    if twice := [it for it, count in Counter(texts.names).items() if it and count > 1]:
        raise Refusal(f"two columns are named {shown(twice[0])}: rename one")
    types = texts.types | wanted
    guesses = [Guess(name, f"c{at}", types.get(name)) for at, name in enumerate(texts.names)]
    unknown = [it for it in guesses if it.name not in known and it.wanted != "text"]
    begin(db, texts.sql, unknown, options)
    return guesses


def converted(guess: Guess) -> str:
    return f"{guess.forms[0].convert(guess.sql)} AS {guess.sql}" if guess.forms else guess.sql


def keep_converted(db: Database, texts: Texts, guesses: Sequence[Guess]) -> tuple[str, int]:
    """Usually the first rows are right about the others, and one pass is enough."""

    def checked(it: Guess) -> str:
        other = f"CASE WHEN {present(it.sql)} THEN error('another form') END"
        return f"coalesce({it.forms[0].parse(it.sql)}, {other}) AS {it.sql}" if it.forms else it.sql

    if not any(it.is_open() for it in guesses):
        with suppress(duckdb.InvalidInputException):
            return db.keep(f"SELECT {', '.join(map(checked, guesses))} FROM {texts.sql}")
    settle(db, texts.sql, guesses, texts.delimiter)
    return db.keep(f"SELECT {', '.join(map(converted, guesses))} FROM {texts.sql}")


def finish(
    db: Database,
    texts: Texts,
    guesses: Sequence[Guess],
    relation: str,
    rows: int,
    options: Mapping[str, Any],
) -> Frame:
    columns, notes = dict[str, Column](), texts.notes
    for index, guess in enumerate(guesses):
        if not guess.name or guess.name == "__index_level_0__":
            # Each line may end with a delimiter, and pandas saves the numbers of the rows.
            is_empty = not db.one(f"SELECT count({guess.sql}) FROM {relation}")[0]
            if is_empty or guess.name:
                continue
        name = unique(guess.name or f"_c{index}", columns)
        if name != guess.name:
            was = shown(guess.name) if guess.name else f"{index + 1}, which has no name,"
            notes.append(f"column {was} is named {shown(name)}")
        if guess.forms:
            columns[name] = Column(guess.sql, guess.forms[0].type, form=guess.forms[0].name)
            if guess.note:
                notes.append(f"column {shown(name)}: {guess.note}")
            if guess.name in texts.strings and columns[name].type in NUMBERS and not guess.wanted:
                notes.append(
                    f"column {shown(name)} is text in the source, and was read as numbers; {KEEP_TEXT}"
                )
            continue
        doubt = doubt_about(db, relation, guess)
        if texts.is_csv and re.match(r"row [1-3] has `\D*`, expected", doubt):
            doubt += "; if this row has the names, set `skip` to the number of lines above it"
        if doubt and guess.wanted:
            raise Refusal(f"column {shown(name)}: {doubt}")
        if doubt:
            notes.append(f"column {shown(name)} is text: {doubt}")
        columns[name] = Column(guess.sql, guess.wanted or "text", doubt)
    if not columns:
        raise Refusal("the table has no columns")
    if options.get("missing"):
        cells = (
            f"{without_missing_numbers(it.sql, it, options)} AS {it.sql}" for it in columns.values()
        )
        relation = f"(SELECT {', '.join(cells)}, place FROM {relation})"
    return Frame(relation, columns, rows, notes)
