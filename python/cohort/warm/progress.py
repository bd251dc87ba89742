"""Tells the worker that the program has saved a checkpoint, wherever that is. Its next restart then does not wait."""

from __future__ import annotations

import contextlib
import functools
import io
import os
from collections.abc import Callable
from typing import Any

# The last call of a save, in the modules for which `sitecustomize` calls `watch`.
SAVES = {
    "torch.serialization": (
        "_open_zipfile_writer_file.__exit__",
        "_open_zipfile_writer_buffer.__exit__",
    ),
    "torch.distributed.checkpoint.filesystem": ("FileSystemWriter.finish",),
    "safetensors.torch": ("serialize_file",),
    "lightning.fabric.utilities.cloud_io": ("_atomic_save",),
    "lightning_fabric.utilities.cloud_io": ("_atomic_save",),
}


def watch(module: Any) -> None:
    for path in SAVES[module.__name__]:
        kind, _, name = path.rpartition(".")
        owner = getattr(module, kind, None) if kind else module
        if hasattr(owner, name):
            setattr(owner, name, reporting(getattr(owner, name), kind))


def reporting(save: Callable[..., Any], kind: str) -> Callable[..., Any]:
    @functools.wraps(save)
    def reported(*arguments: Any, **options: Any) -> Any:
        result = save(*arguments, **options)
        if kind.startswith("_open_zipfile"):
            # `torch.save` has failed, or has only written to memory.
            writer, error = arguments[:2]
            if error or isinstance(getattr(writer, "buffer", None), io.BytesIO):
                return result
        report(os.getpid())
        return result

    return reported


@functools.cache
def report(_pid: int) -> None:
    """Once for each process."""
    from ..torch import channel

    with contextlib.suppress(OSError):
        if connection := channel.connect("progress"):
            connection.close()
