"""Renders charts as inline SVG. If there are two series, the first is the baseline."""

from collections.abc import Callable, Sequence

import numpy as np

from .profile import Floats
from .report import Html, format_number, tag

WIDTH = 340
HEIGHT = 150
# The area inside the axes.
LEFT = 44.0
RIGHT = WIDTH - 6.0
TOP = 8.0
BOTTOM = HEIGHT - 20.0
BINS = 20


def series_classes(series_count: int) -> Sequence[str]:
    return ("old", "new")[-series_count:]


def svg(description: str, height: float, *children: object) -> Html:
    view_box = f"0 0 {WIDTH} {height}"
    return tag("svg", *children, viewBox=view_box, role="img", aria_label=description)


def text(content: str, x: float, y: float, anchor: str = "start") -> Html:
    return tag("text", content, x=x, y=y, text_anchor=anchor)


def legend(names: Sequence[str]) -> Html:
    items: list[object] = []
    for name, css_class in zip(names, series_classes(len(names)), strict=True):
        square = tag("rect", width=10, height=10, class_=css_class)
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
    series: Sequence[tuple[Floats, Floats]], format_tick: Callable[[float], str] = format_number
) -> Html:
    """Draws a histogram of sorted, weighted values. Outliers are counted in the outermost bins."""
    ranges = [
        points[np.searchsorted(np.cumsum(weights), np.array([0.005, 0.995]) * weights.sum())]
        for points, weights in series
    ]
    low = float(np.min(ranges))
    high = float(np.max(ranges))
    bin_width = (high - low) / BINS or 1.0
    bins = BINS
    if all((points % 1 == 0).all() for points, _ in series) or low == high:
        # Use an integer bin width, or some bins would span more integers than others.
        bin_width = float(np.ceil((high - low + 1) / BINS))
        bins = int((high - low) // bin_width) + 1

    fractions = [
        np.bincount(np.clip((points - low) // bin_width, 0, bins - 1).astype(int), weights, bins)
        / weights.sum()
        for points, weights in series
    ]

    max_fraction = float(np.max(fractions))
    slot_width = (RIGHT - LEFT) / bins
    width = slot_width * 0.86 / len(series)
    shapes = []
    for series_index, css_class in enumerate(series_classes(len(series))):
        for index in np.flatnonzero(fractions[series_index]):
            height = max(fractions[series_index][index] / max_fraction * (BOTTOM - TOP), 0.5)
            x = LEFT + (index + 0.07) * slot_width + series_index * width
            y = BOTTOM - height
            shapes.append(tag("rect", x=x, y=y, width=width, height=height, class_=css_class))

    axis_shapes = axes(format_tick(low), format_tick(high), "0%", f"{max_fraction:.0%}")
    return svg(
        f"Histogram from {format_tick(low)} to {format_tick(high)}", HEIGHT, axis_shapes, shapes
    )


def bars(
    names: Sequence[str], series: Sequence[Sequence[float]], value_format: str = "{:.3g}"
) -> Html:
    """Draws a horizontal bar chart with one row per name, labeled with the last series' value."""
    bar_left = 120.0
    bar_area_width = WIDTH - 175.0
    row_height = 21.0
    low = min(0.0, float(np.min(series)))
    high = max(0.0, float(np.max(series)))
    scale = bar_area_width / (high - low or 1)
    thickness = 15.0 / len(series)
    shapes = []

    for index, name in enumerate(names):
        short_name = name if len(name) <= 18 else name[:17] + "…"
        y = index * row_height + 14
        shapes.append(tag("g", tag("title", name[:200]), text(short_name, bar_left - 6, y, "end")))
        shapes.append(text(value_format.format(series[-1][index]), WIDTH, y, "end"))
        for series_index, css_class in enumerate(series_classes(len(series))):
            value = float(series[series_index][index])
            x = bar_left + (min(value, 0) - low) * scale
            top = y - 11 + series_index * thickness
            width = abs(value) * scale
            shapes.append(tag("rect", x=x, y=top, width=width, height=thickness, class_=css_class))
    return svg("Bar chart", len(names) * row_height, shapes)


def lines(series: Sequence[tuple[Sequence[float], Sequence[float]]]) -> Html:
    xs, ys = (np.concatenate([np.asarray(it[axis], float) for it in series]) for axis in (0, 1))
    shapes = []
    for (x, y), css_class in zip(series, series_classes(len(series)), strict=True):
        pixel_xs = LEFT + (np.array(x) - xs.min()) / (np.ptp(xs) or 1) * (RIGHT - LEFT)
        pixel_ys = BOTTOM - (np.array(y) - ys.min()) / (np.ptp(ys) or 1) * (BOTTOM - TOP)
        points = " ".join(f"{a:.1f},{b:.1f}" for a, b in zip(pixel_xs, pixel_ys, strict=True))
        shapes.append(tag("polyline", points=points, class_=css_class))

    axis_shapes = axes(
        format_number(xs.min()), format_number(xs.max()), f"{ys.min():.3g}", f"{ys.max():.3g}"
    )
    return svg("Line chart", HEIGHT, axis_shapes, shapes)
