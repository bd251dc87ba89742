"""Compares the accuracy of the BlazingText and fastText classifiers by 10-fold cross-validation.

Usage: python benches/algorithms/blazingtext_folds.py CLUSTER [reviews | debian-sections]

The single test split in blazingtext.py is too small to show a 1 % difference. That split is the first fold here,
and the settings, data and baseline are the same.
"""

import argparse
import os
import statistics
import sys
import tempfile
from pathlib import Path

import pair
from blazingtext import classifier_case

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
    folds = [test] + [train[index :: FOLDS - 1] for index in range(FOLDS - 1)]

    # 5 epochs at a learning rate of 1, as in blazingtext.py.
    case = classifier_case(args.name, 5, 1.0)
    cohort_scores = []
    fasttext_scores = []
    with tempfile.TemporaryDirectory() as temp_dir:
        data = Path(temp_dir)
        folder = Path(temp_dir, args.name)
        folder.mkdir()
        for index, fold in enumerate(folds):
            training_lines = [line for other in folds if other is not fold for line in other]
            # The first fold uses the original training file, with its lines in their original order.
            (folder / "train.txt").write_bytes(b"".join(training_lines if index else train))
            (folder / "test.txt").write_bytes(b"".join(fold))
            cohort_scores.append(pair.run_cohort(args.cluster, case, data).quality)
            fasttext_scores.append(case.peers["fastText"](data, pair.Clock()))
            print(
                f"fold {index}: Cohort {cohort_scores[-1]:.4f}, fastText {fasttext_scores[-1]:.4f}",
                flush=True,
            )

    cohort_mean = statistics.mean(cohort_scores)
    fasttext_mean = statistics.mean(fasttext_scores)
    standard_error = (
        statistics.stdev(a - b for a, b in zip(cohort_scores, fasttext_scores, strict=True))
        / FOLDS**0.5
    )
    print(
        f"mean: Cohort {cohort_mean:.4f}, fastText {fasttext_mean:.4f}, difference {cohort_mean - fasttext_mean:+.4f} ± {standard_error:.4f}"
    )
    sys.exit(cohort_mean < fasttext_mean * (1 - pair.TOLERANCE))


if __name__ == "__main__":
    os.environ.setdefault("COHORT_OFFLINE", "1")
    main()
