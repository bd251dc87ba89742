"""Exports one snapshot of an Iceberg table to a Parquet file. The table is in a folder or a catalog."""

import re
from collections import defaultdict
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any
from urllib.parse import unquote, urlsplit

import numpy
from pyarrow.fs import LocalFileSystem
from pyarrow.parquet import ParquetFile
from pyiceberg.catalog.noop import NoopCatalog
from pyiceberg.catalog.rest import RestCatalog
from pyiceberg.io import pyarrow as arrow_io
from pyiceberg.manifest import FileFormat
from pyiceberg.serializers import FromInputFile
from pyiceberg.table import StaticTable

from .. import aws
from ..files import METADATA_SUFFIX, InputError, detect_format, format_list, format_value
from .databases import get_password
from .table_formats import (
    BATCH_ROWS,
    explain_errors,
    requested_time_ms,
    write_parquet,
)

# Hadoop's catalog names metadata files `v3…`, and the other catalogs `00003-UUID…`.
METADATA_NAME = re.compile(r"v?(\d+)[-.].*metadata\.json(\.gz)?")
METADATA_HINT = "give the current metadata file as `uri`, or read the table from its catalog"


class FolderFileIO(arrow_io.PyArrowFileIO):  # type: ignore[misc]
    """Reads a table from a local copy or mount, although its metadata has absolute locations."""

    def __init__(self, table_location: str, folder: Path) -> None:
        super().__init__()
        self.prefix = without_scheme(table_location).rstrip("/") + "/"
        self.folder = folder

    def new_input(self, location: str) -> Any:
        path = without_scheme(location)
        relative_path = path.removeprefix(self.prefix)
        # Only this folder was checked against the user's roles.
        if not path.startswith(self.prefix) or ".." in relative_path.split("/"):
            raise InputError(
                f"the table's file {format_value(location, 200)} is outside its folder: "
                "read the table from its catalog"
            )
        return local_file(self.folder / relative_path.lstrip("/"))


class CatalogFileIO(arrow_io.PyArrowFileIO):  # type: ignore[misc]
    """Reads a table's files where its catalog says that they are, with the program's credentials."""

    def __init__(self, properties: Mapping[str, str], options: Mapping[str, Any]) -> None:
        super().__init__(dict(properties))
        self.options = options

    def new_input(self, location: str) -> Any:
        scheme = urlsplit(location).scheme
        if scheme in ("", "file"):
            return local_file(Path("/" + without_scheme(location)))
        if scheme not in ("s3", "s3a", "s3n"):
            raise InputError(
                f"the table's file {format_value(location, 200)} is neither in S3 nor on disk: "
                "give the table's metadata file as `uri`"
            )

        if "s3.endpoint" not in self.properties:
            self.properties["s3.endpoint"] = aws.configured_endpoint("s3", self.options)
        if self.properties["s3.endpoint"]:
            # Without a region, pyarrow would ask AWS for that of the bucket.
            region = aws.configured_region(self.options) or "us-east-1"
            self.properties.setdefault("s3.region", region)
            self.properties["s3.resolve-region"] = "false"
        return super().new_input(location)


def without_scheme(location: str) -> str:
    """Drops the scheme, because writers differ: `s3a://` for `s3://`, and `file:/` for `/`."""
    return re.sub(r"^([a-z0-9]+:)?/+", "", location)


def local_file(path: Path) -> Any:
    return arrow_io.PyArrowFile(str(path), str(path), LocalFileSystem())


def copy_iceberg(
    source: Path | str, options: Mapping[str, Any], limit: int | None, destination: Path
) -> list[str]:
    """Exports the selected snapshot, and returns notes that name it."""
    notes = list[str]()
    with explain_errors("Iceberg"):
        if isinstance(source, Path):
            table = open_folder(source, options, notes)
        elif source.startswith("glue://"):
            table = open_from_glue(source, options)
        else:
            table = open_from_rest_catalog(source, options)

        scan = table.scan(snapshot_id=select_snapshot(table, options))
        schema = arrow_io.schema_to_pyarrow(scan.projection(), include_field_ids=False)
        write_parquet(schema, read_files(scan), limit, destination)
    return [*notes, f"read snapshot {scan.snapshot().snapshot_id} of the Iceberg table"]


def build_table(metadata: Any, file_io: Any) -> Any:
    # `StaticTable.from_metadata` would let the table's own properties choose how files are opened.
    return StaticTable(("flow",), metadata, metadata.location, file_io, NoopCatalog("flow"))


def open_folder(folder: Path, options: Mapping[str, Any], notes: list[str]) -> Any:
    if detect_format(folder) != "iceberg":
        raise InputError(
            f"{format_value(folder.name)} has no `metadata/*{METADATA_SUFFIX}`: "
            "expected the folder of an Iceberg table"
        )

    uri = options.get("uri", "")
    if uri.endswith(METADATA_SUFFIX):
        file = folder / "metadata" / uri.rpartition("/")[2]
    else:
        file = find_current_metadata(folder / "metadata", notes)

    metadata = FromInputFile.table_metadata(local_file(file))
    return build_table(metadata, FolderFileIO(metadata.location, folder))


def find_current_metadata(folder: Path, notes: list[str]) -> Path:
    """Returns the metadata file with the highest number, unless that could be the wrong one."""
    files_by_number = defaultdict[int, list[Path]](list)
    for file in sorted(folder.iterdir()):
        if match := METADATA_NAME.fullmatch(file.name):
            files_by_number[int(match[1])].append(file)
    if not files_by_number:
        raise InputError(f"the table's metadata files are not numbered: {METADATA_HINT}")

    # A failed commit can leave a second file with the same number. So can a dropped table.
    newest_files = files_by_number[max(files_by_number)]
    for files in (it for it in files_by_number.values() if len(it) > 1):
        table_ids = {FromInputFile.table_metadata(local_file(it)).table_uuid for it in files}
        if files is newest_files or len(table_ids) > 1:
            names = format_list([it.name for it in files])
            raise InputError(f"{names} have the same number: {METADATA_HINT}")

    # In Hadoop's catalog, creating the file is the commit.
    (newest_file,) = newest_files
    if not newest_file.name.startswith("v"):
        notes.append(
            f"{format_value(newest_file.name, 100)} is the newest metadata file, but only the "
            "table's catalog knows whether it was committed"
        )
    return newest_file


def open_from_glue(uri: str, options: Mapping[str, Any]) -> Any:
    request = {"DatabaseName": unquote(urlsplit(uri).netloc), "Name": table_name(options)}
    if "catalog" in options:
        request["CatalogId"] = options["catalog"]
    with aws.explain_errors("Glue"):
        description = aws.create_client("glue", options).get_table(**request)["Table"]

    location = description.get("Parameters", {}).get("metadata_location")
    if not location:
        raise InputError(
            f"{format_value(request['Name'])} is not an Iceberg table: "
            f'query it with uri = "athena://{request["DatabaseName"]}"'
        )

    file_io = CatalogFileIO({}, options)
    return build_table(FromInputFile.table_metadata(file_io.new_input(location)), file_io)


def open_from_rest_catalog(uri: str, options: Mapping[str, Any]) -> Any:
    properties = {
        "uri": uri.removeprefix("iceberg+"),
        "warehouse": options.get("catalog"),
        "token": get_password(options),
    }
    catalog = RestCatalog("flow", **{key: value for key, value in properties.items() if value})
    table = catalog.load_table(table_name(options))

    # The catalog may supply the address of S3, and temporary keys for the table.
    storage_properties = {
        key: value
        for key, value in {**catalog.properties, **table.config, **table.io.properties}.items()
        if key.startswith(("s3.", "client.")) and key not in table.metadata.properties
    }
    return build_table(table.metadata, CatalogFileIO(storage_properties, options))


def table_name(options: Mapping[str, Any]) -> str:
    if "table" not in options:
        raise InputError("a catalog needs `table`")
    return str(options["table"])


def select_snapshot(table: Any, options: Mapping[str, Any]) -> int | None:
    """Returns the id of the requested snapshot, or None for the current one."""
    if (time_ms := requested_time_ms(options)) is not None:
        if not (snapshot := table.snapshot_as_of_timestamp(time_ms)):
            raise InputError("`as_of` is before the table's oldest snapshot: choose a later time")
        return int(snapshot.snapshot_id)

    if not (version := options.get("version")):
        return None

    snapshot_ids = {name: it.snapshot_id for name, it in table.refs().items()}
    snapshot_ids |= {str(it.snapshot_id): it.snapshot_id for it in reversed(table.snapshots())}
    if version not in snapshot_ids:
        raise InputError(
            f"`version` is {format_value(version)}, expected a branch, a tag or a snapshot id: "
            f"the table has {format_list(list(snapshot_ids))}"
        )
    return int(snapshot_ids[version])


def read_files(scan: Any) -> Iterator[Any]:
    """Yields the rows that are not deleted, in the order of the file names.

    pyiceberg's own readers hold whole files in memory, so this uses their private parts. Its version is pinned.
    """
    for task in sorted(scan.plan_files(), key=lambda it: it.file.file_path):
        if task.file.file_format != FileFormat.PARQUET:
            raise InputError(
                f"the table has {task.file.file_format.name} files, expected Parquet: query it with Athena"
            )
        with scan.io.new_input(task.file.file_path).open() as stream:
            yield from read_file(scan, task, ParquetFile(stream, pre_buffer=False))


def read_file(scan: Any, task: Any, file: Any) -> Iterator[Any]:
    """Yields a file's rows with the table's columns, which may have been renamed or added since."""
    metadata = scan.table_metadata
    table_schema = scan.projection()
    # Only version 3 of the format has nanoseconds.
    time_unit = {"downcast_ns_timestamp_to_us": metadata.format_version < 3}
    file_schema = arrow_io.pyarrow_to_schema(
        file.schema_arrow,
        metadata.name_mapping(),
        format_version=metadata.format_version,
        **time_unit,
    )
    partition_spec = metadata.specs().get(task.file.spec_id)
    partition_values = arrow_io._get_column_projection_values(
        task.file, table_schema, metadata.schema(), partition_spec, file_schema.field_ids
    )

    is_live = numpy.ones(file.metadata.num_rows, dtype=bool)
    for positions in arrow_io._read_all_delete_files(scan.io, [task]).get(task.file.file_path, ()):
        is_live[positions.to_numpy()] = False

    first_row = 0
    for batch in file.iter_batches(BATCH_ROWS, use_threads=False):
        live_rows = batch.filter(is_live[first_row : first_row + batch.num_rows])
        first_row += batch.num_rows
        yield arrow_io._to_requested_schema(
            table_schema,
            file_schema,
            live_rows,
            projected_missing_fields=partition_values,
            allow_timestamp_tz_mismatch=True,
            **time_unit,
        )
