#!/usr/bin/env python3
"""A batch transform of an XGBoost model: whether kills change its output, its memory, and its speed.

A row has 20 numbers. Needs xgboost.

The transform is compared with two plain loops in one Python process. Both load the model, read the file in parts of
10,000 lines, predict each part and write a line for each row. One reads CSV as a handler would, with `float` and NumPy;
the other with `numpy.loadtxt`. Each time is that of the whole command, with the start of Python and of the model.
"""

import argparse
import itertools
import json
import os
import pathlib
import signal
import subprocess
import sys
import tempfile
import time
from typing import Any

import numpy
import results
import xgboost

COLUMNS = 20
READERS = {
    "float": "numpy.array([[float(cell) for cell in line.split(',')] for line in lines])",
    "loadtxt": "numpy.loadtxt(lines, delimiter=',', ndmin=2)",
}
LOOP = """
import itertools, numpy, xgboost
model = xgboost.Booster(model_file="model.json")
with open("rows.csv") as rows, open("loop.csv", "w") as out:
    while lines := list(itertools.islice(rows, 10_000)):
        out.writelines(f"{{score}}\\n" for score in model.predict(xgboost.DMatrix({})).tolist())
"""


def prepare(rows: int) -> None:
    random = numpy.random.default_rng(1)
    data = random.normal(size=(10_000, COLUMNS))
    labels = data[:, 0] * data[:, 1] + numpy.sin(data).sum(axis=1) > 0
    settings = {"objective": "binary:logistic", "max_depth": 6}
    xgboost.train(settings, xgboost.DMatrix(data, labels), 100).save_model("model.json")
    with open("rows.csv", "w") as file:
        for begin in range(0, rows, 100_000):
            part = random.normal(size=(min(100_000, rows - begin), COLUMNS))
            numpy.savetxt(file, part, "%.4f", ",")
    with open("rows.csv") as file, open("fewer.csv", "w") as fewer:
        fewer.writelines(itertools.islice(file, rows // 4))


def children(pid: int) -> list[int]:
    found: list[int] = []
    for path in pathlib.Path(f"/proc/{pid}/task").glob("*/children"):
        try:
            found += map(int, path.read_text().split())
        except OSError:
            continue
    return found


def peak_mib(pid: int) -> float:
    try:
        return (
            int(pathlib.Path(f"/proc/{pid}/status").read_text().split("VmHWM:")[1].split()[0])
            / 1024
        )
    except (OSError, IndexError):
        return 0


class Cluster:
    def __init__(self, program: str) -> None:
        self.program = [program, "--json"]
        self.start()

    def start(self) -> None:
        self.up = subprocess.Popen([*self.program, "up", "--port", "0"], stdout=subprocess.PIPE)
        assert self.up.stdout and self.up.stdout.readline()

    def ask(self, *words: str) -> Any:
        return json.loads(subprocess.check_output([*self.program, *words]).splitlines()[-1])

    def transform(self, name: str, data: str = "rows.csv") -> list[str]:
        return ["transform", "trees", "--name", name, "--data", data, "--output", f"{name}.csv"]


def kills(cluster: Cluster, rows: int) -> None:
    cluster.ask(*cluster.transform("killed"), "--detach")
    for share in (0.25, 0.6):
        while (status := cluster.ask("get", "transform", "killed")["status"])[
            "records"
        ] < share * rows:
            assert not status["ended_ms"], status
            time.sleep(0.1)
        assert status["records"] < rows, "it ended before the kill: use more rows"
        if share < 0.5:
            os.kill(children(cluster.up.pid)[0], signal.SIGKILL)
        else:
            cluster.up.kill()
            cluster.up.wait()
            cluster.start()
        what = "its process" if share < 0.5 else "the leader and the worker"
        print(f"killed {what} after {status['records']:,} rows", flush=True)
    status = cluster.ask("follow", "killed")["status"]
    assert (status["records"], status["restarts"]) == (rows, 2), status
    data = xgboost.DMatrix(numpy.loadtxt("rows.csv", delimiter=","))
    expected = xgboost.Booster(model_file="model.json").predict(data)
    assert numpy.array_equal(numpy.loadtxt("killed.csv", dtype=numpy.float32), expected)
    print(f"all {rows:,} answers have the bits of Booster.predict for the whole file", flush=True)


def memory(cluster: Cluster, name: str, data: str) -> None:
    words = [*cluster.program, *cluster.transform(name, data)]
    own = model = 0.0
    with subprocess.Popen(words, stdout=subprocess.DEVNULL) as running:
        while running.poll() is None:
            for pid in children(cluster.up.pid):
                own, model = max(own, peak_mib(pid)), max([model, *map(peak_mib, children(pid))])
            time.sleep(0.05)
    assert running.returncode == 0
    size = os.path.getsize(data) / 2**20
    print(
        f"{size:.0f} MiB of CSV: peak memory {own:.0f} MiB, and {model:.0f} MiB for Python",
        flush=True,
    )


def speed(cluster: Cluster, rounds: int) -> None:
    times: dict[str, list[float]] = {name: [] for name in ["transform", *READERS]}
    for number, name in itertools.product(range(rounds), times):
        begin = time.monotonic()
        if name == "transform":
            cluster.ask(*cluster.transform(f"timed{number}"))
        else:
            subprocess.check_call([sys.executable, "-c", LOOP.format(READERS[name])])
        times[name].append(time.monotonic() - begin)
    assert pathlib.Path("timed0.csv").read_bytes() == pathlib.Path("loop.csv").read_bytes()
    ours = times.pop("transform")
    for name, theirs in times.items():
        results.ratio("batch transform", ours, theirs, "s", peer=f"a loop with `{name}`")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("cluster", type=os.path.abspath, help="the path of the program")
    parser.add_argument("rows", type=int, nargs="?", default=1_000_000)
    parser.add_argument("rounds", type=int, nargs="?", default=3)
    parser.add_argument("--only-speed", action="store_true")
    args = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="cohort-transform.") as folder:
        os.chdir(folder)
        # The model is served with the Python of this script.
        os.environ["PATH"] = f"{os.path.dirname(sys.executable)}:{os.environ['PATH']}"
        prepare(args.rows)
        cluster = Cluster(args.cluster)
        try:
            save = "echo; cp model.json $CLUSTER_MODEL_DIR"
            cluster.ask("run", "--name", "trees", "--", "sh", "-c", save)
            if not args.only_speed:
                kills(cluster, args.rows)
                memory(cluster, "small", "fewer.csv")
                memory(cluster, "large", "rows.csv")
            speed(cluster, args.rounds)
        finally:
            cluster.up.terminate()
            cluster.up.wait()
    results.finish()


if __name__ == "__main__":
    main()
