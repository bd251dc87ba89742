"""`cluster run --recover`: automatic checkpoint and resume for Hugging Face's Trainer and Lightning.

Both save when they are interrupted. The job's `sitecustomize` calls `install` in every Python process, so this file
keeps its imports light. Hooks are installed when a library is imported. They read the environment only when
training starts, because the process may have forked since.

`training.py` holds the shared logic. `huggingface.py` and `lightning.py` connect it to each library's training
loop. `script/` keeps the state that neither library saves.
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

from .hooks import tell, wrap_function

# Maps each library module to the module and function that patch it.
HOOKS = {
    "transformers.trainer": (".huggingface", "adapt"),
    "transformers.trainer_utils": (".huggingface", "adapt_search"),
    "pytorch_lightning": (".lightning", "adapt"),
    "lightning.pytorch": (".lightning", "adapt"),
    "torch.optim.optimizer": (".", "_watch_optimizers"),
}
TRAINER_MODULES = ("transformers.trainer", "pytorch_lightning", "lightning.pytorch")

# Whether a Trainer has run, or the user has already been warned that none is used.
_skip_unused_warning = False


def install() -> None:
    """Patches the supported libraries, now or when they are imported. A second call does nothing."""
    if any(isinstance(finder, _AdaptingFinder) for finder in sys.meta_path):
        return
    sys.meta_path.insert(0, _AdaptingFinder())
    for name in HOOKS.keys() & sys.modules.keys():
        _adapt(sys.modules[name])
    atexit.register(_warn_at_exit_if_unused)


def settle() -> None:
    """Disables the warning that the script uses no supported Trainer."""
    global _skip_unused_warning
    _skip_unused_warning = True


def _adapt(module: ModuleType) -> None:
    adapter_module, adapter_name = HOOKS[module.__name__]
    try:
        getattr(importlib.import_module(adapter_module, __name__), adapter_name)(module)
    except (AttributeError, ImportError) as error:
        settle()
        tell(
            f"warning: --recover has no effect: it does not support this version of `{module.__name__}`: {error}"
        )


class _AdaptingFinder:
    """An import hook that delegates to the other finders, and patches a module after it executes."""

    def find_spec(
        self, name: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        if name not in HOOKS:
            return None
        for finder in sys.meta_path[sys.meta_path.index(self) + 1 :]:
            spec = finder.find_spec(name, path, target) if hasattr(finder, "find_spec") else None
            if spec is not None:
                if spec.loader is not None:
                    wrap_function(spec.loader, "exec_module", _exec_and_adapt)
                return spec
        return None


def _exec_and_adapt(exec_module: Callable[[ModuleType], None], module: ModuleType) -> None:
    exec_module(module)
    # Check the name, because a zip archive's loader also loads other modules.
    if module.__name__ in HOOKS and "_cohort_adapted" not in vars(module):
        vars(module)["_cohort_adapted"] = True
        _adapt(module)


def _watch_optimizers(module: ModuleType) -> None:
    """Warns at startup, rather than days later, that a custom training loop is not protected."""

    def init_and_warn(original_init: Callable[..., None], *args: Any, **options: Any) -> None:
        original_init(*args, **options)
        if not any(name in sys.modules for name in TRAINER_MODULES):
            _warn_unused()

    wrap_function(module.Optimizer, "__init__", init_and_warn)


def _warn_at_exit_if_unused() -> None:
    from .folder import root

    # A script that failed may not have reached its Trainer.
    if _skip_unused_warning or hasattr(sys, "last_value") or _is_helper_process():
        return
    # If checkpoints exist, this process is a launcher whose children did the training.
    if not ((folder := root()) and folder.exists()):
        _warn_unused()


def _is_helper_process() -> bool:
    """Returns whether this process is a child of another Python process, or otherwise not the main script."""
    if os.getpgrp() == os.getpid():
        return False
    try:
        return "python" in os.path.basename(os.readlink(f"/proc/{os.getppid()}/exe"))
    except OSError:
        return True


def _warn_unused() -> None:
    if any(name.endswith("cohort.torch.accelerate_loop") for name in list(sys.modules)):
        return

    if not _skip_unused_warning:
        settle()
        advice = "save checkpoints in CLUSTER_CHECKPOINT_DIR, or use cohort.torch"
        if "accelerate" in sys.modules:
            advice = "an Accelerate loop resumes if it calls cohort.torch.resume(accelerator, loader) after prepare()"
        tell(
            f"warning: --recover has no effect on `{os.path.basename(sys.argv[0])}`: it does not train with Hugging "
            f"Face's Trainer or Lightning; {advice}"
        )
