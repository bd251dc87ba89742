#!/usr/bin/env python3
"""Loads a table into a feature group, then compares the point-in-time join of `cluster features join` with Feast
and `pandas.merge_asof`.

The tools run alternately, each reading Parquet files and producing the joined table. Cohort's times cover whole
commands on a running cluster, and pandas' time a whole process. Both write the result as Parquet. Feast's time covers
`get_historical_features` with its default offline store, excluding imports. Requires feast, unless run with
`--feast ''`.
"""

import argparse
import importlib
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import Any

import numpy
import pandas

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import results
from harness.cluster import Cluster

FEATURES = ["a", "b", "c", "d"]
DAYS = 7
MAX_LOAD_SECONDS = 9.8
JOIN_TARGETS = {"pandas": 1}
PANDAS_SCRIPT = """
import pandas
rows = pandas.read_parquet("rows.parquet").sort_values("event_timestamp")
events = pandas.read_parquet("events.parquet").sort_values("event_timestamp")
joined = pandas.merge_asof(rows, events, on="event_timestamp", by="user")
joined.to_parquet("pandas.parquet")
"""


def generate_table(seed: int, rows: int, id_count: int, first_day: int) -> Any:
    """Generates rows with distinct timestamps, so that the result does not depend on how a tool breaks ties."""
    rng = numpy.random.default_rng(seed)
    offsets = rng.choice((DAYS - first_day) * 86_400_000, rows, replace=False)
    start = pandas.Timestamp("2025-01-01", tz="UTC") + timedelta(days=first_day)
    times = (start + pandas.to_timedelta(offsets, unit="ms")).as_unit("us")
    return pandas.DataFrame({"user": rng.integers(id_count, size=rows), "event_timestamp": times})


def create_feast_store(folder: Path, store_type: str) -> Any:
    os.environ["FEAST_USAGE"] = "False"
    feast, types = importlib.import_module("feast"), importlib.import_module("feast.types")
    config = feast.RepoConfig(
        project="bench",
        provider="local",
        registry=str(folder / f"{store_type}.db"),
        offline_store={"type": store_type},
        online_store={"type": "sqlite", "path": str(folder / "online.db")},
        entity_key_serialization_version=3,
    )

    user = feast.Entity(name="user", value_type=feast.ValueType.INT64)
    source = str(folder / "events.parquet")
    view = feast.FeatureView(
        name="users",
        entities=[user],
        schema=[feast.Field(name=it, dtype=types.Float64) for it in FEATURES],
        source=feast.FileSource(path=source, timestamp_field="event_timestamp"),
    )

    store = feast.FeatureStore(config=config)
    store.apply([user, view])
    return store


def time_call(name: str, work: Callable[[], Any]) -> tuple[float, Any]:
    start = time.perf_counter()
    result = work()
    seconds = time.perf_counter() - start
    print(f"{name}: {seconds:.2f} s", flush=True)
    return seconds, result


def features_match(actual: Any, expected: Any) -> bool:
    values = [
        it.sort_values("event_timestamp")[FEATURES].to_numpy(float) for it in (actual, expected)
    ]
    return bool(numpy.array_equal(*values, equal_nan=True))


def compare(args: argparse.Namespace, cluster: Cluster) -> None:
    folder = cluster.folder
    events = generate_table(1, args.events, args.ids, 0)
    events[FEATURES] = numpy.random.default_rng(2).normal(size=(args.events, len(FEATURES)))
    events.to_parquet(folder / "events.parquet")
    generate_table(3, args.rows, args.ids, 1).to_parquet(folder / "rows.parquet")

    def run_features(command_line: str, *extra_args: str) -> Any:
        return cluster.run_json("features", *command_line.split(), *extra_args)

    def read_table(name: str) -> Any:
        return pandas.read_parquet(folder / f"{name}.parquet")

    def join_with_pandas() -> None:
        subprocess.run([sys.executable, "-c", PANDAS_SCRIPT], cwd=folder, env=env, check=True)

    def join_with_feast(store: Any) -> Any:
        names = [f"users:{it}" for it in FEATURES]
        return store.get_historical_features(read_table("rows"), names).to_df()

    # Neither side is timed while it installs or compiles its modules.
    env = os.environ | {"PYTHONPYCACHEPREFIX": str(folder / "bytecode")}
    env.pop("PYTHONDONTWRITEBYTECODE", None)
    join_with_pandas()
    run_features("sql", "SELECT 1")

    load_seconds = []
    row_counts = []
    for group in (f"users{round_index}" for round_index in range(args.rounds)):
        create_command = f"create {group} --id user --time event_timestamp --from events.parquet"
        load_seconds.append(time_call("load", partial(run_features, create_command))[0])
        count_rows = partial(run_features, "sql", f"SELECT count(*) AS rows FROM {group}")
        row_counts.append(
            time_call("the first query, with the last flush", count_rows)[1]["values"]["rows"]
        )
    results.check("each load has all rows", set(row_counts) == {args.events})
    results.figure(f"loading {args.events:,} rows", load_seconds, "s", at_most=MAX_LOAD_SECONDS)

    join_command = (
        "join rows.parquet --features users0 --time event_timestamp --output joined.parquet"
    )
    joins: dict[str, Callable[[], Any]] = {
        "ours": partial(run_features, join_command),
        "pandas": join_with_pandas,
    }
    for store_type in filter(None, args.feast.split(",")):
        joins[f"Feast with {store_type}"] = partial(
            join_with_feast, create_feast_store(folder, store_type)
        )

    seconds: dict[str, list[float]] = {name: [] for name in joins}
    joined_tables = {}
    for _ in range(args.rounds):
        for name, action in joins.items():
            elapsed, joined_tables[name] = time_call(name, action)
            seconds[name].append(elapsed)

    expected = joined_tables["pandas"] = read_table("pandas")
    results.check("the join equals that of pandas", features_match(read_table("joined"), expected))
    for peer in list(joins)[1:]:
        note = "" if features_match(joined_tables[peer], expected) else "its result differs"
        name = f"joining {args.rows:,} rows"
        target = JOIN_TARGETS.get(peer)
        results.ratio(
            name, seconds["ours"], seconds[peer], "s", peer=peer, target=target, note=note
        )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("cluster", type=os.path.abspath)
    parser.add_argument("--events", type=int, default=1_000_000)
    parser.add_argument("--rows", type=int, default=100_000)
    parser.add_argument("--ids", type=int, default=10_000)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--feast", default="dask", help="offline stores, such as dask,duckdb")
    args = parser.parse_args()

    with tempfile.TemporaryDirectory() as folder:
        cluster = Cluster(args.cluster, Path(folder))
        with cluster.up():
            compare(args, cluster)
    results.finish()


if __name__ == "__main__":
    main()
