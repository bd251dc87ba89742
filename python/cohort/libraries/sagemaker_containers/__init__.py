"""Aliases `sagemaker_training` under its old name, whose last release needs Python 3.9 or older."""

from __future__ import annotations

import importlib
import sys
from typing import Any

from sagemaker_training import environment

from . import _worker

_SAME = (
    "content_types encoders entry_point errors files functions mapping modules params process"
    " runner trainer"
)
_MODULES = {"env": "environment", "logging": "logging_config"} | {
    name: name for name in _SAME.split()
}


def training_env() -> Any:
    return environment.Environment()


def _rename(name: str, module: Any) -> None:
    """Registers a module as both `name` and `_name`, since most also had a private name."""
    for alias in (name, f"_{name}"):
        globals()[alias] = sys.modules[f"{__name__}.{alias}"] = module


environment.TrainingEnv = environment.Environment
_rename("worker", _worker)
for _name, _new in _MODULES.items():
    _rename(_name, importlib.import_module(f"sagemaker_training.{_new}"))
