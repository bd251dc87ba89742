"""The few things that Spark is asked to do. Every dataset has the same partitions, so any two line up."""

import itertools
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from pyspark import SparkContext, StorageLevel

from .chunks import CHUNK_BYTES, Chunk, LocalCopy, ReceivedFiles, Record, Summary, read_chunks
from .errors import decode_errors
from .tasks import Task, copy_to_disk

# A PySpark RDD of records.
Dataset = Any
# Spark holds the result of a task in memory, so large ones are fetched in stripes of about this size.
STRIPE_BYTES = 16 << 20


def same_number(key: int) -> int:
    """Spark lines up two datasets only if this very function has partitioned both."""
    return key


def select_summaries(records: Iterable[Record]) -> Iterator[Summary]:
    return (item for _, item in records if isinstance(item, Summary))


def assign_stripe(stripes: int, record: Record) -> Record:
    index, item = record
    stripe = item.offset // (1 << 20) % stripes if isinstance(item, Chunk) else 0
    return index * stripes + stripe, item


def remove_copy(record: Record) -> None:
    if isinstance(record[1], LocalCopy):
        Path(record[1].path).unlink(missing_ok=True)


def unpack_broadcast(index: int, chunks: Any, _: object) -> Iterator[Record]:
    return ((index, chunk) for chunk in chunks.value)


class Scheduler:
    def __init__(self, context: SparkContext, partition_count: int) -> None:
        self.context = context
        self.partition_count = partition_count
        # For each stored dataset's id, a small dataset that names its files. Reading a file is much faster than
        # getting its chunks from Spark, but only the chunks are available on every executor.
        self.local_copies = dict[int, Dataset]()
        # The input of tasks that read files. Spark runs them where it keeps this, so a host reads the same part of
        # the files each time, and finds it in its cache.
        self.file_readers: Dataset = self.place_consecutively()
        self.has_read_files = False

    def place_consecutively(self) -> Dataset:
        """Returns an empty dataset, of which each core's executor keeps consecutive partitions.

        A host fetches a file ahead of its reader. That is wasted if another host has the next partition.
        """
        empty = self.shuffle(self.context.parallelize([], 1)).persist(StorageLevel.DISK_ONLY)
        empty.coalesce(self.context.defaultParallelism).count()
        return empty

    def apply(self, task: Task, inputs: Sequence[Dataset], is_shuffled: bool = False) -> Dataset:
        """Describes the task's output. Nothing runs yet."""
        records = inputs[0] if len(inputs) == 1 else self.context.union(list(inputs))
        assert records.getNumPartitions() == self.partition_count, "the inputs line up"

        output = records.mapPartitionsWithIndex(task, preservesPartitioning=not is_shuffled)
        return self.shuffle(output) if is_shuffled else output

    def shuffle(self, records: Dataset) -> Dataset:
        return records.partitionBy(self.partition_count, same_number)

    def write_shuffle(self, shuffled: Dataset) -> None:
        """Runs the tasks before a shuffle. Spark keeps their files for the later reads."""
        with decode_errors():
            self.context.runJob(shuffled, select_summaries, [0])

    def remember_hosts(self, records: Dataset) -> None:
        """Makes later tasks that read files run where this small dataset is first computed."""
        if not self.has_read_files:
            self.file_readers = records.persist(StorageLevel.DISK_ONLY)
            self.has_read_files = True

    def store(self, records: Dataset) -> list[Summary]:
        """Computes a dataset and keeps it on the executors' disks."""
        records.persist(StorageLevel.DISK_ONLY)
        copies = records.mapPartitionsWithIndex(copy_to_disk).persist(StorageLevel.DISK_ONLY)
        self.local_copies[records.id()] = copies
        with decode_errors():
            return sorted(it for _, it in copies.collect() if isinstance(it, Summary))

    def drop(self, records: Dataset) -> None:
        """Frees the disk space of a stored dataset."""
        copies = self.local_copies.pop(records.id())
        with decode_errors():
            copies.foreach(remove_copy)
        copies.unpersist()
        records.unpersist()

    def fetch(
        self, task: Task, inputs: Sequence[Dataset], folder: Path, partition_bytes: int
    ) -> ReceivedFiles:
        """Runs a task and writes its files to the driver's disk. `partition_bytes` is 0 if they are small."""
        copies = self.local_copies.get(inputs[0].id()) if len(inputs) == 1 else None
        records = self.apply(task, [copies] if copies else inputs)
        if inputs[0] is self.file_readers and not partition_bytes:
            self.remember_hosts(records)

        with decode_errors():
            received = ReceivedFiles(folder, self.collect(records, partition_bytes))
            # Spark prefers the executor that has a copy, but gives an idle one any task.
            if received.missing_copies:
                records = self.apply(replace(task, only_partitions=received.missing_copies), inputs)
                received.add(self.collect(records, partition_bytes))
        return received

    def collect(self, records: Dataset, partition_bytes: int) -> Iterable[Record]:
        if partition_bytes * self.partition_count <= STRIPE_BYTES:
            return list(records.collect())

        stripe_count = 1 + partition_bytes // STRIPE_BYTES
        stripes = records.map(partial(assign_stripe, stripe_count))
        stripes = stripes.partitionBy(self.partition_count * stripe_count, same_number)
        fetched: Iterator[Record] = stripes.toLocalIterator(prefetchPartitions=True)
        return fetched

    def send(self, table: str, files: Iterable[Path]) -> Dataset:
        """Makes each of the driver's files one partition, and deletes it."""
        pieces = []
        for index, file in enumerate(files):
            chunks = read_chunks(file, table, index)
            while batch := list(itertools.islice(chunks, STRIPE_BYTES // CHUNK_BYTES)):
                # Unlike other ways to send data, a broadcast can wait on the driver's disk.
                unpack = partial(unpack_broadcast, index, self.context.broadcast(batch))
                pieces.append(self.context.parallelize([index], 1).flatMap(unpack))
            file.unlink()
        return self.shuffle(self.context.union(pieces))
