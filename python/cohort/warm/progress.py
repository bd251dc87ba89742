"""Notifies the worker when the script saves a checkpoint anywhere, so that its next restart has no backoff."""

from __future__ import annotations

import contextlib
import functools
import io
import os
from collections.abc import Callable
from types import ModuleType
from typing import Any

# The function that completes a save, in each module for which `sitecustomize` calls `watch`.
SAVE_FUNCTIONS = {
    "torch.serialization": (
        "_open_zipfile_writer_file.__exit__",
        "_open_zipfile_writer_buffer.__exit__",
    ),
    "torch.distributed.checkpoint.filesystem": ("FileSystemWriter.finish",),
    "safetensors.torch": ("serialize_file",),
    "lightning.fabric.utilities.cloud_io": ("_atomic_save",),
    "lightning_fabric.utilities.cloud_io": ("_atomic_save",),
}


def watch(module: ModuleType) -> None:
    for path in SAVE_FUNCTIONS[module.__name__]:
        class_name, _, name = path.rpartition(".")
        owner = getattr(module, class_name, None) if class_name else module
        if hasattr(owner, name):
            setattr(owner, name, with_progress_report(getattr(owner, name), class_name))


def with_progress_report(save: Callable[..., Any], class_name: str) -> Callable[..., Any]:
    @functools.wraps(save)
    def wrapper(*arguments: Any, **options: Any) -> Any:
        result = save(*arguments, **options)
        if class_name.startswith("_open_zipfile"):
            # Ignore a `torch.save` that failed or only wrote to memory.
            writer, error = arguments[:2]
            if error or isinstance(getattr(writer, "buffer", None), io.BytesIO):
                return result
        report(os.getpid())
        return result

    return wrapper


@functools.cache
def report(_pid: int) -> None:
    """Notifies the worker, at most once per process."""
    from ..torch import channel

    with contextlib.suppress(OSError):
        if connection := channel.connect("progress"):
            connection.close()
