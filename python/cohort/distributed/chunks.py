"""Passes files through Spark as small records, so that no process holds a whole partition."""

from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any, NamedTuple

# PySpark buffers up to 1,000 records of a shuffle before it checks its memory.
CHUNK_BYTES = 1 << 17


class Chunk(NamedTuple):
    table: str
    # The partition that wrote the file.
    source: int
    offset: int
    data: bytes


class Summary(NamedTuple):
    """Accompanies the chunks that one task has written."""

    source: int
    rows: int
    details: Any = None


class LocalCopy(NamedTuple):
    """Stands for the chunks of a file that lies on an executor's disk."""

    table: str
    source: int
    path: str


class MissingCopy(NamedTuple):
    """The only result of a task that ran on another executor than its `LocalCopy`."""

    source: int


# The key is the partition to which the record goes.
Record = tuple[int, Chunk | Summary | LocalCopy | MissingCopy]


def read_chunks(file: Path, table: str, source: int) -> Iterator[Chunk]:
    with file.open("rb") as stream:
        offset = 0
        while data := stream.read(CHUNK_BYTES):
            yield Chunk(table, source, offset, data)
            offset += len(data)


class ReceivedFiles:
    """Rebuilds files from chunks, which may arrive in any order."""

    def __init__(self, folder: Path, records: Iterable[Record]) -> None:
        self.summaries = list[Summary]()
        self.paths = dict[tuple[str, int], Path]()
        self.missing_copies = list[int]()
        self.folder = folder
        self.add(records)

    def add(self, records: Iterable[Record]) -> None:
        for _, item in records:
            if isinstance(item, Summary):
                self.summaries.append(item)
            elif isinstance(item, LocalCopy):
                self.paths[item.table, item.source] = Path(item.path)
            elif isinstance(item, MissingCopy):
                self.missing_copies.append(item.source)
            else:
                self.write(item)

    def write(self, chunk: Chunk) -> None:
        key = (chunk.table, chunk.source)
        mode = "r+b" if key in self.paths else "wb"
        path = self.paths.setdefault(key, self.folder / f"{chunk.table}-{chunk.source}")
        with path.open(mode) as stream:
            stream.seek(chunk.offset)
            stream.write(chunk.data)

    def of_table(self, table: str) -> list[Path]:
        """Returns the files in the order of their partitions, which keeps the order of the rows."""
        return [path for (name, _), path in sorted(self.paths.items()) if name == table]
