"""Loads networks of timm from the Hugging Face hub or a folder, and saves models in its layout."""

from __future__ import annotations

import json
import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import safetensors.torch
import timm
from timm.models._hub import save_config_for_hf

from ..earlier import folder_of as folder_of  # noqa: PLC0414
from ..loop import device as device  # noqa: PLC0414
from .sources import BadData

CONFIG, WEIGHTS = "config.json", "model.safetensors"


def config(folder: Path) -> dict[str, Any]:
    try:
        return dict(json.loads((folder / CONFIG).read_text()))
    except (ValueError, TypeError) as error:
        raise BadData(f"{CONFIG} of the model cannot be read: {error}") from None


def create(
    name: str | Path, is_pretrained: bool, classes: int, size: tuple[int, int] | None, **more: Any
) -> Any:
    """A network by its name in timm, its repository or its folder. `size`: width and height."""
    if isinstance(name, Path):
        source, name = f"local-dir:{name}", "in the channel model"
    else:
        source = f"hf-hub:{name}" if "/" in name else name
    if name.startswith(("/", ".")) or ":" in name:
        raise BadData(
            f"pretrained_model is {name!r}, expected a name; a folder is the channel model"
        )
    if source == name and not timm.is_model(name):
        raise BadData(f"timm has no model {name!r}; expected a name such as resnet18.a1_in1k")
    try:
        if is_pretrained and source == name and os.environ.get("COHORT_OFFLINE") == "1":
            # timm gets a few models from other hosts, whatever HF_HUB_OFFLINE says.
            origin = timm.get_pretrained_cfg(name)
            if origin and origin.url and not origin.hf_hub_id:
                raise PermissionError(f"Cohort is offline, and its weights are at {origin.url}")
        network = timm.create_model(source, pretrained=is_pretrained, num_classes=classes, **more)
    except Exception as error:  # noqa: BLE001
        # The hub, the file system and the formats of weights all have errors of their own.
        why = " ".join(f"{type(error).__name__}: {error}".split())[:300]
        advice = "; without access to the hub, give its files as the channel model"
        raise BadData(
            f"cannot load the model {name} with timm: {why}{'' if 'local-dir' in source else advice}"
        ) from None
    own = size_of(network)
    if size and size != own and network.pretrained_cfg.get("fixed_input_size"):
        raise BadData(
            f"the model {name} only takes {own[0]}x{own[1]} pixels; leave image_shape out"
        )
    return network


def size_of(network: Any) -> tuple[int, int]:
    """The width and height with which it was trained."""
    _, height, width = network.pretrained_cfg["input_size"]
    return width, height


def save(folder: Path, whole: Any, base: Any, about: Mapping[str, Any], size: Any) -> None:
    """`base`: the part of the network that is timm's. `about` is added to its configuration."""
    data = {"input_size": (3, size[1], size[0])}
    save_config_for_hf(base, str(folder / CONFIG), dict(about), data_config=data)
    state = {name: it.cpu().contiguous() for name, it in whole.state_dict().items()}
    (folder / WEIGHTS).write_bytes(safetensors.torch.save(state))


def read(folder: Path) -> dict[str, Any]:
    return dict(safetensors.torch.load_file(folder / WEIGHTS))
