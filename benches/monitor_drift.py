#!/usr/bin/env python3
"""Checks the data quality monitor on 3 million US flights: its statistics beside SciPy's, its false
alarms, its time beside Evidently's, and its memory. Fails if one of them misses its goal.

Usage: benches/monitor_drift.py FLIGHTS [--only scipy,alarms,speed,memory]
Each part takes up to two minutes.
FLIGHTS is data/flights-3m.parquet of the npm package vega-datasets 3.2.1.
Needs python/cohort/monitor/requirements.txt, and for the speed evidently, pyarrow and pandas 2.
"""

import argparse
import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

import duckdb
import numpy as np
import results
from scipy import stats

PACKAGE = Path(__file__).resolve().parents[1] / "python"
sys.path.insert(0, str(PACKAGE))

from cohort.monitor import analyzer, drift, job

COLUMNS = "delay, distance, origin, destination"
# Both write an HTML report and their figures as JSON.
EVIDENTLY = """import sys, pandas
from evidently import Report
from evidently.presets import DataDriftPreset
read = pandas.read_csv if sys.argv[1].endswith("csv") else pandas.read_parquet
result = Report([DataDriftPreset()]).run(read(sys.argv[2]), read(sys.argv[1]))
result.save_html("report.html"), result.save_json("report.json")
"""
OURS = """import sys
from cohort.monitor import analyzer, job
settings = {"baseline_dataset": sys.argv[1], "dataset_source": sys.argv[2], "output_path": "out"}
assert job.run(analyzer.analyze, settings)[0] == 0
"""


def save(query: str, name: str) -> str:
    duckdb.execute(f"COPY ({query}) TO '{name}'")
    return name


def month(number: int, suffix: str = "parquet") -> str:
    return save(f"SELECT {COLUMNS} FROM flights WHERE month(date) = {number}", f"{number}.{suffix}")


def analyze(source: str, output: str = "out", **settings: str) -> Any:
    code, message = job.run(
        analyzer.analyze, {"dataset_source": source, "output_path": output, **settings}
    )
    assert code == 0, message
    return json.loads(Path(output, "summary.json").read_text())


def beside_scipy(_: argparse.Namespace) -> None:
    worst, kind = 0.0, "CASE WHEN origin IN ('ATL', 'DFW', 'ORD') THEN origin ELSE 'other' END hub"
    for rows in (20_000, 10**7):
        files = [
            save(f"SELECT *, {kind} FROM '{month(it)}' LIMIT {rows}", f"{it}s.parquet")
            for it in (1, 6)
        ]
        analyze(files[1], baseline_dataset=files[0])
        old, new = (duckdb.sql(f"FROM '{it}'").fetchnumpy() for it in files)
        for feature in json.loads(Path("out/statistics.json").read_text())["features"]:
            name, found = feature["name"], feature["baseline_drift"]
            if feature["inferred_type"] == "String":
                _, codes = np.unique(
                    np.append(old[name], new[name]).astype(str), return_inverse=True
                )
                table = np.array(
                    [
                        np.bincount(it, minlength=codes.max() + 1)
                        for it in np.split(codes, [len(old[name])])
                    ]
                )
                test = stats.chi2_contingency(table)
                if test.expected_freq.min() < 5:
                    pooled = f"{found['statistic']:.6g}, SciPy without pooling {test.statistic:.6g}"
                    print(f"{name}, {len(new[name]):,} rows, has rare values: {pooled}")
                    continue
            else:
                test = stats.ks_2samp(old[name], new[name], method="asymp")
            pairs = [(found["statistic"], test.statistic)]
            # For large samples, the monitor takes the p-value of D from the limit distribution.
            if rows <= drift.MOST_EXACT_ROWS:
                pairs.append((found["p_value"], test.pvalue))
            worst = max(worst, *(abs(a - b) / max(b, 1e-300) for a, b in pairs))
            print(
                f"{name}, {len(new[name]):,} rows:", *(f"{a:.9g} (SciPy {b:.9g})" for a, b in pairs)
            )
    results.figure("largest relative difference from SciPy", worst, at_most=1e-9)


def alarms(args: argparse.Namespace) -> None:
    """Baselines and windows are separate random samples of the flights."""
    derived = ", ".join(f"delay + hash(place, {it}) % 1000 / 100 AS noisy{it}" for it in range(10))
    duckdb.execute(
        f"CREATE TABLE shuffled AS SELECT {COLUMNS}, dayname(date) AS day, hour(date) AS hour, "
        f"nullif(minute(date), 7) AS minute, {derived} FROM "
        "(SELECT *, row_number() OVER () AS place FROM flights) ORDER BY hash(place) LIMIT 1000000"
    )
    used, false, found = 0, 0, dict.fromkeys(["delay", "origin"], 0)

    def sample(rows: int, changes: str = "") -> str:
        nonlocal used
        used = (used + rows) % 980_000
        return save(
            f"SELECT * {changes} FROM shuffled LIMIT {rows} OFFSET {used}", f"{used}.parquet"
        )

    given = {"baseline_statistics": "baseline", "baseline_constraints": "baseline"}
    turns = range(0, args.windows, 10)
    for index in range(args.windows):
        if index in turns:
            analyze(sample(5000), "baseline")
            hub = "CASE WHEN hash(noisy0) % 5 = 0 THEN 'ORD' ELSE origin END"
            summary = analyze(
                sample(500, f"REPLACE (delay + 7 AS delay, {hub} AS origin)"), **given
            )
            for name in {it["name"] for it in summary["violations"]}:
                found[name] = found.get(name, 0) + 1
        summary = analyze(sample([20, 100, 300, 1000, 10_000][index % 5]), **given)
        false += bool(summary["violations"])
    results.figure(
        f"alarms in {args.windows} windows without drift", false, at_most=0.05 * args.windows
    )
    for name, count in found.items():
        least = 0.9 * len(turns) if name in ("delay", "origin") else None
        results.figure(
            f"of {len(turns)} windows with drift, {name} is named in", count, at_least=least
        )


def process(script: str, *files: str) -> list[float]:
    """The seconds of the process, and its peak in MiB."""
    peak = "print(open('/proc/self/status').read().split('VmHWM:')[1].split()[0])"
    variables = os.environ | {"PYTHONPATH": str(PACKAGE), "DO_NOT_TRACK": "1"}
    variables.pop("PYTHONDONTWRITEBYTECODE", None)
    start = time.monotonic()
    output = subprocess.check_output([sys.executable, "-c", script + peak, *files], env=variables)
    return [time.monotonic() - start, float(output.split()[-1]) / 1024]


def speed(args: argparse.Namespace) -> None:
    """January beside June, with half a million rows each."""
    files = [month(1, args.format), month(6, args.format)]
    # The first turn compiles the modules.
    _, *turns = [[process(it, *files) for it in (OURS, EVIDENTLY)] for _ in range(args.turns + 1)]
    ours, theirs = ([it[side][0] for it in turns] for side in (0, 1))
    peaks = (statistics.median(it[side][1] for it in turns) for side in (0, 1))
    note = "{:.0f}/{:.0f} MiB".format(*peaks)
    results.ratio("a report on drift", ours, theirs, "s", peer="Evidently", target=2, note=note)


def memory(_: argparse.Namespace) -> None:
    """With a column whose values all differ, which is the worst case."""
    for suffix in ("parquet", "csv"):
        peaks = []
        for rows in (300_000, 3_000_000):
            data = save(f"SELECT *, random() AS score FROM flights LIMIT {rows}", f"all.{suffix}")
            peaks.append(process(OURS, data, data)[-1])
        name, note = f"memory for 3 million rows of {suffix}", f"{peaks[0]:.0f} for a tenth"
        results.figure(name, peaks[1], "MiB", at_most=round(2 * peaks[0]), note=note)


def main() -> None:
    parts = {"scipy": beside_scipy, "alarms": alarms, "speed": speed, "memory": memory}
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("flights", type=os.path.abspath)
    parser.add_argument("--only", default=",".join(parts))
    parser.add_argument("--windows", type=int, default=100)
    parser.add_argument("--turns", type=int, default=3)
    parser.add_argument("--format", choices=["parquet", "csv"], default="parquet")
    args = parser.parse_args()
    duckdb.execute("SET enable_progress_bar = false")
    duckdb.read_parquet(args.flights).create_view("flights")
    with tempfile.TemporaryDirectory() as folder:
        os.chdir(folder)
        for name in args.only.split(","):
            parts[name](args)
    results.finish()


if __name__ == "__main__":
    main()
