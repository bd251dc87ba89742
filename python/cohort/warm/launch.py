"""Describes how a Python program was started, so that its warm server can start in the same way.

The worker does not know this, because a launcher or an image's entry point may have started the program.
"""

from __future__ import annotations

import os
import sys

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

# The children of these programs can start warm, too: torchrun, and SageMaker's toolkit and drivers.
LAUNCHERS = (
    "torchrun",
    "torch.distributed.run",
    "torch.distributed.launch",
    "train",
    "basic_script_driver.py",
    "torchrun_driver.py",
)
# Python or the dynamic loader reads these variables before `sitecustomize` runs.
STARTUP_VARIABLE_PREFIXES = (
    "COHORT_RECOVER",
    "PYTHON",
    "LD_",
    "LC_",
    "LANG",
    "TZ",
    "MALLOC_",
    "GLIBC_",
)
# Stands for the folder with `sitecustomize`, which differs between processes.
SITE_PLACEHOLDER = "\0site\0"
LARGEST_32_BIT_PRIME = 4_294_967_291

# The name of the script or module. It is read at startup, before the program can change `sys.argv`.
PROGRAM_NAME = os.path.basename(sys.orig_argv[-len(sys.argv) :][0]) if sys.orig_argv else ""
# Identifies the program to the worker.
PROGRAM_ID = int.from_bytes(os.fsencode(PROGRAM_NAME), "big") % LARGEST_32_BIT_PRIME


def runs_script_or_module() -> bool:
    return sys.argv[0] not in ("", "-", "-c") and not sys.flags.inspect


def is_launcher() -> bool:
    # `python -m train` runs the user's module, not the toolkit's script.
    return PROGRAM_NAME in LAUNCHERS and (PROGRAM_NAME, sys.argv[0]) != ("train", "-m")


def site_folder() -> str:
    return os.path.dirname(sys.modules["sitecustomize"].__file__ or "")


def startup_variables() -> dict[str, str]:
    return {
        name: value.replace(site_folder(), SITE_PLACEHOLDER)
        for name, value in os.environ.items()
        if name.startswith(STARTUP_VARIABLE_PREFIXES)
    }


def describe() -> dict[str, Any]:
    return {"arguments": sys.orig_argv[1:], "folder": os.getcwd(), "variables": startup_variables()}
