"""Loads timm networks from the Hugging Face Hub or a directory, and saves models in the same layout."""

from __future__ import annotations

import json
import os
import shutil
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import safetensors.torch
import timm
from timm.models._hub import save_config_for_hf

from ..earlier import open_initial_model as open_initial_model  # noqa: PLC0414
from ..loop import device as device  # noqa: PLC0414
from .sources import DataError

if TYPE_CHECKING:
    import torch

CONFIG_FILE = "config.json"
WEIGHTS_FILE = "model.safetensors"


def read_config(folder: Path) -> dict[str, Any]:
    try:
        return dict(json.loads((folder / CONFIG_FILE).read_text()))
    except (ValueError, TypeError) as error:
        raise DataError(f"{CONFIG_FILE} of the model cannot be read: {error}") from None


def create_network(
    name: str | Path,
    is_pretrained: bool,
    class_count: int,
    size: tuple[int, int] | None,
    **model_kwargs: Any,
) -> Any:
    """Creates a network from a timm name, a Hub repository or a directory. `size` is (width, height)."""
    if isinstance(name, Path):
        source = f"local-dir:{name}"
        name = "in the channel model"
    else:
        source = f"hf-hub:{name}" if "/" in name else name

    if name.startswith(("/", ".")) or ":" in name:
        raise DataError(
            f"pretrained_model is {name!r}, expected a name; pass a folder as the `model` channel"
        )
    if source == name and not timm.is_model(name):
        raise DataError(f"timm has no model {name!r}; expected a name such as resnet18.a1_in1k")

    try:
        if is_pretrained and source == name and os.environ.get("COHORT_OFFLINE") == "1":
            # timm downloads a few models from other hosts, ignoring HF_HUB_OFFLINE.
            pretrained_config = timm.get_pretrained_cfg(name)
            if pretrained_config and pretrained_config.url and not pretrained_config.hf_hub_id:
                raise PermissionError(
                    f"Cohort is offline, and its weights are at {pretrained_config.url}"
                )
        network = timm.create_model(
            source, pretrained=is_pretrained, num_classes=class_count, **model_kwargs
        )
    except Exception as error:  # noqa: BLE001
        # The Hub, the file system and each weight format raise different exception types.
        reason = " ".join(f"{type(error).__name__}: {error}".split())[:300]
        advice = "; without access to the hub, pass the model files in the `model` channel"
        raise DataError(
            f"cannot load the model {name} with timm: {reason}{'' if 'local-dir' in source else advice}"
        ) from None

    native_size = input_size(network)
    if size and size != native_size and network.pretrained_cfg.get("fixed_input_size"):
        raise DataError(
            f"the model {name} only accepts {native_size[0]}x{native_size[1]} pixels; remove image_shape"
        )
    return network


def input_size(network: torch.nn.Module) -> tuple[int, int]:
    """Returns the (width, height) that the network was trained with."""
    _, height, width = network.pretrained_cfg["input_size"]
    return width, height


def save(
    folder: Path,
    network: torch.nn.Module,
    backbone: torch.nn.Module,
    extra_config: Mapping[str, Any],
    size: Sequence[int],
) -> None:
    """Saves all weights of `network`, and the config of its timm `backbone` merged with `extra_config`."""
    data_config = {"input_size": (3, size[1], size[0])}
    save_config_for_hf(
        backbone, str(folder / CONFIG_FILE), dict(extra_config), data_config=data_config
    )
    state = {name: tensor.cpu().contiguous() for name, tensor in network.state_dict().items()}
    safetensors.torch.save_file(state, folder / WEIGHTS_FILE)
    # safetensors makes the file readable only by its owner.
    shutil.copymode(folder / CONFIG_FILE, folder / WEIGHTS_FILE)


def read(folder: Path) -> dict[str, Any]:
    return dict(safetensors.torch.load_file(folder / WEIGHTS_FILE))
