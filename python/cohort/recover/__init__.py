"""`cluster run --recover`: Hugging Face's Trainer and Lightning save when they are interrupted, and resume by themselves.

The job's `sitecustomize` calls `install` in every Python process, so this file imports little. The hooks are set when
a library is imported. They read the environment only when training begins, because the process may have been forked since.

`training.py` has what both libraries share, and `huggingface.py` and `lightning.py` connect it to their loops.
"""

from __future__ import annotations

import atexit
import importlib
import os
import sys
from collections.abc import Callable, Sequence
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any

from .hooks import around, tell

#: Modules of the libraries, and the functions that adapt them.
HOOKS = {
    "transformers.trainer": (".huggingface", "adapt"),
    "transformers.trainer_utils": (".huggingface", "adapt_search"),
    "pytorch_lightning": (".lightning", "adapt"),
    "lightning.pytorch": (".lightning", "adapt"),
    "torch.optim.optimizer": (".", "_watch_optimizers"),
}
TRAINERS = ("transformers.trainer", "pytorch_lightning", "lightning.pytorch")

#: Whether a Trainer has trained, or the user has been told that none does.
_is_settled = False


def install() -> None:
    """Adapts the libraries that are imported now or later. A second call does nothing."""
    if any(isinstance(finder, _Finder) for finder in sys.meta_path):
        return
    sys.meta_path.insert(0, _Finder())
    for name in HOOKS.keys() & sys.modules.keys():
        _adapt(sys.modules[name])
    atexit.register(_at_exit)


def settle() -> None:
    """Notes that the program uses a Trainer."""
    global _is_settled
    _is_settled = True


def _adapt(module: ModuleType) -> None:
    file, function = HOOKS[module.__name__]
    try:
        getattr(importlib.import_module(file, __name__), function)(module)
    except (AttributeError, ImportError) as error:
        settle()
        tell(
            f"warning: --recover has no effect: it does not fit this version of `{module.__name__}`: {error}"
        )


class _Finder:
    """Leaves the search to the other finders, and adapts a module once it has run."""

    def find_spec(
        self, name: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        if name not in HOOKS:
            return None
        for finder in sys.meta_path[sys.meta_path.index(self) + 1 :]:
            spec = finder.find_spec(name, path, target) if hasattr(finder, "find_spec") else None
            if spec is not None:
                if spec.loader is not None:
                    around(spec.loader, "exec_module", _execute)
                return spec
        return None


def _execute(execute: Callable[[ModuleType], None], module: ModuleType) -> None:
    execute(module)
    # The loader of an archive serves other modules, too.
    if module.__name__ in HOOKS and "_cohort_adapted" not in vars(module):
        vars(module)["_cohort_adapted"] = True
        _adapt(module)


def _watch_optimizers(module: ModuleType) -> None:
    """A program with a loop of its own hears at its start, not days later, that it is not protected."""

    def create(create: Callable[..., None], *args: Any, **options: Any) -> None:
        create(*args, **options)
        if not any(name in sys.modules for name in TRAINERS):
            _tell_unused()

    around(module.Optimizer, "__init__", create)


def _at_exit() -> None:
    from .folder import root

    # A program that has failed may not have reached its Trainer.
    if _is_settled or hasattr(sys, "last_value") or _is_helper():
        return
    # The children of a launcher have trained if there are checkpoints.
    if not ((folder := root()) and folder.exists()):
        _tell_unused()


def _is_helper() -> bool:
    """Whether a Python program has started this process, or it is not the program at all."""
    if os.getpgrp() == os.getpid():
        return False
    try:
        return "python" in os.path.basename(os.readlink(f"/proc/{os.getppid()}/exe"))
    except OSError:
        return True


def _tell_unused() -> None:
    if not _is_settled:
        settle()
        tell(
            f"warning: --recover has no effect on `{os.path.basename(sys.argv[0])}`: it does not train with Hugging "
            "Face's Trainer or Lightning; save checkpoints in CLUSTER_CHECKPOINT_DIR, or use cohort.torch"
        )
