"""Checks scaling: ten times the rows may take at most 11 times as long and 1.5 times the memory.

Usage: python benches/algorithms/ten_times.py CLUSTER [--data FOLDER] [--rounds N] [--only ALGORITHM]

Data: `examples/algorithms/fetch.py adult fashion-mnist movielens shuttle debian-sections flights`.

Each algorithm trains on the first rows of a file, then on ten times as many, repeating rows if needed. Epochs are
fixed, because `auto` uses fewer for larger tables. Time covers `cluster submit --local`, and memory is the peak RSS
of its largest process. A round takes one to three minutes. Exits with 1 if a target is missed.
"""

import argparse
import itertools
import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

import pair

# Importing `pair` adds the directory of `results` to sys.path.
import results

FASHION = "fashion-mnist/train.csv"
LINEAR_SETTINGS = "epochs = 10\nearly_stopping_patience = 10\npredictor_type = "
# Each case is (algorithm, data file, smaller row count, hyperparameters).
CASES = [
    (
        "linear-learner",
        "adult/train.csv",
        200_000,
        LINEAR_SETTINGS + '"binary_classifier"\nlabel = "income"',
    ),
    (
        "linear-learner",
        FASHION,
        6000,
        LINEAR_SETTINGS + '"multiclass_classifier"\nnum_classes = 10',
    ),
    (
        "factorization-machines",
        "movielens/train.csv",
        400_000,
        'predictor_type = "regressor"\nlabel = "rating"\ncategorical_columns = "user,movie"\nepochs = 3',
    ),
    ("kmeans", FASHION, 6000, "k = 100"),
    ("pca", FASHION, 6000, "num_components = 50"),
    ("knn", FASHION, 6000, 'predictor_type = "classifier"\nk = 5\nsample_size = 5000'),
    ("randomcutforest", "shuttle/all.csv", 500_000, ""),
    # Repeating sentences raises their word counts. With a `min_count` above 1, more words would reach it, and the
    # larger run would have a larger vocabulary.
    ("blazingtext", "debian-sections/train.txt", 100_000, "epochs = 2\nmin_count = 1"),
    # Each row is a time series, and an epoch samples one window per series.
    (
        "forecasting-deepar",
        "flights/train.json",
        1000,
        'time_freq = "H"\nprediction_length = 24\nmini_batch_size = 32\nepochs = 3',
    ),
]


def cycle_rows(table: Path) -> Iterator[bytes]:
    """Yields the file's lines in an endless loop, skipping any CSV header."""
    while True:
        with table.open("rb") as lines:
            yield from itertools.islice(lines, int(table.suffix == ".csv"), None)


def write_rows(table: Path, rows: int, folder: Path) -> Path:
    """Writes a file with `rows` rows. Streams them, because a child's peak RSS starts at this process's size."""
    path = folder / f"{rows}{table.suffix}"
    with table.open("rb") as lines, path.open("wb") as file:
        if table.suffix == ".csv":
            file.write(lines.readline())
        file.writelines(itertools.islice(cycle_rows(table), rows))
        # Sync now, so that an fsync in the timed job does not wait for this file.
        os.fsync(file.fileno())
    return path


def measure(cluster: str, algorithm: str, table: Path, settings: str) -> tuple[float, float]:
    """Trains once and returns (seconds, peak memory in MB)."""
    with tempfile.TemporaryDirectory(prefix="cohort-bench-") as folder:
        job = Path(folder, "job.toml")
        log = Path(folder, "log")
        job.write_text(
            f'name = "bench"\nalgorithm = "{algorithm}"\nchannels.train.uri = "{table}"\n'
            f"resources.threads_per_rank = {pair.THREADS}\n[hyperparameters]\n{settings}\n"
        )

        command = [cluster, "--dir", f"{folder}/cluster", "submit", str(job), "--local"]
        started_at = time.monotonic()
        with log.open("w") as file, subprocess.Popen(command, stdout=file, stderr=file) as process:
            _, status, usage = os.wait4(process.pid, 0)
        if status:
            sys.exit(f"{algorithm} failed:\n{log.read_text()[-2000:]}")
        return time.monotonic() - started_at, usage.ru_maxrss / 1024


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("cluster", help="the program to measure")
    parser.add_argument("--data", type=Path, default=pair.DATA)
    parser.add_argument("--rounds", type=int, default=1)
    parser.add_argument("--only", choices=sorted({case[0] for case in CASES}))
    args = parser.parse_args()

    print("| algorithm | data | rows | seconds | ratio | MB | ratio | targets |")
    print("|---|---|---|---|---|---|---|---|")
    all_passed = True
    for algorithm, name, rows, settings in CASES:
        if args.only not in (None, algorithm):
            continue
        with tempfile.TemporaryDirectory(prefix="cohort-bench-") as folder:
            tables = [write_rows(args.data / name, it, Path(folder)) for it in (rows, 10 * rows)]
            rounds = [
                [measure(args.cluster, algorithm, table, settings) for table in tables]
                for _ in range(args.rounds)
            ]

        cells = [algorithm, Path(name).parent.name, f"{rows:,} → {10 * rows:,}"]
        missed_targets = []
        # A round is indexed by table (0 is small, 1 is large), then by resource.
        for index, (resource, limit) in enumerate((("time", 11), ("memory", 1.5))):
            small, large = (
                statistics.median(run[size][index] for run in rounds) for size in (0, 1)
            )
            ratios = [run[1][index] / run[0][index] for run in rounds]
            cells += [f"{small:.1f} → {large:.1f}", results.format_spread(ratios)]
            missed_targets += [resource] * (statistics.median(ratios) > limit)

        all_passed &= not missed_targets
        verdict = f"{' and '.join(missed_targets)} missed" if missed_targets else "met"
        print(f"| {' | '.join(cells)} | {verdict} |", flush=True)
    sys.exit(0 if all_passed else 1)


if __name__ == "__main__":
    os.environ.setdefault("COHORT_OFFLINE", "1")
    main()
