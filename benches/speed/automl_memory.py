"""Measures the peak memory of `cluster train` on a generated table, and on one that is ten times as large.

Setup: pip install numpy psutil
Usage: python benches/speed/automl_memory.py CLUSTER [--rows 5000000] [--seconds SECONDS]

The table has 18 features, and is sorted by class. Without --seconds, one candidate is refitted on all rows. Memory
is that of the largest process, without mapped files. It levels off only once the table fills the database's 1 GiB.
"""

import argparse
import contextlib
import json
import os
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import numpy
import psutil

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import results

FEATURES = 18
CHUNK_ROWS = 100_000


def write_table(path: Path, rows: int) -> None:
    """Writes one-digit cells, which are quick to generate, but take as much memory as any other number."""
    rng = numpy.random.default_rng(0)
    with path.open("wb") as file:
        file.write("".join(f"x{it}," for it in range(FEATURES)).encode() + b"y\n")
        for start in range(0, rows, CHUNK_ROWS):
            labels = numpy.arange(start, min(rows, start + CHUNK_ROWS)) >= rows // 2
            digits = rng.integers(9, size=(len(labels), FEATURES + 1), dtype="uint8")
            digits[:, :3] += labels[:, None]
            digits[:, -1] = labels

            text = numpy.full((len(labels), 2 * (FEATURES + 1)), ord(","), "uint8")
            text[:, ::2] = digits + ord("0")
            text[:, -1] = ord("\n")
            file.write(text.tobytes())


def watch_peak_mib(process: subprocess.Popen[bytes]) -> float:
    """Waits for the process, and returns the most memory that it or a descendant used."""
    root = psutil.Process(process.pid)
    peak_bytes = 0
    while process.poll() is None:
        with contextlib.suppress(psutil.NoSuchProcess):
            for member in [root, *root.children(recursive=True)]:
                memory = member.memory_info()
                peak_bytes = max(peak_bytes, memory.rss - memory.shared)
        time.sleep(0.1)
    return peak_bytes / 2**20


def measure(program: Path, rows: int, seconds: int | None) -> float:
    limit = ["--time", f"{seconds}s"] if seconds else ["--trials", "1"]
    command = [str(program), "train", "table.csv", "--target", "y", "--json", *limit]
    with tempfile.TemporaryDirectory() as folder, tempfile.TemporaryFile() as output:
        write_table(Path(folder, "table.csv"), rows)
        # Hide any saved login, so that the command starts a cluster of its own.
        environment = os.environ | {"XDG_CONFIG_HOME": folder}
        process = subprocess.Popen(command, cwd=folder, env=environment, stdout=output)
        peak_mib = watch_peak_mib(process)
        if process.returncode:
            sys.exit(f"`cluster train` exited with code {process.returncode}")

        output.seek(0)
        report = json.load(output)

    messages = report.get("sampling", {}).get("messages", ["the table was not sampled"])
    print(*messages, f"test AUC {report['test']['auc']:.4f} in {report['seconds']} s", sep="\n")
    results.figure(f"memory for {rows:,} rows", peak_mib, "MiB")
    return peak_mib


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("cluster", type=Path)
    parser.add_argument("--rows", type=int, default=5_000_000)
    parser.add_argument("--seconds", type=int)
    args = parser.parse_args()

    small, large = (measure(args.cluster.resolve(), it * args.rows, args.seconds) for it in (1, 10))
    results.figure("memory for ten times the rows", large / small, "times", at_most=1.1)
    results.finish()


if __name__ == "__main__":
    main()
