"""Renders `report.html`, a single file without scripts. Text is escaped unless it is `Html`."""

import html
import math
from collections.abc import Iterable, Mapping, Sequence

from ..files import format_list

STYLE = """
:root { color-scheme: light dark; --page: light-dark(#f6f7f9, #111418);
  --card: light-dark(#fff, #191d23); --line: light-dark(#e1e5ea, #2d333d);
  --text: light-dark(#1b2129, #e3e7ed); --muted: light-dark(#586271, #9ba5b3);
  --good: light-dark(#176b3a, #6fd39a); --bad: light-dark(#b3261e, #ff9a91);
  --new: light-dark(#2856c7, #8fb0ff); --old: light-dark(#a3acb9, #5d6776); }
* { box-sizing: border-box; }
body { margin: 0; background: var(--page); color: var(--text);
  font: 14px/1.5 Inter, system-ui, "Segoe UI", sans-serif; }
main { max-width: 1180px; margin: auto; padding: 24px 16px; }
h1 { margin: 0; font-size: 22px; } h2 { margin: 26px 0 8px; font-size: 16px; }
h1, li, figcaption, td.text { overflow-wrap: break-word; }
p { margin: 4px 0 8px; } ul { margin: 0; padding-left: 20px; }
.muted, dt, th { color: var(--muted); } .bad { color: var(--bad); } .good { color: var(--good); }
.verdict { font-size: 17px; font-weight: 600; }
dl { display: flex; flex-wrap: wrap; gap: 8px 32px; margin: 12px 0; }
dd { margin: 0; font-size: 20px; font-weight: 600; }
.scroll, figure { background: var(--card); border: 1px solid var(--line); border-radius: 8px; }
.scroll { overflow-x: auto; margin-bottom: 12px; }
table { width: 100%; border-collapse: collapse; font-variant-numeric: tabular-nums; }
th, td { padding: 6px 12px; text-align: right; vertical-align: top; } th { font-weight: 500; }
td { border-top: 1px solid var(--line); white-space: nowrap; }
.text { text-align: left; white-space: normal; max-width: 640px; }
.grid { display: grid; grid-template-columns: repeat(auto-fill, minmax(300px, 1fr)); gap: 12px;
  margin-bottom: 12px; }
figure { margin: 0; padding: 10px 12px; min-width: 0; } figure.flagged { border-color: var(--bad); }
figcaption span { float: right; margin-left: 8px; }
figure svg { display: block; width: 100%; margin-top: 6px; }
svg text { font-size: 11px; fill: var(--muted); } .axis { stroke: var(--line); }
rect.new, circle.new { fill: var(--new); } rect.old, circle.old { fill: var(--old); }
polyline { fill: none; stroke-width: 2; }
polyline.new { stroke: var(--new); } polyline.old { stroke: var(--old); }
"""
CONTENT_SECURITY_POLICY = "default-src 'none'; style-src 'unsafe-inline'"
MAX_ROWS = 2000


class Html(str):
    """Markup, which is not escaped again."""


def format_number(value: float) -> str:
    if not math.isfinite(value):
        return "–" if math.isnan(value) else "∞" if value > 0 else "-∞"
    return f"{value:,.0f}" if 1000 <= abs(value) < 1e12 else f"{value:.4g}"


def escape(item: object) -> str:
    if isinstance(item, Html):
        return item
    if isinstance(item, list):
        return "".join(map(escape, item))
    if isinstance(item, int | float):
        return format_number(item)
    return "" if item is None else html.escape(str(item))


def tag(name: str, /, *children: object, **attributes: object) -> Html:
    """Renders an element. In attribute names, `class_` becomes `class` and `text_anchor` becomes `text-anchor`."""
    attribute_text = ""
    for key, value in attributes.items():
        if value is not None:
            formatted_value = (
                f"{value:.1f}" if isinstance(value, float) else html.escape(str(value))
            )
            attribute_text += f' {key.rstrip("_").replace("_", "-")}="{formatted_value}"'
    return Html(f"<{name}{attribute_text}>{escape(list(children))}</{name}>")


def highlight(text: object, is_bad: bool) -> object:
    return tag("strong", text, class_="bad") if is_bad else text


def section(title: str, *children: object) -> Html:
    return tag("section", tag("h2", title), *children)


def table(headers: Sequence[object], rows: Iterable[Sequence[object]], texts: int = 1) -> Html:
    """Renders a table whose first `texts` columns are text and whose other columns are numeric."""

    def render_row(name: str, cells: Sequence[object]) -> Html:
        css_classes = ["text" if index < texts else None for index in range(len(cells))]
        return tag(
            "tr",
            [
                tag(name, it, class_=css_class)
                for it, css_class in zip(cells, css_classes, strict=True)
            ],
        )

    lines = [render_row("th", headers), *(render_row("td", row) for row in rows)]
    return tag("div", tag("table", lines), class_="scroll", tabindex=0)


def card(title: str, caption: str, chart: Html, is_bad: bool = False) -> Html:
    heading = tag("strong", title, class_="bad" if is_bad else None)
    figure_caption = tag("figcaption", tag("span", caption, class_="muted"), heading)
    return tag("figure", figure_caption, chart, class_="flagged" if is_bad else None)


def grid(cards: Sequence[Html]) -> Html:
    return tag("div", list(cards), class_="grid")


def render_page(
    title: str,
    subject: str,
    verdict: str,
    counts: Mapping[str, int],
    violations: Sequence[tuple[str, str, str]],
    warnings: Sequence[tuple[str, str, str]],
    untested: Mapping[str, str],
    unreadable: Sequence[tuple[str, int, str]],
    notes: Sequence[str],
    sections: Sequence[Html],
) -> str:
    verdict_class = "bad" if violations else "good" if verdict == "No violations" else "muted"
    count_items = [tag("div", tag("dt", k.capitalize()), tag("dd", n)) for k, n in counts.items()]
    parts = [tag("h1", title), tag("p", subject, class_="muted") if subject else None]

    caveat_columns = {
        "changed without an alarm": [it[0] for it in warnings],
        "not tested": [*untested],
    }
    caveats = [f" · {k}: {format_list(v).replace('`', '')}" for k, v in caveat_columns.items() if v]
    if verdict:
        parts.append(tag("p", tag("span", verdict, class_=f"verdict {verdict_class}"), caveats))
    parts.append(tag("dl", count_items))

    headers = ["Subject", "Check", "Description"]
    for heading, findings in (("Violations", violations), ("Changed without an alarm", warnings)):
        if findings:
            parts.append(section(heading, table(headers, findings[:MAX_ROWS], texts=3)))
    if untested:
        parts.append(section("Not tested", table(["Column", "Why"], untested.items(), texts=2)))
    if unreadable:
        rows = [(reason, location, n) for reason, n, location in unreadable[:MAX_ROWS]]
        parts.append(section("Unreadable rows", table(["Reason", "First", "Rows"], rows, texts=2)))
    if notes:
        parts.append(section("Notes", tag("ul", [tag("li", it) for it in notes])))

    return (
        '<!doctype html>\n<html lang="en"><head><meta charset="utf-8">'
        f'<meta http-equiv="Content-Security-Policy" content="{CONTENT_SECURITY_POLICY}">'
        '<meta name="viewport" content="width=device-width, initial-scale=1">'
        f"{tag('title', title)}<style>{STYLE}</style></head>"
        f"<body>{tag('main', parts, list(sections))}</body></html>\n"
    )
