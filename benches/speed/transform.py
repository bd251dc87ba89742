#!/usr/bin/env python3
"""Benchmarks a batch transform of an XGBoost model: its output after kills, its memory and its speed.

Each row has 20 numbers. Needs xgboost.

The baselines are two plain loops, each in a single Python process. Both load the model, read the file in chunks of
10,000 lines, predict each chunk and write one line per row. One parses CSV as a handler would, with `float` and
NumPy, and the other uses `numpy.loadtxt`. Times cover the whole command, including Python startup and model
loading.
"""

import argparse
import itertools
import os
import pathlib
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import numpy
import xgboost

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parents[1]))

import results
from harness.cluster import Cluster

COLUMNS = 20
SPEEDUP_TARGET = 1
CSV_READERS = {
    "float": "numpy.array([[float(cell) for cell in line.split(',')] for line in lines])",
    "loadtxt": "numpy.loadtxt(lines, delimiter=',', ndmin=2)",
}
LOOP_SCRIPT = """
import itertools, numpy, xgboost
model = xgboost.Booster(model_file="model.json")
with open("rows.csv") as rows, open("loop.csv", "w") as out:
    while lines := list(itertools.islice(rows, 10_000)):
        out.writelines(f"{{score}}\\n" for score in model.predict(xgboost.DMatrix({})).tolist())
"""


def write_model_and_data(rows: int) -> None:
    rng = numpy.random.default_rng(1)
    data = rng.normal(size=(10_000, COLUMNS))
    labels = data[:, 0] * data[:, 1] + numpy.sin(data).sum(axis=1) > 0
    settings = {"objective": "binary:logistic", "max_depth": 6}
    xgboost.train(settings, xgboost.DMatrix(data, labels), 100).save_model("model.json")

    with open("rows.csv", "w") as file:
        for offset in range(0, rows, 100_000):
            chunk = rng.normal(size=(min(100_000, rows - offset), COLUMNS))
            numpy.savetxt(file, chunk, "%.4f", ",")

    with open("rows.csv") as file, open("fewer.csv", "w") as subset:
        subset.writelines(itertools.islice(file, rows // 4))


def child_pids(pid: int) -> list[int]:
    pids: list[int] = []
    for path in pathlib.Path(f"/proc/{pid}/task").glob("*/children"):
        try:
            pids += map(int, path.read_text().split())
        except OSError:
            continue
    return pids


def peak_mib(pid: int) -> float:
    try:
        return (
            int(pathlib.Path(f"/proc/{pid}/status").read_text().split("VmHWM:")[1].split()[0])
            / 1024
        )
    except (OSError, IndexError):
        return 0


def transform_args(name: str, data: str = "rows.csv") -> list[str]:
    return ["transform", "trees", "--name", name, "--data", data, "--output", f"{name}.csv"]


def check_kills(cluster: Cluster, rows: int) -> None:
    cluster.run_json(*transform_args("killed"), "--detach")
    for fraction in (0.25, 0.6):
        while (status := cluster.run_json("get", "transform", "killed")["status"])[
            "records"
        ] < fraction * rows:
            assert not status["ended_ms"], status
            time.sleep(0.1)
        assert status["records"] < rows, "it ended before the kill: use more rows"

        if fraction < 0.5:
            os.kill(child_pids(cluster.processes["up"].pid)[0], signal.SIGKILL)
        else:
            cluster.kill("up")
            cluster.start_local()
        victim = "its process" if fraction < 0.5 else "the leader and the worker"
        print(f"killed {victim} after {status['records']:,} rows", flush=True)

    status = cluster.run_json("follow", "killed")["status"]
    assert (status["records"], status["restarts"]) == (rows, 2), status

    data = xgboost.DMatrix(numpy.loadtxt("rows.csv", delimiter=","))
    expected = xgboost.Booster(model_file="model.json").predict(data)
    assert numpy.array_equal(numpy.loadtxt("killed.csv", dtype=numpy.float32), expected)
    print(f"all {rows:,} answers have the bits of Booster.predict for the whole file", flush=True)


def measure_memory(cluster: Cluster, name: str, data: str) -> None:
    arguments = [cluster.program, "--json", *transform_args(name, data)]
    transform_peak = python_peak = 0.0
    with subprocess.Popen(arguments, stdout=subprocess.DEVNULL) as process:
        while process.poll() is None:
            for pid in child_pids(cluster.processes["up"].pid):
                transform_peak = max(transform_peak, peak_mib(pid))
                python_peak = max([python_peak, *map(peak_mib, child_pids(pid))])
            time.sleep(0.05)
    assert process.returncode == 0

    size_mib = os.path.getsize(data) / 2**20
    print(
        f"{size_mib:.0f} MiB of CSV: peak memory {transform_peak:.0f} MiB, and {python_peak:.0f} MiB for Python",
        flush=True,
    )


def compare_speed(cluster: Cluster, rounds: int) -> None:
    times: dict[str, list[float]] = {name: [] for name in ["transform", *CSV_READERS]}
    for number, name in itertools.product(range(rounds), times):
        started_at = time.monotonic()
        if name == "transform":
            cluster.run_json(*transform_args(f"timed{number}"))
        else:
            subprocess.check_call([sys.executable, "-c", LOOP_SCRIPT.format(CSV_READERS[name])])
        times[name].append(time.monotonic() - started_at)

    assert pathlib.Path("timed0.csv").read_bytes() == pathlib.Path("loop.csv").read_bytes()
    transform_seconds = times.pop("transform")
    for name, loop_seconds in times.items():
        peer = f"a loop with `{name}`"
        results.ratio(
            "batch transform",
            transform_seconds,
            loop_seconds,
            "s",
            peer=peer,
            target=SPEEDUP_TARGET,
        )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("cluster", type=os.path.abspath, help="the path of the program")
    parser.add_argument("rows", type=int, nargs="?", default=1_000_000)
    parser.add_argument("rounds", type=int, nargs="?", default=3)
    parser.add_argument("--only-speed", action="store_true")
    args = parser.parse_args()

    with tempfile.TemporaryDirectory(prefix="cohort-transform.") as folder:
        os.chdir(folder)
        # Serve the model with this script's Python.
        os.environ["PATH"] = f"{os.path.dirname(sys.executable)}:{os.environ['PATH']}"
        write_model_and_data(args.rows)
        cluster = Cluster(args.cluster, Path(folder))
        with cluster.up():
            save_script = "echo; cp model.json $CLUSTER_MODEL_DIR"
            cluster.run_json("run", "--name", "trees", "--", "sh", "-c", save_script)
            if not args.only_speed:
                check_kills(cluster, args.rows)
                measure_memory(cluster, "small", "fewer.csv")
                measure_memory(cluster, "large", "rows.csv")
            compare_speed(cluster, args.rounds)
    results.finish()


if __name__ == "__main__":
    main()
