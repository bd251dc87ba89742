#!/usr/bin/env python3
"""Compares active learning with random sampling, using a dataset's own labels to simulate annotators.

Usage: PYTHONPATH=python benches/speed/active_learning.py DATA [--plot FILE.png] [--accuracy 0.95] [--items N]

DATA is a CSV of greyscale images or a BlazingText file written by examples/algorithms, such as
fashion-mnist/train.csv. Requires the packages in python/cohort/labeling/active.txt, Pillow, and matplotlib for the
plot. Exits with 1 if the model's labels miss the target accuracy.
"""

import argparse
import json
import math
import sys
import tempfile
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import numpy
from PIL import Image

from cohort.labeling import manifest
from cohort.labeling.active import ActiveLearner
from cohort.labeling.task import Item, Label, Task

# Each point is (fraction of items sent to annotators, model accuracy on the remaining items).
Curve = list[tuple[float, float]]


def load_items(path: Path, count: int | None, folder: Path) -> tuple[str, list[Item], list[str]]:
    lines = path.read_text().splitlines()
    if path.suffix != ".csv":
        order = numpy.random.default_rng(0).permutation(len(lines))[:count]
        pairs = [lines[index].split(" ", 1) for index in order]
        items = [Item(index, {"source": text}, text, None) for index, (_, text) in enumerate(pairs)]
        return "text-classes", items, [label for label, _ in pairs]

    rows = numpy.loadtxt(lines[1:][:count], delimiter=",", dtype=numpy.uint8)
    items = []
    for index, row in enumerate(rows):
        file = folder / f"{index}.png"
        Image.fromarray(row[1:].reshape(math.isqrt(len(row)), -1)).save(file, compress_level=1)
        items.append(Item(index, {"source-ref": file.as_uri()}, None, file))
    return "image-classes", items, [str(label) for label in rows[:, 0]]


class RecordingLearner(ActiveLearner):
    """A learner that records the classes predicted by its latest model."""

    classes: Any = None

    def predict(self, taught: Mapping[int, int]) -> tuple[Any, Any, Any]:
        prediction = super().predict(taught)
        self.classes = prediction[0]
        return prediction


def curve_point(classes: Any, truth: Any, annotated_indices: list[int]) -> tuple[float, float]:
    return len(annotated_indices) / len(truth), float(
        numpy.delete(classes == truth, annotated_indices).mean()
    )


def plot_curves(
    path: Path, title: str, curves: dict[str, Curve], final_point: tuple[float, float]
) -> None:
    from matplotlib.figure import Figure

    figure = Figure(figsize=(7, 4), dpi=100, layout="constrained")
    axes = figure.subplots()
    for name, curve in curves.items():
        overall_accuracy = [
            100 * (fraction + (1 - fraction) * accuracy) for fraction, accuracy in curve
        ]
        axes.plot(
            [100 * fraction for fraction, _ in curve], overall_accuracy, marker=".", label=name
        )
    axes.plot(
        100 * final_point[0], 100 * final_point[1], "k*", markersize=12, label="the end of the job"
    )
    axes.set(title=title, xlabel="labelled by people, %", ylabel="all labels that are right, %")
    axes.set_xlim(left=0)
    axes.grid(alpha=0.3)
    axes.legend(loc="lower right")
    figure.savefig(path)


def run_benchmark(args: argparse.Namespace, folder: Path) -> dict[str, Any]:
    task_type, items, label_names = load_items(args.data, args.items, folder)
    classes, truth = numpy.unique(label_names, return_inverse=True)
    task = Task("bench", task_type, tuple(map(str, classes)), "bench", accuracy=args.accuracy)
    learner = RecordingLearner(task, items)
    state = None
    started_at = time.process_time()

    labels: dict[int, Label] = {}
    active_curve: Curve = []
    while True:
        learner.classes = None
        last_round = learner.step(labels, state)
        if learner.classes is not None:
            active_curve.append(curve_point(learner.classes, truth, list(labels)))
        print(
            f"{len(labels):6} labels, {len(last_round.ask):5} more: {last_round.note}",
            file=sys.stderr,
        )
        # `ask` lists the items that annotators should label next.
        if not last_round.ask:
            break
        # Simulate annotators who always give the true class.
        labels |= {index: Label(int(truth[index]), 0, True, 0) for index in last_round.ask}
        state = json.loads(json.dumps(last_round.state))
    seconds = time.process_time() - started_at

    # Compute the results from the output manifest.
    labels |= last_round.labels
    lines = [manifest.labeled_line(task, item, labels[item.index]) for item in items]
    is_correct = numpy.array([it["bench"] for it in lines]) == truth
    is_human = numpy.array([it["bench-metadata"]["human-annotated"] == "yes" for it in lines])

    order = numpy.random.default_rng(1).permutation(len(items)).tolist()
    random_curve: Curve = []
    for fraction in [*(fraction for fraction, _ in active_curve), is_human.mean()]:
        annotated_indices = order[: round(fraction * len(items))]
        if len(annotated_indices) < len(items):
            random_curve.append(
                curve_point(
                    learner.predict({index: truth[index] for index in annotated_indices})[0],
                    truth,
                    annotated_indices,
                )
            )

    if args.plot:
        curves = {
            "the least sure first": active_curve,
            "random choice, the same model": random_curve,
        }
        title = f"{args.data.parent.name}, {len(items):,} items"
        plot_curves(args.plot, title, curves, (is_human.mean(), is_correct.mean()))

    has_model_labels = not is_human.all()
    return {
        "items": len(items),
        "asked": is_human.mean(),
        "right": is_correct.mean(),
        "model_right": is_correct[~is_human].mean() if has_model_labels else None,
        "measured": last_round.accuracy,
        "bound": last_round.bound,
        "sample": last_round.sample,
        "random_model_right": random_curve[-1][1] if has_model_labels else None,
        "random_right": 1 - (1 - random_curve[-1][0]) * (1 - random_curve[-1][1])
        if has_model_labels
        else None,
        "processor_seconds": round(seconds),
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("data", type=Path)
    parser.add_argument("--plot", type=Path)
    parser.add_argument("--accuracy", type=float, default=0.95)
    parser.add_argument("--items", type=int)
    args = parser.parse_args()

    with tempfile.TemporaryDirectory() as folder:
        report = run_benchmark(args, Path(folder))
    print(json.dumps(report))
    sys.exit(int(report["model_right"] is not None and report["model_right"] < args.accuracy))


if __name__ == "__main__":
    main()
