"""Defines one table in the many variants ("forms") in which people and tools save it.

fuzz/seeds.py looks up `ROWS` and `forms` by name.
"""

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

COLUMN_NAMES = ["id", "day", "town", "site_visits", "price", "sales"]
TOWNS = ["Bern", "Zürich", "Genève", "Köln"]
XLSX_CONTENT_TYPE = "application/vnd.openxmlformats-officedocument.spreadsheetml.sheet"
CONTENT_TYPES = {
    "json": "application/json",
    "jsonl": "application/jsonlines",
    "parquet": "application/x-parquet",
    "xlsx": XLSX_CONTENT_TYPE,
}


def generate_rows():
    rng = random.Random(1)
    for index in range(40):
        visits = rng.randrange(10, 90)
        price = rng.randrange(30_000, 300_000) / 100
        sales = round(20 * visits + price / 4 + 300 * (index % 4) + rng.random(), 2)
        day = date(2024, 3, 1) + timedelta(3 * index)
        yield [f"A{index + 1:03}", day, TOWNS[index % 4], visits, price, sales]


ROWS = list(generate_rows())


@dataclass
class TableVariant:
    # The file's content, or for a folder, a map from paths to contents.
    content: str | bytes | dict
    # The file extension.
    ending: str = "csv"
    # The name of the variant whose results this one must match.
    like: str = "clean"
    # A pattern that every reader must print, in a note or an error.
    expected_message: str = ""
    is_rejected: bool = False
    # Columns that the clean table lacks.
    more: list = field(default_factory=list)
    # The number of final rows that are skipped in a file, but get predictions in a request.
    trailing_rows: int = 0

    def content_type(self):
        return CONTENT_TYPES.get(self.ending, "text/csv")


def to_csv(rows=ROWS, names=COLUMN_NAMES, separator=",", end="\n", **options):
    buffer = io.StringIO()
    csv.writer(buffer, delimiter=separator, lineterminator=end, **options).writerows([names, *rows])
    return buffer.getvalue()


def map_cells(columns, change, only_row=None):
    """Returns the rows with `change` applied to the cells of `columns`, optionally in one row only."""
    column_indices = [COLUMN_NAMES.index(name) for name in columns.split()]
    return [
        [
            change(cell) if index in column_indices and only_row in (None, row_index) else cell
            for index, cell in enumerate(row)
        ]
        for row_index, row in enumerate(ROWS)
    ]


def format_numbers(thousands_separator, decimal_separator):
    separators = str.maketrans({",": thousands_separator, ".": decimal_separator})
    return map_cells("price sales", lambda it: f"{it:,.2f}".translate(separators))


def csv_with_date_format(pattern):
    return to_csv(map_cells("day", lambda it: it.strftime(pattern)))


def to_full_width(value):
    return "".join(chr(ord(char) + 0xFEE0) for char in str(value))


def decompose_accents(value):
    return unicodedata.normalize("NFD", value)


def totals_row():
    return [
        "Total",
        None,
        None,
        *(round(sum(row[index] for row in ROWS), 2) for index in (3, 4, 5)),
    ]


def to_workbook(has_title):
    book = openpyxl.Workbook()
    buffer = io.BytesIO()
    title_rows = [["Sales of the spring"], []] if has_title else []
    for row in [*title_rows, COLUMN_NAMES, *ROWS, *([totals_row()] if has_title else [])]:
        book.active.append(row)
    if has_title:
        book.active.merge_cells("A1:F1")

    book.save(buffer)
    return buffer.getvalue()


def forms():
    clean = to_csv()
    frame = pandas.DataFrame(ROWS, columns=COLUMN_NAMES)
    header, body = clean.split("\n", 1)
    string_date_frame = frame.astype({"day": str})
    records = string_date_frame.to_dict("records")
    halves = {"a.csv": to_csv(ROWS[:25]), "b.csv": to_csv(ROWS[25:])}
    by_town = {
        f"town={town}/part.csv": to_csv(
            [row[:2] + row[3:] for row in ROWS if row[2] == town],
            COLUMN_NAMES[:2] + COLUMN_NAMES[3:],
        )
        for town in TOWNS
    }
    town_last = [[*row[:2], *row[3:], row[2]] for row in sorted(ROWS, key=lambda row: row[2])]
    order = [5, 2, 0, 3, 1, 4]

    return {
        "clean": TableVariant(clean),
        # Lines and separators.
        "CR LF": TableVariant(to_csv(end="\r\n")),
        "CR": TableVariant(to_csv(end="\r")),
        "no last line end": TableVariant(clean.rstrip()),
        "blank lines": TableVariant(clean.replace("\nA02", "\n\nA02") + "\n\n"),
        "a line of spaces": TableVariant(clean.replace("\nA020", "\n   \nA020")),
        "spaces": TableVariant(clean.replace(",", " , ")),
        "semicolons": TableVariant(to_csv(separator=";")),
        "tabs": TableVariant(to_csv(separator="\t"), "tsv"),
        "bars": TableVariant(to_csv(separator="|")),
        "quotes": TableVariant(to_csv(quoting=csv.QUOTE_ALL)),
        "a separator at the end": TableVariant(to_csv(end=",\n")),
        # Extra lines around the table.
        "totals": TableVariant(
            to_csv([*ROWS, totals_row()]), expected_message="total|sums", trailing_rows=1
        ),
        "bare separators": TableVariant(clean + ",,,,,\n,,,,,\n", trailing_rows=2),
        "titles": TableVariant("Sales of the spring,,,,,\n,,,,,\n" + clean),
        "comments": TableVariant("# exported\n# by the shop\n" + clean),
        "sep=": TableVariant("sep=;\n" + to_csv(separator=";")),
        "two header rows": TableVariant("order,,place,figures,,\n" + clean),
        "units": TableVariant(f"{header}\n,,,[1/d],[CHF],[CHF]\n{body}"),
        "a code fence": TableVariant(f"```csv\n{clean}```\n"),
        # Names and columns.
        "capitals": TableVariant(to_csv(names=[name.upper() for name in COLUMN_NAMES])),
        "words": TableVariant(
            to_csv(names=[name.replace("_", " ").title() for name in COLUMN_NAMES])
        ),
        "another order": TableVariant(
            to_csv(
                [[row[index] for index in order] for row in ROWS],
                [COLUMN_NAMES[index] for index in order],
            )
        ),
        "one more column": TableVariant(
            to_csv([[*row, "x"] for row in ROWS], [*COLUMN_NAMES, "note"]), more=["note"]
        ),
        "the index of pandas": TableVariant(frame.to_csv()),
        # Spellings.
        "BERN once": TableVariant(to_csv(map_cells("town", str.upper, 8)), expected_message="BERN"),
        "full-width letters once": TableVariant(to_csv(map_cells("town", to_full_width, 8))),
        "accents as own characters once": TableVariant(
            to_csv(map_cells("town", decompose_accents, 9))
        ),
        "accents as own characters": TableVariant(decompose_accents(clean)),
        # Numbers.
        "12,5 with semicolons": TableVariant(to_csv(format_numbers("", ","), separator=";")),
        "12,5 with tabs": TableVariant(to_csv(format_numbers("", ","), separator="\t")),
        "12,5 with commas": TableVariant(to_csv(format_numbers("", ","))),
        "1,234.5": TableVariant(to_csv(format_numbers(",", "."))),
        "1.234,5": TableVariant(to_csv(format_numbers(".", ","), separator=";")),
        "1 234,5": TableVariant(to_csv(format_numbers("\u202f", ","), separator=";")),
        "$1,234.50": TableVariant(to_csv(map_cells("price sales", lambda it: f"${it:,.2f}"))),
        "12 %": TableVariant(to_csv(map_cells("site_visits", lambda it: f"{it} %"))),
        "full-width digits": TableVariant(to_csv(map_cells("site_visits", to_full_width))),
        "exponents": TableVariant(to_csv(map_cells("price", lambda it: f"{it:.5e}"))),
        "12.0": TableVariant(to_csv(map_cells("site_visits", float))),
        # Dates.
        "2024/01/31": TableVariant(csv_with_date_format("%Y/%m/%d")),
        "31.01.2024": TableVariant(csv_with_date_format("%d.%m.%Y")),
        "31/01/2024": TableVariant(csv_with_date_format("%d/%m/%Y")),
        "01/31/2024": TableVariant(csv_with_date_format("%m/%d/%Y")),
        "31 Jan 2024": TableVariant(csv_with_date_format("%d %b %Y")),
        # Encodings and compression.
        "a byte order mark": TableVariant(clean.encode("utf-8-sig")),
        "UTF-16": TableVariant(to_csv(separator="\t").encode("utf-16")),
        "undeclared cp1252": TableVariant(
            clean.encode("cp1252"), expected_message="not UTF-8", is_rejected=True
        ),
        "gzip": TableVariant(gzip.compress(clean.encode()), "csv.gz"),
        "zstd": TableVariant(pyarrow.compress(clean.encode(), "zstd", asbytes=True), "csv.zst"),
        # Other formats.
        "Parquet": TableVariant(frame.to_parquet(), "parquet"),
        "Parquet with dates as text": TableVariant(string_date_frame.to_parquet(), "parquet"),
        "Parquet with Brotli": TableVariant(frame.to_parquet(compression="brotli"), "parquet"),
        "Parquet with a named index": TableVariant(frame.set_index("id").to_parquet(), "parquet"),
        "JSON Lines": TableVariant(
            "".join(json.dumps(record) + "\n" for record in records), "jsonl"
        ),
        "a JSON list": TableVariant(json.dumps(records, indent=1), "json"),
        "to_json() of pandas": TableVariant(string_date_frame.to_json(), "json"),
        "a workbook": TableVariant(to_workbook(False), "xlsx"),
        "a workbook with a title and sums": TableVariant(
            to_workbook(True), "xlsx", expected_message="total|sums"
        ),
        "two files": TableVariant(halves),
        # Other content.
        "sorted by town": TableVariant(
            to_csv(town_last, [*COLUMN_NAMES[:2], *COLUMN_NAMES[3:], "town"]), like="sorted by town"
        ),
        "names of folders": TableVariant(by_town, like="sorted by town"),
        "an empty cell": TableVariant(
            to_csv(map_cells("price", lambda _: "", 7)), like="an empty cell"
        ),
        "n/a": TableVariant(to_csv(map_cells("price", lambda _: "n/a", 7)), like="an empty cell"),
        "#DIV/0!": TableVariant(
            to_csv(map_cells("price", lambda _: "#DIV/0!", 7)), like="an empty cell"
        ),
        # Invalid tables.
        "a row is cut": TableVariant(
            clean.replace(",Bern,", ",", 1), expected_message="line 2", is_rejected=True
        ),
        "an image": TableVariant(b"\x89PNG\r\n\x1a\n" + bytes(range(64)) * 9, is_rejected=True),
    }
