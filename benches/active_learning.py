#!/usr/bin/env python3
"""Active learning with a data set's own labels in the place of people, beside random choice.

Usage: PYTHONPATH=python benches/active_learning.py DATA [--plot FILE.png] [--accuracy 0.95] [--items N]
DATA is a table of grey images or a file of BlazingText that examples/algorithms writes, such as fashion-mnist/train.csv.
It needs the packages of python/cohort/labeling/active.txt, Pillow, and for the plot matplotlib.
Exits with 1 if the model's labels are less accurate than wanted.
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
from cohort.labeling.active import Learner
from cohort.labeling.task import Item, Label, Task

# The share of all items that people have labelled, and the share of the others that the model has right.
Curve = list[tuple[float, float]]


def read(path: Path, count: int | None, folder: Path) -> tuple[str, list[Item], list[str]]:
    lines = path.read_text().splitlines()
    if path.suffix != ".csv":
        order = numpy.random.default_rng(0).permutation(len(lines))[:count]
        pairs = [lines[at].split(" ", 1) for at in order]
        items = [Item(at, {"source": text}, text, None) for at, (_, text) in enumerate(pairs)]
        return "text-classes", items, [label for label, _ in pairs]
    rows = numpy.loadtxt(lines[1:][:count], delimiter=",", dtype=numpy.uint8)
    items = []
    for at, row in enumerate(rows):
        file = folder / f"{at}.png"
        Image.fromarray(row[1:].reshape(math.isqrt(len(row)), -1)).save(file, compress_level=1)
        items.append(Item(at, {"source-ref": file.as_uri()}, None, file))
    return "image-classes", items, [str(label) for label in rows[:, 0]]


class Watched(Learner):
    """Keeps the classes of its last model."""

    classes: Any = None

    def predict(self, taught: Mapping[int, int]) -> tuple[Any, Any, Any]:
        found = super().predict(taught)
        self.classes = found[0]
        return found


def point(classes: Any, truth: Any, asked: list[int]) -> tuple[float, float]:
    return len(asked) / len(truth), float(numpy.delete(classes == truth, asked).mean())


def plot(path: Path, title: str, curves: dict[str, Curve], end: tuple[float, float]) -> None:
    from matplotlib.figure import Figure

    figure = Figure(figsize=(7, 4), dpi=100, layout="constrained")
    axes = figure.subplots()
    for name, curve in curves.items():
        right = [100 * (share + (1 - share) * accuracy) for share, accuracy in curve]
        axes.plot([100 * share for share, _ in curve], right, marker=".", label=name)
    axes.plot(100 * end[0], 100 * end[1], "k*", markersize=12, label="the end of the job")
    axes.set(title=title, xlabel="labelled by people, %", ylabel="all labels that are right, %")
    axes.set_xlim(left=0)
    axes.grid(alpha=0.3)
    axes.legend(loc="lower right")
    figure.savefig(path)


def run(given: argparse.Namespace, folder: Path) -> dict[str, Any]:
    kind, items, names = read(given.data, given.items, folder)
    classes, truth = numpy.unique(names, return_inverse=True)
    task = Task("bench", kind, tuple(map(str, classes)), "bench", accuracy=given.accuracy)
    learner, state, begin = Watched(task, items), None, time.process_time()
    labels: dict[int, Label] = {}
    chosen: Curve = []
    while True:
        learner.classes = None
        last = learner.step(labels, state)
        if learner.classes is not None:
            chosen.append(point(learner.classes, truth, list(labels)))
        print(f"{len(labels):6} labels, {len(last.ask):5} more: {last.note}", file=sys.stderr)
        if not last.ask:
            break
        labels |= {at: Label(int(truth[at]), 0, True, 0) for at in last.ask}
        state = json.loads(json.dumps(last.state))
    seconds = time.process_time() - begin

    # The figures come from the manifest.
    labels |= last.labels
    lines = [manifest.line(task, item, labels[item.index]) for item in items]
    is_right = numpy.array([it["bench"] for it in lines]) == truth
    is_human = numpy.array([it["bench-metadata"]["human-annotated"] == "yes" for it in lines])
    order = numpy.random.default_rng(1).permutation(len(items)).tolist()
    random: Curve = []
    for share in [*(share for share, _ in chosen), is_human.mean()]:
        asked = order[: round(share * len(items))]
        if len(asked) < len(items):
            random.append(point(learner.predict({at: truth[at] for at in asked})[0], truth, asked))
    if given.plot:
        curves = {"the least sure first": chosen, "random choice, the same model": random}
        title = f"{given.data.parent.name}, {len(items):,} items"
        plot(given.plot, title, curves, (is_human.mean(), is_right.mean()))
    is_used = not is_human.all()
    return {
        "items": len(items),
        "asked": is_human.mean(),
        "right": is_right.mean(),
        "model_right": is_right[~is_human].mean() if is_used else None,
        "measured": last.accuracy,
        "bound": last.bound,
        "sample": last.sample,
        "random_model_right": random[-1][1] if is_used else None,
        "random_right": 1 - (1 - random[-1][0]) * (1 - random[-1][1]) if is_used else None,
        "processor_seconds": round(seconds),
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("data", type=Path)
    parser.add_argument("--plot", type=Path)
    parser.add_argument("--accuracy", type=float, default=0.95)
    parser.add_argument("--items", type=int)
    given = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        found = run(given, Path(folder))
    print(json.dumps(found))
    sys.exit(int(found["model_right"] is not None and found["model_right"] < given.accuracy))


if __name__ == "__main__":
    main()
