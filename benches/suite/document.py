"""Fills `page.txt` with the results.

A line such as `@ gpt digits: memory` becomes the tables of these parts, with a heading for their
notes. `$name` is a fact about the run.
"""

import json
import string
from collections.abc import Callable
from pathlib import Path
from typing import Any

from results import Row, spread

from . import ROOT, Refused, chart, quotes

PAGE, CHART, MEASURED = (Path(f"docs/benchmarks.{it}") for it in ("md", "svg", "json"))
TEMPLATE = Path(__file__).with_name("page.txt")
# As `wc -w` counts them.
WORDS_MAX = 4000
ROUNDS_MIN = 3
# What such a build has in the place of its commit.
DEVELOPMENT = ("debug build", "development")


def rows_of(measured: dict[str, Any]) -> dict[str, list[Row]]:
    return {name: [Row(**row) for row in it["rows"]] for name, it in measured["parts"].items()}


def missed(measured: dict[str, Any]) -> list[Row]:
    return [row for rows in rows_of(measured).values() for row in rows if not row.met]


def table(rows: list[Row], columns: list[tuple[str, Callable[[Row], str]]]) -> str:
    """Without the columns that are empty."""
    used = [(heading, cell) for heading, cell in columns if any(map(cell, rows))]
    lines = [[heading for heading, _ in used], *([cell(row) for _, cell in used] for row in rows)]
    header, *body = (f"| {' | '.join(cells)} |".replace("  ", " ") for cells in lines)
    return "\n".join([header, "|---" * len(used) + "|", *body])


def only(values: list[str]) -> str:
    """The value that all have, if any. It moves from the cells to the heading."""
    return values[0] if len(set(values)) == 1 else ""


def tables(rows: list[Row], notes: str) -> str:
    def value(row: Row, values: list[float], has_unit: bool) -> str:
        return f"{spread(values)} {row.unit * has_unit}".strip()

    # Each table stands where its first row does.
    found = {}
    last: list[tuple[str, Callable[[Row], str]]] = [
        ("target", lambda row: row.target if row.met else f"**{row.target}**"),
        (notes, lambda row: row.note),
    ]
    if scored := [row for row in rows if row.scores]:
        tools = [(it, lambda row, it=it: f"{row.scores[it]:.4g}") for it in scored[0].scores]
        found[rows.index(scored[0])] = table(
            scored, [("", lambda it: it.name), ("", lambda it: it.unit), *tools]
        )
    if compared := [row for row in rows if row.peer]:
        peer, unit = only([it.peer for it in compared]), only([it.unit for it in compared])
        columns: list[tuple[str, Callable[[Row], str]]] = [
            ("", lambda it: it.name),
            (f"Cohort, {unit}" if unit else "Cohort", lambda it: value(it, it.ours, not unit)),
            (peer or "beside", lambda it: f"{it.peer}: " * (not peer) + spread(it.theirs)),
            ("ratio", lambda it: "**{}**{}{}".format(*spread(it.values).partition(" "))),
        ]
        found[rows.index(compared[0])] = table(compared, columns + last)
    if figures := [row for row in rows if not row.peer and not row.scores]:
        columns = [("", lambda it: it.name), ("result", lambda it: value(it, it.ours, True))]
        found[rows.index(figures[0])] = table(figures, columns + last)
    return "\n\n".join(found[at] for at in sorted(found))


def render(measured: dict[str, Any]) -> dict[Path, str]:
    """The content of each file that depends on the results."""
    parts, misses = rows_of(measured), missed(measured)
    dates = sorted({it["date"] for it in measured["parts"].values()})
    facts = {name: measured[name] for name in ("processor", "machine", "commit")} | {
        "date": " to ".join(dict.fromkeys([dates[0], dates[-1]])),
        "peers": ", ".join(f"{name} {version}" for name, version in measured["peers"].items()),
        "targets": sum(bool(row.target) for rows in parts.values() for row in rows),
        "missed": len(misses),
    }
    lines, title, unused = [], "", dict(parts)
    groups: dict[str, list[Row]] = {}
    for line in string.Template(TEMPLATE.read_text()).substitute(facts).splitlines():
        title = line.removeprefix("## ") if line.startswith("## ") else title
        if line.startswith("@ "):
            names, _, notes = line[2:].partition(": ")
            rows = [row for name in names.split() for row in unused.pop(name)]
            groups.setdefault(title, []).extend(row for row in rows if row.peer)
            line = tables(rows, notes)
        lines.append(line)
    if unused:
        raise Refused(f"{TEMPLATE} has no line with `@` for: {', '.join(unused)}")
    page = "\n".join(lines) + "\n"
    if (words := len(page.split())) > WORDS_MAX:
        advice = f"shorten {TEMPLATE}, and run this again"
        raise Refused(f"{PAGE} would have {words} words, expected at most {WORDS_MAX}; {advice}")
    return {
        PAGE: page,
        CHART: chart.draw({title: rows for title, rows in groups.items() if rows}),
        # A line for each row.
        MEASURED: json.dumps(measured, ensure_ascii=False).replace('{"name"', '\n{"name"') + "\n",
        **quotes.rewritten(measured, parts),
    }


def write(measured: dict[str, Any], folder: Path) -> None:
    """Only a real run of a release build may change the repository."""
    if folder == ROOT:
        if measured["is_trial"] or measured["commit"] in DEVELOPMENT:
            raise Refused("these results are of a trial or a development build; run benches/all")
        for rows in rows_of(measured).values():
            if few := [it.name for it in rows if it.peer and len(it.ours) < ROUNDS_MIN]:
                raise Refused(f"`{few[0]}` has too few rounds, expected at least {ROUNDS_MIN}")
    for path, content in render(measured).items():
        (folder / path).parent.mkdir(parents=True, exist_ok=True)
        (folder / path).write_text(content)
