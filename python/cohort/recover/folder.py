"""Stores checkpoints as `cohort-recover/CALL/step-STEP.SERIAL-WRITER/` in `CLUSTER_CHECKPOINT_DIR`.

CALL identifies one call to `train` or `fit` (see `calls.py`). Each writer has its own folder, so files from
different hosts never mix. `cohort.json` is written last and lists the other files with their sizes. A checkpoint is
valid only if all of them are present, because the host's worker copies them to the store one by one and relies on
this check (`worker/src/tasks/saved_files.rs`).
"""

from __future__ import annotations

import fcntl
import json
import os
import re
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NamedTuple

NAME = "cohort-recover"
MANIFEST = "cohort.json"

# JSON state that a Lightning or Hugging Face checkpoint lacks: the data position, global batch, RNG state,
# metrics and losses.
TrainingPosition = dict[str, Any]


class Checkpoint(NamedTuple):
    # The path that the library loads.
    path: Path
    position: TrainingPosition
    # The folder with the script's state, if there is one.
    directory: Path | None = None


def root() -> Path | None:
    """Returns the folder with all recovery checkpoints, or None outside a cluster."""
    parent = os.environ.get("CLUSTER_CHECKPOINT_DIR")
    return Path(parent, NAME) if parent else None


def sort_key(position: TrainingPosition) -> tuple[int, int]:
    """Orders checkpoints from oldest to newest. The serial number orders those of the same step, such as before
    and after an evaluation.
    """
    return position["step"], position["serial"]


def encode(position: TrainingPosition) -> str:
    """Serializes to JSON. Metrics and losses stay tensors until now, so steps avoid a GPU sync."""
    return json.dumps(position, default=float)


def list_file_sizes(directory: Path) -> dict[str, int]:
    """Returns the size of each checkpoint file that exists on this host."""
    files = (path for path in directory.rglob("*") if path.is_file())
    return {str(path.relative_to(directory)): path.stat().st_size for path in files}


class CheckpointFolder:
    """The checkpoints of one call to `train` or `fit`."""

    def __init__(self, root: Path, call: int | str) -> None:
        self.path = root / str(call)

    def _list_directories(self) -> list[tuple[tuple[int, int], Path]]:
        """Lists all checkpoint folders, including incomplete ones, newest first."""
        matches = (
            (re.match(r"step-(\d+)\.(\d+)-", directory.name), directory)
            for directory in self.path.glob("step-*")
        )
        return sorted(
            (((int(match[1]), int(match[2])), directory) for match, directory in matches if match),
            reverse=True,
        )

    def newest(self) -> Checkpoint | None:
        for _, directory in self._list_directories():
            try:
                manifest = json.loads((directory / MANIFEST).read_bytes())
                if manifest["files"].items() <= list_file_sizes(directory).items():
                    return Checkpoint(
                        directory / manifest["entry"], manifest["position"], directory
                    )
            except (OSError, ValueError, KeyError):
                continue
        return None

    def create(self, position: TrainingPosition, writer: str) -> Path:
        """Creates the folder of a new checkpoint."""
        directory = self.path / "step-{}.{}-{}".format(*sort_key(position), writer)
        directory.mkdir(parents=True, exist_ok=True)
        return directory

    @contextmanager
    def create_with_cleanup(self, position: TrainingPosition, writer: str) -> Iterator[Path]:
        """Creates a checkpoint folder, and removes it on failure because the disk may be full."""
        directory = self.create(position, writer)
        try:
            yield directory
        except Exception:
            shutil.rmtree(directory, ignore_errors=True)
            raise

    def commit(
        self, directory: Path, load_path: str, files: dict[str, int], position: TrainingPosition
    ) -> None:
        temp_path = directory / f"{MANIFEST}.partial"
        temp_path.write_text(encode({"entry": load_path, "files": files, "position": position}))
        temp_path.replace(directory / MANIFEST)

    def prune_before(self, oldest_to_keep: tuple[int, int]) -> None:
        for order, directory in self._list_directories():
            if order < oldest_to_keep:
                shutil.rmtree(directory, ignore_errors=True)

    @contextmanager
    def locked(self) -> Iterator[None]:
        """Lets one process of this host write at a time."""
        self.path.mkdir(parents=True, exist_ok=True)
        descriptor = os.open(self.path, os.O_RDONLY)
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX)
            yield
        finally:
            # Unlock explicitly, or a process forked in the meantime would keep the lock.
            fcntl.flock(descriptor, fcntl.LOCK_UN)
            os.close(descriptor)
