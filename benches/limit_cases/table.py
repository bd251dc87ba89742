"""Registers test cases for the rows of limits.md.

Call `section(heading)` and `row(prefix of the first cell)`, then register the row's cases. Each case quotes part of
the second cell and receives the last number in that quote, converted to bytes or seconds if it has a unit. Every
number in the cell, except in parentheses, must be quoted by some case.
"""

import re
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Literal, TypedDict, Unpack

from .rig import LimitsCluster, RejectedError

REPO_ROOT = Path(__file__).resolve().parents[2]
UNITS = {"KiB": 1 << 10, "MiB": 1 << 20, "GiB": 1 << 30, "minute": 60, "hour": 3600}
UNITS |= {"day": 86_400, "d": 86_400}
NUMBER_PATTERN = re.compile(rf"(?<!\w)(-?\d+(?:,\d{{3}})*)(?: ?({'|'.join(UNITS)})s?\b)?")
AT_MOST_MESSAGE = "at most {n}"
CaseFunction = Callable[[LimitsCluster, int], Any]


class CaseOptions(TypedDict, total=False):
    # A slow case gets its own cluster and more time, and `--quick` skips it.
    is_slow: bool
    # The case is slow because it waits, and uses no CPU.
    waits: bool
    # Memory limit per process, in GiB.
    gib: int
    # The cluster.toml for a dedicated cluster.
    config: str


@dataclass(eq=False)
class LimitCase:
    section: str
    row: str
    quote: str
    # Whether the limit is checked here, by an existing test, or not at all.
    sort: Literal["tried", "in a test", "not tried"]
    run: CaseFunction | None = None
    note: str = ""
    is_slow: bool = False
    waits: bool = False
    gib: int = 1
    config: str | None = None

    def __str__(self) -> str:
        return f"{self.section} | {self.row} | {self.quote}" + " (slow)" * self.is_slow

    @property
    def number(self) -> int:
        # The limit is the last number in the quote, or 0 if there is none.
        digits, unit = [("0", ""), *NUMBER_PATTERN.findall(self.quote)][-1]
        return int(digits.replace(",", "")) * UNITS.get(unit, 1)

    @property
    def seconds(self) -> int:
        # The case's timeout.
        return 400 if self.is_slow else 60

    @property
    def needs_own_cluster(self) -> bool:
        return self.is_slow or self.config is not None


CASES: list[LimitCase] = []
current_section_and_row = ["", ""]


def section(heading: str) -> None:
    current_section_and_row[0] = heading


def row(prefix: str) -> None:
    current_section_and_row[1] = prefix


def check_limit(quote: str, check: CaseFunction, **options: Unpack[CaseOptions]) -> None:
    """Registers a custom case: `check` receives the limit, exceeds it, and asserts the outcome."""
    CASES.append(
        case := LimitCase(
            current_section_and_row[0], current_section_and_row[1], quote, "tried", check, **options
        )
    )
    case.is_slow |= case.waits


def assert_rejected(message: str, call: Callable[[], Any]) -> None:
    try:
        call()
    except RejectedError as error:
        assert message in str(error), f"expected {message!r} in: {str(error)[-500:]}"
    else:
        raise AssertionError("it is accepted above the limit")


def rejects_above(
    quote: str,
    message: str,
    attempt: CaseFunction,
    at: Literal["works", "passes", "untried"] = "works",
    step: int = 1,
    **options: Unpack[CaseOptions],
) -> None:
    """Registers a case in which `attempt` is rejected one `step` above the limit.

    The error must contain the given message, where `{n}` stands for the limit. `at` sets what is expected exactly
    at the limit: the attempt "works", "passes" this check but may fail a later one (as a file of zeros does), or is
    left "untried".
    """

    def check(cluster: LimitsCluster, limit: int) -> None:
        expected = message.format(n=limit)
        assert_rejected(expected, lambda: attempt(cluster, limit + step))

        try:
            if at != "untried":
                attempt(cluster, limit)
        except RejectedError as error:
            failed_later_check = at == "passes" and expected not in str(error)
            assert failed_later_check, f"refused at the limit: {str(error)[-500:]}"

    check_limit(quote, check, **options)


def rejects_when_full(
    quote: str, message: str, add: CaseFunction, **options: Unpack[CaseOptions]
) -> None:
    """Registers a case in which `add` succeeds until the limit is reached and is then rejected."""

    def check(cluster: LimitsCluster, limit: int) -> None:
        add(cluster, 0)
        cluster.map_parallel(range(1, limit), lambda number: add(cluster, number))
        assert_rejected(message.format(n=limit), lambda: add(cluster, limit))

    check_limit(quote, check, **options)


def truncates_to(
    quote: str, count: Callable[[LimitsCluster, int], int], **options: Unpack[CaseOptions]
) -> None:
    """Registers a case in which `count` sends one item too many and returns how many were retained."""

    def check(cluster: LimitsCluster, limit: int) -> None:
        assert (retained_count := count(cluster, limit + 1)) == limit, f"it keeps {retained_count}"

    check_limit(quote, check, **options)


def assert_times_out(seconds: int, message: str, call: Callable[[], Any]) -> None:
    started_at = time.monotonic()
    assert_rejected(message, call)
    assert seconds - 1 < (elapsed := time.monotonic() - started_at) < seconds + 15, (
        f"after {elapsed:.0f} s"
    )


def covered_by_test(quote: str, file: str, test: str) -> None:
    """Declares that an existing test already covers the limit, using its real value."""
    CASES.append(
        LimitCase(
            current_section_and_row[0],
            current_section_and_row[1],
            quote,
            "in a test",
            note=f"{file} {test}",
        )
    )


def skip_limit(quote: str, reason: str) -> None:
    CASES.append(
        LimitCase(
            current_section_and_row[0], current_section_and_row[1], quote, "not tried", note=reason
        )
    )


def rows() -> dict[tuple[str, str], str]:
    """Returns the limits by heading and first cell, with link and code markup removed."""
    page = (REPO_ROOT / "docs/reference/limits.md").read_text().replace("`", "").replace(r"\|", "")

    limits = {}
    heading = ""
    for line in re.sub(r"\[([^]]*)\]\([^)]*\)", r"\1", page).splitlines():
        if line.startswith("## "):
            heading = line[3:]
        elif line.startswith("| ") and line != "| what | limit |":
            subject, limit = (cell.strip() for cell in line.split("|")[1:3])
            limits[heading, subject] = limit
    return limits


def find_mismatches() -> list[str]:
    """Lists the disagreements between limits.md and the registered cases."""
    limits = rows()
    mismatches = []
    covered_rows = set()
    uncovered_text = dict(limits)

    for case in CASES:
        keys = [it for it in limits if it[0] == case.section and it[1].startswith(case.row)]
        keys = [it for it in keys if it[1] == case.row] or keys
        # Do not match the quote inside a longer number.
        quote = re.compile(rf"(?<![\d-])(?<!\d,){re.escape(case.quote)}(?!,?\d)")
        if len(keys) != 1 or not quote.search(limits[keys[0]]):
            mismatches.append(f"the page has no such limit: {case}")
            continue

        covered_rows.add(keys[0])
        uncovered_text[keys[0]] = quote.sub("…", uncovered_text[keys[0]], count=1)
        if case.sort == "in a test":
            file, test = case.note.split()
            if not (REPO_ROOT / file).exists() or f" {test}(" not in (REPO_ROOT / file).read_text():
                mismatches.append(f"there is no test {case.note}: {case}")

    for key, remaining_text in uncovered_text.items():
        if key not in covered_rows or NUMBER_PATTERN.search(re.sub(r"\(.*?\)", "", remaining_text)):
            mismatches.append(f"no case tries this limit: {' | '.join(key)} | {remaining_text}")
    return mismatches
