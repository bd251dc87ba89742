"""Locates the existing model that a job starts training from."""

from __future__ import annotations

import tarfile
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from ..files import InputError
from .job import Job


@contextmanager
def open_initial_model(job: Job, config_name: str = "config.json") -> Iterator[Path | None]:
    """Yields the weights directory from the `model` channel, or None if there is no such channel."""
    if "model" not in job.channels:
        yield None
        return

    files = job.channels["model"].files()
    with tempfile.TemporaryDirectory() as extract_dir:
        if len(files) == 1 and files[0].name.endswith(".tar.gz"):
            try:
                with tarfile.open(files[0]) as archive:
                    archive.extractall(extract_dir, filter="data")
            except (tarfile.TarError, EOFError, OSError) as error:
                raise InputError(f"channel model: cannot unpack {files[0].name}: {error}") from None
            files = sorted(Path(extract_dir).rglob("*"))

        configs = [path for path in files if path.name == config_name]
        if len(configs) != 1:
            raise InputError(
                f"channel model: found {len(configs)} files named {config_name}, expected one next to the "
                "weights, as in a model of this algorithm or a download from the hub"
            )
        yield configs[0].parent
