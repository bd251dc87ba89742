"""The few things that Spark is asked to do. Every dataset has the same partitions, so any two line up."""

from collections.abc import Iterable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Any

from pyspark import SparkContext, StorageLevel

from .chunks import Chunk, ReceivedFiles, Record, Summary, read_chunks
from .errors import decode_errors
from .tasks import Task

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


def unpack_broadcast(index: int, chunks: Any, _: object) -> Iterator[Record]:
    return ((index, chunk) for chunk in chunks.value)


class Scheduler:
    def __init__(self, context: SparkContext, partition_count: int, input_bytes: int) -> None:
        self.context = context
        self.partition_count = partition_count
        self.stripes = 1 + input_bytes // partition_count // STRIPE_BYTES
        # The input of tasks that read files. Spark runs them where it keeps this, so a host reads the same part of
        # the files each time, and finds it in its cache.
        self.file_readers: Dataset = self.shuffle(context.parallelize([], 1))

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
        if not self.file_readers.is_cached:
            self.file_readers = records.persist(StorageLevel.DISK_ONLY)

    def store(self, records: Dataset) -> list[Summary]:
        """Computes a dataset and keeps it on the executors' disks."""
        records.persist(StorageLevel.DISK_ONLY)
        with decode_errors():
            return sorted(records.mapPartitions(select_summaries).collect())

    def fetch(self, records: Dataset, folder: Path, is_large: bool) -> ReceivedFiles:
        """Computes a dataset and writes its files to the driver's disk."""
        with decode_errors():
            if not is_large or self.stripes == 1:
                return ReceivedFiles(folder, records.collect())

            stripes = records.map(partial(assign_stripe, self.stripes))
            stripes = stripes.partitionBy(self.partition_count * self.stripes, same_number)
            return ReceivedFiles(folder, stripes.toLocalIterator(prefetchPartitions=True))

    def send(self, table: str, files: Iterable[Path]) -> Dataset:
        """Makes each of the driver's files one partition, and deletes it."""
        partitions = []
        for index, file in enumerate(files):
            # Unlike other ways to send data, a broadcast can wait on the driver's disk.
            chunks = self.context.broadcast(list(read_chunks(file, table, index)))
            unpack = partial(unpack_broadcast, index, chunks)
            partitions.append(self.context.parallelize([index], 1).flatMap(unpack))
            file.unlink()
        return self.shuffle(self.context.union(partitions))
