"""Recognizes Delta and Iceberg tables, and holds what their readers share.

Such a table is a folder of Parquet files, with metadata that says which files and rows are current.
"""

import itertools
import re
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from datetime import timezone
from pathlib import Path
from typing import Any

from .. import iso
from ..files import InputError, format_value

METADATA_SUFFIX = ".metadata.json"
BATCH_ROWS = 16_384
# A row group is held in memory until it is complete.
ROW_GROUP_BYTES = 32 << 20
TERMINAL_COLOR = re.compile(r"\x1b\[[\d;]*m")


def detect_format(folder: Path) -> str | None:
    try:
        if (folder / "_delta_log").is_dir():
            return "delta"
        return "iceberg" if any(folder.glob(f"metadata/*{METADATA_SUFFIX}*")) else None
    except OSError:
        # A project may be able to read a folder, but not its parents.
        return None


def plain_reading_problem(source: Path) -> str | None:
    """Says why a folder must not be read as plain files, if it is a table or a part of one."""
    if not source.is_dir():
        return None

    # A partition or `data` is inside its table, and a folder may also hold a table.
    partitions = itertools.takewhile(
        lambda it: it.name == "data" or "=" in it.name, (source, *source.parents)
    )
    subfolders = (it for it in sorted(source.iterdir()) if it.is_dir() and "=" not in it.name)
    for folder in itertools.chain([source], (it.parent for it in partitions), subfolders):
        if table_format := detect_format(folder):
            description = "a Delta table" if table_format == "delta" else "an Iceberg table"
            return (
                f"{format_value(folder.name)} is {description}, whose plain files can hold deleted and "
                f'outdated rows: read its folder in a flow, with format = "{table_format}", '
                'or with format = "files" to get those rows too'
            )
    return None


def requested_time_ms(options: Mapping[str, Any]) -> int | None:
    """Returns `as_of` in milliseconds since 1970."""
    if "as_of" not in options:
        return None
    if "version" in options:
        raise InputError("`version` and `as_of` both select a version: remove one")

    try:
        moment = iso.parse_datetime(options["as_of"])
    except ValueError:
        raise InputError(
            f"`as_of` is {format_value(options['as_of'])}, expected a time such as 2024-01-31T12:00:00Z"
        ) from None
    return round(moment.replace(tzinfo=moment.tzinfo or timezone.utc).timestamp() * 1000)


@contextmanager
def explain_errors(table_format: str) -> Iterator[None]:
    try:
        yield
    except InputError:
        raise
    # The libraries report damaged metadata with exceptions of many types, including built-in ones.
    except Exception as error:  # noqa: BLE001
        text = TERMINAL_COLOR.sub("", str(error))
        reason = " ".join(text.split())[:400] or type(error).__name__
        raise InputError(f"cannot read the {table_format} table: {reason}") from None


def write_parquet(
    schema: Any, batches: Iterable[Any], limit: int | None, destination: Path
) -> None:
    """Writes up to `limit` rows of Arrow record batches."""
    import pyarrow
    import pyarrow.parquet

    pending = []
    pending_bytes = 0
    row_count = 0
    with pyarrow.parquet.ParquetWriter(destination, schema, store_schema=False) as writer:
        for batch in batches:
            wanted_rows = batch if limit is None else batch.slice(0, limit - row_count)
            pending.append(wanted_rows.cast(schema))
            pending_bytes += wanted_rows.nbytes
            row_count += wanted_rows.num_rows
            if row_count == limit:
                break

            if pending_bytes >= ROW_GROUP_BYTES:
                writer.write_table(pyarrow.Table.from_batches(pending, schema))
                pending.clear()
                pending_bytes = 0
        writer.write_table(pyarrow.Table.from_batches(pending, schema))

    if not row_count:
        raise InputError("it has no rows")
