"""Renders the benchmark page from the template `page.txt`.

A line such as `@ gpt digits: memory` becomes the result tables of the parts (benchmarks) `gpt` and `digits`, with
"memory" as the heading of the notes column. `$name` is replaced by a fact about the run.
"""

import json
import string
from collections.abc import Callable
from pathlib import Path
from typing import Any

from results import Row, format_spread

from . import ROOT, SuiteError, chart, quotes

PAGE, CHART, RESULTS_FILE = (Path(f"docs/benchmarks.{it}") for it in ("md", "svg", "json"))
TEMPLATE = Path(__file__).with_name("page.txt")
# The page's word limit, as counted by `wc -w`.
MAX_WORDS = 4000
MIN_ROUNDS = 3
# The labels that development builds print instead of a commit.
DEVELOPMENT_LABELS = ("debug build", "development")


def rows_by_part(measurements: dict[str, Any]) -> dict[str, list[Row]]:
    return {name: [Row(**row) for row in it["rows"]] for name, it in measurements["parts"].items()}


def missed_targets(measurements: dict[str, Any]) -> list[Row]:
    return [row for rows in rows_by_part(measurements).values() for row in rows if not row.met]


def format_table(rows: list[Row], columns: list[tuple[str, Callable[[Row], str]]]) -> str:
    """Formats a Markdown table, omitting empty columns."""
    used_columns = [(heading, cell) for heading, cell in columns if any(map(cell, rows))]
    lines = [
        [heading for heading, _ in used_columns],
        *([cell(row) for _, cell in used_columns] for row in rows),
    ]
    header, *body = (f"| {' | '.join(cells)} |".replace("  ", " ") for cells in lines)
    return "\n".join([header, "|---" * len(used_columns) + "|", *body])


def only(values: list[str]) -> str:
    """Returns the value that all cells share, or an empty string if they differ. A shared value is shown in the
    heading instead.
    """
    return values[0] if len(set(values)) == 1 else ""


def format_tables(rows: list[Row], notes_heading: str) -> str:
    def format_values(row: Row, values: list[float], has_unit: bool) -> str:
        return f"{format_spread(values)} {row.unit * has_unit}".strip()

    # Tables are ordered by the position of their first row.
    tables_by_position = {}
    trailing_columns: list[tuple[str, Callable[[Row], str]]] = [
        ("target", lambda row: row.target if row.met else f"**{row.target}**"),
        (notes_heading, lambda row: row.note),
    ]

    if score_rows := [row for row in rows if row.scores]:
        tools = [(it, lambda row, it=it: f"{row.scores[it]:.4g}") for it in score_rows[0].scores]
        tables_by_position[rows.index(score_rows[0])] = format_table(
            score_rows, [("", lambda it: it.name), ("", lambda it: it.unit), *tools]
        )

    if comparison_rows := [row for row in rows if row.peer]:
        peer = only([it.peer for it in comparison_rows])
        unit = only([it.unit for it in comparison_rows])
        columns: list[tuple[str, Callable[[Row], str]]] = [
            ("", lambda it: it.name),
            (
                f"Cohort, {unit}" if unit else "Cohort",
                lambda it: format_values(it, it.ours, not unit),
            ),
            (peer or "beside", lambda it: f"{it.peer}: " * (not peer) + format_spread(it.theirs)),
            # Make the median bold, but not the range after it.
            ("ratio", lambda it: "**{}**{}{}".format(*format_spread(it.values).partition(" "))),
        ]
        tables_by_position[rows.index(comparison_rows[0])] = format_table(
            comparison_rows, columns + trailing_columns
        )

    if figures := [row for row in rows if not row.peer and not row.scores]:
        columns = [
            ("", lambda it: it.name),
            ("result", lambda it: format_values(it, it.ours, True)),
        ]
        tables_by_position[rows.index(figures[0])] = format_table(
            figures, columns + trailing_columns
        )

    return "\n\n".join(tables_by_position[position] for position in sorted(tables_by_position))


def render(measurements: dict[str, Any]) -> dict[Path, str]:
    """Returns the content of each file that depends on the results."""
    parts = rows_by_part(measurements)
    misses = missed_targets(measurements)
    dates = sorted({it["date"] for it in measurements["parts"].values()})
    template_values = {name: measurements[name] for name in ("processor", "machine", "commit")} | {
        "date": " to ".join(dict.fromkeys([dates[0], dates[-1]])),
        "peers": ", ".join(f"{name} {version}" for name, version in measurements["peers"].items()),
        "targets": sum(bool(row.target) for rows in parts.values() for row in rows),
        "missed": len(misses),
        "automl_seconds": quotes.automl_seconds(measurements),
    }

    lines = []
    title = ""
    unused_parts = dict(parts)
    groups: dict[str, list[Row]] = {}
    for line in string.Template(TEMPLATE.read_text()).substitute(template_values).splitlines():
        title = line.removeprefix("## ") if line.startswith("## ") else title
        if line.startswith("@ "):
            names, _, notes_heading = line[2:].partition(": ")
            rows = [row for name in names.split() for row in unused_parts.pop(name)]
            groups.setdefault(title, []).extend(row for row in rows if row.peer)
            line = format_tables(rows, notes_heading)
            # A part that was measured apart from the others names its own build.
            for part in map(measurements["parts"].get, names.split()):
                line += f"\n\nThese figures are from {part['build']}." if "build" in part else ""
        lines.append(line)
    if unused_parts:
        raise SuiteError(f"{TEMPLATE} has no line with `@` for: {', '.join(unused_parts)}")

    page = "\n".join(lines) + "\n"
    if (word_count := len(page.split())) > MAX_WORDS:
        advice = f"shorten {TEMPLATE}, and run this again"
        raise SuiteError(
            f"{PAGE} would have {word_count} words, expected at most {MAX_WORDS}; {advice}"
        )

    return {
        PAGE: page,
        CHART: chart.draw({title: rows for title, rows in groups.items() if rows}),
        # Put each row on its own line.
        RESULTS_FILE: json.dumps(measurements, ensure_ascii=False).replace('{"name"', '\n{"name"')
        + "\n",
        **quotes.updated_pages(measurements, parts),
    }


def write(measurements: dict[str, Any], folder: Path) -> None:
    """Writes the documents to `folder`. Only a full run of a release build may change the repository."""
    if folder == ROOT:
        if measurements["is_trial"] or measurements["commit"] in DEVELOPMENT_LABELS:
            raise SuiteError("these results are of a trial or a development build; run benches/all")
        for rows in rows_by_part(measurements).values():
            if undersampled_rows := [
                it.name for it in rows if it.peer and len(it.ours) < MIN_ROUNDS
            ]:
                raise SuiteError(
                    f"`{undersampled_rows[0]}` has too few rounds, expected at least {MIN_ROUNDS}"
                )

    for path, content in render(measurements).items():
        (folder / path).parent.mkdir(parents=True, exist_ok=True)
        (folder / path).write_text(content)
