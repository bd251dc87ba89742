"""The forms in which people write numbers and dates, and which of them a column of texts has."""

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from ..files import MISSING, Refusal, shown
from ..monitor.tables import literal
from .database import NUMBERS, TYPES, Database

SAMPLE_ROWS = 500
EXPECTED = {
    "integer": "a whole number",
    "number": "a number",
    "boolean": "true or false",
    "date": "a date",
    "timestamp": "a date with a time",
}
# A number with a currency or a unit, or a date with a short year.
ALMOST = re.compile(r"[-+−(]?[$€£¥]?\s?[-+−]?\d[\d.,'’/\s-]*\s?[%$€£¥)-]?")


@dataclass(frozen=True)
class Form:
    name: str
    type: str
    # Python and DuckDB read it alike.
    pattern: str
    # SQL in which § is the text. NULL if that does not fit.
    template: str
    # Forms of opposite styles can read one text in two ways.
    style: str = ""
    # It is tried only for a column whose type is given.
    is_lenient: bool = False

    def convert(self, text: str) -> str:
        return self.template.replace("§", text)

    def parse(self, text: str) -> str:
        fits = f"regexp_full_match({text}, {literal(self.pattern)})"
        return f"CASE WHEN {fits} THEN {self.convert(text)} END"

    def fits(self, text: str) -> bool:
        return bool(re.fullmatch(self.pattern, text, re.ASCII))


OPPOSITE = {".": ",", ",": ".", "day": "month", "month": "day"}
# Zeros in front, a sign as of a telephone number, and more digits than a double has, mean an id.
DIGITS = r"(0|[1-9]\d{0,14})"
WHOLE = rf"(-?{DIGITS}|\+(0|[1-9]\d{{0,5}}))"
EXPONENT = r"[eE][-+]?\d{1,3}"
DAY, TIME = r"\d{4}[-/]\d\d?[-/]\d\d?", r"[ T]\d\d?:\d\d(:\d\d(\.\d+)?)?"
CLOCKS = ("", " %H:%M", " %H:%M:%S", " %H:%M:%S.%f", " %I:%M %p", " %I:%M:%S %p")


def number_forms() -> list[Form]:
    def real(point: str) -> str:
        fraction = rf"{DIGITS}?[{point}]\d+({EXPONENT})?|{DIGITS}[{point}]?{EXPONENT}"
        return rf"{WHOLE}|[-+]?({fraction}|{DIGITS}[{point}])"

    as_integer = "TRY_CAST({} AS BIGINT)"
    as_number = "CASE WHEN isfinite(TRY_CAST({0} AS DOUBLE)) THEN TRY_CAST({0} AS DOUBLE) END"
    found = [
        Form("integer", "integer", r"-?(0|[1-9]\d*)|\+(0|[1-9]\d{0,5})", as_integer.format("§")),
        Form("number", "number", real("."), as_number.format("§"), "."),
    ]
    for point in ".,":
        groups = f"[{OPPOSITE[point]} '’\u00a0\u202f]"
        grouped = rf"[-+−]?[1-9]\d{{0,2}}({groups}\d{{3}}){{1,4}}"
        plain = f"regexp_replace(§, {literal(groups)}, '', 'g')"
        plain = f"replace(replace({plain}, ',', '.'), '−', '-')"
        whole = rf"{WHOLE}|−[1-9]\d{{0,14}}|{grouped}"
        either = rf"{whole}|{real(point)}|({grouped}|−\d+)[{point}]\d+"
        found += [
            Form(f"integer{point}", "integer", whole, as_integer.format(plain), point),
            Form(f"number{point}", "number", either, as_number.format(plain), point),
        ]
    whole = as_integer.format("split_part(§, '.', 1)")
    digits = rf"[-+]?(\d+\.?\d*|\.\d+)({EXPONENT})?"
    return [
        *found,
        Form("long integer", "integer", r"-?(0|[1-9]\d*)(\.0+)?", whole, "."),
        Form("any integer", "integer", r"[-+]?\d+(\.0*)?", whole, ".", True),
        Form("any number", "number", digits, as_number.format("§"), ".", True),
    ]


def dated(name: str, pattern: str, formats: Sequence[str], style: str = "") -> list[Form]:
    def form(kind: str, pattern: str, clocks: Sequence[str]) -> Form:
        known = ", ".join(literal(it + clock) for it in formats for clock in clocks)
        template = f"CAST(try_strptime(§, [{known}]) AS {TYPES[kind]})"
        return Form(f"{name} {kind}", kind, pattern, template, style)

    timed = rf"({pattern})({TIME}( [AaPp][Mm])?)?"
    return [form("date", pattern, [""]), form("timestamp", timed, CLOCKS)]


ZONED = rf"{DAY}({TIME}( ?(Z|UTC|[-+]\d\d(:?\d\d)?))?)?"
IN_UTC = "CAST(TRY_CAST(regexp_replace(§, ' ([-+Z])', '\\1') AS TIMESTAMPTZ) AS TIMESTAMP)"
SLASHED = r"\d\d?[-/]\d\d?[-/]\d{4}"
NAMED = r"\d\d?[- ][A-Za-z]{3,9}[- ]\d{4}|[A-Za-z]{3,9} \d\d?, \d{4}"
FORMS = [
    *number_forms(),
    Form("boolean", "boolean", "(?i)true|false", "TRY_CAST(§ AS BOOLEAN)"),
    Form(
        "any boolean",
        "boolean",
        "(?i)true|false|yes|no|[tfyn01]",
        "TRY_CAST(§ AS BOOLEAN)",
        "",
        True,
    ),
    Form("date", "date", DAY, "TRY_CAST(§ AS DATE)"),
    Form("timestamp", "timestamp", f"{DAY}({TIME})?", "TRY_CAST(§ AS TIMESTAMP)"),
    Form("zoned", "timestamp", ZONED, IN_UTC),
    *dated("dotted", r"\d\d?\.\d\d?\.\d{4}", ["%d.%m.%Y"]),
    *dated("day first", SLASHED, ["%d/%m/%Y", "%d-%m-%Y"], "day"),
    *dated("month first", SLASHED, ["%m/%d/%Y", "%m-%d-%Y"], "month"),
    *dated("named", NAMED, ["%d %b %Y", "%d-%b-%Y", "%d %B %Y", "%b %d, %Y", "%B %d, %Y"]),
]
# What programs write, and so what a request may have instead of the form of the training data.
STANDARD = ("any integer", "any number", "any boolean", "date", "timestamp", "zoned")


def forms_of(options: Mapping[str, Any]) -> list[Form]:
    """Those that `decimal` and `date_format` leave."""
    found = [it for it in FORMS if it.style != OPPOSITE.get(options.get("decimal", ""))]
    if given := options.get("date_format"):
        if "§" in given or "%" not in given:
            raise Refusal(f"`date_format` is {shown(given)}: expected one such as %d/%m/%Y")
        kinds = ["timestamp"] if re.search("%-?[HIMSTXc]", given) else ["date", "timestamp"]
        # %Y would read 24 as a year of antiquity.
        pattern = r".*\d{4}.*" if "%Y" in given else r".*\d.*"
        parsed = f"try_strptime(§, {literal(given)})"
        own = [Form(f"given {it}", it, pattern, f"CAST({parsed} AS {TYPES[it]})") for it in kinds]
        found = own + [it for it in found if it.style not in ("day", "month")]
    return found


def present(text: str) -> str:
    """SQL for whether a text is more than a sign for a missing number or date."""
    return f"lower({text}) NOT IN ({', '.join(map(literal, MISSING))})"


def strictly(
    text: str, name: str, kind: str, forms: Sequence[Form], is_refused: bool = True
) -> str:
    """SQL that reads a text in any of these forms, and else fails with its row."""
    tries = [it.parse(text) for it in forms]
    if is_refused:
        middle, end = f": column {shown(name)} has `", f"`, expected {EXPECTED[kind]}"
        message = (
            f"'row ' || (place + 1) || {literal(middle)} || left({text}, 60) || {literal(end)}"
        )
        tries.append(f"CASE WHEN {present(text)} THEN error({message}) END")
    return f"CAST(coalesce({', '.join(tries)}) AS {TYPES[kind]})"


@dataclass
class Guess:
    """What is known about a column of texts."""

    name: str
    sql: str
    # The type that it must have, if any.
    wanted: str | None
    # The forms that are still possible, the best first.
    forms: list[Form] = field(default_factory=list)
    # The one that most of its first values have.
    usual: Form | None = None
    sample: list[str] = field(default_factory=list)
    doubt: str = ""
    # Why it has one of two forms that fit.
    note: str = ""

    def begin(self, forms: Sequence[Form], values: Sequence[str | None]) -> None:
        self.sample = [it for it in dict.fromkeys(values) if it and it.lower() not in MISSING]
        own = [it for it in forms if it.type == self.wanted or not (self.wanted or it.is_lenient)]
        self.forms = [form for form in own if all(map(form.fits, self.sample))]
        first = self.sample[:50]
        best = max(own, key=lambda form: sum(map(form.fits, first)), default=None)
        is_usual = best and 2 * sum(map(best.fits, first)) >= len(first)
        self.usual = next(iter(self.forms), best if is_usual or self.wanted else None)

    def is_open(self) -> bool:
        """Whether it would remain unclear even if all values had its best form."""
        return bool(self.forms) and (not self.sample or len(self.contenders()) > 1)

    def contenders(self) -> list[Form]:
        """The best form, and one that would read the same texts in another way."""
        style = OPPOSITE.get(self.forms[0].style) if self.forms else None
        # Groups of digits with spaces mean the same in both styles.
        can_differ = (
            style not in (".", ",") or not self.sample or re.search("[.,]", "".join(self.sample))
        )
        return self.forms[:1] + [it for it in self.forms if it.style == style and can_differ][:1]


def begin(
    db: Database, relation: str, guesses: Sequence[Guess], options: Mapping[str, Any]
) -> None:
    """Finds the forms that the first rows allow."""
    columns = ", ".join(it.sql for it in guesses)
    rows = db.all(f"SELECT {columns} FROM {relation} LIMIT {SAMPLE_ROWS}") if guesses else []
    for index, guess in enumerate(guesses):
        guess.begin(forms_of(options), [row[index] for row in rows])


def settle(db: Database, relation: str, guesses: Sequence[Guess], delimiter: str = ",") -> None:
    """Leaves in `forms` first the one that all values of a column have, or none if it is text."""
    unsettled = [it for it in guesses if it.forms]
    while unsettled:
        tests = [(guess, form) for guess in unsettled for form in guess.contenders()]
        columns = [
            f"min(CASE WHEN {form.parse(it.sql)} IS NULL THEN "
            f"CASE WHEN {present(it.sql)} THEN {it.sql} END END)"
            for it, form in tests
        ]
        blank = [it for it in unsettled if not it.sample]
        columns += [f"min({it.sql}) FILTER ({present(it.sql)})" for it in blank]
        found, again = db.one(f"SELECT {', '.join(columns)} FROM {relation}"), {}
        for (guess, form), misfit in zip(tests, found, strict=False):
            if misfit is not None:
                guess.sample.append(misfit)
                guess.forms = [it for it in guess.forms if it != form and it.fits(misfit)]
        for guess, value in zip(blank, found[len(tests) :], strict=True):
            if value is None and not guess.wanted:
                guess.forms, guess.usual = [], None
        for guess in unsettled:
            if any((guess, form) not in tests for form in guess.contenders()):
                again[guess.name] = guess
        unsettled = list(again.values())
    choose(guesses, delimiter)


def choose(guesses: Sequence[Guess], delimiter: str) -> None:
    """Where two forms fit, the other columns decide. Nothing is guessed without them."""
    styles = {it.forms[0].style for it in guesses if len(it.contenders()) == 1}
    for guess in guesses:
        if len(both := guess.contenders()) < 2 or not guess.sample:
            continue
        known = [it for it in both if it.style in styles]
        is_date = both[0].style in ("day", "month")
        value = next((it for it in guess.sample if re.search("[.,]", it)), guess.sample[0])
        advice = "`date_format` to %d/%m/%Y or %m/%d/%Y" if is_date else "`decimal` to `,` or `.`"
        two_ways = f"{shown(value)} can be read in two ways"
        is_plain = both[0].name == "number" and delimiter != ";"
        if is_plain and (delimiter == "," or known != both[1:]):
            # Commas in another column may be those of a list.
            guess.forms = both[:1]
            if known == both[1:]:
                guess.note = f"{two_ways}, and was read with a decimal point; or set {advice}"
        elif len(known) == 1:
            guess.forms = known
            guess.note = f"{two_ways}, and was read in the style of another column; or set {advice}"
        else:
            guess.forms, guess.doubt = [], f"{two_ways}: set {advice}"


def written_otherwise(guess: Guess, usual: Form, value: str) -> str | None:
    """A value in the usual form, if this one is of the same kind in a form that excludes it."""
    kinds = next((it for it in (NUMBERS, ("date", "timestamp")) if usual.type in it), ())
    forms = [it for it in FORMS if it.type in kinds and not it.is_lenient and it.fits(value)]
    others = (it for it in guess.sample if usual.fits(it) and not any(of.fits(it) for of in forms))
    return next(others, None) if forms else None


def doubt_about(db: Database, relation: str, guess: Guess) -> str:
    """Why a column has no form, if it seems to have one. The relation has `place`."""
    if guess.doubt:
        return guess.doubt
    if guess.usual:
        misfit = f"{guess.usual.parse(guess.sql)} IS NULL AND {present(guess.sql)}"
        found = db.all(f"SELECT place, {guess.sql} FROM {relation} WHERE {misfit} LIMIT 1")
        expected = EXPECTED[guess.wanted or guess.usual.type.replace("integer", "number")]
        for place, value in found:
            if re.fullmatch(r"\+?\d+", value) and not guess.wanted:
                return f"row {place + 1:,} has {shown(value)}, which would change as a number"
            if other := written_otherwise(guess, guess.usual, value):
                both = f"{shown(value)}, but another one {shown(other)}"
                return f"its forms are mixed: row {place + 1:,} has {both}; write all in one form"
            if not guess.usual.name.startswith("given") or guess.wanted:
                return f"row {place + 1:,} has {shown(value)}, expected {expected}"
    if guess.sample and all(ALMOST.fullmatch(it) for it in guess.sample):
        return f"{shown(guess.sample[0])} is neither a plain number nor a known form of dates"
    return ""
