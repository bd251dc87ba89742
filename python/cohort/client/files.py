"""Writes Python data to files that `cluster` can read."""

from __future__ import annotations

import hashlib
import json
import os
from decimal import Decimal
from pathlib import Path
from typing import Any

from .program import Option, word


def is_dataframe(data: object) -> bool:
    return hasattr(data, "to_csv") and hasattr(data, "columns")


def table(data: Any, name: Option) -> str:
    """Returns a table's path or URI. A DataFrame is saved to a permanent file, because the training pipeline refers
    to that file.
    """
    if not is_dataframe(data):
        return word(data)
    if not isinstance(name, str) or not name.replace("-", "").isalnum():
        raise ValueError(f'a DataFrame needs a name such as name="churn", found {name!r}')

    csv_bytes = data.to_csv(index=False).encode()
    # The content hash avoids overwriting a user's file, or one that an earlier run still reads.
    path = Path(name, f"table-{hashlib.sha256(csv_bytes).hexdigest()[:12]}.csv")
    path.parent.mkdir(exist_ok=True)
    path.write_bytes(csv_bytes)
    return str(path)


def plain(value: Any) -> object:
    """Converts a value that `json` cannot serialize."""
    if type(value).__name__ in ("NAType", "NaTType"):
        return None
    if hasattr(value, "keys"):
        return dict(value)
    if hasattr(value, "isoformat") or isinstance(value, Decimal):
        return str(value)
    if hasattr(value, "tolist"):
        # `tolist` could turn NumPy datetimes into integers.
        is_time = getattr(value.dtype, "kind", "") == "M"
        return (value.astype(str) if is_time else value).tolist()
    raise TypeError(
        f"found a {type(value).__name__}, expected a DataFrame, an array, rows or the path of a file"
    )


def request(data: Any, folder: Path) -> Path:
    """Returns the path of the request body, writing it to `folder` unless it is already a file."""
    if isinstance(data, (str, os.PathLike)):
        return Path(data)

    if is_dataframe(data):
        # CSV is the format that models support best. Numeric column names would be mistaken for a data row.
        has_names = any(isinstance(it, str) for it in data.columns)
        path = folder / "rows.csv"
        text = data.to_csv(index=False, header=has_names)
    else:
        body = data if hasattr(data, "keys") else {"instances": data}
        path = folder / "rows.json"
        text = json.dumps(body, default=plain)

    path.write_bytes(text.encode())
    return path
