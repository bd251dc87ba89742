#!/usr/bin/env python3
"""Checks flows: their results beside pandas on Adult, their time beside pandas on 3 million US
flights, their memory with ten times as many, and the time of a preview. Fails if one of them misses
its goal.

Usage: benches/flows.py FLIGHTS AIRPORTS [--only adult,speed,memory,preview] [--postgres URI]
FLIGHTS and AIRPORTS are data/flights-3m.parquet and data/airports.csv of the npm package
vega-datasets 3.2.1; `examples/algorithms/fetch.py adult` fetches Adult. `memory` needs 10 GB of disk.
With --postgres, `adult` also reads a temporary schema of that database.
Needs python/cohort/flows/requirements.txt, pandas and pyarrow, and `cluster` on the path or in
COHORT_PROGRAM.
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
import results

ROOT = Path(__file__).resolve().parents[1]
sys.path.insert(0, str(ROOT / "python"))

from cohort.flows.preview import Previewer

ADULT = ROOT / "examples/algorithms/data/adult/train.csv"
say = partial(print, flush=True)
TARGETS = {"csv": 3, "parquet": 2.5}
NUMBERS = ["age", "capital-gain", "hours-per-week"]
CENSUS: list[dict[str, Any]] = [
    {"type": "duplicates"},
    {"type": "filter", "column": "age", "keep": ">=", "value": 18},
    {"type": "split", "method": "stratified", "validation": 0.1},
    {"type": "fill", "columns": ["workclass", "occupation"], "method": "most frequent"},
    {"type": "formula", "name": "net", "expression": '"capital-gain" - "capital-loss"'},
    {"type": "outliers", "columns": ["hours-per-week"], "method": "quartiles"},
    {"type": "outliers", "columns": ["net"], "action": "missing"},
    {"type": "fill", "columns": ["net"], "method": "mean"},
    {"type": "bin", "columns": ["fnlwgt"], "bins": 8},
    {"type": "scale", "columns": NUMBERS},
    {"type": "scale", "columns": ["educational-num"], "method": "robust"},
    {"type": "text", "columns": ["education"], "method": "lower"},
    {"type": "encode", "columns": ["education", "income"], "method": "ordinal"},
    {"type": "encode", "columns": ["native-country"], "method": "frequency"},
    {"type": "encode"},
]
FLIGHTS: list[dict[str, Any]] = [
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


def census_in_pandas(table: Any, train: Any) -> Any:
    """The steps after the split, fitted on the rows that `train` marks."""
    for name in ("workclass", "occupation"):
        table[name] = table[name].fillna(table[name][train].mode()[0])
    table["net"] = table["capital-gain"] - table["capital-loss"]
    low, high = table["hours-per-week"][train].quantile([0.25, 0.75])
    margin = 1.5 * (high - low)
    table["hours-per-week"] = (
        table["hours-per-week"].astype(float).clip(low - margin, high + margin)
    )
    net = table.net[train]
    table["net"] = table.net.where((table.net - net.mean()).abs() <= 3 * net.std(ddof=0))
    table["net"] = table.net.fillna(table.net[train].mean())
    edges = pandas.qcut(table.fnlwgt[train], 8, retbins=True)[1]
    table["fnlwgt"] = pandas.cut(table.fnlwgt, [-1, *edges[1:-1], 1e9], labels=False)
    known = table[NUMBERS][train]
    table[NUMBERS] = (table[NUMBERS] - known.mean()) / known.std(ddof=0)
    low, middle, high = table["educational-num"][train].quantile([0.25, 0.5, 0.75])
    table["educational-num"] = (table["educational-num"] - middle) / (high - low)
    table["education"] = table.education.str.lower()
    for name in ("education", "income"):
        table[name] = pandas.Index(sorted(table[name][train].unique())).get_indexer(table[name])
    country = table["native-country"]
    shares = country.map(country[train].value_counts(normalize=True))
    table["native-country"] = shares.fillna(0).where(country.notna())
    return pandas.get_dummies(table, dtype=int)


def flights_in_pandas(source: str, airports: str, output: str) -> None:
    is_csv = source.endswith(".csv")
    table = pandas.read_csv(source, engine="pyarrow") if is_csv else pandas.read_parquet(source)
    places = pandas.read_csv(airports, keep_default_na=False).set_index("iata")
    table = table[table.distance >= 100].join(places[["state", "latitude"]], on="origin")
    table.insert(0, "late", (table.pop("delay") > 15).astype(int))
    date = table.pop("date")
    train = date <= date.quantile(0.8, interpolation="lower")
    for at, part in enumerate(("month", "weekday", "hour"), 1):
        table.insert(at, f"date_{part}", getattr(date.dt, part.replace("weekday", "day_of_week")))
    mean, margin = table.distance[train].mean(), 3 * table.distance[train].std(ddof=0)
    table["distance"] = table.distance.astype(float).clip(mean - margin, mean + margin)
    for name in ("distance", "latitude"):
        known = table[name][train]
        table[name] = (table[name] - known.mean()) / known.std(ddof=0)
    for name in ("origin", "destination", "state"):
        codes, values = table[name].factorize()
        known = pandas.Index(sorted(table[name][train].dropna().unique()))
        codes = known.get_indexer(values)[codes]
        table[name] = pandas.arrays.IntegerArray(codes, codes < 0)
    for name, rows in (("train", table[train]), ("test", table[~train])):
        write = rows.to_csv if is_csv else rows.to_parquet
        write(f"{output}/{name}.{'csv' if is_csv else 'parquet'}", index=False)


def measured(words: list[str], variables: dict[str, str]) -> tuple[float, float]:
    """The seconds and the MB of a whole process."""
    # A child starts with the peak of its parent, so a small process starts it.
    watch = (
        "import resource, subprocess, sys; subprocess.run(sys.argv[1:], check=True);"
        "print(resource.getrusage(resource.RUSAGE_CHILDREN).ru_maxrss)"
    )
    start, line = time.monotonic(), [sys.executable, "-c", watch, sys.executable, *words]
    printed = subprocess.check_output(line, env=os.environ | variables)
    return time.monotonic() - start, int(printed.split()[-1]) * 1024 / 1e6


def run(flow: dict[str, Any], paths: dict[str, Path], folder: Path) -> tuple[float, float]:
    variables = {f"CLUSTER_DATA_{name.upper()}": str(it) for name, it in paths.items()}
    for name in ("output", "model"):
        (folder / name).mkdir(exist_ok=True)
        variables[f"CLUSTER_{name.upper()}_DIR"] = str(folder / name)
    variables["COHORT_FLOW"] = json.dumps({"reading": 2, "source": {}, **flow})
    return measured(["-m", "cohort.flows"], variables | {"PYTHONPATH": str(ROOT / "python")})


def assert_equal(found: Any, expected: Any) -> None:
    assert sorted(found.columns) == sorted(expected.columns), set(found) ^ set(expected)
    assert len(found) == len(expected), (len(found), len(expected))
    for name in found:
        if pandas.api.types.is_numeric_dtype(found[name]):
            both = (it[name].to_numpy(float, na_value=numpy.nan) for it in (found, expected))
            numpy.testing.assert_allclose(next(both), next(both), 1e-9, 1e-9, err_msg=name)
        else:
            assert list(found[name].fillna("")) == list(expected[name].fillna("")), name


def adult(args: argparse.Namespace, folder: Path) -> None:
    def result(steps: list[dict[str, Any]], *parts: str) -> list[Any]:
        run({"target": "income", "steps": steps}, {"source": ADULT}, folder)
        return [pandas.read_csv(folder / f"output/{it}.csv") for it in parts]

    parts, table = ("train", "validation", "test"), pandas.read_csv(ADULT)
    functions = {"mean": "mean", "median": "median", "deviation": "std", "distinct": "nunique"}
    summary = {"type": "aggregate", "by": ["race", "income"], "columns": ["age"]}
    groups = table.groupby(["race", "income"]).age
    expected = groups.agg(rows="size", **{f"age_{k}": v for k, v in functions.items()})
    assert_equal(result([summary | {"functions": [*functions]}], "data")[0], expected.reset_index())
    # Two programs draw different rows, so pandas is told which rows the split has chosen.
    raw = pandas.concat(result(CENSUS[:3], *parts), keys=parts)
    kept, order = table.drop_duplicates().query("age >= 18"), list(table.columns)
    assert_equal(raw.sort_values(order).reset_index(drop=True), kept.sort_values(order))
    expected = census_in_pandas(raw, raw.index.get_level_values(0) == "train")
    for name, found in zip(parts, result(CENSUS, *parts), strict=True):
        assert_equal(found, expected.loc[name])
    say(f"Adult: {len(CENSUS)} steps, {expected.shape} cells, equal to pandas within 1e-9")
    if args.postgres:
        postgres(args.postgres, folder)


def postgres(uri: str, folder: Path) -> None:
    import psycopg

    expected, table = (folder / "output/train.csv").read_bytes(), pandas.read_csv(ADULT)
    columns = ", ".join(f'"{it}" {"int" if table[it].dtype == int else "text"}' for it in table)
    names = ", ".join(f'"{it}"' for it in table)
    name = f"flows_{os.getpid()}"
    with psycopg.connect(uri, autocommit=True) as db:
        db.execute(f"CREATE SCHEMA {name} CREATE TABLE adult ({columns}, id serial PRIMARY KEY)")
        try:
            with db.cursor().copy(f"COPY {name}.adult ({names}) FROM STDIN CSV HEADER") as copy:
                copy.write(ADULT.read_bytes())
            # This moves them to the end of the table.
            db.execute(f"UPDATE {name}.adult SET age = age WHERE id < 100")
            source, steps = (
                {"uri": uri, "table": f"{name}.adult"},
                [{"type": "drop", "columns": ["id"]}],
            )
            run({"target": "income", "source": source, "steps": steps + CENSUS}, {}, folder)
        finally:
            db.execute(f"DROP SCHEMA {name} CASCADE")
    assert (folder / "output/train.csv").read_bytes() == expected
    say("PostgreSQL: the same bytes as from the file")


def flights(args: argparse.Namespace, folder: Path, ending: str, times: int) -> tuple[Any, Any]:
    """The flow, and its files."""
    file = folder / f"flights-{times}.{ending}"
    if not file.exists() and ending == "csv" and times > 1:
        header, rows = flights(args, folder, ending, 1)[1]["source"].read_bytes().split(b"\n", 1)
        with file.open("wb") as stream:
            stream.writelines([header + b"\n", *[rows] * times])
    elif not file.exists():
        query = "FROM read_parquet($files)"
        duckdb.execute("SET enable_progress_bar = false")
        duckdb.execute(f"COPY ({query}) TO '{file}'", {"files": [str(args.flights)] * times})
    flow = {"target": "late", "format": ending, "tables": {"airports": {}}, "steps": FLIGHTS}
    return flow, {"source": file, "airports": args.airports}


def speed(args: argparse.Namespace, folder: Path) -> None:
    code = f"import sys, pandas\n{inspect.getsource(flights_in_pandas)}"
    readers = {"csv": partial(pandas.read_csv, engine="pyarrow"), "parquet": pandas.read_parquet}
    for ending, read in readers.items():
        flow, paths = flights(args, folder, ending, 1)
        words = [
            "-c",
            f"{code}flights_in_pandas(*sys.argv[1:])",
            *map(str, [*paths.values(), folder]),
        ]
        pairs = [(run(flow, paths, folder), measured(words, {})) for _ in range(args.rounds)]
        for name in (f"train.{ending}", f"test.{ending}"):
            assert_equal(read(folder / "output" / name), read(folder / name))
        ours, theirs = ([pair[side][0] for pair in pairs] for side in (0, 1))
        note = "{:.0f}/{:.0f} MB".format(*(max(it[side][1] for it in pairs) for side in (0, 1)))
        name = f"flights as {'CSV' if ending == 'csv' else 'Parquet'}"
        results.ratio(name, ours, theirs, "s", peer="pandas", target=TARGETS[ending], note=note)


def memory(args: argparse.Namespace, folder: Path) -> None:
    for ending in ("parquet", "csv"):
        seconds, peak = run(*flights(args, folder, ending, 10), folder)
        name = f"ten times the flights as {ending}"
        results.figure(name, peak, "MB", at_most=500, note=f"{seconds:.0f} s")


def preview(args: argparse.Namespace, folder: Path) -> None:
    census = {"target": "income", "steps": CENSUS}, {"source": ADULT}
    for name, (flow, paths) in (("Adult", census), ("flights", flights(args, folder, "csv", 1))):
        previewer, times = Previewer(folder / name), []
        for step in range(len(flow["steps"]) + 1):
            start = time.monotonic()
            assert not previewer.preview(flow, paths, step)["error"]
            times.append(time.monotonic() - start)
        note = f"median {statistics.median(times):.2f} s"
        results.figure(f"slowest preview of {name}", max(times), "s", at_most=1, note=note)


def main() -> None:
    parts = {it.__name__: it for it in (adult, speed, memory, preview)}
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("flights", type=Path)
    parser.add_argument("airports", type=Path)
    parser.add_argument("--only", default=",".join(parts))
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
        measured(["-c", modules], {"PYTHONPATH": str(ROOT / "python")})
        for name in args.only.split(","):
            parts[name](args, Path(folder))
    results.finish()


if __name__ == "__main__":
    main()
