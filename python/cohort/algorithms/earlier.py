"""The model from which a job starts."""

from __future__ import annotations

import tarfile
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from ..files import Refusal
from .job import Job


@contextmanager
def folder_of(job: Job, config: str = "config.json") -> Iterator[Path | None]:
    """The folder with the weights in the channel `model`, if there is one."""
    if "model" not in job.channels:
        yield None
        return
    files = job.channels["model"].files()
    with tempfile.TemporaryDirectory() as unpacked:
        if len(files) == 1 and files[0].name.endswith(".tar.gz"):
            try:
                with tarfile.open(files[0]) as archive:
                    archive.extractall(unpacked, filter="data")
            except (tarfile.TarError, EOFError, OSError) as error:
                raise Refusal(f"channel model: cannot unpack {files[0].name}: {error}") from None
            files = sorted(Path(unpacked).rglob("*"))
        configs = [path for path in files if path.name == config]
        if len(configs) != 1:
            raise Refusal(
                f"channel model: found {len(configs)} files named {config}, expected one beside the "
                "weights, as in a model of this algorithm or a download from the hub"
            )
        yield configs[0].parent
