"""A database whose large tables are split into partitions. The base class documents each method.

The driver's DuckDB has only a placeholder for such a table. A query over it can be described, but fails if it runs.
"""

import itertools
import re
import shutil
import uuid
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

import duckdb
from pyspark import SparkContext

from .. import table as reader
from ..files import InputError, format_count, format_value
from ..monitor.partitions import PARTITION_MACRO, Order
from ..monitor.tables import Table, clean_csv_query, parquet_scan
from ..reading import Database
from . import channels, sources
from .chunks import ReceivedFiles, Summary
from .ranges import SAMPLE_ROWS, range_target_sql, sort_key_sql
from .scheduler import Dataset, Scheduler
from .schema import Schema
from .tasks import (
    Output,
    ReplicatedView,
    StoredView,
    Task,
    View,
    format_csv,
    shuffle_rows,
    store_rows,
)

# A cached table up to this size moves to the driver, where queries start at once.
MAX_REPLICATED_CELLS = 1_000_000
# A source is divided again if one partition has this many times its share.
MAX_IMBALANCE = 3
MIN_REBALANCED_ROWS = 100_000
MAX_NOTES_PER_SOURCE = 5
BYTES_PER_CELL = 8


@dataclass(frozen=True)
class PartitionedTable:
    view: View
    # None if the partitions read files.
    dataset: Dataset | None
    # The SQL of the key by which the rows were shuffled.
    keys: Sequence[str] = ()


@dataclass(frozen=True)
class PendingRead:
    """A table whose layout is known, but whose rows are still in the files."""

    source: sources.TextSource
    tasks: list[dict[str, Any]]


class PartitionedDatabase(Database):
    def __init__(
        self,
        folder: Path,
        memory: int,
        context: SparkContext,
        partition_count: int,
        input_bytes: int = 0,
    ) -> None:
        super().__init__(folder, memory)
        self.max_memory = 2 * memory
        self.partition_count = partition_count
        self.scheduler = Scheduler(context, partition_count)
        # About the size of the sources as text.
        self.input_bytes = input_bytes
        # Queries are searched for table names, which must not occur in a user's text.
        self.prefix = f"t{uuid.uuid4().hex[:12]}_"
        self.partitioned = dict[str, PartitionedTable]()
        self.replicated = dict[str, ReplicatedView]()
        self.definitions = list[str]()
        # By the SQL that `keep` has returned.
        self.row_counts = dict[str, int]()
        # Both hold the files to which one host would write the parsed rows. Samples stay on the driver.
        self.pending_reads = dict[Path, PendingRead]()
        self.samples = set[Path]()
        # The last result of `cache` for each name.
        self.cached = dict[str, str]()

    def new_name(self) -> str:
        return f"{self.prefix}{next(self.numbers)}"

    def names_in(self, sql: str) -> list[str]:
        return list(dict.fromkeys(re.findall(rf"{self.prefix}\d+", sql)))

    def tables_in(self, sql: str) -> list[PartitionedTable]:
        return [self.partitioned[it] for it in self.names_in(sql) if it in self.partitioned]

    def register(self, table: PartitionedTable, schema: Schema, has_place: bool = False) -> str:
        name = table.view.name
        self.partitioned[name] = table
        self.all(f"CREATE VIEW {name} AS {schema.placeholder_query(has_place)}")
        return f"(FROM {name})"

    def build_task(self, query: str, output: Output) -> tuple[Task, list[Dataset]]:
        """Returns a task that has the tables in `query`, and its inputs."""
        tables = self.tables_in(query)
        names = self.names_in(" ".join([query, *self.definitions]))
        replicas = [self.replicated[it] for it in names if it in self.replicated]
        task = Task([*(it.view for it in tables), *replicas], list(self.definitions), output)

        inputs = [it.dataset for it in tables if it.dataset is not None]
        return task, inputs or [self.scheduler.file_readers]

    def plan(self, query: str, output: Output, is_shuffled: bool = False) -> Dataset:
        """Describes what `output` yields in each partition of the tables in `query`."""
        task, inputs = self.build_task(query, output)
        return self.scheduler.apply(task, inputs, is_shuffled)

    @contextmanager
    def explain_memory_errors(self, query: str) -> Iterator[None]:
        try:
            yield
        except duckdb.OutOfMemoryException:
            shuffled = [it for it in self.tables_in(query) if it.keys]
            largest_keys = [self.largest_key(it) for it in shuffled]
            if not largest_keys:
                raise InputError("a partition does not fit into memory: raise --memory") from None

            rows, key = max(largest_keys)
            raise InputError(
                f"the key {format_value(key)} has {format_count(rows, 'row')}, which do not fit into "
                "one partition's memory: raise --memory, or filter that key out"
            ) from None

    def largest_key(self, table: PartitionedTable) -> tuple[int, str]:
        keys = ", ".join(table.keys)
        # A failure of this query must not start another search.
        self.partitioned[table.view.name] = replace(table, keys=())
        counts = (
            f"SELECT count(*) AS n, concat_ws(', ', {keys}) FROM {table.view.name} GROUP BY {keys}"
        )
        largest = self.gather(f"{counts} ORDER BY n DESC LIMIT 1")
        return max(self.all(f"FROM {largest}"), default=(0, ""))

    def store_dataset(self, query: str, dataset: Dataset) -> list[Summary]:
        with self.explain_memory_errors(query):
            return self.scheduler.store(dataset)

    def fetch(self, query: str, output: Output, is_large: bool) -> ReceivedFiles:
        task, inputs = self.build_task(query, output)
        partition_bytes = self.estimate_partition_bytes(query) if is_large else 0
        with self.explain_memory_errors(query):
            return self.scheduler.fetch(task, inputs, self.folder, partition_bytes)

    def estimate_partition_bytes(self, query: str) -> int:
        """Estimates the size of a query's result in its largest partition."""
        views = [it.view for it in self.tables_in(query)]
        places = [it.first_places or () for it in views if isinstance(it, StoredView)]
        rows = max(
            (end - start for it in places for start, end in itertools.pairwise(it)), default=0
        )

        # Long texts make the first estimate the larger one, and added rows or columns the second.
        cells = rows * len(self.describe_columns(query))
        return max(self.input_bytes // self.partition_count, cells * BYTES_PER_CELL)

    def gather(self, query: str, is_large: bool = False) -> str:
        if not self.tables_in(query):
            return f"({query})"

        view = StoredView(self.new_name(), Schema.of(self, query))
        received = self.fetch(query, partial(store_rows, query, view), is_large)
        return f"({view.schema.read_query(received.of_table(view.name))})"

    def count(self, rows: str, sql: str = "*") -> int:
        known_count = self.row_counts.get(rows) if sql == "*" else None
        return super().count(rows, sql) if known_count is None else known_count

    def replicate(self, query: str) -> str:
        name = self.new_name()
        schema = Schema.of(self, query)
        file = self.new_file("parquet")
        schema.write(self, f"FROM {self.gather(query)}", file)

        content = self.scheduler.context.broadcast(file.read_bytes())
        self.replicated[name] = ReplicatedView(name, schema, content)
        self.all(f"CREATE VIEW {name} AS {schema.read_query([file])}")
        return f"(FROM {name})"

    def define(self, statement: str) -> None:
        self.all(statement)
        self.definitions.append(statement)

    def shuffle(self, query: str, target: str, keys: Sequence[str] = ()) -> str:
        if not self.tables_in(query):
            return f"({query})"

        view = StoredView(self.new_name(), Schema.of(self, query))
        target = f"(({target}) % {self.partition_count})::INTEGER"
        dataset = self.plan(query, partial(shuffle_rows, query, target, view), is_shuffled=True)
        if any(it.keys for it in self.tables_in(query)):
            # Run it now, so that a key that is too large is blamed on this query.
            with self.explain_memory_errors(query):
                self.scheduler.write_shuffle(dataset)
        return self.register(PartitionedTable(view, dataset, keys), view.schema)

    def range_target(self, query: str, order: Order) -> str:
        if not self.tables_in(query):
            return "0"

        keys = f"SELECT {sort_key_sql(order)} AS key FROM ({query})"
        sample = self.gather(f"FROM ({keys}) USING SAMPLE {SAMPLE_ROWS} ROWS (reservoir, 0)")
        sorted_keys = [key for (key,) in self.all(f"FROM {sample} ORDER BY 1")]
        return range_target_sql(order, sorted_keys, self.partition_count)

    def value_counts(self, rows: str, sql: str, is_in_ranges: bool = False) -> str:
        partial_counts = super().value_counts(rows, sql)
        if not self.tables_in(rows):
            return partial_counts

        values = f"SELECT {sql} AS v FROM {rows}"
        target = self.range_target(values, [("v", "ASC")]) if is_in_ranges else "hash(v)"
        shuffled = self.shuffle(f"FROM {partial_counts}", target)
        return f"(SELECT v, sum(n)::BIGINT AS n FROM {shuffled} GROUP BY v)"

    def matching_rows(
        self, rows: str, keys: Sequence[str], other: str, other_keys: Sequence[str]
    ) -> str:
        wanted_keys = [f"wanted{index}" for index in range(len(keys))]
        aliases = ", ".join(
            f"{sql} AS {it}" for sql, it in zip(other_keys, wanted_keys, strict=True)
        )
        wanted = self.by_key(
            f"SELECT DISTINCT {aliases}, {PARTITION_MACRO} AS home FROM {other}", wanted_keys
        )

        condition = " AND ".join(f"{key} = {it}" for key, it in zip(keys, wanted_keys, strict=True))
        matches = f"SELECT r.*, home FROM {self.by_key(f'FROM {rows}', keys)} r JOIN {wanted} ON {condition}"
        return f"(SELECT * EXCLUDE (home) FROM {self.shuffle(matches, 'home')})"

    def keep(self, query: str) -> tuple[str, int]:
        if not self.tables_in(query):
            return super().keep(query)

        view = StoredView(self.new_name(), Schema.of(self, query))
        dataset = self.plan(query, partial(store_rows, query, view))
        return self.register_numbered(
            view, dataset, [it.rows for it in self.store_dataset(query, dataset)]
        )

    def register_numbered(
        self, view: StoredView, dataset: Dataset, sizes: Sequence[int]
    ) -> tuple[str, int]:
        view = replace(view, first_places=[0, *itertools.accumulate(sizes)])
        rows = self.register(PartitionedTable(view, dataset), view.schema, True)
        self.row_counts[rows] = sum(sizes)
        return rows, sum(sizes)

    def cache(self, name: str, query: str) -> str:
        if name in self.cached:
            self.drop(self.cached.pop(name))
        if not self.tables_in(query):
            return self.replicate(query)

        view = StoredView(self.new_name(), Schema.of(self, query))
        dataset = self.plan(query, partial(store_rows, query, view))
        rows = sum(it.rows for it in self.store_dataset(query, dataset))
        # Rows stay in their partition, so they still meet those with the same key.
        keys = [key for it in self.tables_in(query) for key in it.keys]
        has_keys = set(keys) <= {name for name, _ in view.schema.columns}
        table = self.register(
            PartitionedTable(view, dataset, keys[:1] if has_keys else ()), view.schema
        )

        self.cached[name] = table
        is_small = rows * len(view.schema.columns) <= MAX_REPLICATED_CELLS
        return self.replicate(f"FROM {table}") if is_small else table

    def drop(self, table_sql: str) -> None:
        if tables := self.tables_in(table_sql):
            self.scheduler.drop(tables[0].dataset)
        else:
            super().drop(table_sql)

    def store(self, query: str, names: Sequence[str], is_named: bool = True) -> Table:
        if not self.tables_in(query):
            return super().store(query, names, is_named)

        aliases = [f"c{index}" for index in range(len(names))]
        rows, count = self.keep(f"FROM ({query}) t({', '.join(aliases)})")
        source = f"(SELECT * EXCLUDE (place) FROM {rows})"
        return Table(source, dict(zip(names, aliases, strict=True)), count, is_named)

    def align(self, rows: str, other: str) -> str:
        assert not self.tables_in(rows), "the rows are in this process"
        if not self.tables_in(other):
            return rows

        local_rows, _ = super().keep(f"FROM {rows}")
        sent_rows, _ = self.send(local_rows, self.partition_totals(other, "1"))
        return f"(SELECT * EXCLUDE (place) FROM {sent_rows})"

    def send(self, local_rows: str, sizes: Sequence[int]) -> tuple[str, int]:
        """Moves a result of `keep` from the driver into partitions of these sizes."""
        query = f"SELECT * EXCLUDE (place) FROM {local_rows}"
        view = StoredView(self.new_name(), Schema.of(self, query))

        def write_partitions() -> Iterator[Path]:
            for start, end in itertools.pairwise([0, *itertools.accumulate(sizes)]):
                file = self.new_file("parquet")
                view.schema.write(self, f"{query} WHERE place >= {start} AND place < {end}", file)
                self.input_bytes += file.stat().st_size
                yield file

        dataset = self.scheduler.send(view.name, write_partitions())
        super().drop(local_rows)
        return self.register_numbered(view, dataset, sizes)

    def copy_to(self, query: str, file: Path, has_header: bool = True, options: str = "") -> int:
        if file.suffix == ".parquet" or not self.tables_in(query):
            return super().copy_to(f"FROM {self.gather(query, True)}", file, has_header, options)

        name = self.new_name()
        received = self.fetch(query, partial(format_csv, query, name, has_header), True)
        with file.open("wb") as destination:
            for piece in received.of_table(name):
                with piece.open("rb") as rows:
                    shutil.copyfileobj(rows, destination, 1 << 20)
                piece.unlink()
        return sum(it.rows for it in received.summaries)

    def scan_parquet(self, files: Sequence[Path], has_positions: bool = False) -> str:
        paths = channels.find_all(list(files))
        schema = Schema.of(self, f"FROM {parquet_scan(files)}")
        if paths is None and not has_positions:
            return parquet_scan(files)
        if paths is None:
            # A user's column could be named `place` or `rowid`, and would then replace the row number.
            aliases = ", ".join(f"p{index}" for index in range(len(schema.columns)))
            scan = f"{parquet_scan(files)} t({aliases})"
            rows, _ = self.spread(f"SELECT *, file_index, file_row_number FROM {scan}")
            return f"(SELECT * EXCLUDE (place) FROM {rows})"

        pieces = sources.divide_parquet(self, files, paths, self.partition_count)
        view = sources.ParquetView(self.new_name(), schema, has_positions, pieces)
        return self.register(PartitionedTable(view, None), view.full_schema())

    def spread(self, query: str) -> tuple[str, int]:
        """Is like `keep`, but divides rows that only the driver can read among the partitions."""
        rows, count = super().keep(query)
        ends = [count * index // self.partition_count for index in range(self.partition_count + 1)]
        return self.send(rows, [end - start for start, end in itertools.pairwise(ends)])

    def parse_table(
        self, files: Sequence[Path], output: Path, root: Path, direct: bool, **options: Any
    ) -> reader.Table:
        paths = channels.find_all(list(files))
        if options.get("limit") is not None:
            self.samples.add(output)
        if output in self.samples or paths is None or reader.is_parsed_whole(files[0]):
            return super().parse_table(files, output, root, direct, **options)

        source = sources.TextSource(paths, channels.ChannelPath.find(root), options)
        results = dict[str, Any]()
        while True:
            plan = reader.plan_tasks(files, root, direct, self.partition_count, results, **options)
            if "pending" not in plan:
                self.pending_reads[output] = PendingRead(source, plan.get("tasks", []))
                return reader.Table(plan)

            dataset = self.plan("", partial(sources.scan_files, source, plan["pending"]))
            self.scheduler.remember_hosts(dataset)
            for summary in self.store_dataset("", dataset):
                results |= summary.details

    def keep_parsed(
        self, table: reader.Table, output: Path, query_for: Callable[[Path], str]
    ) -> tuple[str, int]:
        if output in self.samples:
            return super().keep_parsed(table, output, query_for)
        if (pending := self.pending_reads.pop(output, None)) is None:
            return self.spread(query_for(output))

        output.touch()
        view = StoredView(self.new_name(), Schema.of(self, query_for(output)))
        load = partial(sources.load_files, pending.source, pending.tasks, query_for, view)
        dataset = self.plan("", load)
        summaries = self.store_dataset("", dataset)

        pieces = [piece for it in summaries for piece in it.details]
        table.rows = sum(it["rows"] for it in pieces)
        table.skipped = sum(it["skipped"] for it in pieces)
        table.notes += [note for it in pieces for note in it["notes"]][:MAX_NOTES_PER_SOURCE]

        sizes = [it.rows for it in summaries]
        rows, count = self.register_numbered(view, dataset, sizes)
        if max(sizes) < max(MIN_REBALANCED_ROWS, MAX_IMBALANCE * count // self.partition_count):
            return rows, count

        # A compressed file cannot be cut, so one partition has read all of it.
        moved_rows = self.shuffle(f"FROM {rows}", f"place * {self.partition_count} // {count}")
        return self.keep(f"SELECT * EXCLUDE (place) FROM {moved_rows}")

    def load_parsed(self, table: reader.Table, output: Path) -> Table:
        if not table.names:
            return self.build([])

        rows, count = self.keep_parsed(table, output, partial(clean_csv_query, len(table.names)))
        aliases = {name: f"c{index}" for index, name in enumerate(table.names)}
        return Table(f"(SELECT * EXCLUDE (place) FROM {rows})", aliases, count)
