"""Provides `LOCAL_RANK=0` to a process started without a launcher. Imported by the worker's `sitecustomize`.

Scripts written for torchrun read the variable. Lightning, accelerate and Hugging Face's Trainer, however, take it
to mean that a launcher started one process per device: Lightning would wait for processes that never start, and
Trainer would use a single GPU. The variable is therefore hidden from these packages until further processes are
launched.

This file runs in the user's Python 3, whatever its version, so it avoids new syntax and imports little.
"""

import os
import sys

FRAMEWORKS = ("accelerate", "lightning", "lightning_fabric", "pytorch_lightning", "transformers")


def _should_hide() -> bool:
    """Returns whether `LOCAL_RANK` is still the worker's default and a framework is looking it up."""
    environment = os.environ.copy()
    if (
        environment.get("LOCAL_RANK") != "0"
        or environment.get("WORLD_SIZE", "") != environment.get("COHORT_UNLAUNCHED")
        or "TORCHELASTIC_RUN_ID" in environment
    ):
        return False

    # Skip this function and the `LocalRankEnviron` method.
    caller = sys._getframe(2)
    # Skip the frame of `os.getenv`.
    if caller.f_globals is vars(os) and caller.f_back:
        caller = caller.f_back

    package = caller.f_globals.get("__name__", "").partition(".")[0]
    return package in FRAMEWORKS


class LocalRankEnviron(type(os.environ)):  # type: ignore[misc]
    """Hides `LOCAL_RANK` from the frameworks' `in` and `get`. Indexing works for every caller."""

    def __contains__(self, key: object) -> bool:
        return not (key == "LOCAL_RANK" and _should_hide()) and bool(super().__contains__(key))

    def get(self, key: str, default: object = None) -> object:
        return default if key == "LOCAL_RANK" and _should_hide() else super().get(key, default)


if "COHORT_UNLAUNCHED" in os.environ:
    os.environ.__class__ = LocalRankEnviron
