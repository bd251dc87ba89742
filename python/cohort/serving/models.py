"""Finds and loads the model file when there is no model_fn, and calls PyTorch models."""

from __future__ import annotations

import contextlib
import inspect
import pickle
import re
from pathlib import Path
from typing import Any

from . import boosters, graphs
from .script import Unusable, format_paths

PICKLE_SUFFIXES = (".joblib", ".pkl", ".pickle")
TORCH_SUFFIXES = (".pt", ".pth")
BOOSTER_FILE_NAME = re.compile(r".*\.(ubj|bst|model|xgb)|xgboost-model(-\d+)?")
# Matches the start of a pickle with protocol 2 to 5.
PICKLE_MAGIC = re.compile(rb"\x80[\x02-\x05]")


def read_header(path: Path) -> bytes:
    with path.open("rb") as file:
        return file.read(256)


def is_checkpoint(path: Path) -> bool:
    return any(name.startswith("checkpoint") for name in path.parts[:-1])


def find_model_files(folder: Path, files: list[Path]) -> list[Path]:
    """Returns the files that look like a model, by name or by content."""

    def is_model(path: Path) -> bool:
        has_model_name = (
            path.suffix in PICKLE_SUFFIXES + TORCH_SUFFIXES
            or BOOSTER_FILE_NAME.fullmatch(path.name)
        )
        return bool(has_model_name or boosters.FILE_HEADER.match(read_header(folder / path)))

    candidates = list(filter(is_model, files))
    candidates = candidates or [
        path for path in files if PICKLE_MAGIC.match(read_header(folder / path))
    ]
    candidates = candidates or list(filter(graphs.is_graph, files))
    return [path for path in candidates if not is_checkpoint(path)] or candidates


def has_only_boosters(folder: Path, files: list[Path]) -> bool:
    """Returns whether all model files are in XGBoost's own formats. A pickle can hold any class."""
    model_files = find_model_files(folder, files)
    headers = (read_header(folder / path) for path in model_files)
    return bool(model_files) and all(map(boosters.FILE_HEADER.match, headers))


def require_single_file(files: list[Path]) -> Path:
    if len(files) != 1:
        advice = "write an inference.py with model_fn in the model folder, or keep only one file"
        raise Unusable(f"found these model files: {format_paths(files)}; {advice}")
    return files[0]


def load_torchscript(path: Path, device: str, advice: str) -> Any:
    """Loads a TorchScript file. `advice` tells the user what to do with any other file."""
    # PyTorch 2.16 no longer exports this function as `torch.jit.load`.
    from torch.jit import _serialization

    try:
        return _serialization.load(path, map_location=device)
    except RuntimeError as error:
        raise Unusable(f"{path.name} is not TorchScript: {advice}") from error


def load(path: Path, device: str = "cpu") -> Any:
    if graphs.is_graph(path):
        return graphs.load(path)

    header = read_header(path)
    if path.suffix in TORCH_SUFFIXES:
        return load_torchscript(path, device, "write an inference.py whose model_fn loads it")

    # `ccopy_reg` starts a pickled object in protocols 0 and 1.
    is_pickle = (
        path.suffix in PICKLE_SUFFIXES
        or PICKLE_MAGIC.match(header)
        or header.startswith(b"ccopy_reg")
    )
    if boosters.FILE_HEADER.match(header) or not is_pickle:
        return boosters.load(path)

    if re.search(rb"xgboost\.(core|sklearn)", header):
        boosters.accept_old_pickles()
    try:
        import joblib
    except ImportError:
        return pickle.loads(path.read_bytes())
    return joblib.load(path)


def set_eval_mode(model: Any) -> None:
    """Calls PyTorch's `eval()`. Skips XGBoost, LightGBM and pandas, whose `eval` needs arguments."""
    try:
        inspect.signature(model.eval).bind()
    except (AttributeError, TypeError, ValueError):
        return
    model.eval()


def is_torch(model: object) -> bool:
    return type(model).__module__.split(".")[0] == "torch" or hasattr(model, "forward")


def call_torch(model: Any, data: Any) -> Any:
    """Calls a model, and on failure retries with integers instead of floats or vice versa.

    Text formats do not say whether 1 is an index or the number 1.0.
    """
    import torch

    with torch.no_grad():
        try:
            return model(data)
        except RuntimeError:
            if not torch.is_tensor(data):
                raise
            converted = data.long() if data.dtype == torch.float32 else data.float()
            if converted.is_floating_point() or data.equal(converted.float()):
                with contextlib.suppress(RuntimeError):
                    return model(converted)
            raise
