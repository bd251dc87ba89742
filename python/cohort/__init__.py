"""Cohort's Python API: client functions for notebooks, and `cohort.torch` for training scripts."""

import os
import sys

__all__ = ["Endpoint", "Error", "Job", "deploy", "logs", "metrics", "predict", "run", "stop", "train", "wait"]  # fmt: skip

# This file runs before every `cohort` submodule, so it avoids costly imports, even `typing`.
TYPE_CHECKING = False
if TYPE_CHECKING:
    from . import torch as torch
    from .client import Endpoint, Error, Job, deploy, logs, metrics, predict, run, stop, train, wait
else:

    def __getattr__(name: str) -> object:
        import importlib

        if name == "torch":
            return importlib.import_module(".torch", __name__)
        if name in __all__:
            return getattr(importlib.import_module(".client", __name__), name)
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")

    def __dir__() -> list:
        return [*globals(), *__all__]


# Python 3.10 ignores PYTHONSAFEPATH and puts the working directory on `sys.path`. Remove it, or a user's `numpy.py`
# would shadow the real library.
_IS_IGNORED = os.environ.get("PYTHONSAFEPATH") and not hasattr(sys.flags, "safe_path")
if _IS_IGNORED and sys.argv[:1] == ["-m"] and sys.path[:1] == [os.getcwd()]:
    del sys.path[0]
