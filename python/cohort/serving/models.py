"""Finds and loads the file of a model that has no model_fn, and calls models of PyTorch."""

from __future__ import annotations

import contextlib
import inspect
import pickle
import re
from pathlib import Path
from typing import Any

from . import boosters, graphs
from .script import Unusable, listed

PICKLES = (".joblib", ".pkl", ".pickle")
TORCH = (".pt", ".pth")
BOOSTERS = re.compile(r".*\.(ubj|bst|model|xgb)|xgboost-model(-\d+)?")
# Pickles of the protocols 2 to 5.
PICKLE = re.compile(rb"\x80[\x02-\x05]")


def start_of(path: Path) -> bytes:
    with path.open("rb") as file:
        return file.read(256)


def is_checkpoint(path: Path) -> bool:
    return any(name.startswith("checkpoint") for name in path.parts[:-1])


def find(folder: Path, files: list[Path]) -> list[Path]:
    """The files that may be a model, by their names or their content."""

    def is_model(path: Path) -> bool:
        is_named = path.suffix in PICKLES + TORCH or BOOSTERS.fullmatch(path.name)
        return bool(is_named or boosters.START.match(start_of(folder / path)))

    found = list(filter(is_model, files))
    found = found or [path for path in files if PICKLE.match(start_of(folder / path))]
    found = found or list(filter(graphs.is_graph, files))
    return [path for path in found if not is_checkpoint(path)] or found


def only(files: list[Path]) -> Path:
    if len(files) != 1:
        advice = "write an inference.py with model_fn into the model's folder, or leave one file"
        raise Unusable(f"found these model files: {listed(files)}; {advice}")
    return files[0]


def load(path: Path, device: str = "cpu") -> Any:
    if graphs.is_graph(path):
        return graphs.load(path)
    start = start_of(path)
    if path.suffix in TORCH:
        import torch

        try:
            return torch.jit.load(path, map_location=device)
        except RuntimeError as error:
            advice = "save it with torch.jit.save, or write an inference.py with model_fn"
            raise Unusable(f"{path.name} is not TorchScript: {advice}") from error
    is_pickle = path.suffix in PICKLES or PICKLE.match(start) or start.startswith(b"ccopy_reg")
    if boosters.START.match(start) or not is_pickle:
        return boosters.load(path)
    if re.search(rb"xgboost\.(core|sklearn)", start):
        boosters.accept_old_pickles()
    try:
        import joblib
    except ImportError:
        return pickle.loads(path.read_bytes())
    return joblib.load(path)


def set_evaluating(model: Any) -> None:
    """Calls PyTorch's `eval`. That of XGBoost, LightGBM and pandas takes data."""
    try:
        inspect.signature(model.eval).bind()
    except (AttributeError, TypeError, ValueError):
        return
    model.eval()


def is_torch(model: Any) -> bool:
    return type(model).__module__.split(".")[0] == "torch" or hasattr(model, "forward")


def call_torch(model: Any, data: Any) -> Any:
    """Text does not say whether 1 is an index or a 1.0, so the other type is tried, too."""
    import torch

    with torch.no_grad():
        try:
            return model(data)
        except RuntimeError:
            if not torch.is_tensor(data):
                raise
            other = data.long() if data.dtype == torch.float32 else data.float()
            if other.is_floating_point() or data.equal(other.float()):
                with contextlib.suppress(RuntimeError):
                    return model(other)
            raise
