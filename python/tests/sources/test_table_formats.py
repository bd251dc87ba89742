"""Tests flows that read Delta and Iceberg tables, in folders and in catalogs."""

import json
import shutil
import threading
import time
from datetime import UTC, date, datetime
from decimal import Decimal
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet
import pytest
from deltalake import DeltaTable, write_deltalake
from pyiceberg import manifest
from pyiceberg.catalog.sql import SqlCatalog
from pyiceberg.typedef import Record
from pyiceberg.types import LongType, StringType

from cohort.files import InputError

SEEN = datetime(2024, 7, 1, 10, 0, 0, 250_000, UTC)
TYPED_TABLE = pa.table(
    {
        "id": [9007199254740993, 2],
        "zip": ["01067", "NA"],
        "note": ["", None],
        "price": pa.array([Decimal("1.250"), None], pa.decimal128(10, 3)),
        "day": [date(2024, 2, 1), date(2024, 2, 2)],
        "seen": pa.array([SEEN, None], pa.timestamp("us", "UTC")),
        "tags": [[1, 2], None],
    }
)
TYPED_ROWS = [
    (9007199254740993, "01067", None, 1.25, date(2024, 2, 1), "2024-07-01 10:00:00.25", "[1,2]"),
    (2, "NA", None, None, date(2024, 2, 2), None, None),
]


def numbers(values):
    return pa.table({"n": list(values)})


def first_column(result):
    return sorted(row[0] for row in result[1])


def time_between_commits():
    time.sleep(0.01)
    moment = datetime.now(UTC).isoformat()
    time.sleep(0.01)
    return moment


@pytest.fixture
def delta(tmp_path):
    return tmp_path / "it's delta"


def test_delta_values_and_partitions_keep_their_types(load, delta):
    write_deltalake(delta, TYPED_TABLE, partition_by=["zip", "day"])
    frame, rows = load(delta, format="delta")
    assert rows == TYPED_ROWS
    assert frame.notes[0] == "read version 0 of the Delta table"
    assert load(delta, format="delta", limit=1)[1] == TYPED_ROWS[:1]


def test_delta_partitions_may_have_any_text(load, delta):
    table = pa.table({"n": [1, 2, 3], "part": ["b c/%", "12:/ü", None]})
    write_deltalake(delta, table, partition_by=["part"])
    assert sorted(load(delta, format="delta")[1]) == [(1, "b c/%"), (2, "12:/ü"), (3, None)]


def test_a_copy_of_a_delta_table_has_all_its_versions(load, delta, tmp_path):
    write_deltalake(delta, numbers([1, 2, 3]))
    write_deltalake(delta, numbers([4]), mode="append")
    before_deletion = time_between_commits()
    DeltaTable(delta).delete("n = 2")
    DeltaTable(delta).create_checkpoint()

    # As in a download, the files get new times.
    copy = shutil.copytree(delta, tmp_path / "copy", copy_function=shutil.copy)
    assert first_column(load(copy, format="delta")) == [1, 3, 4]
    assert first_column(load(copy, format="delta", version=0)) == [1, 2, 3]
    assert first_column(load(copy, format="delta", as_of=before_deletion)) == [1, 2, 3, 4]

    for source, message in [
        ({"version": 3}, "`version` is `3`, expected a number up to 2"),
        ({"as_of": "2020-01-01"}, "before the oldest version"),
        ({"as_of": "yesterday"}, "expected a time such as"),
        ({"as_of": before_deletion, "version": 1}, "remove one"),
        ({"query": "SELECT 1"}, "`query` does not apply to Delta"),
    ]:
        with pytest.raises(InputError, match=message):
            load(copy, format="delta", **source)

    for file in copy.glob("*.parquet"):
        file.unlink()
    with pytest.raises(InputError, match="cannot read the Delta table: .*parquet"):
        load(copy, format="delta")


def rewrite_first_commit(delta, **changes):
    file = delta / "_delta_log" / f"{0:020}.json"
    actions = [json.loads(line) for line in file.read_text().splitlines()]
    for action in actions:
        for kind, values in action.items():
            values.update(changes.get(kind, {}))
    file.write_text("\n".join(map(json.dumps, actions)))


def test_delta_deletion_vectors_are_applied(load, delta):
    write_deltalake(delta, numbers(range(30)))
    features = {"readerFeatures": ["deletionVectors"], "writerFeatures": ["deletionVectors"]}
    bitmap = "^Bg9^0rr910000000000iXQKl0rr91000f55c8Xg0@@D72lkbi5=-{L"
    vector = {"storageType": "i", "pathOrInlineDv": bitmap, "sizeInBytes": 44, "cardinality": 6}
    rewrite_first_commit(
        delta,
        protocol={"minReaderVersion": 3, "minWriterVersion": 7, **features},
        add={"deletionVector": vector},
    )

    _, rows = load(delta, format="delta")
    assert rows == [(it,) for it in range(30) if it not in (3, 4, 7, 11, 18, 29)]


@pytest.mark.parametrize("form", ["file://{}", "../other/{.name}", "%2E%2E/other/{.name}"])
def test_a_delta_table_cannot_name_files_outside_its_folder(load, delta, tmp_path, form):
    write_deltalake(delta, numbers([1]))
    write_deltalake(tmp_path / "other", numbers([2]))
    (other_file,) = (tmp_path / "other").glob("*.parquet")
    rewrite_first_commit(delta, add={"path": form.format(other_file)})

    with pytest.raises(InputError, match="outside its folder"):
        load(delta, format="delta")


@pytest.fixture
def create_iceberg(tmp_path):
    def create_iceberg(rows, warehouse=f"file://{tmp_path}/warehouse", **properties):
        catalog = SqlCatalog(
            "test", uri=f"sqlite:///{tmp_path}/catalog.db", warehouse=warehouse, **properties
        )
        catalog.create_namespace("shop")
        table = catalog.create_table("shop.orders", rows.schema)
        table.append(rows)
        return table

    return create_iceberg


def folder_of(table):
    return Path(table.location().removeprefix("file://"))


def test_iceberg_values_keep_their_types(load, create_iceberg):
    folder = folder_of(create_iceberg(TYPED_TABLE))
    assert load(folder, format="iceberg")[1] == TYPED_ROWS
    assert load(folder, format="iceberg", limit=1)[1] == TYPED_ROWS[:1]


def test_iceberg_partitions_and_wider_types_apply_to_old_files(load, create_iceberg):
    table = create_iceberg(pa.table({"n": pa.array([1], pa.int32()), "part": ["a"]}))
    with table.update_schema() as update:
        update.update_column("n", LongType())
    with table.update_spec() as update:
        update.add_identity("part")
    table.append(pa.table({"n": [2**40, 3], "part": ["b c/%", None]}))

    _, rows = load(folder_of(table), format="iceberg")
    assert sorted(rows) == [(1, "a"), (3, None), (2**40, "b c/%")]


def test_a_moved_iceberg_table_has_all_its_snapshots(load, create_iceberg, tmp_path):
    table = create_iceberg(numbers([1, 2, 3]))
    first_id, first_metadata = table.current_snapshot().snapshot_id, table.metadata_location
    table.manage_snapshots().create_tag(first_id, "first").commit()
    before_deletion = time_between_commits()
    table.delete("n = 2")
    with table.update_schema() as update:
        update.rename_column("n", "number").add_column("added", StringType())

    folder = folder_of(table).rename(tmp_path / "moved")
    frame, rows = load(folder, format="iceberg")
    assert (list(frame.columns), rows) == (["number", "added"], [(1, None), (3, None)])
    assert "only the table's catalog knows" in frame.notes[0]

    for source in ({"version": first_id}, {"version": "first"}, {"as_of": before_deletion}):
        assert load(folder, format="iceberg", **source)[1] == [(1,), (2,), (3,)]
    assert load(folder, uri=first_metadata)[1] == [(1,), (2,), (3,)]
    with pytest.raises(InputError, match=f"the table has .*`first`.*`{first_id}`"):
        load(folder, format="iceberg", version=7)

    newest = max(folder.glob("metadata/*.metadata.json"))
    shutil.copy(newest, newest.with_name(newest.name[:6] + "rival.metadata.json"))
    with pytest.raises(InputError, match="have the same number: give the current metadata file"):
        load(folder, format="iceberg")


def add_delete_file(table, content, rows):
    """Adds a delete file to the current snapshot, as Spark and Athena do. pyiceberg writes none."""

    class DeleteManifestWriter(manifest.ManifestWriterV2):
        def content(self):
            return manifest.ManifestContent.DELETES

    path = folder_of(table) / "data/deletes.parquet"
    pyarrow.parquet.write_table(rows, path)
    delete_file = manifest.DataFile.from_args(
        content=content,
        file_path=f"file://{path}",
        file_format=manifest.FileFormat.PARQUET,
        partition=Record(),
        record_count=rows.num_rows,
        file_size_in_bytes=path.stat().st_size,
    )

    snapshot = table.current_snapshot()
    output = table.io.new_output(f"{table.location()}/metadata/deletes.avro")
    arguments = (table.spec(), table.schema(), output, snapshot.snapshot_id, "deflate")
    with DeleteManifestWriter(*arguments) as writer:
        entry = {"status": manifest.ManifestEntryStatus.ADDED, "data_file": delete_file}
        writer.add(manifest.ManifestEntry.from_args(**entry))
    manifests = [*snapshot.manifests(table.io), writer.to_manifest_file()]

    output = table.io.new_output(snapshot.manifest_list)
    with manifest.write_manifest_list(
        2, output, snapshot.snapshot_id, None, 2, "deflate"
    ) as writer:
        writer.add_manifests(manifests)


def test_iceberg_position_deletes_are_applied(load, create_iceberg):
    table = create_iceberg(numbers(range(20_000)))
    (task,) = table.scan().plan_files()
    positions = pa.table({"file_path": [task.file.file_path] * 2, "pos": [1, 19_000]})
    add_delete_file(table, manifest.DataFileContent.POSITION_DELETES, positions)

    _, rows = load(folder_of(table), format="iceberg")
    assert rows == [(it,) for it in range(20_000) if it not in (1, 19_000)]


def test_iceberg_equality_deletes_are_refused(load, create_iceberg):
    table = create_iceberg(numbers([10, 11, 12]))
    add_delete_file(table, manifest.DataFileContent.EQUALITY_DELETES, numbers([11]))

    with pytest.raises(InputError, match="equality deletes"):
        load(folder_of(table), format="iceberg")


def test_an_iceberg_folder_cannot_name_files_outside_it(load, create_iceberg, tmp_path):
    table = create_iceberg(numbers([1]))
    pyarrow.parquet.write_table(numbers([2]), tmp_path / "other.parquet")
    table.add_files([f"file://{tmp_path}/other.parquet"])

    with pytest.raises(InputError, match="other.parquet` is outside its folder"):
        load(folder_of(table), format="iceberg")


@pytest.fixture
def table_in_s3(create_iceberg, moto, moto_url):
    table = create_iceberg(
        numbers([1, 2, 3]),
        "s3://lake/warehouse",
        **{"s3.endpoint": moto_url, "s3.region": "us-east-1"},
    )
    table.delete("n = 2")
    return table


def test_iceberg_is_read_from_glue(load, table_in_s3, moto, moto_url):
    glue = moto("glue")
    glue.create_database(DatabaseInput={"Name": "shop"})
    parameters = {"table_type": "ICEBERG", "metadata_location": table_in_s3.metadata_location}
    glue.create_table(DatabaseName="shop", TableInput={"Name": "orders", "Parameters": parameters})
    glue.create_table(DatabaseName="shop", TableInput={"Name": "hive"})

    source = {"uri": "glue://shop", "endpoint": moto_url}
    assert load(**source, table="orders")[1] == [(1,), (3,)]
    with pytest.raises(
        InputError, match='not an Iceberg table: query it with uri = "athena://shop"'
    ):
        load(**source, table="hive")
    with pytest.raises(InputError, match="Glue: .*EntityNotFoundException"):
        load(**source, table="missing")


def test_iceberg_is_read_from_a_rest_catalog(load, table_in_s3, moto_url, monkeypatch):
    storage_settings = {}
    table_response = {
        "metadata-location": table_in_s3.metadata_location,
        "metadata": json.loads(table_in_s3.metadata.model_dump_json()),
        "config": storage_settings,
    }
    responses = {
        "/api/v1/config?warehouse=main": {"defaults": {}, "overrides": {}},
        "/api/v1/namespaces/shop/tables/orders": table_response,
    }

    class Catalog(BaseHTTPRequestHandler):
        def do_GET(self):
            is_allowed = self.headers["Authorization"] == "Bearer hunter2"
            error = {"error": {"message": "wrong token", "type": "NotAuthorized", "code": 401}}
            self.send_response(200 if is_allowed else 401)
            self.end_headers()
            self.wfile.write(json.dumps(responses[self.path] if is_allowed else error).encode())

    with HTTPServer(("127.0.0.1", 0), Catalog) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        source = {"uri": f"iceberg+http://127.0.0.1:{server.server_port}/api", "secret": "TOKEN"}
        source |= {"catalog": "main", "table": "shop.orders"}

        monkeypatch.setenv("TOKEN", "hunter3")
        with pytest.raises(InputError, match="wrong token"):
            load(**source)

        monkeypatch.setenv("TOKEN", "hunter2")
        with pytest.raises(InputError, match=r"AWS \(s3\) is not contacted"):
            load(**source)

        storage_settings["s3.endpoint"] = moto_url
        assert load(**source)[1] == [(1,), (3,)]
        server.shutdown()


def test_a_table_is_read_as_plain_files_only_on_request(load, delta, create_iceberg):
    write_deltalake(delta, pa.table({"n": [1, 2], "part": ["a", "a"]}), partition_by=["part"])
    iceberg = folder_of(create_iceberg(numbers([1])))

    for folder in (delta, delta / "part=a", iceberg / "data"):
        with pytest.raises(InputError, match="can hold deleted and outdated rows"):
            load(folder)
    assert not load(iceberg / "data", format="files")[0].notes

    for folder in (iceberg, iceberg.parent):
        with pytest.raises(InputError, match='`orders` is an Iceberg table.*format = "iceberg"'):
            load(folder)

    with pytest.raises(InputError, match="has no `_delta_log`"):
        load(iceberg, format="delta")
    with pytest.raises(InputError, match="`version` does not apply to files: set `format`"):
        load(delta, version=0)
