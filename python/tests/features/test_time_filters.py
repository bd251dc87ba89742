"""Tests that queries and joins skip the offline store's files by time, and that no result changes."""

import csv
import random
from datetime import UTC, datetime, timedelta, timezone

import duckdb
import pytest

from cohort.features import job
from cohort.features.__main__ import run
from cohort.features.time_spans import ALL_TIME, list_files

START = datetime(2024, 3, 1, tzinfo=UTC)
# One file every ten hours, for 25 days.
FILE_HOURS = range(0, 600, 10)
DAY_10 = int((START + timedelta(days=9)).timestamp())
DAY_12 = DAY_10 + 2 * 86_400


def write_history(folder, time_type):
    """Writes files as the leader does. Their events are at the edges of their hours, in any zone."""
    rng = random.Random(0)
    sql_type = "VARCHAR" if time_type == "string" else "DOUBLE"
    with duckdb.connect() as db:
        for hour in FILE_HOURS:
            times = [START + timedelta(hours=hour, seconds=it) for it in (0, 1800, 3599.5)]
            rows = []
            for number, time in enumerate(times):
                zone = timezone(timedelta(hours=rng.choice([-23, -8, 0, 14, 23])))
                value = (
                    time.astimezone(zone).isoformat() if time_type == "string" else time.timestamp()
                )
                rows.append(f"('{rng.choice('abc')}', {value!r}::{sql_type}, {3 * hour + number})")

            name = f"{times[-1]:year=%Y/month=%m/day=%d/hour=%H/%Y%m%dT%H%M%SZ}_{hour:016}.parquet"
            (folder / name).parent.mkdir(parents=True)
            db.execute(
                "COPY (SELECT *, v % 7 = 0 AS is_deleted, make_timestamp(v) AS api_invocation_time "
                f"FROM (VALUES {', '.join(rows)}) t(id, t, v)) TO '{folder / name}'"
            )


@pytest.fixture(scope="module")
def histories(tmp_path_factory):
    folder = tmp_path_factory.mktemp("histories")
    for time_type in ("string", "float"):
        write_history(folder / time_type, time_type)
    return folder


@pytest.fixture
def count_files(histories, tmp_path, monkeypatch):
    """Runs a task with and without skipping, compares the results, and returns the number of files read."""

    def run_task(time_type, task, select_files):
        monkeypatch.setattr(job, "list_files", select_files)
        types = {"id": "string", "t": time_type, "v": "integer"}
        group = {"name": "g", "table": "g_1", "channel": "group0", "is_offline": True}
        group |= {"identifier": "id", "event_time": "t", "ttl_seconds": None}
        group["features"] = [{"name": name, "type": kind} for name, kind in types.items()]

        task = {"groups": [group], "file": "out.csv", "tables": {}, "read": [], **task}
        channels = {"group0": histories / time_type, "table": tmp_path / "table.csv"}
        summary = run(task, channels, tmp_path / "output")
        assert "error" not in summary, summary
        with (tmp_path / "output/result/out.csv").open() as file:
            return sorted(csv.reader(file))

    def count_files(time_type, **task):
        selected_files = set()

        def select_and_record(folder, span):
            selected_files.update(files := list_files(folder, span))
            return files

        expected = run_task(time_type, task, lambda folder, _: list_files(folder, ALL_TIME))
        assert run_task(time_type, task, select_and_record) == expected, task
        return len(selected_files)

    return count_files


@pytest.mark.parametrize(
    ("time_type", "query", "expected_files"),
    [
        ("float", f"FROM g WHERE t BETWEEN {DAY_10} AND {DAY_12}", 5),
        ("float", f"FROM G_1 x WHERE ({DAY_10} <= x.T AND v > 0) AND t < {DAY_10} + 86400", 3),
        ("float", "FROM g WHERE to_timestamp(t) < '2024-03-02'", 3),
        ("float", "FROM g WHERE t > epoch(now() - INTERVAL 7 DAY)", 0),
        (
            "float",
            f"SELECT * FROM g a LEFT JOIN g b USING (id) WHERE a.t < {DAY_10} AND b.t < {DAY_12}",
            27,
        ),
        ("float", f"WITH x AS (FROM g WHERE t < {DAY_10}) SELECT count(*) FROM x", 22),
        ("string", "FROM g WHERE t::TIMESTAMPTZ >= '2024-03-25 00:00:00+05'", 3),
        ("string", "FROM g WHERE t >= '2024-03-10' AND t < '2024-03-11'", 13),
        ("string", "FROM g WHERE t::DATE = '2024-03-10'", 16),
    ],
)
def test_a_query_reads_only_the_files_of_its_times(count_files, time_type, query, expected_files):
    assert count_files(time_type, do="sql", sql=query) == expected_files


@pytest.mark.parametrize(
    ("time_type", "condition", "expected_files"),
    [
        ("string", "from_iso8601_timestamp(t) < timestamp '2024-03-02 00:00:00'", 3),
        ("float", "from_unixtime(t) < timestamp '2024-03-02 00:00:00'", 3),
        ("float", f"t BETWEEN {DAY_10} AND {DAY_12}", 5),
    ],
)
def test_an_athena_query_skips_files(count_files, time_type, condition, expected_files):
    query = f'SELECT v FROM "sagemaker_featurestore"."g_1" WHERE {condition}'
    assert count_files(time_type, do="athena", sql=query) == expected_files


@pytest.mark.parametrize(
    "query",
    [
        f"FROM g WHERE t < {DAY_10} OR v > 1500",
        f"FROM g WHERE NOT t < {DAY_10}",
        f"FROM g WHERE t NOT BETWEEN {DAY_10} AND {DAY_12}",
        f"FROM g WHERE t < {DAY_10} IS NOT TRUE",
        f"FROM g WHERE t < {DAY_10} + v * 1000",
        f"FROM g WHERE t - 864000 < {DAY_10}",
        f"FROM g WHERE t < {DAY_10} AND v < (SELECT avg(v) FROM g)",
        f"FROM g WHERE t < {DAY_10} UNION ALL FROM query_table('G' || '')",
        f"FROM g WHERE t < {DAY_10} UNION ALL FROM 'g'",
        f"FROM g WHERE t < {DAY_10} UNION ALL FROM g_1",
        f"FROM g x(id, v, t) WHERE t < {DAY_10}",
        f"FROM (SELECT id, v AS t FROM g) WHERE t < {DAY_10}",
        f"WITH g AS (SELECT v AS t FROM g_1) FROM g WHERE t < {DAY_10}",
        f"FROM (FROM g QUALIFY t = max(t) OVER (PARTITION BY id)) WHERE t < {DAY_10}",
        f"FROM g QUALIFY t = max(t) OVER (PARTITION BY id) AND t < {DAY_10}",
        f"SELECT * FROM (SELECT {DAY_12} AS x) ASOF JOIN g ON x >= g.t WHERE g.t < {DAY_10}",
        f"SELECT * FROM (SELECT 0 AS t) a, g WHERE a.t < {DAY_10}",
        f"SELECT * FROM (SELECT 'a' AS id) a LEFT JOIN g ON a.id = g.id WHERE coalesce(g.t, 0) < {DAY_10}",
        f"SELECT * FROM g POSITIONAL JOIN (VALUES (1), (2)) n WHERE g.t > {DAY_10}",
    ],
)
def test_a_query_that_can_use_other_times_reads_all_files(count_files, query):
    assert count_files("float", do="sql", sql=query) == len(FILE_HOURS)


def test_random_limits_near_the_edges_of_files_change_no_result(count_files):
    rng = random.Random(1)
    for _ in range(25):
        time = START + timedelta(hours=rng.choice(FILE_HOURS), seconds=rng.choice([0, 3599.5]))
        local_time = time.astimezone(timezone(timedelta(hours=rng.choice([-23, 0, 23]))))
        text = repr(local_time.isoformat())
        time_type, operand, limit = rng.choice(
            [
                ("float", "t", time.timestamp()),
                ("float", "to_timestamp(t)", text),
                *(
                    ("string", f"t{it}", text)
                    for it in ("", "::TIMESTAMPTZ", "::TIMESTAMP", "::DATE")
                ),
            ]
        )
        operator = rng.choice(["<", "<=", "=", ">=", ">"])
        count_files(time_type, do="sql", sql=f"SELECT v FROM g WHERE {operand} {operator} {limit}")


@pytest.mark.parametrize("time_type", ["float", "string"])
@pytest.mark.parametrize(("max_age", "expected_files"), [(None, 27), (86_400, 7), (0, 5)])
def test_a_join_skips_later_and_expired_events(
    count_files, tmp_path, time_type, max_age, expected_files
):
    rows = (f"{key},{time}\n" for time in range(DAY_10, DAY_12 + 1, 1800) for key in "abc")
    (tmp_path / "table.csv").write_text("id,seen\n" + "".join(rows))

    task = {"do": "join", "keys": ["id"], "time": "seen", "without": [], "max_age": max_age}
    assert count_files(time_type, **task) == expected_files
