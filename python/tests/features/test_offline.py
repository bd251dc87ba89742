"""Tests the offline feature store: point-in-time joins, loading tables, and SQL queries."""

import csv
import json
import random

import duckdb
import pytest

from cohort.features.__main__ import run
from cohort.features.athena import csv_scan_sql
from cohort.files import InputError

HOSTILE_NAME = "a\"; DROP'--"


def feature(name, kind, **extra):
    return {"name": name, "type": kind, **extra}


@pytest.fixture
def do(tmp_path):
    """Runs an offline feature store task.

    `history` holds the (id, at, value, is_deleted) rows of the group `g`, in write order. `twin` adds a second
    group, given as overrides of the first.
    """

    def do(kind, table=None, history=(), ttl=None, twin=None, **task):
        channels = {"group0": tmp_path / "g", "table": tmp_path / "table.csv"}
        (tmp_path / "g/year=1970").mkdir(parents=True, exist_ok=True)
        channels["table"].write_text(table or "")

        with duckdb.connect() as db:
            db.execute(
                'CREATE TABLE t (id VARCHAR, "at" DOUBLE, "Year" BIGINT, is_deleted BOOL, '
                "api_invocation_time TIMESTAMP)"
            )
            rows = [
                f"({event[0]!r}, {event[1]}, {event[2]}, {event[3]}, make_timestamp({n}))"
                for n, event in enumerate(history)
            ]
            if rows:
                db.execute(f"INSERT INTO t VALUES {', '.join(rows)}")
            db.execute(f"COPY (FROM t ORDER BY hash(t)) TO '{tmp_path}/g/year=1970/0.parquet'")

        features = [feature("id", "string"), feature("at", "float"), feature("Year", "integer")]
        group = {
            "name": "g",
            "table": "g_1",
            "channel": "group0",
            "is_offline": True,
            "identifier": "id",
            "event_time": "at",
            # The last feature was added after the Parquet file was written.
            "features": [*features, feature(HOSTILE_NAME, "string")],
            "ttl_seconds": ttl,
        }

        defaults = {"read": [], "without": [], "max_age": None, "is_new": False, "tables": {}}
        groups = [group, *([{**group, "channel": None, **twin}] if twin else [])]
        task = {**group, **defaults, "do": kind, "groups": groups, "file": "out.csv", **task}
        task = {key: value for key, value in task.items() if key != "file" or value}

        summary = run(task, channels, tmp_path / "output")
        if "error" in summary:
            return summary["error"]
        if "file" not in task:
            return summary["details"]
        with (tmp_path / "output/result/out.csv").open() as file:
            return list(map(json.loads, file) if kind == "load" else csv.reader(file))

    return do


@pytest.mark.parametrize("ttl", [None, 3])
def test_a_join_gives_what_the_online_store_had_at_each_time(do, ttl):
    rng = random.Random(1)
    ids = ["7", "07", "x"]
    history = [(rng.choice(ids), rng.randrange(40), n, rng.random() < 0.2) for n in range(120)]
    lookups = [(key, time) for time in range(45, -2, -1) for key in [*ids, "new", ""]]

    expected = []
    for key, time in lookups:
        newest = None
        for event in history:
            # An event is (id, time, value, is_deleted). At equal times, a later write wins unless it is a deletion.
            is_later = (
                not newest or event[1] > newest[1] or (event[1] == newest[1] and not event[3])
            )
            if event[0] == key and event[1] <= time and is_later:
                newest = event
        is_visible = newest and not newest[3] and (ttl is None or time - newest[1] <= ttl)
        expected.append([key, str(time), "1", str(newest[2]) if is_visible else "", ""])

    table = "who,when,year\n" + "".join(f"{key},{time},1\n" for key, time in lookups)
    header, *rows = do("join", table, history, ttl, keys=["who"], time="WHEN")
    assert header == ["who", "when", "year", "g.Year", HOSTILE_NAME]
    assert rows == expected


def test_a_join_respects_time_zones(do):
    table = "id,t\na,1970-01-01T01:00:10+01:00\na,1970-01-01T01:00:09.999999+01:00\n"
    result = do(
        "join", table, [("a", 10, 5, False)], keys=["id"], time="t", without=["t", HOSTILE_NAME]
    )
    assert result == [["id", "Year"], ["a", "5"], ["a", ""]]


def test_a_join_writes_times_with_their_offsets(do):
    table = ",id,t\n0,a,1970-01-01T01:00:10+01:00\n"
    result = do("join", table, [("a", 10, 5, False)], keys=["id"], time="t", without=[HOSTILE_NAME])
    assert result == [["id", "t", "Year"], ["a", "1970-01-01 01:00:10+01:00", "5"]]


def test_an_excluded_column_frees_its_name(do):
    table = "id,t,year\na,20,1\n"
    history = [("a", 10, 5, False)]
    result = do("join", table, history, keys=["id"], time="t", without=["t", "year", HOSTILE_NAME])
    assert result == [["id", "Year"], ["a", "5"]]


def test_a_table_becomes_records_in_the_order_of_their_events(do):
    table = (
        "Customers\n\nID;At;price;big;member\n"
        "007;31.12.2024;1,5;9007199254740993;true\n010;30.12.2024;;1;false\n"
    )
    assert do("load", table, is_new=True, features=[]) == [
        [2, {"id": "010", "at": "2024-12-30T00:00:00Z", "price": None, "big": 1, "member": 0}],
        [
            1,
            {
                "id": "007",
                "at": "2024-12-31T00:00:00Z",
                "price": 1.5,
                "big": 2**53 + 1,
                "member": 1,
            },
        ],
    ]

    table = 'id,at,"a""; DROP\'--"\n1,1970-01-01 00:00:01.5,"x""\n\\\x01"\n'
    assert do("load", table) == [[1, {"id": "1", "at": 1.5, HOSTILE_NAME: 'x"\n\\\x01'}]]


@pytest.mark.parametrize(
    ("table", "words"),
    [
        ("id,at,year\na,1,2\nb,1,2.5\n", ["line 3", "`year`", "`2.5`"]),
        ("id,at,year\na,1,0\nb,1,01067\n", ["row 2: `year` is `01067`", "leading zeros"]),
        ("Title\n\nid,at\na,1\nb,\n", ["row 2: `at` is empty", "exclude the header"]),
        ("id,at\na,2024-01-01\nb,soon\n", ["line 3", "`soon`"]),
        ("id,at\na,01/02/2024\n", ["date_format"]),
        ("id,at\na,1\n,1\n", ["row 2: `id` is empty"]),
        ("id,at\na,1700000000000\n", ["row 1", "expected seconds"]),
        ("id,at\na,20240131\n", ["looks like a date"]),
        ("id,at\na,45322.5\n", ["looks like a date"]),
        ("id,at,more\na,1,1\n", ["no feature `more`", "--without"]),
        ("id,year\na,1\n", ["no column `at`"]),
    ],
)
def test_an_invalid_table_is_rejected(do, table, words):
    error = do("load", table)
    assert all(word in error for word in words), error


@pytest.mark.parametrize(
    "times",
    [
        "202401 202402 999912",
        "202401.0",
        "2023 2024",
        "2024.01 2024.02",
        "20241 20244",
        "202413 202452",
        "2024031 2024366",
        "2024013112",
        "12024 122024",
        "31012024 1022024",
        "1312024 12312024",
        "2401 2412",
        "240131 991231",
    ],
)
def test_date_like_numbers_are_not_read_as_epoch_seconds(do, times):
    table = "id,at\n" + "".join(f"a,{it}\n" for it in times.split())
    first = times.split()[0]
    for error in (do("load", table), do("join", table, keys=["id"], time="at")):
        assert "looks like a date" in error and first.removesuffix(".0") in error
    seconds = [record[1]["at"] for record in do("load", table, read=[["date_format", "%s"]])]
    assert seconds == sorted(map(float, times.split()))


def test_epoch_seconds_are_accepted_as_event_times(do):
    for times in ([1704067200, 1706745600], [2024013112, 2024019999, 2024020000], [1000, 2000]):
        table = "id,at\n" + "".join(f"a,{it}\n" for it in times)
        assert [record[1]["at"] for record in do("load", table)] == times
    months = do("load", "id,at\na,202402\n", read=[["date_format", "%Y%m"]])
    assert months[0][1]["at"] == 1706745600


# The expected values follow the descriptions of these functions in Trino's manual.
ATHENA_CASES = {
    "-7 / 2": "-3",
    "sum(year) / count(*)": "3",
    "7 / 2e0": "3.5",
    "cast(2.5e0 AS integer)": "3",
    "cast('9007199254740993' AS bigint)": "9007199254740993",
    "try_cast('x' AS integer) IS NULL": "true",
    "date_diff('day', timestamp '2024-01-31 23:00:00', timestamp '2024-02-02 01:00:00')": "1",
    "date_diff('month', date '2024-01-30', date '2024-02-01')": "0",
    "extract(dow FROM date '2024-02-04')": "7",
    "regexp_replace('1a 2b', '(\\d)([ab])', '$2$1')": "a1 b2",
    "regexp_extract('abc', 'x') IS NULL": "true",
    "regexp_extract('abc', '(b)c', 1)": "b",
    "split_part('a,b', ',', 3) IS NULL": "true",
    "concat('a', NULL) IS NULL": "true",
    "approx_distinct(year)": "2",
    "from_unixtime(1.5)": "1970-01-01 00:00:01.500 UTC",
    "from_iso8601_timestamp('1970-01-01T02:00:01+02:00') = from_unixtime(1)": "true",
    "max(api_invocation_time) <= to_timestamp('1970-01-01 00:00:01', 'yyyy-mm-dd hh24:mi:ss')": "true",
}
HISTORY = [("a", 1, 3, False), ("b", 2, 4, False)]


def test_athena_sql_keeps_its_semantics(do):
    query = f'SELECT {", ".join(ATHENA_CASES)} FROM "sagemaker_featurestore"."g_1"'
    header, row = do("athena", history=HISTORY, sql=query)
    assert dict(zip(ATHENA_CASES, row, strict=True)) == ATHENA_CASES
    assert header[:2] == ["_col0", "_col1"]

    query = "SELECT a.ID, b.* FROM g a JOIN g b ON a.id < b.id;"
    assert [row[:4] for row in do("athena", history=HISTORY, sql=query)] == [
        ["ID", "id", "at", "year"],
        ["a", "b", "2.0", "4"],
    ]


def test_an_oversized_last_row_is_rejected_rather_than_dropped(tmp_path):
    (tmp_path / "rows.csv").write_text(f"1,a\n2,{'b' * (70 << 20)}\n")
    with pytest.raises(InputError, match="a row has more than 2 MiB"):
        csv_scan_sql(tmp_path, {"n": "BIGINT", "text": "VARCHAR"})


@pytest.mark.parametrize("kind", ["sql", "athena"])
def test_a_name_shared_by_two_groups_is_ambiguous(do, kind):
    def count_rows(table_name, **twin):
        return do(kind, history=HISTORY, twin=twin, sql=f"SELECT count(*) AS n FROM {table_name}")

    assert count_rows("g_1", name="G", table="g_2") == [["n"], ["2"]]
    assert "use one of `g_1`, `g_2`" in count_rows("g", name="G", table="g_2")
    assert "several tables have the name `g_1`" in count_rows("g_1", name="h")


def test_a_query_is_printed_with_its_types(do):
    query = "SELECT id, year / 2 AS half, 'nan'::DOUBLE AS id FROM g ORDER BY year DESC; -- all"
    result = do("sql", history=HISTORY, sql=query, file=None)
    assert result == {
        "columns": ["id", "half", "id_1"],
        "rows": [["b", 2, "NaN"], ["a", 1.5, "NaN"]],
    }


@pytest.mark.parametrize(
    ("kind", "query", "words"),
    [
        ("sql", "DROP VIEW g", "expected one SELECT"),
        ("sql", "SELECT 1; SELECT 2", "expected one SELECT"),
        ("sql", f"FROM read_text('{__file__}')", "Permission"),
        ("sql", "FROM other", "there is no table `other`"),
        ("athena", "SELECT FROM WHERE", "line 1"),
        ("athena", "SELECT own(1)", "`own` is not available"),
        ("athena", "DELETE FROM g", "expected one SELECT"),
    ],
)
def test_an_invalid_query_is_rejected(do, kind, query, words):
    assert words in do(kind, sql=query)
