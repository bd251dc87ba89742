"""Finds out whether a CSV file that was parsed in partitions may end with a row of totals.

This follows `tail.rs` in store/table-reader. The reader sums all columns, but the partitions supply
only the sums of those that were loaded as numbers. A number in any other column may be a sum.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable
from pathlib import Path

import numpy

from .agreement import NeedsWholeTable, check_cut
from .partitions import Partition, PartitionParser

TAIL_ROWS = 8
TAIL_BYTES = 16 << 10
TOLERANCE = 1e-3
MIN_ROWS_ABOVE = 4
MAX_LABEL_LENGTH = 40
# Rows such as `Min` and `Max` can follow the means.
MAX_SUMMARY_ROWS = 3
TOTAL_WORDS = """total totals totale totaal totalt subtotal sum sums summe somme suma gesamt
    gesamtergebnis insgesamt razem итого 合計 合计"""
MEAN_WORDS = ("mean", "average", "avg", "median")
# A row with more sums than this needs no other evidence. In a wide table, a few match by chance.
MIN_SUM_FRACTION = 0.1


def check_totals(
    path: Path, separator: str, column_sums: numpy.ndarray, last_rows: numpy.ndarray
) -> None:
    """Rejects a file if one of its last rows may hold the sums of the earlier rows.

    `column_sums` and `last_rows` cover the loaded columns.
    """
    texts = read_tail(path, separator, "text")
    numbers = read_tail(path, separator, "number")

    for distance in range(1, min(len(last_rows), len(texts), len(numbers)) + 1):
        row = last_rows[-distance]
        column_sums = column_sums - numpy.nan_to_num(row)
        is_sum = (abs(row - column_sums) <= TOLERANCE * abs(row)) & (row != 0)
        has_many_sums = is_sum.sum() > MIN_SUM_FRACTION * count_numbers(row)

        # Compare by value, because the loaded columns can have other names and another order.
        full_row = numbers[-distance]
        possible_sums = Counter(full_row[abs(full_row) > 0]) - Counter(row[~is_sum])
        sum_count = max(possible_sums.total(), int(is_sum.sum()))

        if has_total_label(texts[-distance]):
            may_be_totals = sum_count > 0 or is_outsized(full_row, numbers[:-distance])
        else:
            most_may_be_sums = 2 * sum_count >= count_numbers(full_row)
            may_be_totals = most_may_be_sums and is_outsized(full_row, numbers[:-distance])

        is_category = any(map(has_mean_label, texts[:-distance]))
        if distance <= MAX_SUMMARY_ROWS and has_mean_label(texts[-distance]) and not is_category:
            raise NeedsWholeTable(f"{path.name} may end with a row of means")
        if has_many_sums or may_be_totals:
            raise NeedsWholeTable(f"{path.name} may end with a row of totals")


def read_tail(path: Path, separator: str, column_type: str) -> numpy.ndarray:
    """Returns all columns of a file's last rows. Cells of another type are missing."""
    parser = PartitionParser(
        {"separator": separator, "rest": column_type, "drops_misfits": True, "ragged": "fill"}
    )
    file_bytes = path.stat().st_size
    tail_bytes = TAIL_BYTES
    while True:
        # Starting at 0 would parse the file uncut, and the reader would drop its totals.
        start = max(1, file_bytes - tail_bytes)
        rows: list[numpy.ndarray] = []
        for batch in parser.parse(Partition(path, start, file_bytes)):
            check_cut(batch)
            rows.extend(batch.frame.cells.tail(TAIL_ROWS).to_numpy())

        if path in parser.indivisible_files:
            raise NeedsWholeTable(f"the end of {path.name} is irregular")
        if len(rows) >= TAIL_ROWS or start == 1:
            return numpy.array(rows[-TAIL_ROWS:])
        tail_bytes *= 4


def count_numbers(row: numpy.ndarray) -> int:
    return int(numpy.count_nonzero(~numpy.isnan(row)))


def has_total_label(cells: Iterable[object]) -> bool:
    labels = (cell for cell in cells if isinstance(cell, str) and len(cell) < MAX_LABEL_LENGTH)
    words = {word for label in labels for word in re.split("[ :(]", label.lower())}
    return not words.isdisjoint(TOTAL_WORDS.split())


def has_mean_label(cells: Iterable[object]) -> bool:
    return any(isinstance(cell, str) and cell.lower().rstrip(":") in MEAN_WORDS for cell in cells)


def is_outsized(row: numpy.ndarray, rows_above: numpy.ndarray) -> bool:
    """Returns whether at least half of a row's numbers are far larger than those above them."""
    if len(rows_above) < MIN_ROWS_ABOVE:
        return False

    largest_above = numpy.nan_to_num(abs(rows_above)).max(axis=0)
    outsized_count = int(numpy.count_nonzero(abs(row) > 2 * largest_above))
    return outsized_count > 0 and 2 * outsized_count >= count_numbers(row)
