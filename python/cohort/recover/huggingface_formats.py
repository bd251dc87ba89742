"""The three ways to write a Trainer's checkpoint: from a snapshot, as each rank's shard, or by the Trainer itself."""

from __future__ import annotations

import copy
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import torch

from . import peers, resuming, state
from .hooks import rank, replace
from .saving import SnapshotWriter
from .script.tensors import checksum, is_readable, is_shard, local_part

WEIGHTS_FILE = "pytorch_model.bin"
SHARD_FILE = "shard-{}.pt"
SAVE_METHODS = (
    "_save_checkpoint",
    "_save_optimizer_and_scheduler",
    "_save_rng_state",
    "_save_scaler",
    "_save",
    "save_model",
)
LOAD_METHODS = (
    "_load_from_checkpoint",
    "_load_optimizer_and_scheduler",
    "_load_rng_state",
    "_load_scaler",
)
# The overrides of these packages save only weights and attributes, which a snapshot has too.
KNOWN_PACKAGES = ("transformers", "trl", "sentence_transformers")


def is_overridden(trainer: Any, method: str) -> bool:
    # Unlike `__module__`, a function's globals are not copied by `functools.wraps`.
    function = getattr(trainer, method, None)
    module = getattr(function, "__globals__", {}).get("__name__", "")
    return function is not None and module.partition(".")[0] not in KNOWN_PACKAGES


def find_own_format(trainer: Any) -> str | None:
    """Names an override that may load something that only the subclass's saving writes."""
    if any(is_overridden(trainer, it) for it in SAVE_METHODS):
        for method in LOAD_METHODS:
            if is_overridden(trainer, method):
                return f"a Trainer subclass that overrides `{method}`"
    return None


def snapshot(
    trainer: Any, weights: state.WeightTracker, tracked_tensors: Callable[[], set[int]]
) -> SnapshotWriter:
    trainer_state = copy.copy(trainer.state)
    log_count = len(trainer.state.log_history)
    trainer_state.total_flos += trainer.current_flos * peers.size()
    settings = state.get_optimizer_settings(trainer.optimizer)
    schedule = state.copy_structure(trainer.lr_scheduler.state_dict())
    scaler = getattr(trainer.accelerator, "scaler", None)

    def write(directory: Path | None) -> str:
        if directory is None:
            return ""
        tensors = weights.with_buffers(trainer.model.state_dict())
        if hasattr(trainer.model, "peft_config"):
            # Skip frozen weights, because the script reloads the base model itself.
            # Those that training has changed are part of the script's state.
            tracked = tracked_tensors()
            is_frozen = lambda it: id(it) in tracked if is_readable(it) else not it.requires_grad
            named_parameters = trainer.model.named_parameters(remove_duplicate=False)
            for name in (name for name, it in named_parameters if is_frozen(it)):
                tensors.pop(name, None)
        state.write(tensors, directory / WEIGHTS_FILE)

        optimizer = trainer.optimizer.state_dict()
        resuming.rewind_optimizer_state(optimizer, trainer.optimizer, trainer.model, settings)
        state.write(optimizer, directory / "optimizer.pt")
        state.write(schedule, directory / "scheduler.pt")
        if scaler is not None:
            state.write(scaler.state_dict(), directory / "scaler.pt")

        trainer_state.log_history = trainer_state.log_history[:log_count]
        trainer_state.save_to_json(str(directory / "trainer_state.json"))
        return "."

    return write


def load_weights(trainer: Any, path: str | Path, model: Any = None) -> None:
    """Loads the weights of a snapshot. A subclass's own loader may expect different files."""
    model = trainer.model if model is None else model
    tensors = state.read(Path(path, WEIGHTS_FILE))
    model.load_state_dict(tensors, strict=not hasattr(model, "peft_config"))


def load_optimizer(trainer: Any, path: str) -> None:
    optimizer = trainer.optimizer
    saved = state.read(Path(path, "optimizer.pt"))
    resuming.load_optimizer(optimizer.load_state_dict, saved, optimizer, trainer.model)
    trainer.lr_scheduler.load_state_dict(state.read(Path(path, "scheduler.pt")))


def _local_optimizer(trainer: Any) -> Any:
    optimizer = resuming.unwrap_optimizer(trainer.optimizer)
    return optimizer.optim if hasattr(optimizer, "consolidate_state_dict") else optimizer


def _parameters(optimizer: Any) -> list[Any]:
    return [it for group in optimizer.param_groups for it in group["params"]]


def write_shard(trainer: Any, directory: Path | None) -> str:
    """Writes this rank's part of a state that Accelerate has not sharded, which the Trainer cannot resume."""
    assert directory is not None
    model = trainer.model
    # Rank 0 writes a whole parameter for all ranks that have the same. Those of a pipeline's stages differ.
    checksums = {name: checksum([it]) for name, it in model.named_parameters() if not is_shard(it)}
    replicated = dict(checksums.items() & peers.broadcast(checksums).items())
    weights = model.state_dict().items()
    optimizer = _local_optimizer(trainer)
    shard = {
        "model": {
            name: local_part(it) for name, it in weights if rank() == 0 or name not in replicated
        },
        "optimizer": [
            {name: _describe_value(it) for name, it in optimizer.state.get(parameter, {}).items()}
            for parameter in _parameters(optimizer)
        ],
        "settings": state.get_optimizer_settings(trainer.optimizer),
        "schedule": trainer.lr_scheduler.state_dict(),
    }
    state.write(shard, directory / SHARD_FILE.format(rank()))

    trainer.store_flos()
    if rank() == 0:
        trainer.state.save_to_json(str(directory / "trainer_state.json"))
        if scaler := getattr(trainer.accelerator, "scaler", None):
            state.write(scaler.state_dict(), directory / "scaler.pt")
    return "."


def _describe_value(value: Any) -> dict[str, Any]:
    description = {"value": local_part(value)}
    if torch.is_tensor(value):
        description["device"] = value.device.type
    if is_shard(value):
        description["layout"] = {
            "placements": value.placements,
            "shape": value.shape,
            "stride": value.stride(),
        }
    return description


def load_shard(trainer: Any, path: str | Path) -> None:
    shard = state.read(Path(path, SHARD_FILE.format(rank())))
    saved_weights = state.read(Path(path, SHARD_FILE.format(0)))["model"] | shard["model"]
    for name, tensor in trainer.model.state_dict().items():
        module_name, _, attribute = name.rpartition(".")
        if attribute == "_extra_state":
            trainer.model.get_submodule(module_name).set_extra_state(saved_weights[name])
        else:
            local_part(tensor).detach().copy_(saved_weights[name])

    optimizer = _local_optimizer(trainer)
    for parameter, descriptions in zip(_parameters(optimizer), shard["optimizer"], strict=True):
        for name, description in descriptions.items():
            value = description["value"]
            if "device" in description:
                value = value.to(description["device"], copy=True)
            if "layout" in description:
                value = type(parameter).from_local(
                    value, parameter.device_mesh, **description["layout"]
                )
            optimizer.state[parameter][name] = value

    state.set_optimizer_settings(trainer.optimizer.param_groups, shard["settings"])
    trainer.lr_scheduler.load_state_dict(shard["schedule"])


def write_with_trainer(trainer: Any, directory: Path | None) -> str:
    assert directory is not None
    entry = f"checkpoint-{trainer.state.global_step}"
    # The Trainer creates this only on rank 0, but a subclass may write on every rank.
    (directory / entry).mkdir(exist_ok=True)

    args = trainer.args
    with ExitStack() as undo:
        replace(trainer, "_get_output_dir", lambda trial=None: str(directory), undo)
        # A subclass may build the checkpoint's path itself.
        replace(args, "output_dir", str(directory), undo)
        replace(args, "push_to_hub", False, undo)
        replace(args, "save_only_model", False, undo)
        replace(args, "save_total_limit", None, undo)
        # Otherwise the Trainer would record this checkpoint, which is deleted later, as its best.
        replace(args, "save_strategy", "no", undo)
        trainer._save_checkpoint(trainer.model_wrapped, None)

    state_file = directory / entry / "trainer_state.json"
    if rank() == 0 and not state_file.exists():
        # A subclass may save only weights, and the Trainer would then count from step 0 again.
        trainer.state.save_to_json(str(state_file))
    return entry
