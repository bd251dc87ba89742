"""Tests how data preparation flows read tables from CSV, JSON Lines, Parquet and SQLite."""

import gzip
import json
import sqlite3
from datetime import date, datetime

import pytest

from cohort.files import InputError
from cohort.reading import Database, read

CLEAN_CSV = "id,zip,price,day,town\n9007199254740993,01067,1234.5,2024-12-31,Köln\n2,80331,,2024-02-01,Ulm\n"
EXPECTED_ROWS = [
    (9007199254740993, "01067", 1234.5, date(2024, 12, 31), "Köln"),
    (2, "80331", None, date(2024, 2, 1), "Ulm"),
]
GERMAN_CSV = "id;zip;price;day;town\r\n9007199254740993;01067;1.234,5;31.12.2024;Köln\r\n2;80331;NA;1.2.2024;Ulm\r\n"
FILE_VARIANTS = {
    "clean": CLEAN_CSV.encode(),
    "gzip": gzip.compress(CLEAN_CSV.encode()),
    "german excel": ("Prices;;;;\r\nSaved:;today;;;\r\n;;;;\r\n" + GERMAN_CSV + ";;;;\r\n").encode(
        "utf-8-sig"
    ),
    "lines of spaces": (CLEAN_CSV.replace("\n", "\n  \n") + " ").encode("utf-16"),
    "a row of sums": (CLEAN_CSV + "Total,,1234.5,,\n").encode(),
    "ids with a point": CLEAN_CSV.replace("993,", "993.0,").encode(),
    "sep line": ("sep=;\n" + GERMAN_CSV).encode("utf-8-sig"),
    "utf-16 with tabs": CLEAN_CSV.replace(",", "\t").encode("utf-16"),
    "american": CLEAN_CSV.replace("1234.5", '"1,234.50"')
    .replace("2024-12-31", "12/31/2024")
    .replace("2024-02-01", "2/1/2024")
    .encode(),
    "spaces and a last comma": CLEAN_CSV.replace(",", " , ").replace("\n", ",\r").encode(),
    "json lines": "".join(
        json.dumps(dict(zip(["id", "zip", "price", "day", "town"], row, strict=True)), default=str)
        + "\n"
        for row in EXPECTED_ROWS
    ).encode(),
}


@pytest.fixture
def load(tmp_path):
    def load_table(content, limit=None, **options):
        file = tmp_path / "it's [1].csv"
        if content is not None:
            file.write_bytes(content.encode() if isinstance(content, str) else content)
        frame = read(db, file, options, limit)
        return frame, db.all(frame.named())

    (tmp_path / "scratch").mkdir()
    with Database(tmp_path / "scratch") as db:
        yield load_table


@pytest.mark.parametrize("name", FILE_VARIANTS)
def test_a_table_is_the_same_however_it_was_saved(load, name):
    frame, rows = load(FILE_VARIANTS[name])
    assert (list(frame.columns), rows) == (["id", "zip", "price", "day", "town"], EXPECTED_ROWS)
    assert load(FILE_VARIANTS[name], limit=1)[1] == EXPECTED_ROWS[:1]


@pytest.mark.parametrize(
    ("cells", "options", "expected", "note"),
    [
        (["01/02/2024", "03/04/2024"], {}, "01/02/2024", "two ways"),
        (["01/02/2024", "13/04/2024"], {}, date(2024, 2, 1), ""),
        (["01/02/2024"], {"date_format": "%m/%d/%Y"}, date(2024, 1, 2), ""),
        (['"1,234"', "5"], {}, "1,234", "two ways"),
        (['"1,234"', '"0,5"'], {}, 1.234, "decimal comma"),
        (['"1,234"', "5"], {"decimal": "."}, 1234, ""),
        (["1.234"], {}, 1.234, ""),
        (["12345678901234567890123"], {}, "12345678901234567890123", "would change"),
        (["+4915112345678", "1"], {}, "+4915112345678", "would change"),
        (["007"], {"types": {"a": "integer"}}, 7, ""),
        (["1"] * 600 + ["2.5"], {}, 1.0, ""),
        (["1"] * 600 + ["two"], {}, "1", "`two` (it's [1].csv, line 602)"),
        ([""] * 600 + ["2024-02-30"], {}, None, "line 602"),
        (["2024-01-13", "14/01/2024"], {}, "2024-01-13", "formats are mixed"),
        (["1.5", '"2,5"'], {}, "1.5", "formats are mixed"),
        (["1.1", "1.10"], {}, 1.1, "`1.1` and `1.10` are the same number"),
        (["1.1", "1.20"], {}, 1.1, ""),
        (["$5"], {}, 5, "amounts in $"),
        (["$5"], {"legacy": True}, "$5", "not a known number"),
        (["NaN", "1.5"], {}, None, ""),
        (["NA", "DE"], {"header": True}, "NA", ""),
        (["-99", "1"], {"missing": ["-99"]}, None, ""),
        (
            ["2024-01-01T01:00:00+02:00", "2024-01-01"],
            {},
            datetime.fromisoformat("2023-12-31T23:00"),
            "is treated as UTC",
        ),
        (["1/13/2024 1:05 PM"], {}, datetime.fromisoformat("2024-01-13T13:05"), ""),
    ],
)
def test_types_come_from_all_rows_and_nothing_is_guessed(load, cells, options, expected, note):
    frame, rows = load("a,b\n" + "".join(f"{cell},x\n" for cell in cells), **options)
    assert repr(rows[0][0]) == repr(expected)
    assert note in "".join(frame.notes) and bool(note) == bool(frame.notes)


@pytest.mark.parametrize(
    ("content", "options", "expected"),
    [
        ("a,b\n1,2\n3\n4,5\n", {}, "line 3 has 1 cells?, expected 2"),
        ('a,b\n1,2\n1,2\n3,"4\n5,6\n', {}, "line 4"),
        ("a,a\n1,2\n", {}, "two columns named `a`"),
        (
            "a,b\n1,2\nx,3\n",
            {"types": {"a": "number"}},
            "column `a`: it has `x` .*line 3., expected a number",
        ),
        ("a,b\n1,2\n", {"types": {"c": "text"}}, "`types` lists `c`"),
        ("a,b\n1,2\n", {"table": "c"}, "is not a database"),
        (b"PK\x03\x04", {}, "a workbook"),
        ('{"a": 1}\n{"a": \n', {}, "line 2"),
        ("", {}, "is empty"),
    ],
)
def test_an_error_names_its_cause(load, content, options, expected):
    with pytest.raises(InputError, match=expected):
        load(content, **options)


def test_sqlite_is_opened_read_only(load, tmp_path):
    with sqlite3.connect(tmp_path / "it's [1].csv") as source:
        source.execute('CREATE TABLE "a""b" (id, zip, price, day, town)')
        source.executemany(
            'INSERT INTO "a""b" VALUES (?, ?, ?, ?, ?)',
            [(*row[:3], str(row[3]), row[4]) for row in EXPECTED_ROWS],
        )

    assert load(None)[1] == load(None, table='a"b')[1] == EXPECTED_ROWS
    assert load(None, query='SELECT max(price) AS most FROM "a""b";')[1] == [(1234.5,)]
    with pytest.raises(InputError, match="readonly"):
        load(None, query='DELETE FROM "a""b"')


def test_a_late_infinite_value_in_parquet_is_reported_or_rejected(tmp_path):
    file = tmp_path / "a.parquet"
    query = "SELECT if(r < 59990, r, '-inf'::DOUBLE) x FROM range(60000) t(r)"
    with Database(tmp_path) as db:
        db.all(f"COPY ({query}) TO '{file}'")
        assert "(a.parquet, row 59991) is infinite" in read(db, file).notes[0]
        with pytest.raises(InputError, match="is infinite"):
            read(db, file, {"types": {"x": "number"}})


def test_parquet_keeps_its_types_and_its_order(load, tmp_path):
    query = "SELECT 0.1::FLOAT f, 'nan'::DOUBLE n, 18446744073709551615::UBIGINT u, '12' t, [i] l FROM range(2) r(i)"
    with Database(tmp_path) as db:
        db.all(f"COPY ({query}) TO '{tmp_path}/it''s [1].csv' (FORMAT parquet)")
    assert load(None)[1] == [(0.1, None, "18446744073709551615", "12", f"[{i}]") for i in (0, 1)]
    assert load(None, 1, types={"t": "integer"})[1][0][3] == 12


@pytest.mark.parametrize(
    ("content", "expected", "note"),
    [
        ('a,b\n"1,2",1.125\n', [(1.2, 1.125)], "with a decimal point"),
        ("a;b\n1,2;1.125\n", [(1.2, 1125)], "is read with a decimal comma"),
        ("a,b\n1.2,1.125\n", [(1.2, 1.125)], ""),
        ('{"a": "1.10", "b": 2}\n', [(1.1, 2)], "`a`: it is text in the source"),
        ('{"a": "1.1"}\n{"a": "1.10"}\n', [("1.1",), ("1.10",)], "are the same number"),
        (
            "Bericht;Stand;13.01.2024\nid;a;b\n1;x;y\n2;x;y\n",
            [("id", "a", "b"), ("1", "x", "y"), ("2", "x", "y")],
            "it has `id`",
        ),
        ('{"a": "NA"}\n{"a": 1}\n', [(None,), (1,)], ""),
        (
            '{"a": "x", "b": 1}\n{"a": "y", "b": 2}\n{"a": "sum", "b": 3}\n',
            [("x", 1), ("y", 2), ("sum", 3)],
            "remove rows of totals",
        ),
        ("a,b\nx,1\ny,2\nsum,7\n", [("x", 1), ("y", 2), ("sum", 7)], "total"),
        ("a,b,c\nx,1,1\ny,2,1\nsum,3,1\n", [("x", 1, 1), ("y", 2, 1)], "line 4 is skipped"),
    ],
)
def test_an_ambiguous_parse_produces_a_note(load, content, expected, note):
    frame, rows = load(content)
    assert rows == expected
    assert note in "".join(frame.notes) and bool(note) == bool(frame.notes)


def test_sqlite_text_becomes_a_number_only_with_a_note(load, tmp_path):
    with sqlite3.connect(tmp_path / "it's [1].csv") as source:
        source.execute("CREATE TABLE t AS SELECT '1.10' AS version, 2 AS n")

    (note,) = load(None)[0].notes
    assert "`version`: it is text in the source" in note
    frame, rows = load(None, types={"version": "text"})
    assert (rows, frame.notes) == ([("1.10", 2)], [])

    union_query = "SELECT * FROM t UNION ALL SELECT '1.1', 3"
    assert load(None, query=union_query)[1] == [("1.10", 2), ("1.1", 3)]


@pytest.mark.parametrize(
    "options", [{}, {"missing": ["-99"]}], ids=["by DuckDB", "by the table reader"]
)
def test_parquet_is_cleaned_and_its_folders_are_columns(tmp_path, options):
    query = (
        "SELECT ' Private' t, -99 i, 'nan'::DOUBLE n, 2023 + r AS year, 'a' k FROM range(2) s(r)"
    )
    (tmp_path / "scratch").mkdir()
    with Database(tmp_path / "scratch") as db:
        db.all(f"COPY ({query}) TO '{tmp_path}/parts' (FORMAT parquet, PARTITION_BY (year, k))")
        frame = read(db, tmp_path / "parts", options)
        common_cells = ("Private", None if options else -99, None)
        assert db.all(frame.named()) == [(*common_cells, 2023, "a"), (*common_cells, 2024, "a")]
        assert read(db, tmp_path / "parts", options, 1).rows == 1

        frame = read(db, tmp_path / "parts", {**options, "legacy": True})
        assert db.all(frame.named()) == [common_cells] * 2
    assert "there is no column `year`" in frame.notes[0]


def test_the_index_of_a_data_frame_is_left_out_unless_it_is_used(load):
    frame, rows = load(",a\n0,5\n1,6\n")
    assert rows == [(5,), (6,)] and "left out" in frame.notes[-1]
    assert load(None, mentions="drop _c0")[1] == load(None, legacy=True)[1] == [(0, 5), (1, 6)]
    assert load(",a\neast,5\nwest,6\n")[1] == [("east", 5), ("west", 6)]


@pytest.mark.parametrize("last", ["", "3,c\n"])
@pytest.mark.parametrize("length", [2 << 20, 5 << 20])
def test_an_oversized_row_is_rejected_at_any_position(load, length, last):
    with pytest.raises(InputError, match="a row has more than 2 MiB"):
        load(f"n,text\n1,a\n2,{'b' * length}\n{last}")


def test_parquet_times_with_a_zone_are_read_in_utc(tmp_path):
    file = tmp_path / "times.parquet"
    texts = "['2024-07-01 00:30:00.000001+02', '1500-01-01 00:00:00+00', NULL]"
    with Database(tmp_path) as db:
        db.copy_to(f"SELECT unnest({texts})::TIMESTAMPTZ AS time", file)
        rows = db.all(f"SELECT time::VARCHAR FROM ({read(db, file).named()})")
    assert rows == [("2024-06-30 22:30:00.000001",), ("1500-01-01 00:00:00",), (None,)]
