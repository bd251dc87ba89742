"""Writes Python's data to the files that `cluster` reads."""

from __future__ import annotations

import hashlib
import json
import os
from decimal import Decimal
from pathlib import Path
from typing import Any

from .program import Option, word


def is_frame(data: object) -> bool:
    return hasattr(data, "to_csv") and hasattr(data, "columns")


def table(data: Any, name: Option) -> str:
    """The address of a table. A DataFrame's file stays, because the pipeline refers to it."""
    if not is_frame(data):
        return word(data)
    if not isinstance(name, str) or not name.replace("-", "").isalnum():
        raise ValueError(f'a DataFrame needs a name such as name="churn", found {name!r}')
    text = data.to_csv(index=False).encode()
    # It replaces no file of the user, and none that an earlier run still reads.
    path = Path(name, f"table-{hashlib.sha256(text).hexdigest()[:12]}.csv")
    path.parent.mkdir(exist_ok=True)
    path.write_bytes(text)
    return str(path)


def plain(value: Any) -> object:
    """What `json` does not know."""
    if type(value).__name__ in ("NAType", "NaTType"):
        return None
    if hasattr(value, "keys"):
        return dict(value)
    if hasattr(value, "isoformat") or isinstance(value, Decimal):
        return str(value)
    if hasattr(value, "tolist"):
        # NumPy's times could become numbers.
        is_time = getattr(value.dtype, "kind", "") == "M"
        return (value.astype(str) if is_time else value).tolist()
    raise TypeError(
        f"found a {type(value).__name__}, expected a DataFrame, an array, rows or the path of a file"
    )


def request(data: Any, folder: Path) -> Path:
    """The file of a request. If it is a new one, it is in `folder`."""
    if isinstance(data, (str, os.PathLike)):
        return Path(data)
    if is_frame(data):
        # Models know this format best. Numbers as names would be taken for a row.
        has_names = any(isinstance(it, str) for it in data.columns)
        path, text = folder / "rows.csv", data.to_csv(index=False, header=has_names)
    else:
        body = data if hasattr(data, "keys") else {"instances": data}
        path, text = folder / "rows.json", json.dumps(body, default=plain)
    path.write_bytes(text.encode())
    return path
