"""Holds what the readers of Delta and Iceberg tables share.

Such a table is a folder of Parquet files, with metadata that says which files and rows are current.
"""

import re
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from datetime import timezone
from pathlib import Path
from typing import Any

from .. import iso
from ..files import InputError, format_value

BATCH_ROWS = 16_384
# A row group is held in memory until it is complete.
ROW_GROUP_BYTES = 32 << 20
TERMINAL_COLOR = re.compile(r"\x1b\[[\d;]*m")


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
