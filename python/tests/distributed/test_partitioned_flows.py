"""Compares flows on partitions with the same flows on one host. COHORT_TEST_SEEDS=N tries more random flows."""

import gzip
import json
import os
import random
import sqlite3

import duckdb
import pytest

from cohort.distributed.database import PartitionedDatabase
from cohort.files import InputError
from cohort.flows import __main__ as flows
from cohort.flows import joins

NUMBERS = ["x", "y", "n"]


def write_tables(folder, rng, rows):
    def cell(value):
        return "" if rng.random() < 0.08 else value

    lines = ["id,x,y,n,town,label,day,note,amount"]
    for index in range(rows):
        note = rng.choice(['"Good, fast"', "slow food", '"two\nlines"', "Good"])
        day = f"2024-{rng.randint(1, 12):02}-{rng.randint(1, 28):02}T10:00:00+0{index % 3}:00"
        amount = rng.choice(["1.5", "20", "none", "3.25"])
        cells = [index % (rows - 9), cell(rng.gauss(5, 3)), cell(rng.choice([-0.0, 0.0, 1e9, 0.1]))]
        cells += [cell(rng.randrange(9)), cell(f"t{rng.randrange(12)}"), rng.choice("aab"), day]
        lines.append(",".join(map(str, [*cells, cell(note), amount])))
    (folder / "source.csv").write_text("\n".join(lines) + "\n")

    towns = [f"t{index},{index * 1.5}" for index in range(10)]
    (folder / "towns.csv").write_text("\n".join(["town,size", *towns]) + "\n")
    orders = [f"{rng.randrange(rows)}.0,{index}" for index in range(rows)]
    (folder / "orders.csv").write_text("\n".join(["id,order", *orders]) + "\n")


def random_step(rng):
    pick = rng.choice
    column = pick(NUMBERS)
    builders = [
        lambda: {"type": "filter", "column": column, "keep": pick([">=", "!="]), "value": 0},
        lambda: {"type": "formula", "name": "y", "expression": pick(["-y", "x * n + 1"])},
        lambda: {"type": "fill", "columns": [column], "method": pick(["mean", "median", "most frequent", "remove rows"])},
        lambda: {"type": "scale", "columns": NUMBERS, "method": pick(["standard", "min-max", "robust"])},
        lambda: {"type": "bin", "columns": [column], "method": pick(["quantiles", "width"])},
        lambda: {"type": "outliers", "columns": [column], "method": pick(["deviation", "quartiles"]), "action": pick(["clip", "remove rows"])},
        lambda: {"type": "encode", "columns": ["note"], "method": pick(["one-hot", "ordinal", "frequency"])},
        lambda: {"type": "text", "columns": ["note"], "method": pick(["word counts", "lower"]), "top": 3},
        lambda: {"type": "dates", "columns": ["day"], "parts": ["hour", "weekday"], "keep": True},
        lambda: {"type": "convert", "columns": ["amount"], "to": "number", "invalid": "missing"},
        lambda: {"type": "duplicates", "columns": pick([["id"], ["town", "n", "y"]])},
        lambda: {"type": "sort", "columns": pick([["town", "x"], ["y"]]), "descending": pick([True, False])},
        lambda: {"type": "balance", "method": pick(["undersample", "oversample"])},
        lambda: {"type": "join", "table": "towns", "on": ["town"], "how": pick(["left", "inner"])},
        lambda: {"type": "join", "table": "orders", "on": ["id"], "how": pick(["left", "inner"])},
    ]  # fmt: skip
    return pick(builders)()


def random_steps(rng):
    steps = [random_step(rng) for _ in range(rng.randint(2, 4))]
    endings = [
        {"type": "split", "validation": 0.1},
        {"type": "split", "method": "stratified"},
        {"type": "split", "method": "group", "column": "town"},
        {"type": "split", "method": "time", "column": "day", "group": "id"},
        {"type": "aggregate", "by": ["town", "label"], "columns": NUMBERS, "functions": ["mean", "sum", "median", "deviation", "distinct"]},
    ]  # fmt: skip
    return [*steps, rng.choice(endings)]


def run(folder, name, flow, paths):
    """Returns everything that a flow writes, or its error."""
    output = folder / name / "output"
    model = folder / name / "model"
    output.mkdir(parents=True)
    model.mkdir()

    try:
        flows.run(flow, paths, output, model)
    except InputError as error:
        return str(error)

    def content(file):
        if file.suffix == ".parquet":
            return repr(duckdb.sql(f"FROM '{file}'").fetchall()), duckdb.sql(f"FROM '{file}'").types
        if file.read_bytes().startswith(b"SQLite"):
            return list(sqlite3.connect(file).iterdump())
        return file.read_text()

    return {file.name: content(file) for file in [*output.iterdir(), *model.iterdir()]}


@pytest.fixture
def compare(tmp_path, partition):
    def compare(flow, paths, partitions=3, input_bytes=0):
        expected = run(tmp_path, "whole", flow, paths)
        partition(flows, partitions, input_bytes)
        assert run(tmp_path, "partitioned", flow, paths) == expected
        return expected

    return compare


@pytest.mark.parametrize("seed", range(int(os.environ.get("COHORT_TEST_SEEDS", "8"))))
def test_a_random_flow_writes_the_same_files(tmp_path, compare, monkeypatch, seed):
    rng = random.Random(seed)
    write_tables(tmp_path, rng, 600)
    # `orders` then counts as large, and is shuffled instead of replicated.
    monkeypatch.setattr(joins, "SMALL_ROWS", 100)
    monkeypatch.setattr(joins, "MAX_REPLICATED_CELLS", 100)

    steps = random_steps(rng)
    tables = {it["table"]: {} for it in steps if "table" in it}
    flow = {"source": {}, "tables": tables, "steps": steps, "target": "label", "seed": seed}
    flow["format"] = rng.choice(["csv", "parquet"])
    paths = {name: tmp_path / f"{name}.csv" for name in ("source", *tables)}

    result = compare(flow, paths, rng.choice([2, 3, 4]))
    # Only a step on a column that an earlier step has replaced may fail.
    assert isinstance(result, dict) or "`note`" in result, steps


@pytest.mark.parametrize(
    "step",
    [
        {"type": "scale", "columns": ["y"], "method": "min-max"},
        {"type": "fill", "columns": ["y"], "method": "most frequent"},
        {"type": "encode", "columns": ["y"], "method": "one-hot"},
        {"type": "encode", "columns": ["y"], "method": "ordinal"},
    ],
    ids=lambda step: step["method"],
)
def test_a_fit_ignores_the_sign_of_zero(tmp_path, step):
    results = []
    for name, zeros in (("first", "-0.0,1\n0.0,2\n"), ("last", "0.0,2\n-0.0,1\n")):
        source = tmp_path / f"{name}.csv"
        source.write_text(f"y,id\n{zeros}1.5,3\n,4\n")
        files = run(tmp_path, name, {"source": {}, "steps": [step]}, {"source": source})
        results.append((files["flow.json"], sorted(files["data.csv"].splitlines())))
    assert results[0] == results[1]


@pytest.mark.parametrize("file_format", ["parquet", "folder", "json", "gzip"])
def test_each_format_is_read_as_on_one_host(tmp_path, compare, monkeypatch, file_format):
    monkeypatch.setattr("cohort.distributed.database.MIN_REBALANCED_ROWS", 10)
    rows = "SELECT range AS id, (range / 7)::FLOAT AS x, ' t' || range % 5 AS t, range % 3 AS year FROM range(9000)"
    options = {
        "parquet": "FORMAT parquet, ROW_GROUP_SIZE 2048",
        "folder": "FORMAT parquet, PARTITION_BY year",
        "json": "FORMAT json",
        "gzip": "FORMAT csv",
    }
    source = tmp_path / "source"
    duckdb.sql(f"COPY ({rows}) TO '{source}' ({options[file_format]})")
    if file_format == "gzip":
        source.write_bytes(gzip.compress(source.read_bytes()))

    # With this input size, the result is fetched in several stripes.
    result = compare({"source": {}, "steps": [{"type": "split"}]}, {"source": source}, 4, 1 << 27)
    assert json.loads(result["report.json"])["rows"] == {"train": 7200, "test": 1800}


@pytest.mark.parametrize(
    ("last_line", "step", "message"),
    [
        ("9,too,many", {"type": "split"}, "line 3002 has 3 cells"),
        ("9,x", {"type": "convert", "columns": ["v"], "to": "integer"}, "row 3001"),
        ("9,x", {"type": "formula", "name": "w", "expression": "v::INTEGER"}, "step 1 (formula)"),
    ],
)
def test_an_error_in_the_last_partition_reads_the_same(tmp_path, compare, last_line, step, message):
    source = tmp_path / "source.csv"
    source.write_text("id,v\n" + "1,2\n" * 3000 + last_line + "\n")
    assert message in compare({"source": {}, "steps": [step]}, {"source": source})


def test_a_task_without_its_local_copy_gets_the_partition_from_spark(tmp_path, spark):
    with PartitionedDatabase(tmp_path, 256, spark, 3, 1 << 27) as db:
        rows, _ = db.keep(f"FROM {db.spread('FROM range(900)')[0]} t(n, old_place)")
        [copies] = db.scheduler.local_copies.values()
        os.remove(copies.collect()[-1][1].path)

        for is_large in (False, True):
            numbers = db.all(f"SELECT n FROM {db.gather(f'FROM {rows}', is_large)}")
            assert numbers == [(it,) for it in range(900)]
        with pytest.raises(duckdb.Error, match="a partitioned table was read on the driver"):
            db.all(f"SELECT count(*) FROM {rows} WHERE n > 5")


def test_an_export_may_have_columns_named_like_row_numbers(tmp_path, compare, monkeypatch):
    source = tmp_path / "source.parquet"
    duckdb.sql(
        f"COPY (SELECT 7 AS rowid, 'x' AS place, range / 2 AS b FROM range(9)) TO '{source}'"
    )
    # Like the export of a Delta table, the file is then in no channel.
    monkeypatch.delenv("CLUSTER_DATA_TESTS")
    assert compare({"source": {}}, {"source": source})["data.csv"].endswith("7,x,4.0\n")


def test_a_key_that_is_too_large_is_named(tmp_path, partition):
    source = tmp_path / "source.parquet"
    rows = "SELECT if(range % 50 = 0, 'rare', 'common') AS k, hash(range) / 7 AS x FROM range(4e7::BIGINT)"
    duckdb.sql(f"COPY ({rows}) TO '{source}' (COMPRESSION uncompressed)")
    step = {"type": "aggregate", "by": ["k"], "columns": ["x"], "functions": ["median"]}

    partition(flows, 2)
    error = run(tmp_path, "run", {"source": {}, "steps": [step]}, {"source": source})
    assert error.startswith(
        "step 1 (aggregate): the key `common` has 39,200,000 rows, which do not"
    )
