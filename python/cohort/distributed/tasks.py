"""What runs on an executor: one query in one partition, in a DuckDB of its own."""

import functools
import gc
import os
import tempfile
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Protocol

from ..engines.node import NODE_VARIABLE, Node
from ..engines.spark.settings import python_memory_mib
from ..monitor.partitions import PARTITION_MACRO
from ..monitor.tables import literal
from ..reading import Database
from .channels import CHANNEL_PREFIX
from .chunks import LocalCopy, MissingCopy, ReceivedFiles, Record, Summary, read_chunks
from .errors import encode_errors
from .schema import Schema

# For a Spark that Cohort did not start.
DEFAULT_MEMORY_MIB = 256


@dataclass
class Partition:
    index: int
    db: Database
    received: ReceivedFiles


class View(Protocol):
    """A table's rows in each partition."""

    @property
    def name(self) -> str: ...

    def query(self, partition: Partition) -> str: ...


@dataclass(frozen=True)
class StoredView:
    """A table whose files arrive as the task's input."""

    name: str
    schema: Schema
    # The value of `place` in each partition's first row, if the table has that column.
    first_places: Sequence[int] | None = None

    def query(self, partition: Partition) -> str:
        first_place = self.first_places[partition.index] if self.first_places else None
        return self.schema.read_query(partition.received.of_table(self.name), first_place)


@dataclass(frozen=True)
class ReplicatedView:
    """A table that is whole in every partition."""

    name: str
    schema: Schema
    # A Spark broadcast of a Parquet file's content.
    content: Any

    def query(self, partition: Partition) -> str:
        file = partition.db.new_file("parquet")
        file.write_bytes(self.content.value)
        return self.schema.read_query([file])


Output = Callable[[Partition], Iterator[Record]]


@dataclass(frozen=True)
class Task:
    views: Sequence[View]
    # Statements that define types and variables.
    definitions: Sequence[str]
    output: Output
    # None stands for all.
    only_partitions: Collection[int] | None = None

    def __call__(self, index: int, records: Iterable[Record]) -> Iterator[Record]:
        if self.only_partitions is not None and index not in self.only_partitions:
            return

        freeze_modules()
        with (
            encode_errors(),
            tempfile.TemporaryDirectory(dir=executor_folder()) as folder,
            open_task_database(Path(folder), index) as db,
        ):
            partition = Partition(index, db, ReceivedFiles(Path(folder), records))
            db.files += partition.received.paths.values()
            if not all(it.exists() for it in partition.received.paths.values()):
                yield index, MissingCopy(index)
                return

            for view in self.views:
                db.all(f"CREATE VIEW {view.name} AS {view.query(partition)}")
            for statement in self.definitions:
                db.all(statement)

            db.lock(Path(it) for name, it in os.environ.items() if name.startswith(CHANNEL_PREFIX))
            yield from self.output(partition)


@functools.cache
def freeze_modules() -> None:
    """PySpark collects garbage after every task, and would visit all objects of the imported modules each time."""
    gc.freeze()


def executor_folder() -> str:
    return os.environ["SPARK_LOCAL_DIRS"].split(",")[0]


def copy_to_disk(index: int, records: Iterable[Record]) -> Iterator[Record]:
    """Replaces a stored partition's chunks by a file, of which a query reads only the columns that it needs."""
    received = ReceivedFiles(Path(tempfile.mkdtemp(dir=executor_folder())), records)
    yield from ((index, it) for it in received.summaries)
    for (table, source), path in received.paths.items():
        yield index, LocalCopy(table, source, str(path))


def open_task_database(folder: Path, index: int) -> Database:
    has_node = NODE_VARIABLE in os.environ
    db = Database(
        folder, python_memory_mib(Node.from_environment()) if has_node else DEFAULT_MEMORY_MIB
    )
    # A query that needs more should fail with a reason, before the node is killed for its memory.
    db.max_memory = 2 * db.memory
    # Spark runs one task per core. A single thread also makes a repeated task write the same rows.
    db.all(f"SET threads = 1; CREATE OR REPLACE MACRO {PARTITION_MACRO} AS {index}")
    return db


def store_rows(
    query: str, view: StoredView, partition: Partition, details: Any = None
) -> Iterator[Record]:
    """Keeps a query's rows in their partition."""
    file = partition.db.new_file("parquet")
    rows = view.schema.write(partition.db, query, file)

    yield partition.index, Summary(partition.index, rows, details)
    for chunk in read_chunks(file, view.name, partition.index) if rows else ():
        yield partition.index, chunk


def shuffle_rows(
    query: str, target: str, view: StoredView, partition: Partition
) -> Iterator[Record]:
    """Sends each row to the partition that the SQL `target` names. The rows keep their order."""
    db = partition.db
    numbered = (
        f"SELECT *, {target} AS cohort_target, row_number() OVER () AS cohort_order FROM ({query})"
    )
    # Once the rows are sorted, each target's query reads only its own blocks.
    db.all(
        "CREATE TABLE outgoing AS SELECT * EXCLUDE (cohort_order) "
        f"FROM ({numbered}) ORDER BY cohort_target, cohort_order"
    )

    for (index,) in db.all("SELECT DISTINCT cohort_target FROM outgoing ORDER BY 1"):
        file = db.new_file("parquet")
        rows = f"SELECT * EXCLUDE (cohort_target) FROM outgoing WHERE cohort_target = {index}"
        view.schema.write(db, rows, file)
        yield from ((index, chunk) for chunk in read_chunks(file, view.name, partition.index))
        file.unlink()


def format_csv(query: str, name: str, has_header: bool, partition: Partition) -> Iterator[Record]:
    file = partition.db.new_file("csv")
    options = f"FORMAT csv, HEADER {has_header and partition.index == 0}"
    (rows,) = partition.db.one(f"COPY ({query}\n) TO {literal(str(file))} ({options})")

    yield partition.index, Summary(partition.index, rows)
    yield from ((partition.index, it) for it in read_chunks(file, name, partition.index))
