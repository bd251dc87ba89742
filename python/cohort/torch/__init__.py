"""In-place recovery for PyTorch scripts, and checkpointing through the worker. See docs/reference/pytorch.md."""

import importlib
import sys
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from .accelerate_loop import resume
    from .checkpointer import Checkpointer
    from .dcp import StorageReader, StorageWriter
    from .file_stream import FileStream
    from .lanes import Lane
    from .notices import exit_if_stopping, is_stopping, should_save
    from .replicas import init_group
    from .run import Run, device
    from .staging import CheckpointError
    from .step import Step

__all__ = [
    "CheckpointError",
    "Checkpointer",
    "FileStream",
    "Lane",
    "Run",
    "Step",
    "StorageReader",
    "StorageWriter",
    "device",
    "exit_if_stopping",
    "init_group",
    "is_stopping",
    "resume",
    "should_save",
]

# The exports are imported lazily, because `channel` and `order` must work without PyTorch.
_MODULES = {
    "CheckpointError": "staging",
    "Checkpointer": "checkpointer",
    "FileStream": "file_stream",
    "Lane": "lanes",
    "Run": "run",
    "Step": "step",
    "StorageReader": "dcp",
    "StorageWriter": "dcp",
    "device": "run",
    "exit_if_stopping": "notices",
    "init_group": "replicas",
    "is_stopping": "notices",
    "resume": "accelerate_loop",
    "should_save": "notices",
}

if not TYPE_CHECKING:

    def __getattr__(name: str) -> object:
        if name not in _MODULES:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        if sys.version_info < (3, 10):  # noqa: UP036
            raise ImportError(
                f"cohort.torch needs Python 3.10, but this is {sys.version.split()[0]}"
            )
        return getattr(importlib.import_module(f".{_MODULES[name]}", __name__), name)
