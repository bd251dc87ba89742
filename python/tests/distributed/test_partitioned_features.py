"""Compares point-in-time joins and monitor baselines on partitions with those on one host."""

import json
import random

import duckdb
import pytest

from cohort.features import __main__ as features
from cohort.monitor import data_quality, job


@pytest.mark.parametrize("max_replicated_cells", [0, 10**6])
def test_a_join_writes_the_same_rows(tmp_path, partition, monkeypatch, max_replicated_cells):
    monkeypatch.setattr("cohort.distributed.database.MAX_REPLICATED_CELLS", max_replicated_cells)
    (tmp_path / "group").mkdir()
    for index in range(5):
        # Only the later files have the feature `added`.
        duckdb.sql(
            "COPY (SELECT (hash(range) % 40)::DOUBLE AS id, 1.7e9 + hash(range, 1) % 500 AS at, range AS v, "
            f"{'[range] AS added, ' if index > 2 else ''}range % 9 = 0 AS is_deleted, "
            f"make_timestamp(range) AS api_invocation_time FROM range({index * 900}, {index * 900 + 900})) "
            f"TO '{tmp_path}/group/{index}.parquet'"
        )
    rng = random.Random(1)
    rows = [f"{rng.choice(['', rng.randrange(45), 3])},{1_699_999_990 + it}" for it in range(600)]
    (tmp_path / "table.csv").write_text("\n".join(["id,t", *rows]))

    types = {"id": "float", "at": "float", "v": "integer"}
    columns = [{"name": name, "type": it} for name, it in types.items()]
    columns.append({"name": "added", "type": "integer", "collection": "list"})
    group = {"name": "g", "table": "g", "channel": "group0", "is_offline": True}
    group |= {"identifier": "id", "event_time": "at", "features": columns, "ttl_seconds": 20}
    groups = [group, group | {"name": "empty", "channel": None}]
    task = {"do": "join", "groups": groups, "keys": ["id", "id"], "time": "t", "max_age": None}
    task |= {"read": [], "without": [], "file": "out.csv"}

    def join(name):
        channels = {"group0": tmp_path / "group", "table": tmp_path / "table.csv"}
        summary = features.run(task, channels, tmp_path / name)
        return summary, (tmp_path / name / "result/out.csv").read_text()

    expected = join("whole")
    assert 100 < expected[0]["details"]["matched"]["g"] < 400

    partition(features, 3)
    assert join("partitioned") == expected


def rounded(value):
    if isinstance(value, dict):
        return {key: rounded(it) for key, it in value.items() if key != "made_at"}
    if isinstance(value, list):
        return [rounded(it) for it in value]
    return f"{value:.12g}" if isinstance(value, float) else value


@pytest.mark.parametrize(("file_format", "max_replicated_cells"), [("csv", 0), ("parquet", 10**6)])
def test_a_baseline_has_the_same_statistics(
    tmp_path, partition, monkeypatch, file_format, max_replicated_cells
):
    monkeypatch.setattr("cohort.distributed.database.MAX_REPLICATED_CELLS", max_replicated_cells)
    source = tmp_path / f"data.{file_format}"
    duckdb.sql(
        "COPY (SELECT hash(range) % 100000 / 7 AS x, nullif('t' || hash(range, 1) % 9, 't0') AS town, "
        "if(range % 99 = 0, 'unknown', (range / 4)::VARCHAR) AS amount "
        f"FROM range(9000)) TO '{source}'{' (PARTITION_BY town)' if file_format == 'parquet' else ''}"
    )

    def baseline(name):
        settings = {"dataset_source": str(source), "output_path": str(tmp_path / name)}
        assert job.run(data_quality.analyze, settings)[0] == 0
        files = ("statistics.json", "constraints.json")
        return [rounded(json.loads((tmp_path / name / it).read_text())) for it in files]

    expected = baseline("whole")
    assert expected[0]["dataset"]["item_count"] == 9000
    assert expected[0]["watched"]["amounts"]

    partition(job, 3)
    assert baseline("partitioned") == expected
