"""Prepares optimizers for `get_state_dict`, which takes a dummy step if an optimizer has no state yet."""

import contextlib
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import torch
from torch.distributed.checkpoint.state_dict import _get_fqns

from .dtensors import local_shard, sharded_like
from .room import allocate_tensors

# Apart from `step`, every tensor in the state of these optimizers is laid out like its parameter.
ELEMENTWISE_OPTIMIZERS = (torch.optim.Adam, torch.optim.AdamW)


@contextlib.contextmanager
def without_dummy_step(optimizers: Sequence[torch.optim.Optimizer]) -> Iterator[None]:
    """Keeps `get_state_dict` from stepping an optimizer that has no state yet, which would change the training."""
    unstarted = [optimizer for optimizer in optimizers if not optimizer.state]
    for optimizer in unstarted:
        for group in optimizer.param_groups:
            optimizer.state.update({parameter: {} for parameter in group["params"]})
    try:
        yield
    finally:
        for optimizer in unstarted:
            optimizer.state.clear()


@contextlib.contextmanager
def ready_to_load(
    model: torch.nn.Module, optimizers: Sequence[torch.optim.Optimizer], entries: Mapping[str, Any]
) -> Iterator[None]:
    """Makes `get_state_dict` return a tensor for all optimizer state in a checkpoint's `entries`."""
    saved_fields = _fields_by_parameter(model, entries)
    # FSDP1 saves its state under other names and shapes than it has in memory.
    is_flattened = any(hasattr(module, "_fsdp_wrapped_module") for module in model.modules())
    for optimizer in optimizers:
        # A gradient from a warm-up pass would prevent the dummy step.
        optimizer.zero_grad()
        if type(optimizer) in ELEMENTWISE_OPTIMIZERS and not is_flattened:
            _allocate_state(optimizer, saved_fields)

    # PyTorch drops the state of frozen parameters, but the script may unfreeze them after loading.
    frozen = [parameter for parameter in saved_fields if not parameter.requires_grad]
    for parameter in frozen:
        parameter.requires_grad_(True)
    try:
        yield
    finally:
        for parameter in frozen:
            parameter.requires_grad_(False)


def _fields_by_parameter(
    model: torch.nn.Module, entries: Mapping[str, Any]
) -> dict[Any, dict[str, Any]]:
    parameters = {
        f"optimizer.state.{saved_name}": parameter
        for name, parameter in model.named_parameters()
        for saved_name in _get_fqns(model, name)
    }

    fields: dict[Any, dict[str, Any]] = {}
    for name, entry in entries.items():
        parent, _, field = name.rpartition(".")
        if parent in parameters:
            fields.setdefault(parameters[parent], {})[field] = entry
    return fields


def _allocate_state(
    optimizer: torch.optim.Optimizer, saved_fields: Mapping[Any, dict[str, Any]]
) -> None:
    """Creates the state directly, because the dummy step takes longer than reading a snapshot."""
    moments = []
    for group in optimizer.param_groups:
        for parameter in group["params"]:
            state = optimizer.state[parameter] = {}
            for field, entry in saved_fields.get(parameter, {}).items():
                if field == "step":
                    state[field] = torch.zeros((), dtype=entry.properties.dtype, device="cpu")
                else:
                    moments.append((parameter, field))

    shards = _empty_like([local_shard(parameter) for parameter, _ in moments])
    for (parameter, field), shard in zip(moments, shards, strict=True):
        # The first operation on a DTensor of each shape is slow, so this uses none.
        optimizer.state[parameter][field] = sharded_like(parameter, shard)


def _empty_like(tensors: Sequence[torch.Tensor]) -> list[torch.Tensor]:
    is_plain = all(
        type(it) in (torch.Tensor, torch.nn.Parameter) and it.is_cpu and it.is_contiguous()
        for it in tensors
    )
    if is_plain:
        return allocate_tensors([(it.dtype, it.shape) for it in tensors])
    return [torch.empty_like(it) for it in tensors]
