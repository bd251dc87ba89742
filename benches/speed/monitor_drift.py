#!/usr/bin/env python3
"""Checks the data quality monitor on 3 million US flights.

Compares its statistics with SciPy and its run time with Evidently, and measures its false alarms and memory. Fails
if any of these misses its target.

Usage: benches/speed/monitor_drift.py FLIGHTS [--only scipy,alarms,speed,memory]

Each part takes up to two minutes. FLIGHTS is data/flights-3m.parquet from the npm package vega-datasets 3.2.1.
Needs python/cohort/monitor/requirements.txt; `speed` also needs evidently, pyarrow and pandas 2.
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
from scipy import stats

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import results

PACKAGE_DIR = Path(__file__).resolve().parents[2] / "python"
sys.path.insert(0, str(PACKAGE_DIR))

from cohort.monitor import analyzer, drift, job

COLUMNS = "delay, distance, origin, destination"
# Both scripts write an HTML report and their results as JSON.
EVIDENTLY_SCRIPT = """import sys, pandas
from evidently import Report
from evidently.presets import DataDriftPreset
read = pandas.read_csv if sys.argv[1].endswith("csv") else pandas.read_parquet
result = Report([DataDriftPreset()]).run(read(sys.argv[2]), read(sys.argv[1]))
result.save_html("report.html"), result.save_json("report.json")
"""
COHORT_SCRIPT = """import sys
from cohort.monitor import analyzer, job
settings = {"baseline_dataset": sys.argv[1], "dataset_source": sys.argv[2], "output_path": "out"}
assert job.run(analyzer.analyze, settings)[0] == 0
"""


def export_query(query: str, name: str) -> str:
    duckdb.execute(f"COPY ({query}) TO '{name}'")
    return name


def export_month(month: int, suffix: str = "parquet") -> str:
    return export_query(
        f"SELECT {COLUMNS} FROM flights WHERE month(date) = {month}", f"{month}.{suffix}"
    )


def analyze(source: str, output: str = "out", **settings: str) -> Any:
    code, message = job.run(
        analyzer.analyze, {"dataset_source": source, "output_path": output, **settings}
    )
    assert code == 0, message
    return json.loads(Path(output, "summary.json").read_text())


def compare_with_scipy(_: argparse.Namespace) -> None:
    max_relative_error = 0.0
    hub_column = "CASE WHEN origin IN ('ATL', 'DFW', 'ORD') THEN origin ELSE 'other' END hub"
    for rows in (20_000, 10**7):
        files = [
            export_query(
                f"SELECT *, {hub_column} FROM '{export_month(it)}' LIMIT {rows}", f"{it}s.parquet"
            )
            for it in (1, 6)
        ]
        analyze(files[1], baseline_dataset=files[0])
        baseline, current = (duckdb.sql(f"FROM '{it}'").fetchnumpy() for it in files)

        for feature in json.loads(Path("out/statistics.json").read_text())["features"]:
            name = feature["name"]
            drift_result = feature["baseline_drift"]
            if feature["inferred_type"] == "String":
                _, codes = np.unique(
                    np.append(baseline[name], current[name]).astype(str), return_inverse=True
                )
                table = np.array(
                    [
                        np.bincount(it, minlength=codes.max() + 1)
                        for it in np.split(codes, [len(baseline[name])])
                    ]
                )
                test = stats.chi2_contingency(table)
                if test.expected_freq.min() < 5:
                    comparison = f"{drift_result['statistic']:.6g}, SciPy without pooling {test.statistic:.6g}"
                    print(f"{name}, {len(current[name]):,} rows, has rare values: {comparison}")
                    continue
            else:
                test = stats.ks_2samp(baseline[name], current[name], method="asymp")

            pairs = [(drift_result["statistic"], test.statistic)]
            # For large samples, the monitor takes the KS p-value from the limiting distribution.
            if rows <= drift.MAX_EXACT_ROWS:
                pairs.append((drift_result["p_value"], test.pvalue))
            max_relative_error = max(
                max_relative_error, *(abs(a - b) / max(b, 1e-300) for a, b in pairs)
            )
            print(
                f"{name}, {len(current[name]):,} rows:",
                *(f"{a:.9g} (SciPy {b:.9g})" for a, b in pairs),
            )

    results.figure("largest relative difference from SciPy", max_relative_error, at_most=1e-9)


def measure_alarm_rates(args: argparse.Namespace) -> None:
    """Counts false alarms and detections. Baselines and windows are separate random samples of the flights."""
    noisy_columns = ", ".join(
        f"delay + hash(place, {it}) % 1000 / 100 AS noisy{it}" for it in range(10)
    )
    duckdb.execute(
        f"CREATE TABLE shuffled AS SELECT {COLUMNS}, dayname(date) AS day, hour(date) AS hour, "
        f"nullif(minute(date), 7) AS minute, {noisy_columns} FROM "
        "(SELECT *, row_number() OVER () AS place FROM flights) ORDER BY hash(place) LIMIT 1000000"
    )
    offset, false_alarms, detections = 0, 0, dict.fromkeys(["delay", "origin"], 0)

    def sample(rows: int, changes: str = "") -> str:
        nonlocal offset
        offset = (offset + rows) % 980_000
        return export_query(
            f"SELECT * {changes} FROM shuffled LIMIT {rows} OFFSET {offset}", f"{offset}.parquet"
        )

    baseline_settings = {"baseline_statistics": "baseline", "baseline_constraints": "baseline"}
    drift_windows = range(0, args.windows, 10)
    for index in range(args.windows):
        # Every tenth window, compute a new baseline and also check a window with injected drift.
        if index in drift_windows:
            analyze(sample(5000), "baseline")
            hub = "CASE WHEN hash(noisy0) % 5 = 0 THEN 'ORD' ELSE origin END"
            summary = analyze(
                sample(500, f"REPLACE (delay + 7 AS delay, {hub} AS origin)"), **baseline_settings
            )
            for name in {it["name"] for it in summary["violations"]}:
                detections[name] = detections.get(name, 0) + 1
        summary = analyze(sample([20, 100, 300, 1000, 10_000][index % 5]), **baseline_settings)
        false_alarms += bool(summary["violations"])

    results.figure(
        f"alarms in {args.windows} windows without drift", false_alarms, at_most=0.05 * args.windows
    )
    for name, count in detections.items():
        min_detections = 0.9 * len(drift_windows) if name in ("delay", "origin") else None
        results.figure(
            f"of {len(drift_windows)} windows with drift, {name} is named in",
            count,
            at_least=min_detections,
        )


def measure_process(script: str, *files: str) -> list[float]:
    """Runs `script` and returns its duration in seconds and its peak memory in MiB."""
    print_peak = "print(open('/proc/self/status').read().split('VmHWM:')[1].split()[0])"
    environment = os.environ | {"PYTHONPATH": str(PACKAGE_DIR), "DO_NOT_TRACK": "1"}
    environment.pop("PYTHONDONTWRITEBYTECODE", None)

    start = time.monotonic()
    output = subprocess.check_output(
        [sys.executable, "-c", script + print_peak, *files], env=environment
    )
    return [time.monotonic() - start, float(output.split()[-1]) / 1024]


def compare_speed(args: argparse.Namespace) -> None:
    """Times a drift report of June against January, with half a million rows each."""
    files = [export_month(1, args.format), export_month(6, args.format)]
    # Discard the first round, which compiles the modules.
    _, *rounds = [
        [measure_process(it, *files) for it in (COHORT_SCRIPT, EVIDENTLY_SCRIPT)]
        for _ in range(args.turns + 1)
    ]
    cohort_seconds, evidently_seconds = ([it[side][0] for it in rounds] for side in (0, 1))
    peaks = (statistics.median(it[side][1] for it in rounds) for side in (0, 1))
    note = "{:.0f}/{:.0f} MiB".format(*peaks)
    results.ratio(
        "a report on drift",
        cohort_seconds,
        evidently_seconds,
        "s",
        peer="Evidently",
        target=2,
        note=note,
    )


def measure_memory(_: argparse.Namespace) -> None:
    """Measures peak memory in the worst case, a column whose values all differ."""
    for suffix in ("parquet", "csv"):
        peaks = []
        for rows in (300_000, 3_000_000):
            data = export_query(
                f"SELECT *, random() AS score FROM flights LIMIT {rows}", f"all.{suffix}"
            )
            peaks.append(measure_process(COHORT_SCRIPT, data, data)[-1])
        name = f"memory for 3 million rows of {suffix}"
        note = f"{peaks[0]:.0f} for a tenth"
        results.figure(name, peaks[1], "MiB", at_most=round(2 * peaks[0]), note=note)


def main() -> None:
    parts = {
        "scipy": compare_with_scipy,
        "alarms": measure_alarm_rates,
        "speed": compare_speed,
        "memory": measure_memory,
    }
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
