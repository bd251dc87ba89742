"""Charts as inline SVG. Of two series, the first is the baseline."""

from collections.abc import Callable, Sequence

import numpy as np

from .profile import Floats
from .report import Html, number, tag

WIDTH, HEIGHT = 340, 150
# The area inside the axes.
LEFT, RIGHT, TOP, BOTTOM = 44.0, WIDTH - 6.0, 8.0, HEIGHT - 20.0
BINS = 20


def kinds(series: int) -> Sequence[str]:
    return ("old", "new")[-series:]


def svg(description: str, height: float, *children: object) -> Html:
    box = f"0 0 {WIDTH} {height}"
    return tag("svg", *children, viewBox=box, role="img", aria_label=description)


def text(content: str, x: float, y: float, anchor: str = "start") -> Html:
    return tag("text", content, x=x, y=y, text_anchor=anchor)


def legend(names: Sequence[str]) -> Html:
    items: list[object] = []
    for name, kind in zip(names, kinds(len(names)), strict=True):
        square = tag("rect", width=10, height=10, class_=kind)
        items += [tag("svg", square, width=10, height=10, aria_hidden="true"), f" {name}\u2003"]
    return tag("p", items, class_="muted")


def axes(left: str, right: str, bottom: str, top: str) -> list[Html]:
    return [
        *(tag("line", x1=LEFT, x2=RIGHT, y1=y, y2=y, class_="axis") for y in (TOP, BOTTOM)),
        text(left, LEFT, HEIGHT - 5),
        text(right, RIGHT, HEIGHT - 5, "end"),
        text(bottom, LEFT - 4, BOTTOM + 3, "end"),
        text(top, LEFT - 4, TOP + 4, "end"),
    ]


def histogram(
    series: Sequence[tuple[Floats, Floats]], written: Callable[[float], str] = number
) -> Html:
    """Of ascending numbers with weights. The outer bins also hold the outliers."""
    ends = [
        points[np.searchsorted(np.cumsum(weights), np.array([0.005, 0.995]) * weights.sum())]
        for points, weights in series
    ]
    low, high = float(np.min(ends)), float(np.max(ends))
    step, bins = (high - low) / BINS or 1.0, BINS
    if all((points % 1 == 0).all() for points, _ in series) or low == high:
        # Otherwise some bins would hold more integers than others.
        step = float(np.ceil((high - low + 1) / BINS))
        bins = int((high - low) // step) + 1
    shares = [
        np.bincount(np.clip((points - low) // step, 0, bins - 1).astype(int), weights, bins)
        / weights.sum()
        for points, weights in series
    ]
    top, slot = float(np.max(shares)), (RIGHT - LEFT) / bins
    width, shapes = slot * 0.86 / len(series), []
    for side, kind in enumerate(kinds(len(series))):
        for index in np.flatnonzero(shares[side]):
            height = max(shares[side][index] / top * (BOTTOM - TOP), 0.5)
            x, y = LEFT + (index + 0.07) * slot + side * width, BOTTOM - height
            shapes.append(tag("rect", x=x, y=y, width=width, height=height, class_=kind))
    frame = axes(written(low), written(high), "0%", f"{top:.0%}")
    return svg(f"Histogram from {written(low)} to {written(high)}", HEIGHT, frame, shapes)


def bars(names: Sequence[str], series: Sequence[Sequence[float]], form: str = "{:.3g}") -> Html:
    """One row for each name, with the value of the last series as text."""
    start, room, row = 120.0, WIDTH - 175.0, 21.0
    low, high = min(0.0, float(np.min(series))), max(0.0, float(np.max(series)))
    scale, thickness, shapes = room / (high - low or 1), 15.0 / len(series), []
    for index, name in enumerate(names):
        short = name if len(name) <= 18 else name[:17] + "…"
        y = index * row + 14
        shapes.append(tag("g", tag("title", name[:200]), text(short, start - 6, y, "end")))
        shapes.append(text(form.format(series[-1][index]), WIDTH, y, "end"))
        for side, kind in enumerate(kinds(len(series))):
            value = float(series[side][index])
            x, top = start + (min(value, 0) - low) * scale, y - 11 + side * thickness
            width = abs(value) * scale
            shapes.append(tag("rect", x=x, y=top, width=width, height=thickness, class_=kind))
    return svg("Bar chart", len(names) * row, shapes)


def lines(series: Sequence[tuple[Sequence[float], Sequence[float]]]) -> Html:
    xs, ys = (np.concatenate([np.asarray(it[axis], float) for it in series]) for axis in (0, 1))
    shapes = []
    for (x, y), kind in zip(series, kinds(len(series)), strict=True):
        across = LEFT + (np.array(x) - xs.min()) / (np.ptp(xs) or 1) * (RIGHT - LEFT)
        up = BOTTOM - (np.array(y) - ys.min()) / (np.ptp(ys) or 1) * (BOTTOM - TOP)
        points = " ".join(f"{a:.1f},{b:.1f}" for a, b in zip(across, up, strict=True))
        shapes.append(tag("polyline", points=points, class_=kind))
    frame = axes(number(xs.min()), number(xs.max()), f"{ys.min():.3g}", f"{ys.max():.3g}")
    return svg("Line chart", HEIGHT, frame, shapes)
