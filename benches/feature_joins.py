#!/usr/bin/env python3
"""A point-in-time join of `cluster features join`, beside Feast and `pandas.merge_asof`.

Each one reads Parquet files and gives the joined table. Our time is that of the whole command on
a running cluster; Feast's is that of `get_historical_features` with its default offline store, in
a process that has imported it. Run it with a Python that has feast. Exits with 1 if our result
is not that of pandas.
"""

import argparse
import importlib
import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from datetime import timedelta
from pathlib import Path
from typing import Any

import numpy
import pandas

FEATURES = ["a", "b", "c", "d"]
DAYS = 7
# No further round begins after this time.
ROUNDS_SECONDS = 45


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


def measure(name: str, rounds: int, join: Callable[[], Any]) -> tuple[float, Any]:
    seconds: list[float] = []
    while len(seconds) < rounds and sum(seconds) < ROUNDS_SECONDS:
        start = time.perf_counter()
        result = join()
        seconds.append(time.perf_counter() - start)
    median = statistics.median(seconds)
    spread = f"{len(seconds)} × {min(seconds):.2f} to {max(seconds):.2f}"
    print(f"{name}: {median:.2f} s ({spread})", flush=True)
    return median, result


def is_same(found: Any, expected: Any) -> bool:
    values = [
        it.sort_values("event_timestamp")[FEATURES].to_numpy(float) for it in (found, expected)
    ]
    return bool(numpy.array_equal(*values, equal_nan=True))


def compare(args: argparse.Namespace, folder: Path) -> bool:
    events = table(1, args.events, args.ids, 0)
    events[FEATURES] = numpy.random.default_rng(2).normal(size=(args.events, len(FEATURES)))
    events.to_parquet(folder / "events.parquet")
    table(3, args.rows, args.ids, 1).to_parquet(folder / "rows.parquet")

    def cluster(words: str) -> None:
        command = [args.cluster, "features", *words.split()]
        subprocess.run(command, cwd=folder, check=True, stdout=subprocess.DEVNULL)

    def read(name: str) -> Any:
        return pandas.read_parquet(folder / f"{name}.parquet")

    def with_pandas() -> Any:
        sides = [read(it).sort_values("event_timestamp") for it in ("rows", "events")]
        return pandas.merge_asof(sides[0], sides[1], on="event_timestamp", by="user")

    create = "create users --id user --time event_timestamp --from events.parquet"
    measure(f"loading {args.events:,} rows", 1, lambda: cluster(create))
    join = "join rows.parquet --features users --time event_timestamp --output joined.parquet"
    measure("the first join, with the last files of the load", 1, lambda: cluster(join))
    ours, _ = measure("cluster features join", args.rounds, lambda: cluster(join))
    _, expected = measure("pandas.merge_asof", args.rounds, with_pandas)
    is_right = is_same(read("joined"), expected)
    print(f"ours equals pandas: {is_right}", flush=True)
    for kind in args.feast.split(","):
        store, names = feast_store(folder, kind), [f"users:{it}" for it in FEATURES]

        def with_feast(store: Any = store, names: list[str] = names) -> Any:
            return store.get_historical_features(read("rows"), names).to_df()

        theirs, found = measure(f"Feast with {kind}", args.rounds, with_feast)
        print(f"  {theirs / ours:.1f} times our time; equals pandas: {is_same(found, expected)}")
        print(f"  it has {len(found):,} of {args.rows:,} rows", flush=True)
    return is_right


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
                is_right = compare(args, Path(folder))
            finally:
                up.terminate()
    sys.exit(not is_right)


if __name__ == "__main__":
    main()
