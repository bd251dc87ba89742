"""The cases of `benches/limits.py`. `table` says how to write one, and `rig` what it can use."""

import importlib
import pkgutil


def load() -> None:
    for module in pkgutil.iter_modules(__path__):
        importlib.import_module(f"{__name__}.{module.name}")
