"""Stores a typical row of the training table. Explanations compare each request's rows with it."""

import json
import math
from collections import Counter
from collections.abc import Sequence
from pathlib import Path

from ...flows.table import FlowTable
from ...reading import zones
from .serve import BASELINE_FILE

SAMPLE_ROWS = 2000
# Every client can read the baseline. A rarer text could be one person's name or note, so it is left out.
MIN_COMMON_ROWS = 10
MIN_COMMON_SHARE = 0.05
ORDERED_TYPES = ("integer", "number", "date", "timestamp")


def save(table: FlowTable, required_columns: list[str], folder: Path) -> None:
    """Writes one normalized cell for each column of a request."""
    columns = [table.source.columns[name] for name in required_columns]
    cells = ", ".join(f"{zones.text_output_sql(it)}::VARCHAR" for it in columns)
    # `place` is a row's position in the table. Its hash picks the same rows in every run.
    stride = math.ceil(table.source.rows / SAMPLE_ROWS) or 1
    rows = table.db.all(f"SELECT {cells} FROM {table.source.sql} WHERE hash(place) % {stride} = 0")

    baseline = [
        typical_cell([row[index] for row in rows], column.type)
        for index, column in enumerate(columns)
    ]
    (folder / BASELINE_FILE).write_text(json.dumps(baseline))


def typical_cell(cells: Sequence[str | None], column_type: str) -> str | None:
    """Returns the median of numbers and dates, and otherwise the most frequent value."""
    present = [cell for cell in cells if cell is not None]
    if not present:
        return None
    if column_type in ORDERED_TYPES:
        # Normalized dates sort as text.
        present.sort(key=float if column_type in ("integer", "number") else str)
        return present[len(present) // 2]

    value, count = Counter(sorted(present)).most_common(1)[0]
    is_common = count >= max(MIN_COMMON_ROWS, MIN_COMMON_SHARE * len(cells))
    return value if is_common else None
