"""The test cases for `benches/limits.py`. See `table` for how to write one, and `rig` for the helpers."""

import importlib
import pkgutil


def load() -> None:
    for module in pkgutil.iter_modules(__path__):
        importlib.import_module(f"{__name__}.{module.name}")
