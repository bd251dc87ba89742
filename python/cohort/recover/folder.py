"""Our checkpoints: `cohort-recover/CALL/step-STEP.SERIAL-WRITER/` in `CLUSTER_CHECKPOINT_DIR`.

CALL stands for one call of `train` or `fit` (`calls.py`). Each writer has a folder of its own, so the files of several hosts never
mix. `cohort.json` is written last, and lists the other files with their sizes. A checkpoint counts only if all of them are
there, because the worker copies them one by one. It relies on that check (`worker/src/tasks/saved_files.rs`).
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

#: What the library's checkpoint lacks: the place in the data, the global batch, the random numbers. It is JSON.
Position = dict[str, Any]


class Checkpoint(NamedTuple):
    #: What the library loads.
    path: Path
    position: Position


def root() -> Path | None:
    """None outside a cluster."""
    parent = os.environ.get("CLUSTER_CHECKPOINT_DIR")
    return Path(parent, NAME) if parent else None


def age(position: Position) -> tuple[int, int]:
    """Orders checkpoints. The serial number tells those before and after an evaluation apart."""
    return position["step"], position["serial"]


def encode(position: Position) -> str:
    """Metrics and losses are tensors until here, so that a step need not wait for its GPU."""
    return json.dumps(position, default=float)


def listing(place: Path) -> dict[str, int]:
    """The files that this host has in a checkpoint, with their sizes."""
    files = (path for path in place.rglob("*") if path.is_file())
    return {str(path.relative_to(place)): path.stat().st_size for path in files}


class Folder:
    """The checkpoints of one call."""

    def __init__(self, root: Path, call: int) -> None:
        self.path = root / str(call)

    def _places(self) -> list[tuple[tuple[int, int], Path]]:
        """Also incomplete ones, the newest first."""
        found = ((re.match(r"step-(\d+)\.(\d+)-", it.name), it) for it in self.path.glob("step-*"))
        return sorted((((int(at[1]), int(at[2])), it) for at, it in found if at), reverse=True)

    def newest(self) -> Checkpoint | None:
        for _, place in self._places():
            try:
                manifest = json.loads((place / MANIFEST).read_bytes())
                if manifest["files"].items() <= listing(place).items():
                    return Checkpoint(place / manifest["entry"], manifest["position"])
            except (OSError, ValueError, KeyError):
                continue
        return None

    def place(self, position: Position, writer: str) -> Path:
        """Creates the folder of a new checkpoint."""
        place = self.path / "step-{}.{}-{}".format(*age(position), writer)
        place.mkdir(parents=True, exist_ok=True)
        return place

    @contextmanager
    def writing(self, position: Position, writer: str) -> Iterator[Path]:
        """The same, but a failure leaves nothing on a disk that may be full."""
        place = self.place(position, writer)
        try:
            yield place
        except Exception:
            shutil.rmtree(place, ignore_errors=True)
            raise

    def commit(self, place: Path, entry: str, files: dict[str, int], position: Position) -> None:
        partial = place / f"{MANIFEST}.partial"
        partial.write_text(encode({"entry": entry, "files": files, "position": position}))
        partial.replace(place / MANIFEST)

    def prune_before(self, kept: tuple[int, int]) -> None:
        for found, place in self._places():
            if found < kept:
                shutil.rmtree(place, ignore_errors=True)

    @contextmanager
    def locked(self) -> Iterator[None]:
        """Lets one process of this host write at a time."""
        self.path.mkdir(parents=True, exist_ok=True)
        handle = os.open(self.path, os.O_RDONLY)
        try:
            fcntl.flock(handle, fcntl.LOCK_EX)
            yield
        finally:
            # A process that was forked meanwhile would keep the lock.
            fcntl.flock(handle, fcntl.LOCK_UN)
            os.close(handle)
