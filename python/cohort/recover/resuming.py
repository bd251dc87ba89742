"""Repairs what the libraries get wrong when they resume, for both adapters."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

import torch

from . import state
from .hooks import tell, wrap_function
from .script.tensors import TensorWatch

# The key for the names of each parameter group's parameters, in an optimizer's saved state.
GROUP_NAMES = "cohort_group_names"


def unwrap_optimizer(optimizer: Any) -> Any:
    while type(optimizer).__name__ == "AcceleratedOptimizer":
        optimizer = optimizer.optimizer
    return optimizer


def rewind_optimizer_state(
    saved: dict[str, Any], optimizer: Any, model: torch.nn.Module, settings: list[dict[str, Any]]
) -> None:
    """Gives an optimizer's `state_dict` the groups and settings of a snapshot, and the names of its parameters."""
    del saved["param_groups"][len(settings) :]
    state.set_optimizer_settings(saved["param_groups"], settings)

    names = {id(it): name for name, it in model.named_parameters()}
    groups = optimizer.param_groups[: len(settings)]
    saved[GROUP_NAMES] = [[names.get(id(it)) for it in group["params"]] for group in groups]


def load_optimizer(
    load: Callable[[dict[str, Any]], object],
    saved: dict[str, Any],
    optimizer: Any,
    model: torch.nn.Module,
) -> None:
    """Loads an optimizer's state, including the parameter groups that the script added during training."""
    for names in saved.pop(GROUP_NAMES, [])[len(optimizer.param_groups) :]:
        if all(names):
            unwrap_optimizer(optimizer).add_param_group(
                {"params": list(map(model.get_parameter, names))}
            )
    load(saved)

    # PyTorch casts the state to each parameter's type, which would round master weights in float32.
    parameters = (it for group in optimizer.param_groups for it in group["params"])
    indices = (it for group in saved["param_groups"] for it in group["params"])
    for parameter, index in zip(parameters, indices, strict=False):
        loaded = optimizer.state.get(parameter, {})
        for name, value in saved.get("state", {}).get(index, {}).items():
            are_tensors = torch.is_tensor(value) and torch.is_tensor(loaded.get(name))
            if are_tensors and loaded[name].dtype != value.dtype:
                loaded[name] = value.to(loaded[name].device, copy=True)


@contextmanager
def repeating_hooks(
    model: torch.nn.Module,
    optimizers: list[Any],
    schedulers: list[Any],
    reload_weights: Callable[[], None] | None,
) -> Iterator[None]:
    """Wraps start hooks that run a second time, and undoes the changes that the checkpoint already includes."""
    settings = list(map(state.get_optimizer_settings, optimizers))
    schedules = [state.copy_structure(it.state_dict()) for it in schedulers]
    watch = TensorWatch([*model.parameters(), *model.buffers()])
    optimized = {
        id(it)
        for optimizer in optimizers
        for group in optimizer.param_groups
        for it in group["params"]
    }

    def add_group_once(add: Callable[[dict[str, Any]], None], group: dict[str, Any]) -> None:
        parameters = (
            [group["params"]] if torch.is_tensor(group["params"]) else list(group["params"])
        )
        if optimized.isdisjoint(map(id, parameters)):
            add({**group, "params": parameters})

    with ExitStack() as undo:
        for optimizer in optimizers:
            if hasattr(optimizer, "add_param_group"):
                wrap_function(optimizer, "add_param_group", add_group_once, undo)
        yield

    for scheduler, schedule in zip(schedulers, schedules, strict=True):
        scheduler.load_state_dict(schedule)
    for optimizer, values in zip(optimizers, settings, strict=True):
        state.set_optimizer_settings(optimizer.param_groups, values)

    if watch.changed():
        if reload_weights:
            reload_weights()
        else:
            tell(
                "warning: --recover: a hook at the start of training or of the epoch has changed the model a second time"
            )
