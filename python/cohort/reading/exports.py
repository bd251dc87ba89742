"""Exports a source that is not plain files, such as a database or a Delta table, to one local file.

Each client library is installed only for the commands that need it: see `python/src/flow/source.rs`.
"""

import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from ..files import METADATA_SUFFIX, InputError
from .athena import copy_athena
from .database import Database
from .databases import copy_postgres
from .delta import copy_delta
from .redshift import copy_redshift

KINDS_BY_SCHEME = {
    "postgresql": "PostgreSQL",
    "postgres": "PostgreSQL",
    "redshift": "Redshift",
    "athena": "Athena",
    "glue": "Glue",
    "iceberg+http": "a REST catalog",
    "iceberg+https": "a REST catalog",
}
CSV_EXPORTERS = {"PostgreSQL": copy_postgres, "Redshift": copy_redshift, "Athena": copy_athena}
VERSIONED_KINDS = ("Delta", "Iceberg", "Glue", "a REST catalog")
# The kinds of sources to which each special key applies. Ignoring one would read other data.
KINDS_BY_KEY = {
    "format": ("files", "Delta", "Iceberg"),
    "version": VERSIONED_KINDS,
    "as_of": VERSIONED_KINDS,
    "table": ("files", *KINDS_BY_SCHEME.values()),
    "query": ("files", *CSV_EXPORTERS),
    "catalog": ("Athena", "Glue", "a REST catalog"),
    "workgroup": ("Athena",),
    "results": ("Athena",),
    "region": ("Athena", "Glue", "a REST catalog"),
    "endpoint": ("Athena", "Glue", "a REST catalog"),
}


@dataclass(frozen=True)
class Export:
    file: Path
    # For a CSV file, the column types that its source has declared. None for Parquet.
    csv_types: dict[str, str] | None = None
    notes: list[str] = field(default_factory=list)


def is_server_uri(uri: str) -> bool:
    scheme, separator, _ = uri.partition("://")
    return bool(separator) and scheme in KINDS_BY_SCHEME


def source_kind(source: Path | str, options: Mapping[str, Any]) -> str:
    """Returns `files`, or the name of the system that must export the source."""
    if isinstance(source, str):
        return KINDS_BY_SCHEME[source.partition("://")[0]]
    if "format" not in options and re.search(
        rf"(^|/)metadata/[^/]*{re.escape(METADATA_SUFFIX)}$", options.get("uri", "")
    ):
        return "Iceberg"
    return {"delta": "Delta", "iceberg": "Iceberg"}.get(options.get("format", ""), "files")


def export(
    db: Database, source: Path | str, options: Mapping[str, Any], limit: int | None, file: Path
) -> Export | None:
    """Writes up to `limit` rows to `file`. Returns None if the source is plain files or SQLite."""
    kind = source_kind(source, options)
    for key, kinds in KINDS_BY_KEY.items():
        if key in options and kind not in kinds:
            remedy = "set `format`" if kind == "files" and kinds is VERSIONED_KINDS else "remove it"
            raise InputError(f"`{key}` does not apply to {kind}: {remedy}")

    if kind == "files":
        return None
    if kind in CSV_EXPORTERS:
        types = CSV_EXPORTERS[kind](str(source), options, limit, file)
        return Export(file, types, [] if kind == "PostgreSQL" else row_order_notes(kind, options))
    if kind == "Delta":
        return Export(file, notes=[copy_delta(db, Path(source), options, limit, file)])

    # This module imports pyiceberg, which other sources do not install.
    from .iceberg import copy_iceberg

    return Export(file, notes=copy_iceberg(source, options, limit, file))


def row_order_notes(kind: str, options: Mapping[str, Any]) -> list[str]:
    if re.search(r"(?i)\border\s+by\b", options.get("query", "")):
        return []
    return [f"{kind} returns rows in any order: a repeatable split needs a `query` with ORDER BY"]
