"""Writes a model as a safetensors file, gathering only one tensor at a time."""

import json
import os
import zipfile
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from .dtensors import is_dtensor, local_shard
from .transfer import NAME_BY_DTYPE, CheckpointError, check_tensor, tensor_to_bytes
from .tree import as_bytes

CHUNK_BYTES = 16 << 20


def write_model(weights: Mapping[str, Any], path: Path, is_writer: bool) -> None:
    """All members of a replica group call this together, and one of them writes."""
    for name, tensor in weights.items():
        check_tensor(name, local_shard(tensor))

    # With the widest types first, every tensor is aligned.
    ordered = dict(sorted(weights.items(), key=lambda item: -item[1].element_size()))
    whole_tensors = (it.full_tensor() if is_dtensor(it) else it for it in ordered.values())
    if not is_writer:
        for _ in whole_tensors:
            pass
        return

    unfinished_path = path.with_name(f".{path.name}.unfinished")
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        with unfinished_path.open("wb") as file:
            file.write(_encode_header(ordered))
            for tensor in whole_tensors:
                for chunk in as_bytes(tensor).split(CHUNK_BYTES):
                    file.write(tensor_to_bytes(chunk))
            file.flush()
            os.fsync(file.fileno())
        unfinished_path.replace(path)
    except OSError as error:
        raise CheckpointError(f"cannot write {path}: {error}", retryable=True) from None


def find_saved_shards(folder: Path) -> Path | None:
    """Returns a file of `torch.save` that holds one rank's part of a sharded tensor."""
    for path in sorted(filter(Path.is_file, folder.rglob("*"))):
        try:
            with zipfile.ZipFile(path) as archive:
                pickles = (
                    archive.read(it) for it in archive.namelist() if it.endswith("/data.pkl")
                )
                if any(b"\nDTensor\n" in it and b"\nShard\n" in it for it in pickles):
                    return path
        except (OSError, zipfile.BadZipFile):
            continue
    return None


def _encode_header(weights: Mapping[str, Any]) -> bytes:
    entries: dict[str, object] = {"__metadata__": {"format": "pt"}}
    offset = 0
    for name, tensor in weights.items():
        end = offset + tensor.numel() * tensor.element_size()
        entries[name] = {
            "dtype": NAME_BY_DTYPE[tensor.dtype],
            "shape": list(tensor.shape),
            "data_offsets": [offset, end],
        }
        offset = end

    header = json.dumps(entries).encode()
    header += b" " * (-len(header) % 8)
    return len(header).to_bytes(8, "little") + header
