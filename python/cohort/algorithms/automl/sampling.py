"""Divides a large table into shards, each of which is a stratified random sample of all its rows.

The search uses shard 0, and the final fit (`refit.py`) loads a few shards at a time. All sizes depend only on the
table, never on the host.
"""

import math
import zlib
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any

import numpy
from numpy.lib.recfunctions import repack_fields

SHARD_CELLS = 10_000_000
SHARD_ROW_RANGE = (50_000, 500_000)
# No model is fitted on more shards. A table up to this size is not sampled at all.
MAX_SHARDS_IN_MEMORY = 4
# More shards need more models, so this limits the ensemble's size and its prediction time.
MAX_SHARDS = 256
# A sample has this many rows of each class, unless that would add more than a tenth to its size.
MIN_CLASS_ROWS = 1000
# The number of cells that are converted at a time.
CHUNK_CELLS = 1_000_000


def max_shard_rows(feature_count: int, class_count: int) -> int:
    # Classes count as columns, because predictions hold a number for each.
    return int(numpy.clip(SHARD_CELLS // (feature_count + class_count), *SHARD_ROW_RANGE))


def max_test_sample_rows(shard_rows: int) -> int:
    """Keeps the proportions of the default split, because every fit predicts the test sample."""
    return shard_rows // 4


def is_large(rows: int, shard_rows: int) -> bool:
    return rows > MAX_SHARDS_IN_MEMORY * shard_rows


class StratifiedSampler:
    """Deals the rows of each stratum (a class, or all rows for regression) into equal parts.

    A stratum has one part per shard. A rare one has fewer parts, which the shards reuse in turn.
    """

    def __init__(self, stratum_sizes: Sequence[int], shard_rows: int, seed: int) -> None:
        sizes = numpy.array(stratum_sizes)
        min_rows = int(numpy.clip(shard_rows // (10 * len(sizes)), 1, MIN_CLASS_ROWS))
        self.total_rows = int(sizes.sum())
        self.shard_count = max(1, math.ceil(self.total_rows / shard_rows))
        self.part_counts = (sizes // min_rows).clip(1, self.shard_count)
        self.part_counts[sizes == 0] = self.shard_count

        self.generators = [numpy.random.default_rng([seed, it]) for it in range(len(sizes))]
        # For each stratum, the parts that were drawn for its next rows.
        self.pending_parts = [numpy.empty(0, int) for _ in sizes]

    def weights(self) -> Any:
        """Returns the stratum weights that restore the table's proportions, or None if a shard has them already."""
        weights = self.part_counts / self.shard_count
        return weights if weights.min() < 1 else None

    def assign_parts(self, strata: numpy.ndarray) -> Any:
        """Returns the parts of the table's next rows. The result does not depend on how the table is chunked."""
        parts = numpy.empty(len(strata), int)
        for stratum in numpy.unique(strata):
            rows = numpy.flatnonzero(strata == stratum)
            part_count = self.part_counts[stratum]
            pending = self.pending_parts[stratum]

            # Each run of `part_count` rows gives one row to each part, which spreads a part evenly over sorted data.
            run_count = math.ceil((len(rows) - len(pending)) / part_count)
            permutations = self.generators[stratum].random((run_count, part_count)).argsort(axis=1)
            drawn = numpy.concatenate([pending, permutations.ravel()])

            parts[rows] = drawn[: len(rows)]
            self.pending_parts[stratum] = drawn[len(rows) :].copy()
        return parts


class Shards:
    """Encoded rows on disk. Strata with the same number of parts share one file per part."""

    def __init__(
        self, folder: Path, row_type: numpy.dtype, sampler: StratifiedSampler, max_count: int
    ) -> None:
        self.folder = folder
        self.row_type = row_type
        self.sampler = sampler
        # The number of shards that are stored.
        self.count = min(sampler.shard_count, max_count)
        self.rows_by_file = Counter[Path]()
        self.checksum = 0

    def path(self, part_count: int, part: int) -> Path:
        return self.folder / f"{part}-of-{part_count}"

    def append(self, rows: numpy.ndarray, strata: numpy.ndarray) -> None:
        # Checkpoints hold this checksum, so it must not depend on the fields that later releases have added.
        checked_rows = repack_fields(rows[["features", "label", "rank"]])
        self.checksum = zlib.crc32(checked_rows.tobytes(), self.checksum)
        parts = self.sampler.assign_parts(strata)
        part_counts = self.sampler.part_counts[strata]

        for part_count in numpy.unique(part_counts):
            indices = numpy.flatnonzero((part_counts == part_count) & (parts < self.count))
            stored_parts = parts[indices]
            for part in numpy.unique(stored_parts):
                part_rows = rows[indices[stored_parts == part]]
                path = self.path(part_count, part)
                with path.open("ab") as file:
                    file.write(part_rows.tobytes())
                self.rows_by_file[path] += len(part_rows)

    def files(self, shards: Iterable[int]) -> list[Path]:
        """Lists the shards' files. Those of rare classes repeat, so any set of shards has the same class mix."""
        part_counts = numpy.unique(self.sampler.part_counts)
        paths = (self.path(count, shard % count) for shard in shards for count in part_counts)
        return [it for it in paths if it in self.rows_by_file]

    def distinct_rows(self, shards: Iterable[int]) -> int:
        return sum(self.rows_by_file[it] for it in set(self.files(shards)))

    def load(self, shards: Iterable[int], field: str) -> Any:
        """Returns one field of the shards' rows as a contiguous array."""
        files = self.files(shards)
        values = numpy.empty(sum(self.rows_by_file[it] for it in files), self.row_type[field])

        start = 0
        for path in files:
            end = start + self.rows_by_file[path]
            values[start:end] = numpy.fromfile(path, self.row_type)[field]
            start = end
        return values

    def rows_outside_sample(self) -> Iterator[Any]:
        """Yields the stored rows that are not in shard 0, one file at a time."""
        for path in self.rows_by_file.keys() - self.files([0]):
            yield numpy.fromfile(path, self.row_type)
