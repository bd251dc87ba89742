#!/usr/bin/env python3
"""Benchmarks flows (files of steps that prepare a table) against pandas, and fails if a target is missed.

Checks correctness on the Adult dataset, speed on 3 million US flights, memory on ten times as many, and preview
latency.

Usage: benches/speed/flows.py FLIGHTS AIRPORTS [--only adult,speed,memory,preview] [--postgres URI]

FLIGHTS and AIRPORTS are data/flights-3m.parquet and data/airports.csv from the npm package vega-datasets 3.2.1.
`examples/algorithms/fetch.py adult` downloads Adult. `memory` needs 10 GB of disk. With --postgres, `adult` also
reads from a temporary schema in that database.

Requires python/cohort/flows/requirements.txt, pandas, pyarrow, and `cluster` on PATH or in COHORT_PROGRAM.
"""

import argparse
import inspect
import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from functools import partial
from pathlib import Path
from typing import Any

import duckdb
import numpy
import pandas

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import results

ROOT = Path(__file__).resolve().parents[2]
sys.path.insert(0, str(ROOT / "python"))

from cohort.flows.preview import Previewer

ADULT = ROOT / "examples/algorithms/data/adult/train.csv"
log = partial(print, flush=True)
SPEEDUP_TARGETS = {"csv": 3, "parquet": 2.5}
NUMERIC_COLUMNS = ["age", "capital-gain", "hours-per-week"]
ADULT_STEPS: list[dict[str, Any]] = [
    {"type": "duplicates"},
    {"type": "filter", "column": "age", "keep": ">=", "value": 18},
    {"type": "split", "method": "stratified", "validation": 0.1},
    {"type": "fill", "columns": ["workclass", "occupation"], "method": "most frequent"},
    {"type": "formula", "name": "net", "expression": '"capital-gain" - "capital-loss"'},
    {"type": "outliers", "columns": ["hours-per-week"], "method": "quartiles"},
    {"type": "outliers", "columns": ["net"], "action": "missing"},
    {"type": "fill", "columns": ["net"], "method": "mean"},
    {"type": "bin", "columns": ["fnlwgt"], "bins": 8},
    {"type": "scale", "columns": NUMERIC_COLUMNS},
    {"type": "scale", "columns": ["educational-num"], "method": "robust"},
    {"type": "text", "columns": ["education"], "method": "lower"},
    {"type": "encode", "columns": ["education", "income"], "method": "ordinal"},
    {"type": "encode", "columns": ["native-country"], "method": "frequency"},
    {"type": "encode"},
]
FLIGHT_STEPS: list[dict[str, Any]] = [
    {"type": "filter", "column": "distance", "keep": ">=", "value": 100},
    {"type": "join", "table": "airports", "on": ["origin"], "table_on": ["iata"]},
    {"type": "formula", "name": "late", "expression": "(delay > 15)::INTEGER"},
    {"type": "drop", "columns": ["delay", "name", "city", "country", "longitude"]},
    {"type": "split", "method": "time", "column": "date"},
    {"type": "dates", "columns": ["date"], "parts": ["month", "weekday", "hour"]},
    {"type": "outliers", "columns": ["distance"]},
    {"type": "scale", "columns": ["distance", "latitude"]},
    {"type": "encode", "method": "ordinal"},
]


def adult_in_pandas(table: Any, is_train: Any) -> Any:
    """Applies the steps that follow the split in pandas, fitting them on the training rows."""
    for name in ("workclass", "occupation"):
        table[name] = table[name].fillna(table[name][is_train].mode()[0])
    table["net"] = table["capital-gain"] - table["capital-loss"]

    low, high = table["hours-per-week"][is_train].quantile([0.25, 0.75])
    margin = 1.5 * (high - low)
    table["hours-per-week"] = (
        table["hours-per-week"].astype(float).clip(low - margin, high + margin)
    )

    net = table.net[is_train]
    table["net"] = table.net.where((table.net - net.mean()).abs() <= 3 * net.std(ddof=0))
    table["net"] = table.net.fillna(table.net[is_train].mean())

    edges = pandas.qcut(table.fnlwgt[is_train], 8, retbins=True)[1]
    table["fnlwgt"] = pandas.cut(table.fnlwgt, [-1, *edges[1:-1], 1e9], labels=False)
    train_values = table[NUMERIC_COLUMNS][is_train]
    table[NUMERIC_COLUMNS] = (table[NUMERIC_COLUMNS] - train_values.mean()) / train_values.std(
        ddof=0
    )
    low, middle, high = table["educational-num"][is_train].quantile([0.25, 0.5, 0.75])
    table["educational-num"] = (table["educational-num"] - middle) / (high - low)

    table["education"] = table.education.str.lower()
    for name in ("education", "income"):
        table[name] = pandas.Index(sorted(table[name][is_train].unique())).get_indexer(table[name])
    country = table["native-country"]
    frequencies = country.map(country[is_train].value_counts(normalize=True))
    table["native-country"] = frequencies.fillna(0).where(country.notna())
    return pandas.get_dummies(table, dtype=int)


def flights_in_pandas(source: str, airports: str, output: str) -> None:
    is_csv = source.endswith(".csv")
    table = pandas.read_csv(source, engine="pyarrow") if is_csv else pandas.read_parquet(source)
    airport_table = pandas.read_csv(airports, keep_default_na=False).set_index("iata")
    table = table[table.distance >= 100].join(airport_table[["state", "latitude"]], on="origin")
    table.insert(0, "late", (table.pop("delay") > 15).astype(int))

    date = table.pop("date")
    is_train = date <= date.quantile(0.8, interpolation="lower")
    for position, part in enumerate(("month", "weekday", "hour"), 1):
        table.insert(
            position, f"date_{part}", getattr(date.dt, part.replace("weekday", "day_of_week"))
        )

    mean = table.distance[is_train].mean()
    margin = 3 * table.distance[is_train].std(ddof=0)
    table["distance"] = table.distance.astype(float).clip(mean - margin, mean + margin)
    for name in ("distance", "latitude"):
        train_values = table[name][is_train]
        table[name] = (table[name] - train_values.mean()) / train_values.std(ddof=0)

    for name in ("origin", "destination", "state"):
        codes, values = table[name].factorize()
        train_values = pandas.Index(sorted(table[name][is_train].dropna().unique()))
        codes = train_values.get_indexer(values)[codes]
        table[name] = pandas.arrays.IntegerArray(codes, codes < 0)

    for name, rows in (("train", table[is_train]), ("test", table[~is_train])):
        write = rows.to_csv if is_csv else rows.to_parquet
        write(f"{output}/{name}.{'csv' if is_csv else 'parquet'}", index=False)


def measure_process(python_args: list[str], env_vars: dict[str, str]) -> tuple[float, float]:
    """Runs a Python process and returns (seconds, peak memory in MB)."""
    # A child inherits its parent's peak RSS, so launch it from a small wrapper process.
    wrapper = (
        "import resource, subprocess, sys; subprocess.run(sys.argv[1:], check=True);"
        "print(resource.getrusage(resource.RUSAGE_CHILDREN).ru_maxrss)"
    )
    start = time.monotonic()
    command = [sys.executable, "-c", wrapper, sys.executable, *python_args]
    stdout = subprocess.check_output(command, env=os.environ | env_vars)
    return time.monotonic() - start, int(stdout.split()[-1]) * 1024 / 1e6


def run_flow(flow: dict[str, Any], paths: dict[str, Path], folder: Path) -> tuple[float, float]:
    env_vars = {f"CLUSTER_DATA_{name.upper()}": str(it) for name, it in paths.items()}
    for name in ("output", "model"):
        (folder / name).mkdir(exist_ok=True)
        env_vars[f"CLUSTER_{name.upper()}_DIR"] = str(folder / name)
    env_vars["COHORT_FLOW"] = json.dumps({"reading": 2, "source": {}, **flow})
    return measure_process(["-m", "cohort.flows"], env_vars | {"PYTHONPATH": str(ROOT / "python")})


def assert_equal(actual: Any, expected: Any) -> None:
    assert sorted(actual.columns) == sorted(expected.columns), set(actual) ^ set(expected)
    assert len(actual) == len(expected), (len(actual), len(expected))
    for name in actual:
        if pandas.api.types.is_numeric_dtype(actual[name]):
            arrays = (it[name].to_numpy(float, na_value=numpy.nan) for it in (actual, expected))
            numpy.testing.assert_allclose(next(arrays), next(arrays), 1e-9, 1e-9, err_msg=name)
        else:
            assert list(actual[name].fillna("")) == list(expected[name].fillna("")), name


def adult(args: argparse.Namespace, folder: Path) -> None:
    def run_steps(steps: list[dict[str, Any]], *splits: str) -> list[Any]:
        run_flow({"target": "income", "steps": steps}, {"source": ADULT}, folder)
        return [pandas.read_csv(folder / f"output/{it}.csv") for it in splits]

    splits = ("train", "validation", "test")
    table = pandas.read_csv(ADULT)
    functions = {"mean": "mean", "median": "median", "deviation": "std", "distinct": "nunique"}
    summary = {"type": "aggregate", "by": ["race", "income"], "columns": ["age"]}
    groups = table.groupby(["race", "income"]).age
    expected = groups.agg(rows="size", **{f"age_{k}": v for k, v in functions.items()})
    assert_equal(
        run_steps([summary | {"functions": [*functions]}], "data")[0], expected.reset_index()
    )

    # The two tools would sample different rows, so give pandas the flow's split.
    raw = pandas.concat(run_steps(ADULT_STEPS[:3], *splits), keys=splits)
    filtered_rows = table.drop_duplicates().query("age >= 18")
    order = list(table.columns)
    assert_equal(raw.sort_values(order).reset_index(drop=True), filtered_rows.sort_values(order))

    expected = adult_in_pandas(raw, raw.index.get_level_values(0) == "train")
    for name, actual in zip(splits, run_steps(ADULT_STEPS, *splits), strict=True):
        assert_equal(actual, expected.loc[name])
    log(f"Adult: {len(ADULT_STEPS)} steps, {expected.shape} cells, equal to pandas within 1e-9")
    if args.postgres:
        postgres(args.postgres, folder)


def postgres(uri: str, folder: Path) -> None:
    import psycopg

    expected = (folder / "output/train.csv").read_bytes()
    table = pandas.read_csv(ADULT)
    columns = ", ".join(f'"{it}" {"int" if table[it].dtype == int else "text"}' for it in table)
    names = ", ".join(f'"{it}"' for it in table)

    schema = f"flows_{os.getpid()}"
    with psycopg.connect(uri, autocommit=True) as db:
        db.execute(f"CREATE SCHEMA {schema} CREATE TABLE adult ({columns}, id serial PRIMARY KEY)")
        try:
            with db.cursor().copy(f"COPY {schema}.adult ({names}) FROM STDIN CSV HEADER") as copy:
                copy.write(ADULT.read_bytes())
            # Updating rows moves them to the physical end of the table. The flow must still read them in their
            # original order.
            db.execute(f"UPDATE {schema}.adult SET age = age WHERE id < 100")
            source = {"uri": uri, "table": f"{schema}.adult"}
            steps = [{"type": "drop", "columns": ["id"]}]
            run_flow(
                {"target": "income", "source": source, "steps": steps + ADULT_STEPS}, {}, folder
            )
        finally:
            db.execute(f"DROP SCHEMA {schema} CASCADE")

    assert (folder / "output/train.csv").read_bytes() == expected
    log("PostgreSQL: the same bytes as from the file")


def flights(
    args: argparse.Namespace, folder: Path, extension: str, repeats: int
) -> tuple[Any, Any]:
    """Writes the flights data, repeated as requested. Returns the flow and its input paths."""
    file = folder / f"flights-{repeats}.{extension}"
    if not file.exists() and extension == "csv" and repeats > 1:
        header, rows = flights(args, folder, extension, 1)[1]["source"].read_bytes().split(b"\n", 1)
        with file.open("wb") as stream:
            stream.writelines([header + b"\n", *[rows] * repeats])
    elif not file.exists():
        query = "FROM read_parquet($files)"
        duckdb.execute("SET enable_progress_bar = false")
        duckdb.execute(f"COPY ({query}) TO '{file}'", {"files": [str(args.flights)] * repeats})

    flow = {
        "target": "late",
        "format": extension,
        "tables": {"airports": {}},
        "steps": FLIGHT_STEPS,
    }
    return flow, {"source": file, "airports": args.airports}


def speed(args: argparse.Namespace, folder: Path) -> None:
    code = f"import sys, pandas\n{inspect.getsource(flights_in_pandas)}"
    readers = {"csv": partial(pandas.read_csv, engine="pyarrow"), "parquet": pandas.read_parquet}
    for extension, read in readers.items():
        flow, paths = flights(args, folder, extension, 1)
        python_args = [
            "-c",
            f"{code}flights_in_pandas(*sys.argv[1:])",
            *map(str, [*paths.values(), folder]),
        ]
        pairs = [
            (run_flow(flow, paths, folder), measure_process(python_args, {}))
            for _ in range(args.rounds)
        ]
        for name in (f"train.{extension}", f"test.{extension}"):
            assert_equal(read(folder / "output" / name), read(folder / name))

        # Each pair is (Cohort, pandas), and each of those is (seconds, peak MB).
        cohort_seconds, pandas_seconds = ([pair[side][0] for pair in pairs] for side in (0, 1))
        note = "{:.0f}/{:.0f} MB".format(*(max(it[side][1] for it in pairs) for side in (0, 1)))
        name = f"flights as {'CSV' if extension == 'csv' else 'Parquet'}"
        results.ratio(
            name,
            cohort_seconds,
            pandas_seconds,
            "s",
            peer="pandas",
            target=SPEEDUP_TARGETS[extension],
            note=note,
        )


def memory(args: argparse.Namespace, folder: Path) -> None:
    for extension in ("parquet", "csv"):
        seconds, peak = run_flow(*flights(args, folder, extension, 10), folder)
        name = f"ten times the flights as {extension}"
        results.figure(name, peak, "MB", at_most=500, note=f"{seconds:.0f} s")


def preview(args: argparse.Namespace, folder: Path) -> None:
    census = {"target": "income", "steps": ADULT_STEPS}, {"source": ADULT}
    for name, (flow, paths) in (("Adult", census), ("flights", flights(args, folder, "csv", 1))):
        previewer = Previewer(folder / name)
        times = []
        for step in range(len(flow["steps"]) + 1):
            start = time.monotonic()
            assert not previewer.preview(flow, paths, step)["error"]
            times.append(time.monotonic() - start)
        note = f"median {statistics.median(times):.2f} s"
        results.figure(f"slowest preview of {name}", max(times), "s", at_most=1, note=note)


def main() -> None:
    benchmarks = {it.__name__: it for it in (adult, speed, memory, preview)}
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("flights", type=Path)
    parser.add_argument("airports", type=Path)
    parser.add_argument("--only", default=",".join(benchmarks))
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--postgres", metavar="URI")
    args = parser.parse_args()

    with tempfile.TemporaryDirectory() as folder:
        # Neither side should be timed while it compiles its modules.
        os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
        os.environ["PYTHONPYCACHEPREFIX"] = f"{folder}/bytecode"
        modules = (
            "import cohort.flows.__main__, pandas, pyarrow.csv, pyarrow.dataset, pyarrow.parquet"
        )
        measure_process(["-c", modules], {"PYTHONPATH": str(ROOT / "python")})

        for name in args.only.split(","):
            benchmarks[name](args, Path(folder))
    results.finish()


if __name__ == "__main__":
    main()
