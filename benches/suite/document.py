"""Renders the benchmark pages from the templates in `pages`.

A line such as `@ gpt digits: memory` becomes the result tables of the parts (benchmarks) `gpt` and `digits`, with
"memory" as the heading of the notes column. `$name` is replaced by a fact about the run. A section is left out if
none of its parts has a result.
"""

import json
import re
import string
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

from results import Row, format_spread

from . import ROOT, SuiteError, chart, quotes

PAGE, CHART, RESULTS_FILE = (Path(f"docs/benchmarks.{it}") for it in ("md", "svg", "json"))
DATA_PAGE = Path("docs/benchmarks-data.md")
TEMPLATE_FOLDER = Path(__file__).with_name("pages")
# Each page's word limit, as counted by `wc -w`.
MAX_WORDS = 4000
MIN_ROUNDS = 3
# These mark the rows that are from other builds than the rest.
BUILD_MARKS = "†‡§¶◊"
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


class PageRenderer:
    """Fills in the templates, and tracks which parts and comparisons they show."""

    def __init__(self, measurements: dict[str, Any]) -> None:
        self.measurements = measurements
        self.unused_parts = rows_by_part(measurements)
        self.comparisons_by_section: dict[str, list[Row]] = {}

        other_builds = {it["build"] for it in measurements["parts"].values() if "build" in it}
        if len(other_builds) > len(BUILD_MARKS):
            raise SuiteError("the results are from too many builds; run benches/all without --only")
        self.mark_by_build = dict(zip(sorted(other_builds), BUILD_MARKS, strict=False))

    def facts(self) -> dict[str, object]:
        measurements = self.measurements
        rows = [row for rows in rows_by_part(measurements).values() for row in rows]
        dates = sorted({it["date"] for it in measurements["parts"].values() if "build" not in it})
        legend = [f"Rows with {mark} are from {it}." for it, mark in self.mark_by_build.items()]
        peers = [f"{name} {version}" for name, version in measurements["peers"].items()]
        return {name: measurements[name] for name in ("processor", "machine", "commit")} | {
            "date": " to ".join(dict.fromkeys([dates[0], dates[-1]])),
            "other_builds": " ".join(legend),
            "peers": ", ".join(peers),
            "targets": sum(bool(row.target) for row in rows),
            "missed": len(missed_targets(measurements)),
            "automl_seconds": quotes.automl_seconds(measurements),
        }

    def render(self, page: Path) -> str:
        template = TEMPLATE_FOLDER / f"{page.stem}.txt"
        sections = re.split(r"(?m)^(?=## )", template.read_text())
        text = "".join(self.render_section(section) for section in sections)

        if (word_count := len(text.split())) > MAX_WORDS:
            advice = f"shorten {template}, and run this again"
            raise SuiteError(
                f"{page} would have {word_count} words, expected at most {MAX_WORDS}; {advice}"
            )
        return text

    def render_section(self, section: str) -> str:
        part_names = " ".join(re.findall(r"(?m)^@ ([^:\n]+)", section)).split()
        if part_names and self.unused_parts.keys().isdisjoint(part_names):
            return ""

        lines = string.Template(section).substitute(self.facts()).splitlines()
        title = lines[0].removeprefix("## ")
        lines = [self.format_parts(it[2:], title) if it.startswith("@ ") else it for it in lines]
        return "".join(f"{line.rstrip()}\n" for line in lines)

    def format_parts(self, directive: str, title: str) -> str:
        names, _, notes_heading = directive.partition(": ")
        rows = [row for name in names.split() for row in self.take_rows(name)]
        if comparisons := [row for row in rows if row.peer]:
            self.comparisons_by_section.setdefault(title, []).extend(comparisons)
        return format_tables(rows, notes_heading)

    def take_rows(self, part_name: str) -> list[Row]:
        rows = self.unused_parts.pop(part_name, [])
        build = self.measurements["parts"].get(part_name, {}).get("build")
        mark = self.mark_by_build.get(build, "")
        return [replace(row, name=f"{row.name} {mark}".rstrip()) for row in rows]


def render(measurements: dict[str, Any]) -> dict[Path, str]:
    """Returns the content of each file that depends on the results."""
    renderer = PageRenderer(measurements)
    pages = {page: renderer.render(page) for page in (PAGE, DATA_PAGE)}
    if renderer.unused_parts:
        names = ", ".join(renderer.unused_parts)
        raise SuiteError(f"no template in {TEMPLATE_FOLDER} has a line with `@` for: {names}")

    return {
        **pages,
        CHART: chart.draw(renderer.comparisons_by_section),
        # Put each row on its own line.
        RESULTS_FILE: json.dumps(measurements, ensure_ascii=False).replace('{"name"', '\n{"name"')
        + "\n",
        **quotes.updated_pages(measurements, rows_by_part(measurements)),
    }


def add_published_parts(measurements: dict[str, Any]) -> dict[str, Any]:
    """Fills in the published results of the parts that were not measured. Each names its own build."""
    published = json.loads((ROOT / RESULTS_FILE).read_text())
    published_build = f"commit `{published['commit']}` on an {published['processor']}"
    is_same_build = all(published[it] == measurements[it] for it in ("commit", "processor"))
    origin = (
        {} if is_same_build else {"build": published_build, "processor": published["processor"]}
    )

    published_parts = {name: origin | part for name, part in published["parts"].items()}
    return measurements | {"parts": published_parts | measurements["parts"]}


def write(measurements: dict[str, Any], folder: Path) -> None:
    """Writes the documents to `folder`. A trial or a development build may not change the repository."""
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
