"""One table, in the forms in which people and programs save it."""

import csv
import gzip
import io
import json
import random
import unicodedata
from dataclasses import dataclass, field
from datetime import date, timedelta

import openpyxl
import pandas
import pyarrow

NAMES = ["id", "day", "town", "site_visits", "price", "sales"]
TOWNS = ["Bern", "Zürich", "Genève", "Köln"]
WORKBOOK = "application/vnd.openxmlformats-officedocument.spreadsheetml.sheet"
TYPES = {
    "json": "application/json",
    "jsonl": "application/jsonlines",
    "parquet": "application/x-parquet",
    "xlsx": WORKBOOK,
}


def table():
    draw = random.Random(1)
    for at in range(40):
        visits, price = draw.randrange(10, 90), draw.randrange(30_000, 300_000) / 100
        sales = round(20 * visits + price / 4 + 300 * (at % 4) + draw.random(), 2)
        day = date(2024, 3, 1) + timedelta(3 * at)
        yield [f"A{at + 1:03}", day, TOWNS[at % 4], visits, price, sales]


ROWS = list(table())


@dataclass
class Form:
    # The file, or the files of a folder by their paths.
    content: str | bytes | dict
    ending: str = "csv"
    # The form whose results it must give.
    like: str = "clean"
    # What each way must say about it, in a note or in its refusal.
    says: str = ""
    is_refused: bool = False
    # Columns that the clean table lacks.
    more: list = field(default_factory=list)
    # The rows at its end that are skipped in a file, and answered in a request.
    trailing_rows: int = 0

    def content_type(self):
        return TYPES.get(self.ending, "text/csv")


def text(rows=ROWS, names=NAMES, separator=",", end="\n", **options):
    written = io.StringIO()
    csv.writer(written, delimiter=separator, lineterminator=end, **options).writerows(
        [names, *rows]
    )
    return written.getvalue()


def changed(columns, change, only=None):
    """The rows with other cells in these columns; `only`: in that row."""
    places = [NAMES.index(it) for it in columns.split()]
    return [
        [change(it) if at in places and only in (None, number) else it for at, it in enumerate(row)]
        for number, row in enumerate(ROWS)
    ]


def numbers(group, point):
    marks = str.maketrans({",": group, ".": point})
    return changed("price sales", lambda it: f"{it:,.2f}".translate(marks))


def days(pattern):
    return text(changed("day", lambda it: it.strftime(pattern)))


def wide(value):
    return "".join(chr(ord(it) + 0xFEE0) for it in str(value))


def decomposed(value):
    return unicodedata.normalize("NFD", value)


def totals():
    return ["Total", None, None, *(round(sum(row[at] for row in ROWS), 2) for at in (3, 4, 5))]


def workbook(has_title):
    book, saved = openpyxl.Workbook(), io.BytesIO()
    above = [["Sales of the spring"], []] if has_title else []
    for row in [*above, NAMES, *ROWS, *([totals()] if has_title else [])]:
        book.active.append(row)
    if has_title:
        book.active.merge_cells("A1:F1")
    book.save(saved)
    return saved.getvalue()


def forms():
    clean, frame = text(), pandas.DataFrame(ROWS, columns=NAMES)
    header, body = clean.split("\n", 1)
    plain = frame.astype({"day": str})
    records = plain.to_dict("records")
    halves = {"a.csv": text(ROWS[:25]), "b.csv": text(ROWS[25:])}
    by_town = {
        f"town={town}/part.csv": text(
            [row[:2] + row[3:] for row in ROWS if row[2] == town], NAMES[:2] + NAMES[3:]
        )
        for town in TOWNS
    }
    town_last = [[*it[:2], *it[3:], it[2]] for it in sorted(ROWS, key=lambda it: it[2])]
    order = [5, 2, 0, 3, 1, 4]
    return {
        "clean": Form(clean),
        # Lines and separators.
        "CR LF": Form(text(end="\r\n")),
        "CR": Form(text(end="\r")),
        "no last line end": Form(clean.rstrip()),
        "blank lines": Form(clean.replace("\nA02", "\n\nA02") + "\n\n"),
        "a line of spaces": Form(clean.replace("\nA020", "\n   \nA020")),
        "spaces": Form(clean.replace(",", " , ")),
        "semicolons": Form(text(separator=";")),
        "tabs": Form(text(separator="\t"), "tsv"),
        "bars": Form(text(separator="|")),
        "quotes": Form(text(quoting=csv.QUOTE_ALL)),
        "a separator at the end": Form(text(end=",\n")),
        # What stands around the table.
        "totals": Form(text([*ROWS, totals()]), says="total|sums", trailing_rows=1),
        "bare separators": Form(clean + ",,,,,\n,,,,,\n", trailing_rows=2),
        "titles": Form("Sales of the spring,,,,,\n,,,,,\n" + clean),
        "comments": Form("# exported\n# by the shop\n" + clean),
        "sep=": Form("sep=;\n" + text(separator=";")),
        "two header rows": Form("order,,place,figures,,\n" + clean),
        "units": Form(f"{header}\n,,,[1/d],[CHF],[CHF]\n{body}"),
        "a code fence": Form(f"```csv\n{clean}```\n"),
        # Names and columns.
        "capitals": Form(text(names=[it.upper() for it in NAMES])),
        "words": Form(text(names=[it.replace("_", " ").title() for it in NAMES])),
        "another order": Form(
            text([[row[at] for at in order] for row in ROWS], [NAMES[at] for at in order])
        ),
        "one more column": Form(text([[*it, "x"] for it in ROWS], [*NAMES, "note"]), more=["note"]),
        "the index of pandas": Form(frame.to_csv()),
        # Spellings.
        "BERN once": Form(text(changed("town", str.upper, 8)), says="BERN"),
        "full-width letters once": Form(text(changed("town", wide, 8))),
        "accents as own characters once": Form(text(changed("town", decomposed, 9))),
        "accents as own characters": Form(decomposed(clean)),
        # Numbers.
        "12,5 with semicolons": Form(text(numbers("", ","), separator=";")),
        "12,5 with tabs": Form(text(numbers("", ","), separator="\t")),
        "12,5 with commas": Form(text(numbers("", ","))),
        "1,234.5": Form(text(numbers(",", "."))),
        "1.234,5": Form(text(numbers(".", ","), separator=";")),
        "1 234,5": Form(text(numbers("\u202f", ","), separator=";")),
        "$1,234.50": Form(text(changed("price sales", lambda it: f"${it:,.2f}"))),
        "12 %": Form(text(changed("site_visits", lambda it: f"{it} %"))),
        "full-width digits": Form(text(changed("site_visits", wide))),
        "exponents": Form(text(changed("price", lambda it: f"{it:.5e}"))),
        "12.0": Form(text(changed("site_visits", float))),
        # Dates.
        "2024/01/31": Form(days("%Y/%m/%d")),
        "31.01.2024": Form(days("%d.%m.%Y")),
        "31/01/2024": Form(days("%d/%m/%Y")),
        "01/31/2024": Form(days("%m/%d/%Y")),
        "31 Jan 2024": Form(days("%d %b %Y")),
        # Encodings and compression.
        "a byte order mark": Form(clean.encode("utf-8-sig")),
        "UTF-16": Form(text(separator="\t").encode("utf-16")),
        "cp1252": Form(clean.encode("cp1252")),
        "Mac Roman": Form(text(end="\r").encode("mac_roman")),
        "gzip": Form(gzip.compress(clean.encode()), "csv.gz"),
        "zstd": Form(pyarrow.compress(clean.encode(), "zstd", asbytes=True), "csv.zst"),
        # Other formats.
        "Parquet": Form(frame.to_parquet(), "parquet"),
        "Parquet with dates as text": Form(plain.to_parquet(), "parquet"),
        "Parquet with Brotli": Form(frame.to_parquet(compression="brotli"), "parquet"),
        "Parquet with a named index": Form(frame.set_index("id").to_parquet(), "parquet"),
        "JSON Lines": Form("".join(json.dumps(it) + "\n" for it in records), "jsonl"),
        "a JSON list": Form(json.dumps(records, indent=1), "json"),
        "to_json() of pandas": Form(plain.to_json(), "json"),
        "a workbook": Form(workbook(False), "xlsx"),
        "a workbook with a title and sums": Form(workbook(True), "xlsx", says="total|sums"),
        "two files": Form(halves),
        # Other content.
        "sorted by town": Form(
            text(town_last, [*NAMES[:2], *NAMES[3:], "town"]), like="sorted by town"
        ),
        "names of folders": Form(by_town, like="sorted by town"),
        "an empty cell": Form(text(changed("price", lambda _: "", 7)), like="an empty cell"),
        "n/a": Form(text(changed("price", lambda _: "n/a", 7)), like="an empty cell"),
        "#DIV/0!": Form(text(changed("price", lambda _: "#DIV/0!", 7)), like="an empty cell"),
        # No table.
        "a row is cut": Form(clean.replace(",Bern,", ",", 1), says="line 2", is_refused=True),
        "a picture": Form(b"\x89PNG\r\n\x1a\n" + bytes(range(64)) * 9, is_refused=True),
    }
