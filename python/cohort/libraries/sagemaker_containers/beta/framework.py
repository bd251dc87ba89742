"""Re-exports all modules of `sagemaker_containers`."""

from __future__ import annotations

import sys
import types
from typing import Any


def _not_available(name: str) -> types.ModuleType:
    """Creates a stub that fails only on use, since scripts often import these modules without using them."""

    def raise_unavailable(member: str) -> Any:
        raise AttributeError(
            f"sagemaker_containers has no {name}.{member} here: the cluster is the server,"
            " and calls the functions of your script"
        )

    module = types.ModuleType(f"{__name__}.{name}")
    vars(module)["__getattr__"] = raise_unavailable
    return module


server = _not_available("server")
transformer = _not_available("transformer")


def __getattr__(name: str) -> Any:
    if name.startswith("_"):
        raise AttributeError(name)
    return getattr(sys.modules[__name__.removesuffix(".beta.framework")], name)
