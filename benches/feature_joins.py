#!/usr/bin/env python3
"""Loads a table into a feature group. Then a point-in-time join of `cluster features join`, beside
Feast and `pandas.merge_asof`, in turns.

Each one reads Parquet files and gives the joined table. Our times are those of whole commands on
a running cluster; Feast's is that of `get_historical_features` with its default offline store, in
a process that has imported it. Run it with a Python that has feast, or with `--feast ''`.
"""

import argparse
import importlib
import json
import os
import subprocess
import tempfile
import time
from collections.abc import Callable
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import Any

import numpy
import pandas
import results

FEATURES = ["a", "b", "c", "d"]
DAYS = 7
LOAD_SECONDS_MAX = 9.8


def table(seed: int, rows: int, ids: int, first_day: int) -> Any:
    """Rows with different times, so that all three programs mean the same."""
    rng = numpy.random.default_rng(seed)
    offsets = rng.choice((DAYS - first_day) * 86_400_000, rows, replace=False)
    start = pandas.Timestamp("2025-01-01", tz="UTC") + timedelta(days=first_day)
    times = (start + pandas.to_timedelta(offsets, unit="ms")).as_unit("us")
    return pandas.DataFrame({"user": rng.integers(ids, size=rows), "event_timestamp": times})


def feast_store(folder: Path, kind: str) -> Any:
    os.environ["FEAST_USAGE"] = "False"
    feast, types = importlib.import_module("feast"), importlib.import_module("feast.types")
    config = feast.RepoConfig(
        project="bench",
        provider="local",
        registry=str(folder / f"{kind}.db"),
        offline_store={"type": kind},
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


def timed(name: str, work: Callable[[], Any]) -> tuple[float, Any]:
    start = time.perf_counter()
    result = work()
    seconds = time.perf_counter() - start
    print(f"{name}: {seconds:.2f} s", flush=True)
    return seconds, result


def is_same(found: Any, expected: Any) -> bool:
    values = [
        it.sort_values("event_timestamp")[FEATURES].to_numpy(float) for it in (found, expected)
    ]
    return bool(numpy.array_equal(*values, equal_nan=True))


def compare(args: argparse.Namespace, folder: Path) -> None:
    events = table(1, args.events, args.ids, 0)
    events[FEATURES] = numpy.random.default_rng(2).normal(size=(args.events, len(FEATURES)))
    events.to_parquet(folder / "events.parquet")
    table(3, args.rows, args.ids, 1).to_parquet(folder / "rows.parquet")

    def cluster(words: str, *more: str) -> Any:
        command = [args.cluster, "--json", "features", *words.split(), *more]
        done = subprocess.run(command, cwd=folder, check=True, stdout=subprocess.PIPE)
        return json.loads(done.stdout.splitlines()[-1])

    def read(name: str) -> Any:
        return pandas.read_parquet(folder / f"{name}.parquet")

    def with_pandas() -> Any:
        sides = [read(it).sort_values("event_timestamp") for it in ("rows", "events")]
        return pandas.merge_asof(sides[0], sides[1], on="event_timestamp", by="user")

    def with_feast(store: Any) -> Any:
        names = [f"users:{it}" for it in FEATURES]
        return store.get_historical_features(read("rows"), names).to_df()

    # The first command installs DuckDB.
    cluster("sql", "SELECT 1")
    loads, counts = [], []
    for group in (f"users{turn}" for turn in range(args.rounds)):
        create = f"create {group} --id user --time event_timestamp --from events.parquet"
        loads.append(timed("load", partial(cluster, create))[0])
        count = partial(cluster, "sql", f"SELECT count(*) AS rows FROM {group}")
        counts.append(timed("the first query, with the last flush", count)[1]["values"]["rows"])
    results.check("each load has all rows", set(counts) == {args.events})
    results.figure(f"loading {args.events:,} rows", loads, "s", at_most=LOAD_SECONDS_MAX)

    join = "join rows.parquet --features users0 --time event_timestamp --output joined.parquet"
    joins: dict[str, Callable[[], Any]] = {"ours": partial(cluster, join), "pandas": with_pandas}
    for kind in filter(None, args.feast.split(",")):
        joins[f"Feast with {kind}"] = partial(with_feast, feast_store(folder, kind))
    seconds: dict[str, list[float]] = {name: [] for name in joins}
    found = {}
    for _ in range(args.rounds):
        for name, work in joins.items():
            took, found[name] = timed(name, work)
            seconds[name].append(took)
    results.check("the join equals that of pandas", is_same(read("joined"), found["pandas"]))
    for peer in list(joins)[1:]:
        note = "" if is_same(found[peer], found["pandas"]) else "its result differs"
        name = f"joining {args.rows:,} rows"
        results.ratio(name, seconds["ours"], seconds[peer], "s", peer=peer, note=note)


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
        command = [args.cluster, "--json", "up", "--port", "0"]
        with subprocess.Popen(command, cwd=folder, stdout=subprocess.PIPE) as up:
            try:
                assert up.stdout and up.stdout.readline()
                compare(args, Path(folder))
            finally:
                up.terminate()
    results.finish()


if __name__ == "__main__":
    main()
