"""Chooses how a job loads its tables, and encodes a partitioned table batch by batch."""

from __future__ import annotations

import atexit
import errno
import hashlib
import json
import os
import shutil
import tempfile
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from ...files import InputError
from .. import tables
from ..dataset_files import check_numbering
from ..frames import Frame
from ..job import Channel, Job
from .group import InstanceGroup
from .rows import Batch, checksum
from .scan import TableScan, scan_table

# Workers mount a channel above this size, instead of downloading it.
MAX_WHOLE_BYTES = 64 << 20
IDENTITY_PREFIX = "rows:"
NON_TABLE_CHANNELS = ("model", "code")


def should_partition(
    job: Job,
    data_loading: str | None,
    gather: tables.Gather,
    has_whole_table_checkpoint: Callable[[], bool],
) -> bool:
    if data_loading not in (None, tables.AUTO):
        return data_loading != "whole"

    channels = [it for it in job.channels.values() if it.name not in NON_TABLE_CHANNELS]
    sizes = [sum(path.stat().st_size for path in channel.files()) for channel in channels]
    is_large = max(sizes, default=0) > MAX_WHOLE_BYTES
    # Only sharded channels differ in size between instances.
    if any(channel.is_sharded for channel in channels):
        is_large = any(gather(is_large))
    if not is_large:
        return False

    # Such a checkpoint's identity includes the reader's notes, which partitions can word differently.
    # Partitioning could also change the bins or the tree method in the middle of a run.
    if any(gather(job.rank == 0 and has_whole_table_checkpoint())):
        job.log(
            "reading the tables whole, like the run that saved the checkpoint; "
            "to use less memory, set data_loading to partitioned"
        )
        return False
    return True


def check_numbered_files(job: Job, gather: tables.Gather, is_partitioned: bool) -> None:
    """Exits if a numbered file is missing from a channel that the instances have divided."""
    # In a job of an earlier release, an instance that is not upgraded yet gathers the names of partitioned tables.
    if job.count == 1 or not (job.selects_files or is_partitioned):
        return

    for name, channel in sorted(job.channels.items()):
        if name in NON_TABLE_CHANNELS or not channel.is_sharded:
            continue

        paths = [it for it in channel.all_files() if "-of-" in it.name]
        own_names = [str(path.relative_to(channel.folder)) for path in paths]
        names = [it for share in gather(own_names) for it in share]
        if job.selects_files and len(names) > 1:
            check_numbering(name, names)


def create_group(job: Job, gather: tables.Gather) -> InstanceGroup:
    """Connects the instances, and moves all temporary files to the job's spool folder."""
    # /tmp may be in memory, and nobody would clean it after a kill.
    if folder := os.environ.get("COHORT_SPOOL_DIR"):
        try:
            os.makedirs(folder, exist_ok=True)
            # A folder that already exists can still be read-only.
            tempfile.TemporaryFile(dir=folder).close()
        except OSError as error:
            # `job.log` prints only on rank 0.
            print(
                f"warning: cannot write to {folder} ({error.strerror}), so the parsed rows go to "
                f"{tempfile.gettempdir()}, which may be in memory",
                flush=True,
            )
        else:
            tempfile.tempdir = os.environ["TMPDIR"] = folder

    spool_dir = Path(tempfile.mkdtemp())
    atexit.register(shutil.rmtree, spool_dir, ignore_errors=True)
    job.log("the tables are partitioned: each instance parses its share, in batches")
    return InstanceGroup(job.rank, job.count, gather, spool_dir)


@dataclass
class TableShare:
    """The consecutive rows of a table that this instance has parsed."""

    # The instances that have divided this table. Each has its own table if the channel is sharded.
    group: InstanceGroup
    first_row: int
    table_rows: int
    width: int
    # Can be iterated once. All instances must exhaust it before they go on.
    batches: Iterator[Batch]


class PartitionedReader(tables.TableReader):
    """A `TableReader` that holds only one batch in memory."""

    def __init__(
        self, options: Mapping[str, Any], target: str, group: InstanceGroup, job: Job
    ) -> None:
        super().__init__(options, target, group.gather, job)
        self.group = group
        # The checksums of each channel's batches, from all instances.
        self.checksums: dict[str, list[Any]] = {}
        self._channel_name = ""
        self._channel_group = group
        self._scan: TableScan | None = None

    def group_for(self, channel: Channel) -> InstanceGroup:
        return self.group.alone() if channel.is_sharded else self.group

    def read_share(self, name: str, files: Sequence[Path], channel: Channel) -> TableShare:
        self._channel_name = name
        self._channel_group = group = self.group_for(channel)
        frame, preparation = self.parse(name, files, channel.folder)

        row_counts = group.gather(len(frame.cells))
        first_row = sum(row_counts[: group.rank])
        batches = self._encode_batches(name, frame.cells)
        return TableShare(group, first_row, sum(row_counts), len(preparation.features), batches)

    def read_frame(self, files: Sequence[Path], **options: Any) -> Frame:
        def log(text: str) -> None:
            self.log(f"channel {self._channel_name}: {text}")

        # This attempt would fail, but only after one instance has fetched the whole table.
        is_numeric_attempt = options.get("rest") == "number" and "types" not in options
        if is_numeric_attempt and self._scan is not None and self._scan.has_words():
            raise InputError("the table has text columns")

        scan = scan_table(files, options, self._channel_group, log)
        if self._scan is not None:
            self._scan.delete()
        self._scan = scan
        return scan.summary()

    def record_checksums(self, channel: str, own_checksums: list[Any]) -> None:
        self.checksums[channel] = [it for share in self.gather(own_checksums) for it in share]

    def identity(self, settings: object, channels: Sequence[str]) -> str:
        """Hashes settings and encoded rows, so that no instance has to read all files."""
        assert self.preparation, "the channel train was read"
        codes = [self.preparation.classes, self.preparation.categories]
        content = [settings, codes, [self.checksums[name] for name in channels]]
        return (
            IDENTITY_PREFIX
            + hashlib.sha256(json.dumps(content, sort_keys=True).encode()).hexdigest()
        )

    @contextmanager
    def exit_if_disk_fails(self, channel: str) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            advice = f"; {self.group.spool_dir.parent} needs room for the parsed rows"
            is_full = error.errno in (errno.ENOSPC, errno.EDQUOT)
            raise SystemExit(f"channel {channel}: {error}{advice * is_full}") from None

    def _encode_batches(self, channel: str, scan: TableScan) -> Iterator[Batch]:
        assert self.preparation, "the channel train was read"
        own_counts = tables.CellCounts()
        checksums = []
        with tables.exit_on_channel_error(channel), self.group.failing_together():
            for frame in scan.drain():
                rows = self.encode(frame, self.preparation, own_counts)
                batch = {"data": rows.features, "label": rows.labels}
                if rows.weights is not None:
                    batch["weight"] = rows.weights
                checksums.append(checksum(batch))
                yield batch
        self.record_checksums(channel, checksums)

        counts = tables.CellCounts()
        for share in scan.group.gather(vars(own_counts)):
            counts.rows += share["rows"]
            counts.missing += share["missing"]
            counts.unknown += Counter(share["unknown"])
        self.log(f"channel {channel}: {counts.describe(len(self.preparation.features))}")
