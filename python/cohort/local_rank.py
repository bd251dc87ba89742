"""Lets a process have `LOCAL_RANK=0` although no launcher has started it. The worker's `sitecustomize` imports this file.

Scripts for torchrun read the variable. But Lightning, accelerate and Hugging Face's Trainer take it as a sign that a launcher
has started a process for each device: Lightning would wait for processes that nobody starts, and Trainer would use one GPU.
So when these packages ask whether it is set, the answer is no, until somebody has started further processes.

It runs in any Python 3 of the user, so it needs no newer syntax and imports little.
"""

import os
import sys

FRAMEWORKS = ("accelerate", "lightning", "lightning_fabric", "pytorch_lightning", "transformers")
_has_warned = False


def _warn_once(filename: str) -> None:
    """Warns a script that may take another branch than under release a4043d3."""
    global _has_warned
    is_library = "site-packages" in filename or "dist-packages" in filename
    if _has_warned or is_library:
        return
    _has_warned = True
    message = (
        "cluster: "
        + filename
        + " tests whether LOCAL_RANK is set. It is 0 even without a launcher; "
        "to unset it, as in release a4043d3, start the command with `env -u LOCAL_RANK`\n"
    )
    try:
        os.write(2, os.fsencode(message))
    except OSError:
        # A script that has closed its standard error must keep running.
        return


def _is_hidden(default: object = None) -> bool:
    """Whether the variable is still the worker's, and a framework has called the method that calls this.

    A script gets a warning instead, unless its `default` is 0 anyway.
    """
    variables = os.environ.copy()
    if (
        variables.get("LOCAL_RANK") != "0"
        or variables.get("WORLD_SIZE", "") != variables.get("COHORT_UNLAUNCHED")
        or "TORCHELASTIC_RUN_ID" in variables
    ):
        return False
    caller = sys._getframe(2)
    # `os.getenv` is in between.
    if caller.f_globals is vars(os) and caller.f_back:
        caller = caller.f_back
    package = caller.f_globals.get("__name__", "").partition(".")[0]
    if package in FRAMEWORKS:
        return True
    if default not in (0, "0") and package not in ("cohort", "_cohort"):
        _warn_once(caller.f_code.co_filename)
    return False


class Environment(type(os.environ)):  # type: ignore[misc]
    """`os.environ`. `os.environ["LOCAL_RANK"]` works for everybody."""

    def __contains__(self, key: object) -> bool:
        return not (key == "LOCAL_RANK" and _is_hidden()) and bool(super().__contains__(key))

    def get(self, key: str, default: object = None) -> object:
        return default if key == "LOCAL_RANK" and _is_hidden(default) else super().get(key, default)


if "COHORT_UNLAUNCHED" in os.environ:
    os.environ.__class__ = Environment
