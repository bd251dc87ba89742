"""Spot checks that tell whether two processes have the same data.

A dataset is judged by the lists, arrays and tables that it holds. Its `__getitem__` is never called, so the check
draws no random numbers, fills no caches, and does not see augmentation.
"""

import dataclasses
import hashlib
import itertools
import os
import re
from collections.abc import Iterator, Mapping
from typing import Any

import torch
from torch.utils.data import Dataset, Subset

SAMPLE_COUNT = 16
MAX_DEPTH = 4
# These attributes may differ between processes although the samples do not.
IGNORED_ATTRIBUTES = re.compile("cache|seed|transform|augment", re.IGNORECASE)
# Marks the indices of a split. If they differ, the ranks certainly disagree on the samples.
SPLIT_PREFIX = "the split "


def fingerprint(value: object) -> str:
    """Hashes some evenly spaced elements of `value`. Objects of unknown types do not count."""
    return hashlib.blake2b(repr(_sketch(value, MAX_DEPTH)).encode(), digest_size=8).hexdigest()


def _positions(length: int) -> range:
    return range(0, length, max(1, -(-length // SAMPLE_COUNT)))


def _library(value: object) -> str:
    return type(value).__module__.partition(".")[0]


def _is_array(value: Any) -> bool:
    if isinstance(value, torch.Tensor):
        return value.layout == torch.strided and not (value.is_nested or value.is_quantized)
    return _library(value) == "numpy" and hasattr(value, "tolist")


def _sketch(value: Any, depth: int) -> object:
    if isinstance(value, float):
        # Preprocessing may round differently on other hardware.
        return f"{value:.3g}"
    if isinstance(value, str | os.PathLike):
        # The same file may be in another folder on another host.
        return os.path.basename(value) if os.path.isabs(value) else str(value)
    if isinstance(value, int | bytes | range):
        return value
    if depth == 0:
        return None

    if _is_array(value):
        if value.ndim <= 1:
            flat = value.reshape(-1)
            return _sketch(flat[:: _positions(len(flat)).step].tolist(), depth)
        return [_sketch(value[row].reshape(-1), depth) for row in _positions(len(value))]
    if type(value) is list or isinstance(value, tuple):
        return [len(value), *(_sketch(value[index], depth - 1) for index in _positions(len(value)))]
    if isinstance(value, Mapping) and (isinstance(value, dict) or hasattr(value, "data")):
        keys = sorted(value, key=str)[:SAMPLE_COUNT]
        return [_sketch(value[key], depth - 1) for key in keys]
    if dataclasses.is_dataclass(value):
        return _sketch(getattr(value, "__dict__", None), depth)
    if _library(value) == "pandas" and hasattr(value, "iloc"):
        return _sketch(value.iloc[list(_positions(len(value)))].to_numpy(), depth)
    if _library(value) == "pyarrow" and hasattr(value, "to_pylist"):
        return [_sketch(value.slice(row, 1).to_pylist(), depth) for row in _positions(len(value))]
    return None


def dataset_fingerprints(dataset: Any) -> dict[str, str]:
    """Returns a fingerprint for each collection of samples that `dataset` holds, by a name for messages."""
    if isinstance(dataset, int):
        return {}

    collections = _find_collections(dataset, "dataset", len(dataset), MAX_DEPTH + 2)
    try:
        return {name: fingerprint(value) for name, value in itertools.islice(collections, 32)}
    except Exception:  # noqa: BLE001
        # A dataset that cannot be inspected can still be trained on.
        return {}


def _find_collections(
    value: Any, path: str, length: int, depth: int
) -> Iterator[tuple[str, object]]:
    if depth == 0:
        return

    children: dict[str, Any] = {}
    if isinstance(value, Subset):
        whole: Any = value.dataset
        yield _name_split(f"{path}.indices", len(value), len(whole)), value.indices
        children = {f"{path}.dataset": value.dataset}
    elif _library(value) == "datasets" and hasattr(value, "_indices"):
        if value._indices is not None:
            yield _name_split(path, len(value), len(value.data)), value._indices.table
        yield f"`{path}`", value.data.table
    elif _holds_samples(value, length):
        yield f"`{path}`", value
    elif isinstance(value, dict | list | tuple):
        items = value.items() if isinstance(value, dict) else enumerate(value)
        children = {f"{path}[{key!r}]": it for key, it in itertools.islice(items, SAMPLE_COUNT)}
    elif hasattr(type(value), "__getitem__") and not isinstance(value, torch.nn.Module):
        if isinstance(value, Dataset) and hasattr(value, "__len__"):
            length = min(length, len(value))
        children = {
            f"{path}.{name}": child
            for name, child in _variables_of(value).items()
            if not IGNORED_ATTRIBUTES.search(name)
        }

    for child_path, child in children.items():
        yield from _find_collections(child, child_path, length, depth - 1)


def _name_split(path: str, length: int, whole_length: int) -> str:
    # A script may give each rank its own part on purpose. Such a part is at most half of the whole.
    may_be_rank_share = length <= (whole_length + 1) // 2
    return f"`{path}`" if may_be_rank_share else f"{SPLIT_PREFIX}`{path}`"


def _holds_samples(value: Any, length: int) -> bool:
    if type(value) in (list, tuple, range):
        # A list of files may be much shorter than the dataset.
        return len(value) >= length or (len(value) > 1 and isinstance(value[0], str | os.PathLike))
    if _is_array(value) or _library(value) in ("pandas", "pyarrow"):
        shape: tuple[int, ...] = getattr(value, "shape", ())
        return len(shape) > 0 and shape[0] >= length
    return False


def _variables_of(dataset: Any) -> dict[str, Any]:
    """Returns the dataset's attributes, and the outer variables that its `__getitem__` uses."""
    variables = {}
    method = type(dataset).__getitem__
    if code := getattr(method, "__code__", None):
        variables = {name: method.__globals__.get(name) for name in code.co_names}
        for name, cell in zip(code.co_freevars, method.__closure__ or (), strict=True):
            variables[name] = cell.cell_contents
    return {**variables, **getattr(dataset, "__dict__", {})}


def differing_names(found: Mapping[str, str], expected: Mapping[str, str]) -> list[str]:
    """Returns the names that both sides have, with different fingerprints."""
    return [name for name, value in found.items() if expected.get(name, value) != value]
