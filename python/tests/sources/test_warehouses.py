"""Tests flows that read Athena and Redshift. moto stands for Athena, and PostgreSQL for Redshift."""

import signal
from datetime import date
from unittest.mock import Mock

import pytest
import requests

from cohort.files import InputError
from cohort.reading import athena

ATHENA_COLUMNS = {
    "id": ("bigint", ["9007199254740993", "2"]),
    "zip": ("varchar", ["01067", "NA"]),
    "note": ("varchar", ["two\nlines, Köln", None]),
    "price": ("decimal", ["1.250", "12.345"]),
    "ratio": ("double", ["1.0E-5", "NaN"]),
    "paid": ("boolean", ["true", None]),
    "day": ("date", ["2024-02-01", None]),
    "seen": ("timestamp", ["2024-01-31 12:00:00.250", None]),
    "local": (
        "timestamp with time zone",
        ["2024-07-01 12:00:00.000 Europe/Berlin", "2024-01-01 12:00:00.000 UTC"],
    ),
}


@pytest.fixture
def query_athena(moto, moto_url, load):
    """Queues a result in moto, which runs no queries, and reads it."""

    def query_athena(columns, **source):
        table = [list(columns), *zip(*(values for _, values in columns.values()), strict=True)]
        rows = [{"Data": [{"VarCharValue": it} if it else {} for it in row]} for row in table]
        info = [{"Name": name, "Type": kind, "Scale": 3} for name, (kind, _) in columns.items()]
        results = {"results": [{"rows": rows, "column_info": info}]}
        requests.post(f"{moto_url}/moto-api/static/athena/query-results", json=results, timeout=60)
        return load(uri="athena://shop", endpoint=moto_url, **source)

    return query_athena


@pytest.mark.parametrize("location", [{"results": "s3://lake/results/"}, {}], ids=["file", "pages"])
def test_athena_values_keep_their_types(query_athena, location):
    frame, rows = query_athena(ATHENA_COLUMNS, query="SELECT 1 ORDER BY 1;", **location)

    assert rows == [
        (
            *(9007199254740993, "01067", "two\nlines, Köln", 1.25, 1e-5, True, date(2024, 2, 1)),
            *("2024-01-31 12:00:00.25", "2024-07-01 12:00:00+02:00"),
        ),
        (2, "NA", None, 12.345, None, None, None, None, "2024-01-01 12:00:00+00:00"),
    ]
    assert not frame.notes


def test_an_athena_sample_limits_the_query_and_keeps_null_rows(query_athena, moto):
    columns = {"only": ("integer", ["1", None, "3", "4"])}
    frame, rows = query_athena(columns, table="orders", results="s3://lake/results/", limit=3)
    assert rows == [(1,), (None,), (3,)]
    assert "ORDER BY" in frame.notes[0]

    client = moto("athena")
    execution_id = client.list_query_executions()["QueryExecutionIds"][-1]
    execution = client.get_query_execution(QueryExecutionId=execution_id)["QueryExecution"]
    assert execution["Query"] == 'SELECT * FROM (SELECT * FROM "orders"\n) q LIMIT 3'
    assert execution["QueryExecutionContext"] == {"Database": "shop"}


def test_a_failed_athena_query_gives_its_reason():
    class Client:
        states = iter(["QUEUED", "FAILED"])

        def start_query_execution(self, **_):
            return {"QueryExecutionId": "q1"}

        def get_query_execution(self, **_):
            status = {"State": next(self.states), "StateChangeReason": "TABLE_NOT_FOUND:\nline 1"}
            return {"QueryExecution": {"Status": status}}

    with pytest.raises(InputError, match="query q1 has not succeeded: TABLE_NOT_FOUND: line 1$"):
        athena.run_query(Client(), {})


def test_a_stopped_flow_cancels_its_athena_query():
    client = Mock()
    client.start_query_execution.return_value = {"QueryExecutionId": "q1"}
    client.get_query_execution.side_effect = lambda **_: signal.raise_signal(signal.SIGTERM)

    with pytest.raises(SystemExit):
        athena.run_query(client, {})
    client.stop_query_execution.assert_called_once_with(QueryExecutionId="q1")
    assert signal.getsignal(signal.SIGTERM) == signal.SIG_DFL


def test_athena_mistakes_get_one_line(load, query_athena, moto_url):
    with pytest.raises(InputError, match="Cohort is offline: name its URL in `endpoint`"):
        load(uri="athena://shop", table="orders")
    with pytest.raises(InputError, match="expected a SELECT"):
        load(uri="athena://shop", endpoint=moto_url, query="/* SELECT */ DROP TABLE orders")
    with pytest.raises(InputError, match="`version` does not apply to Athena"):
        load(uri="athena://shop", endpoint=moto_url, table="orders", version=3)
    with pytest.raises(InputError, match="is ambiguous, because the clocks change"):
        times = ["2024-10-27 02:30:00.000 Europe/Berlin"]
        query_athena({"at": ("timestamp with time zone", times)}, table="orders")


@pytest.fixture
def query_redshift(postgres_address, load, monkeypatch):
    monkeypatch.setenv("PASSWORD", "hunter2")
    uri = f"redshift://analyst@{postgres_address}/postgres"
    return lambda query, **source: load(uri=uri, secret="PASSWORD", query=query, **source)


def test_redshift_values_keep_their_types(query_redshift):
    _, rows = query_redshift(
        """SELECT * FROM (VALUES
            (9007199254740993, '01067', E'"a",\\nKöln %s', 1.250, 0.1::float8 + 0.2, true, DATE '2024-02-01',
             TIMESTAMPTZ '2024-07-01 12:00:00.25+02', 12345678901234567890123),
            (2, 'NA', '', 12.345, 'NaN', NULL, NULL, NULL, 1)
        ) t(id, zip, note, price, ratio, paid, day, seen, wide) ORDER BY id DESC -- A comment"""
    )
    assert rows == [
        (
            *(9007199254740993, "01067", '"a",\nKöln %s', 1.25, 0.1 + 0.2, True, date(2024, 2, 1)),
            *("2024-07-01 10:00:00.25", "12345678901234567890123"),
        ),
        (2, "NA", None, 12.345, None, None, None, None, "1"),
    ]


def test_redshift_is_read_in_batches(query_redshift):
    query = "SELECT nullif(n, 2) AS n FROM generate_series(1, 2500) n"
    _, rows = query_redshift(query)
    assert rows == [(None if it == 2 else it,) for it in range(1, 2501)]
    assert query_redshift(query, limit=1001)[1] == rows[:1001]


@pytest.mark.parametrize(
    ("query", "message"),
    [
        ("SELECT * FROM missing", 'Redshift: relation "missing" does not exist$'),
        ("SELECT 1; COMMIT; CREATE TABLE t (a INT)", "multiple commands"),
        ("SELECT * FROM pg_class FOR UPDATE", "read-only transaction"),
        ("SELECT 1 / (2000 - n) FROM generate_series(1, 2500) n", "division by zero"),
        ("SELECT 1 AS a, 2 AS a", "two columns are named `a`"),
        ("SELECT 1 AS a WHERE false", "no rows"),
    ],
)
def test_redshift_mistakes_get_one_line(query_redshift, query, message):
    with pytest.raises(InputError, match=message):
        query_redshift(query)


def test_a_wrong_password_is_not_printed(query_redshift, monkeypatch):
    monkeypatch.setenv("PASSWORD", "hunter3")
    with pytest.raises(InputError, match="password authentication failed") as failure:
        query_redshift("SELECT 1")
    assert "hunter" not in str(failure.value)


def test_postgresql_is_read_too(postgres_address, load, monkeypatch):
    monkeypatch.setenv("PASSWORD", "hunter2")
    uri = f"postgresql://analyst@{postgres_address}/postgres"
    assert load(uri=uri, secret="PASSWORD", query="SELECT '007' AS a, 1.5 AS b")[1] == [
        ("007", 1.5)
    ]
