"""Draws all ratios with their spread on one logarithmic axis, as SVG."""

import math
from html import escape

from results import Row, number

WIDTH, LEFT, RIGHT, TOP, LINE = 900, 400, 845, 66, 17
TICKS = [factor * 10.0**power for power in range(-3, 6) for factor in (1, 2, 5)]
MET, MISSED, TARGET = "#1565c0", "#c2410c", "#111827"
STRIPE, GRID, INK = "#f1f5f9", "#d1d5db", "#374151"


def text(x: float, y: float, content: str, more: str = "") -> str:
    return f'<text x="{x:.0f}" y="{y + 4:.0f}"{more and " "}{more}>{escape(content)}</text>'


def line(x1: float, y1: float, x2: float, y2: float, colour: str, width: float = 1) -> str:
    ends = f'x1="{x1:.1f}" y1="{y1:.1f}" x2="{x2:.1f}" y2="{y2:.1f}"'
    return f'<line {ends} stroke="{colour}" stroke-width="{width}"/>'


def draw(groups: dict[str, list[Row]]) -> str:
    """`groups` has the comparisons of each section."""
    rows = [row for group in groups.values() for row in group]
    values = [1, *(it for row in rows for it in (*row.values, row.at_least or 1))]
    low, high = math.log(min(values) / 1.15), math.log(max(values) * 1.15)
    bottom = TOP + LINE * (len(rows) + 1.5 * len(groups))

    def place(ratio: float) -> float:
        return LEFT + (RIGHT - LEFT) * (math.log(ratio) - low) / (high - low)

    size = f'width="{WIDTH}" viewBox="0 0 {WIDTH} {bottom + 30:.0f}"'
    font = f'font-family="sans-serif" font-size="12" fill="{INK}"'
    shapes = [
        f'<svg xmlns="http://www.w3.org/2000/svg" {size} {font}>',
        '<rect width="100%" height="100%" fill="white"/>',
        text(10, 16, "How many times as fast Cohort is", 'font-size="15" font-weight="bold"'),
        text(10, 36, "Dot: the median. Line: the range. Black mark: the target. Orange: missed."),
    ]
    for tick in (it for it in TICKS if low < math.log(it) < high):
        x = place(tick)
        shapes.append(line(x, TOP, x, bottom, INK if tick == 1 else GRID))
        shapes += [text(x, y, f"{tick:g}", 'text-anchor="middle"') for y in (TOP - 10, bottom + 12)]
    y = float(TOP)
    for title, group in groups.items():
        y += LINE
        shapes.append(text(10, y, title.replace("`", ""), 'font-weight="bold"'))
        for at, row in enumerate(group):
            y += LINE
            if at % 2 == 0:
                # Behind the grid.
                shapes.insert(2, line(16, y, WIDTH - 4, y, STRIPE, LINE))
            colour = MET if row.met else MISSED
            shapes.append(text(22, y, f"{row.name} / {row.peer}".replace("`", "")))
            shapes.append(line(place(min(row.values)), y, place(max(row.values)), y, colour, 2))
            if row.at_least:
                shapes.append(
                    line(place(row.at_least), y - 6, place(row.at_least), y + 6, TARGET, 2)
                )
            shapes.append(
                f'<circle cx="{place(row.median):.1f}" cy="{y}" r="3.5" fill="{colour}"/>'
            )
            shapes.append(text(WIDTH - 10, y, number(row.median), 'text-anchor="end"'))
        y += LINE / 2
    return "\n".join([*shapes, "</svg>\n"])
