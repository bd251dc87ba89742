"""PyTorch programs that recover in place, and checkpoints through the worker. See docs/reference/pytorch.md."""

import importlib
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from .dcp import StorageReader, StorageWriter
    from .run import Run, device
    from .staging import CheckpointError
    from .step import Step

__all__ = ["CheckpointError", "Run", "Step", "StorageReader", "StorageWriter", "device"]

# They are imported on first use, because `channel` and `order` must work without PyTorch.
_MODULES = {
    "CheckpointError": "staging",
    "Run": "run",
    "Step": "step",
    "StorageReader": "dcp",
    "StorageWriter": "dcp",
    "device": "run",
}

if not TYPE_CHECKING:

    def __getattr__(name: str) -> object:
        if name not in _MODULES:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        return getattr(importlib.import_module(f".{_MODULES[name]}", __name__), name)
