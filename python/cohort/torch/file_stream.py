"""Streams the samples in a folder of shards, such as a channel that `cluster run --stream` has mounted."""

import glob
import itertools
import os
import random
import re
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Any

from torch.utils.data import IterableDataset

from .errors import raise_usage_error, require_int
from .file_formats import Segment, find_derived_files, split_file
from .lanes import Lane
from .order import derive_seed
from .splits import find_split_examples

# Files and folders that accompany shards.
SKIPPED_NAMES = re.compile(
    r"[._].*|(readme|licen[cs]e)(\.md|\.txt)?|tokenizer.*\.(json|model)|.*\.idx", re.IGNORECASE
)


class FileStream:
    """A stream for `Run.steps`, in which each rank reads only its own files. See docs/guides/pytorch-streams.md.

    `path` is a file, or a folder whose files match `pattern`. `read` yields the samples of one file, and defaults
    to a reader for the file's extension. Tokenized files are cut into samples of `tokens` tokens. In each epoch, the
    files are shuffled, and so are each `shuffle` consecutive samples; 0 keeps the order. `skip_derived`
    leaves out Megatron's cache, and the parts that it merged into another file. Files of several splits, such as
    `train.bin` and `val.bin`, are refused without `all_splits`.
    """

    def __init__(
        self,
        path: str | os.PathLike[str],
        read: Callable[[Path], Iterable[Any]] | None = None,
        *,
        pattern: str = "**/*",
        tokens: int | None = None,
        shuffle: int = 1000,
        skip_derived: bool = True,
        all_splits: bool = False,
    ) -> None:
        self._window = require_int("shuffle", shuffle, least=0)
        tokens = None if tokens is None else require_int("tokens", tokens)
        all_files = _list_files(Path(path), pattern)
        derived = find_derived_files(Path(path), all_files) if skip_derived else set()
        # A pattern may select the cache on purpose.
        files = [file for file in all_files if file not in derived] or all_files
        if not all_splits:
            _check_single_split(Path(path), files)
        self._segments = [segment for file in files for segment in split_file(file, read, tokens)]

        listing = [(file.name, file.stat().st_size) for file in files]
        listing_hash = derive_seed(repr(listing), tokens or 0, shuffle)
        self.description = f"{len(files)} files (names, sizes and options {listing_hash:016x})"
        # A run that began with all files quotes this when it refuses to resume.
        if len(files) < len(all_files):
            self.description += " without Megatron's derived files (skip_derived=False reads them)"

    def __call__(self, lane: Lane) -> "FileLane":
        segments = list(self._segments)
        if self._window:
            random.Random(lane.seed).shuffle(segments)

        # Segments that cannot be dealt out evenly are read by all lanes, which take samples in turns.
        even_count = len(segments) - len(segments) % lane.count
        own = [(segment, 0, 1) for segment in segments[lane.index : even_count : lane.count]]
        shared = [(segment, lane.index, lane.count) for segment in segments[even_count:]]
        return FileLane(own + shared, self._window or 1, derive_seed(lane.seed, lane.index))


class FileLane(IterableDataset[Any]):  # type: ignore[misc, unused-ignore]
    """One epoch of one lane. Restoring its state rereads at most one segment."""

    def __init__(self, parts: list[tuple[Segment, int, int]], window: int, seed: int) -> None:
        # Each part is a segment, the first sample to take from it, and the distance to the next.
        self._parts = parts
        self._window = window
        self._seed = seed
        self._part = 0
        self._taken = 0

    def __iter__(self) -> Iterator[Any]:
        while self._part < len(self._parts):
            for sample in itertools.islice(self._read_part(), self._taken, None):
                self._taken += 1
                yield sample
            self._part += 1
            self._taken = 0

    def _read_part(self) -> Iterator[Any]:
        read_segment, first, stride = self._parts[self._part]
        samples = itertools.islice(read_segment(), first, None, stride)
        generator = random.Random(derive_seed(self._seed, self._part))
        while window := list(itertools.islice(samples, self._window)):
            generator.shuffle(window)
            yield from window

    def state_dict(self) -> dict[str, int]:
        return {"part": self._part, "taken": self._taken}

    def load_state_dict(self, state: dict[str, int]) -> None:
        self._part = state["part"]
        self._taken = state["taken"]


def _check_single_split(path: Path, files: list[Path]) -> None:
    if examples := find_split_examples(file.relative_to(path) for file in files):
        names = " and ".join(f"`{file}`" for file in examples)
        raise_usage_error(
            f"{path} holds several splits, such as {names}; expected one: "
            "select it with pattern=, or pass all_splits=True to read them all"
        )


def _list_files(path: Path, pattern: str) -> list[Path]:
    if path.is_file():
        return [path]

    # Unlike `Path.glob`, this follows links to folders.
    names = sorted(map(Path, glob.glob(pattern, root_dir=path, recursive=True)))
    paths = [path / name for name in names if not any(map(SKIPPED_NAMES.fullmatch, name.parts))]
    files = [file for file in paths if not file.is_dir()]
    if not files:
        raise_usage_error(
            f"{path} has no files that match `{pattern}`; expected a folder of shards"
        )
    return files
