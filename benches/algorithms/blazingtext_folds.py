"""Compares the accuracy of BlazingText's classifier with fastText's by cross-validation.

    python benches/algorithms/blazingtext_folds.py CLUSTER [reviews | debian-sections]

The held-out tenth of blazingtext.py is too small to show a difference of 1 %. Here each tenth is
held out in turn, and the first is that of blazingtext.py. Settings, data and peer are the same.
"""

import argparse
import os
import statistics
import sys
import tempfile
from pathlib import Path

import pair
from blazingtext import classifier

FOLDS = 10


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("cluster")
    parser.add_argument("name", nargs="?", default="reviews")
    args = parser.parse_args()
    train, test = (
        (pair.DATA / args.name / name).read_bytes().splitlines(keepends=True)
        for name in ("train.txt", "test.txt")
    )
    folds = [test] + [train[at :: FOLDS - 1] for at in range(FOLDS - 1)]
    case, ours, theirs = classifier(args.name, 5, 1.0), [], []
    with tempfile.TemporaryDirectory() as name:
        data, folder = Path(name), Path(name, args.name)
        folder.mkdir()
        for at, fold in enumerate(folds):
            others = [line for other in folds if other is not fold for line in other]
            (folder / "train.txt").write_bytes(b"".join(others if at else train))
            (folder / "test.txt").write_bytes(b"".join(fold))
            ours.append(pair.run_cohort(args.cluster, case, data).quality)
            theirs.append(case.peers["fastText"](data, pair.Clock()))
            print(f"fold {at}: Cohort {ours[-1]:.4f}, fastText {theirs[-1]:.4f}", flush=True)
    own, peer = statistics.mean(ours), statistics.mean(theirs)
    error = statistics.stdev(a - b for a, b in zip(ours, theirs, strict=True)) / FOLDS**0.5
    print(
        f"mean: Cohort {own:.4f}, fastText {peer:.4f}, difference {own - peer:+.4f} ± {error:.4f}"
    )
    sys.exit(own < peer * (1 - pair.TOLERANCE))


if __name__ == "__main__":
    os.environ.setdefault("COHORT_OFFLINE", "1")
    main()
