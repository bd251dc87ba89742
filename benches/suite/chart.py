"""Draws all ratios with their spread on one logarithmic axis, as SVG."""

import math
from html import escape

from results import Row, format_number

WIDTH = 900
LEFT = 400
RIGHT = 845
TOP = 66
LINE_HEIGHT = 17
TICKS = [factor * 10.0**power for power in range(-3, 6) for factor in (1, 2, 5)]
MET_COLOUR = "#1565c0"
MISSED_COLOUR = "#c2410c"
TARGET_COLOUR = "#111827"
STRIPE_COLOUR = "#f1f5f9"
GRID_COLOUR = "#d1d5db"
TEXT_COLOUR = "#374151"


def svg_text(x: float, y: float, content: str, attributes: str = "") -> str:
    return f'<text x="{x:.0f}" y="{y + 4:.0f}"{attributes and " "}{attributes}>{escape(content)}</text>'


def svg_line(x1: float, y1: float, x2: float, y2: float, colour: str, width: float = 1) -> str:
    coordinates = f'x1="{x1:.1f}" y1="{y1:.1f}" x2="{x2:.1f}" y2="{y2:.1f}"'
    return f'<line {coordinates} stroke="{colour}" stroke-width="{width}"/>'


def draw(groups: dict[str, list[Row]]) -> str:
    """Returns the chart as SVG. `groups` maps each section title to its comparisons."""
    rows = [row for group in groups.values() for row in group]
    values = [1, *(it for row in rows for it in (*row.values, row.at_least or 1))]
    low = math.log(min(values) / 1.15)
    high = math.log(max(values) * 1.15)
    bottom = TOP + LINE_HEIGHT * (len(rows) + 1.5 * len(groups))

    def x_position(ratio: float) -> float:
        return LEFT + (RIGHT - LEFT) * (math.log(ratio) - low) / (high - low)

    size = f'width="{WIDTH}" viewBox="0 0 {WIDTH} {bottom + 30:.0f}"'
    font = f'font-family="sans-serif" font-size="12" fill="{TEXT_COLOUR}"'
    shapes = [
        f'<svg xmlns="http://www.w3.org/2000/svg" {size} {font}>',
        '<rect width="100%" height="100%" fill="white"/>',
        svg_text(10, 16, "How many times as fast Cohort is", 'font-size="15" font-weight="bold"'),
        svg_text(
            10, 36, "Dot: the median. Line: the range. Black mark: the target. Orange: missed."
        ),
    ]

    for tick in (it for it in TICKS if low < math.log(it) < high):
        x = x_position(tick)
        shapes.append(svg_line(x, TOP, x, bottom, TEXT_COLOUR if tick == 1 else GRID_COLOUR))
        shapes += [
            svg_text(x, y, f"{tick:g}", 'text-anchor="middle"') for y in (TOP - 10, bottom + 12)
        ]

    y = float(TOP)
    for title, group in groups.items():
        y += LINE_HEIGHT
        shapes.append(svg_text(10, y, title.replace("`", ""), 'font-weight="bold"'))
        for index, row in enumerate(group):
            y += LINE_HEIGHT
            if index % 2 == 0:
                # Insert the stripe early, so that it is drawn behind the grid.
                shapes.insert(2, svg_line(16, y, WIDTH - 4, y, STRIPE_COLOUR, LINE_HEIGHT))

            colour = MET_COLOUR if row.met else MISSED_COLOUR
            shapes.append(svg_text(22, y, f"{row.name} / {row.peer}".replace("`", "")))
            shapes.append(
                svg_line(x_position(min(row.values)), y, x_position(max(row.values)), y, colour, 2)
            )
            if row.at_least:
                shapes.append(
                    svg_line(
                        x_position(row.at_least),
                        y - 6,
                        x_position(row.at_least),
                        y + 6,
                        TARGET_COLOUR,
                        2,
                    )
                )
            shapes.append(
                f'<circle cx="{x_position(row.median):.1f}" cy="{y}" r="3.5" fill="{colour}"/>'
            )
            shapes.append(svg_text(WIDTH - 10, y, format_number(row.median), 'text-anchor="end"'))
        y += LINE_HEIGHT / 2

    return "\n".join([*shapes, "</svg>\n"])
