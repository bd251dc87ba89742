"""Ties cases to the rows of limits.md.

A case follows `section(HEADING)` and `row(BEGINNING OF ITS FIRST CELL)`, and quotes a part of the second cell. It gets the last
number of that quote, in bytes or seconds if it has a unit. Every number of the cell must be in a quote, except in parentheses.
"""

import re
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Literal, TypedDict, Unpack

from .rig import Cluster, Refused

ROOT = Path(__file__).resolve().parents[2]
UNITS = {"KiB": 1 << 10, "MiB": 1 << 20, "GiB": 1 << 30, "minute": 60, "hour": 3600}
UNITS |= {"day": 86_400, "d": 86_400}
NUMBER = re.compile(rf"(?<!\w)(-?\d+(?:,\d{{3}})*)(?: ?({'|'.join(UNITS)})s?\b)?")
MOST = "at most {n}"
Run = Callable[[Cluster, int], Any]


class Needs(TypedDict, total=False):
    # It gets a cluster of its own, more time, and `--quick` leaves it out.
    is_slow: bool
    # It is slow, but needs no processor.
    waits: bool
    # The cap on the memory of each process.
    gib: int
    # It gets a cluster of its own, with this cluster.toml.
    config: str


@dataclass(eq=False)
class Case:
    section: str
    row: str
    quote: str
    sort: Literal["tried", "in a test", "not tried"]
    run: Run | None = None
    note: str = ""
    is_slow: bool = False
    waits: bool = False
    gib: int = 1
    config: str | None = None

    def __str__(self) -> str:
        return f"{self.section} | {self.row} | {self.quote}" + " (slow)" * self.is_slow

    @property
    def number(self) -> int:
        digits, unit = [("0", ""), *NUMBER.findall(self.quote)][-1]
        return int(digits.replace(",", "")) * UNITS.get(unit, 1)

    @property
    def seconds(self) -> int:
        return 400 if self.is_slow else 60

    @property
    def is_alone(self) -> bool:
        return self.is_slow or self.config is not None


CASES: list[Case] = []
place = ["", ""]


def section(heading: str) -> None:
    place[0] = heading


def row(beginning: str) -> None:
    place[1] = beginning


def holds(quote: str, check: Run, **needs: Unpack[Needs]) -> None:
    """`check` gets the limit, goes above it, and asserts what happens."""
    CASES.append(case := Case(place[0], place[1], quote, "tried", check, **needs))
    case.is_slow |= case.waits


def refusal(words: str, call: Callable[[], Any]) -> None:
    try:
        call()
    except Refused as refused:
        assert words in str(refused), f"expected {words!r} in: {str(refused)[-500:]}"
    else:
        raise AssertionError("it is accepted above the limit")


def refuses(
    quote: str,
    words: str,
    attempt: Run,
    at: Literal["works", "passes", "untried"] = "works",
    step: int = 1,
    **needs: Unpack[Needs],
) -> None:
    """One step above the limit, `attempt` is refused with these words, in which `{n}` is the limit.

    At the limit it "works", or "passes" this check and may fail a later one, as a file of zeros does.
    """

    def check(cluster: Cluster, limit: int) -> None:
        expected = words.format(n=limit)
        refusal(expected, lambda: attempt(cluster, limit + step))
        try:
            if at != "untried":
                attempt(cluster, limit)
        except Refused as refused:
            is_other = at == "passes" and expected not in str(refused)
            assert is_other, f"refused at the limit: {str(refused)[-500:]}"

    holds(quote, check, **needs)


def fills(quote: str, words: str, add: Run, **needs: Unpack[Needs]) -> None:
    """`add` works for the numbers below the limit, and is then refused."""

    def check(cluster: Cluster, limit: int) -> None:
        add(cluster, 0)
        cluster.each(range(1, limit), lambda number: add(cluster, number))
        refusal(words.format(n=limit), lambda: add(cluster, limit))

    holds(quote, check, **needs)


def keeps(quote: str, count: Callable[[Cluster, int], int], **needs: Unpack[Needs]) -> None:
    """`count` gives one more than the limit, and says how many are kept."""

    def check(cluster: Cluster, limit: int) -> None:
        assert (found := count(cluster, limit + 1)) == limit, f"it keeps {found}"

    holds(quote, check, **needs)


def times_out(seconds: int, words: str, call: Callable[[], Any]) -> None:
    began = time.monotonic()
    refusal(words, call)
    assert seconds - 1 < (took := time.monotonic() - began) < seconds + 15, f"after {took:.0f} s"


def tested(quote: str, file: str, test: str) -> None:
    """A test goes above the shipped value."""
    CASES.append(Case(place[0], place[1], quote, "in a test", note=f"{file} {test}"))


def untried(quote: str, reason: str) -> None:
    CASES.append(Case(place[0], place[1], quote, "not tried", note=reason))


def rows() -> dict[tuple[str, str], str]:
    """The limits by heading and first cell, without the marks of links and code."""
    page = (ROOT / "docs/reference/limits.md").read_text().replace("`", "").replace(r"\|", "")
    found, heading = {}, ""
    for line in re.sub(r"\[([^]]*)\]\([^)]*\)", r"\1", page).splitlines():
        if line.startswith("## "):
            heading = line[3:]
        elif line.startswith("| ") and line != "| what | limit |":
            what, limit = (cell.strip() for cell in line.split("|")[1:3])
            found[heading, what] = limit
    return found


def mistakes() -> list[str]:
    """Where the page and the cases differ."""
    limits, wrong, named = rows(), [], set()
    unclaimed = dict(limits)
    for case in CASES:
        keys = [it for it in limits if it[0] == case.section and it[1].startswith(case.row)]
        keys = [it for it in keys if it[1] == case.row] or keys
        quote = re.compile(rf"(?<![\d-])(?<!\d,){re.escape(case.quote)}(?!,?\d)")
        if len(keys) != 1 or not quote.search(limits[keys[0]]):
            wrong.append(f"the page has no such limit: {case}")
            continue
        named.add(keys[0])
        unclaimed[keys[0]] = quote.sub("…", unclaimed[keys[0]], count=1)
        if case.sort == "in a test":
            file, test = case.note.split()
            if not (ROOT / file).exists() or f" {test}(" not in (ROOT / file).read_text():
                wrong.append(f"there is no test {case.note}: {case}")
    for key, rest in unclaimed.items():
        if key not in named or NUMBER.search(re.sub(r"\(.*?\)", "", rest)):
            wrong.append(f"no case tries this limit: {' | '.join(key)} | {rest}")
    return wrong
