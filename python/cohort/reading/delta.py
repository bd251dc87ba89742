"""Exports one version of a Delta table to a Parquet file."""

import re
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any
from urllib.parse import unquote

from ..files import InputError, detect_format, format_value
from ..monitor.tables import literal, sql_path_list
from .database import Database
from .table_formats import (
    BATCH_ROWS,
    explain_errors,
    requested_time_ms,
    write_parquet,
)


def copy_delta(
    db: Database, folder: Path, options: Mapping[str, Any], limit: int | None, destination: Path
) -> str:
    """Exports the selected version, and returns a note that names it."""
    import pyarrow

    if detect_format(folder) != "delta":
        raise InputError(
            f"{format_value(folder.name)} has no `_delta_log`: expected the folder of a Delta table"
        )

    with explain_errors("Delta"):
        table = open_table(folder, options)
        schema = pyarrow.schema(table.schema().to_arrow())
        if not needs_query_engine(table):
            write_parquet(schema, read_files(table), limit, destination)
            return f"read version {table.version()} of the Delta table"

        unsorted_file = db.new_file("parquet")
        write_parquet(schema, map(pyarrow.record_batch, table.scan()), limit, unsorted_file)

    # The engine's order varies, and a split is repeatable only if the order is.
    rows = f"read_parquet({sql_path_list([unsorted_file])}, hive_partitioning = false)"
    db.all(f"COPY (FROM {rows} ORDER BY ALL) TO {literal(str(destination))} (FORMAT parquet)")
    unsorted_file.unlink()
    return f"read version {table.version()} of the Delta table, and sorted its rows"


def open_table(folder: Path, options: Mapping[str, Any]) -> Any:
    from deltalake import DeltaTable

    time_ms = requested_time_ms(options)
    table = DeltaTable(folder)
    if time_ms is not None:
        table.load_as_version(version_at(table, time_ms))
    elif version := options.get("version"):
        if not version.isdecimal() or int(version) > table.version():
            raise InputError(
                f"`version` is {format_value(version)}, expected a number up to {table.version()}"
            )
        table.load_as_version(int(version))

    # A shallow clone names files elsewhere. Only this folder was checked against the user's roles.
    for path in map(unquote, table.get_add_actions().column("path").to_pylist()):
        if re.match(r"/|\w+:/", path) or ".." in path.split("/"):
            raise InputError(
                f"the table's file {format_value(path, 200)} is outside its folder: make a deep clone"
            )
    return table


def version_at(table: Any, time_ms: int) -> int:
    """Finds a version by the times in the log. deltalake would use file times, which a copy changes."""
    for commit in table.history():
        commit_ms = commit.get("inCommitTimestamp") or commit.get("timestamp")
        if commit_ms is None:
            raise InputError("the table's log has a commit without a time: use `version`")
        if commit_ms <= time_ms:
            return int(commit["version"])
    raise InputError("`as_of` is before the oldest version in the table's log: choose a later time")


def needs_query_engine(table: Any) -> bool:
    """Returns whether the files alone do not give the rows, as with deletion vectors."""
    protocol = table.protocol()
    features = set(protocol.reader_features or ())
    return protocol.min_reader_version == 2 or bool(features - {"timestampNtz"})


def read_files(table: Any) -> Iterator[Any]:
    """Yields the rows in the order of the file names, which is the same for each reader."""
    from pyarrow.dataset import ParquetFragmentScanOptions

    dataset = table.to_pyarrow_dataset()
    scan_options = {
        "batch_size": BATCH_ROWS,
        "use_threads": False,
        "fragment_scan_options": ParquetFragmentScanOptions(pre_buffer=False),
    }
    for fragment in sorted(dataset.get_fragments(), key=lambda it: it.path):
        # A scan would read ahead to the end of the file.
        for row_group in fragment.split_by_row_group():
            yield from row_group.to_batches(schema=dataset.schema, **scan_options)
