"""Keeps encoded rows on disk, and distributes them among the instances."""

from __future__ import annotations

import zlib
from collections.abc import Iterator, Sequence
from functools import cached_property
from pathlib import Path
from typing import Any

import numpy
from scipy import sparse

from .group import InstanceGroup

# Arrays with an entry for each row, named like the arguments of XGBoost's `DMatrix`: `data` (dense or
# sparse), `label`, and optionally `weight` and `qid`.
Batch = dict[str, Any]
SPARSE_ARRAYS = ("data", "indices", "indptr")


def select_rows(batch: Batch, selection: numpy.ndarray | slice) -> Batch:
    return {name: values[selection] for name, values in batch.items()}


def concatenate(batches: Sequence[Batch]) -> Batch:
    def join(arrays: list[Any]) -> Any:
        return (
            sparse.vstack(arrays, "csr")
            if sparse.issparse(arrays[0])
            else numpy.concatenate(arrays)
        )

    return {name: join([batch[name] for batch in batches]) for name in batches[0]}


def to_arrays(batch: Batch) -> dict[str, Any]:
    arrays = dict(batch)
    if sparse.issparse(batch["data"]):
        arrays.update((name, getattr(batch["data"], name)) for name in SPARSE_ARRAYS)
    return {name: numpy.ascontiguousarray(values) for name, values in arrays.items()}


def checksum(batch: Batch) -> list[int]:
    return [zlib.crc32(values) for values in to_arrays(batch).values()]


def save_batch(batch: Batch, path: Path) -> Path:
    # Not a pickle, because these files cross the network.
    with path.open("wb") as file:
        numpy.savez(file, **to_arrays(batch))
    return path


def load_batch(path: Path, width: int) -> Batch:
    with numpy.load(path) as arrays:
        batch = dict(arrays)
    if "indptr" in batch:
        parts = tuple(batch.pop(name) for name in SPARSE_ARRAYS)
        batch["data"] = sparse.csr_matrix(parts, shape=(len(batch["label"]), width))
    return batch


class SpooledRows:
    """An instance's rows, in a file for each batch. A batch can be empty."""

    def __init__(self, files: list[Path], width: int) -> None:
        self.files = files
        self.width = width

    def batches(self) -> Iterator[Batch]:
        return (load_batch(path, self.width) for path in self.files)

    def arrays(self, name: str) -> Iterator[numpy.ndarray]:
        """Yields one array of each batch, if the batches have it."""
        for path in self.files:
            with numpy.load(path) as arrays:
                if name in arrays.files:
                    yield arrays[name]

    def column(self, name: str) -> Any:
        """Returns the labels, weights or query IDs of all rows, or None if there are none."""
        arrays = list(self.arrays(name))
        return numpy.concatenate(arrays) if arrays else None

    @cached_property
    def batch_lengths(self) -> list[int]:
        return list(map(len, self.arrays("label")))

    @property
    def shape(self) -> tuple[int, int]:
        return sum(self.batch_lengths), self.width

    @property
    def stored_bytes(self) -> int:
        return sum(path.stat().st_size for path in self.files)


class RowDistributor:
    """Sends rows to the instances of a group, in the table's order.

    With `first_row`, the rows are dealt out in turn, and this instance's first row has that index in
    the table. With None, every instance gets every row.
    """

    def __init__(self, group: InstanceGroup, first_row: int | None) -> None:
        self.group = group
        self.next_row = first_row
        self.folder = group.new_folder()
        self.files_by_rank: list[list[Path]] = [[] for _ in range(group.count)]

    def add(self, batch: Batch, turns: numpy.ndarray | None = None) -> None:
        """Adds the next rows. `turns` replaces their indices, so that several can stay together."""
        count = self.group.count
        for rank, files in enumerate(self.files_by_rank):
            share = batch
            if turns is not None:
                share = select_rows(batch, turns % count == rank)
            elif self.next_row is not None:
                share = select_rows(batch, slice((rank - self.next_row) % count, None, count))
            files.append(save_batch(share, self.folder / f"{rank}-{len(files)}"))

        if self.next_row is not None:
            self.next_row += len(batch["label"])

    def finish(self, width: int) -> SpooledRows:
        return SpooledRows(self.group.exchange(self.files_by_rank), width)
