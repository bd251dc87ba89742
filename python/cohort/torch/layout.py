"""Finds out how a model is sharded inside its replica group, and rejects layouts that would train wrongly.

The members along FSDP's mesh dimensions get different microbatches. Tensor-parallel members get the same ones.
"""

import sys
from collections.abc import Sequence
from typing import Any

import torch

from .dtensors import is_dtensor, local_shard, shard_offset
from .errors import raise_usage_error
from .replicas import ReplicaGroup
from .state import TrainingState
from .tree import checksum, digest

# Where PyTorch implements context parallelism, in newer and in older releases.
CONTEXT_PARALLEL_MODULES = (
    "torch.distributed.tensor.experimental._context_parallel._attention",
    "torch.distributed.tensor.experimental._attention",
)
CONTEXT_PARALLEL_ERROR = (
    "replica groups do not support context parallelism, which would join parts of different samples; "
    "remove it, or use cohort.torch.Checkpointer"
)


def fsdp_modules(model: torch.nn.Module) -> list[Any]:
    return [module for module in model.modules() if hasattr(type(module), "_get_fsdp_state")]


def reshard(modules: Sequence[Any]) -> None:
    """Frees the gathered parameters that a forward pass without a backward pass leaves in place."""
    for module in modules:
        module.reshard()


class ModelLayout:
    """All members must create this together, because it gathers each FSDP module once."""

    def __init__(self, state: TrainingState, replica: ReplicaGroup) -> None:
        self.modules = fsdp_modules(state.model)
        _check_features(state, self.modules, replica)

        # Maps each parameter that FSDP manages to the gathered parameter, which autograd sees.
        self.gathered = _find_gathered_parameters(self.modules)
        member_sets = {_data_parallel_members(*pair) for pair in self.gathered.items()}
        if len(member_sets) > 1:
            raise_usage_error(
                "fully_shard() was called with meshes of different ranks; use one mesh for all modules"
            )

        data_members = member_sets.pop() if member_sets else (replica.member,)
        self.data_rank = data_members.index(replica.member)
        self.data_size = len(data_members)
        # Of the members with the same microbatches, only one counts samples and metrics.
        self.counts_samples = 0 in data_members
        self._names = {parameter: name for name, parameter in state.model.named_parameters()}
        self.check_trainable(state.parameters)

    def check_trainable(self, parameters: Sequence[torch.Tensor]) -> None:
        for parameter in parameters:
            if self.data_size > 1 and parameter.requires_grad and parameter not in self.gathered:
                name = self._names.get(parameter)
                subject = f"the parameter `{name}`" if name else "a parameter outside the model"
                raise_usage_error(
                    f"{subject} is not managed by FSDP, so its gradient would miss the other ranks' samples; "
                    "call fully_shard() on the whole model, and create the optimizer afterwards"
                )


def check_no_context_parallel_block() -> None:
    """Rejects a script that has entered `context_parallel()`. PyTorch remembers the functions that it patched."""
    for name in CONTEXT_PARALLEL_MODULES:
        if getattr(sys.modules.get(name), "_replaced_functions", None):
            raise_usage_error(CONTEXT_PARALLEL_ERROR)


def _has_context_parallel_hook(module: torch.nn.Module) -> bool:
    functions = [getattr(hook, "func", hook) for hook in module._forward_pre_hooks.values()]
    return any(getattr(it, "__module__", None) in CONTEXT_PARALLEL_MODULES for it in functions)


def _check_features(state: TrainingState, modules: Sequence[Any], replica: ReplicaGroup) -> None:
    sharded: list[Any] = [parameter for parameter in state.parameters if is_dtensor(parameter)]
    mesh_size = max((parameter.device_mesh.size() for parameter in sharded), default=1)
    if mesh_size != replica.size:
        raise_usage_error(
            f"the model is sharded over {mesh_size} of the {replica.size} ranks of its replica group; apply "
            "fully_shard() or parallelize_module() over all of them (pipeline stages are not supported)"
        )
    if any(local_shard(p).device.type != p.device_mesh.device_type for p in sharded):
        raise_usage_error("replica groups do not support CPU offloading; remove offload_policy")
    if state.scaler is not None and state.scaler.is_enabled():
        raise_usage_error("replica groups do not support a GradScaler; use bfloat16 without one")
    if any(getattr(module, "sparse", False) is True for module in state.model.modules()):
        raise_usage_error("replica groups do not support sparse gradients; remove sparse=True")
    if any(map(_has_context_parallel_hook, state.model.modules())):
        raise_usage_error(CONTEXT_PARALLEL_ERROR)

    for module in modules:
        fsdp_state = module._get_fsdp_state()
        # Older releases have one parameter group for each module.
        groups = getattr(fsdp_state, "_fsdp_param_groups", None) or [fsdp_state._fsdp_param_group]
        for group in groups:
            for setting in ("gradient_divide_factor", "reduce_scatter_reduce_op"):
                if getattr(group, setting, None) is not None:
                    raise_usage_error(
                        "the model has its own gradient divide factor, but Run averages the gradients itself; "
                        "remove it, and use step.weigh() for a mean over tokens"
                    )


def _find_gathered_parameters(modules: Sequence[Any]) -> dict[torch.Tensor, torch.Tensor]:
    gathered = {}
    for module in modules:
        sharded = dict(module.named_parameters())
        module.unshard()
        for name, parameter in module.named_parameters():
            if name not in sharded:
                raise_usage_error(
                    f"the parameter `{name}` is tied to one in another FSDP module; shard both with one fully_shard() call"
                )
            if parameter is not sharded[name]:
                gathered[sharded[name]] = parameter
        module.reshard()
    return gathered


def _data_parallel_members(sharded: Any, gathered: Any) -> tuple[int, ...]:
    """Returns the members over which FSDP averages this rank's gradient. It adds their mesh dimensions in front."""
    mesh = sharded.device_mesh
    tensor_dimensions = gathered.device_mesh.ndim if is_dtensor(gathered) else 0
    data_dimensions = mesh.ndim - tensor_dimensions
    if data_dimensions == 0:
        raise_usage_error(
            "replica groups do not support fully_shard(dp_mesh_dims=...); pass the data-parallel submesh instead"
        )

    tensor_coordinates = mesh.get_coordinate()[data_dimensions:]
    index = (..., *tensor_coordinates)
    return tuple(mesh.mesh[index].flatten().tolist())


def find_unequal_copies(state: TrainingState, replica: ReplicaGroup) -> list[str]:
    """Names the values that several members hold, but with different contents. A checkpoint has only one copy."""
    packed = state.pack(shares=False)
    # Each entry is a name, the part of the value that this member holds, and its checksum.
    entries: list[tuple[str, str, object]] = [
        (name, str(shard_offset(tensor)), checksum(tensor))
        for name, tensor in packed.tensors.items()
        if local_shard(tensor).numel() and _has_copies(tensor, replica)
    ]
    without_tensors = dict.fromkeys(packed.tensors, torch.empty(0))
    entries += [(name, "", digest(tree, without_tensors)) for name, tree in packed.trees.items()]

    first_checksums: dict[tuple[str, str], object] = {}
    return [
        name
        for member_entries in replica.exchange("copies", entries, is_large=True)
        for name, part, value in member_entries
        if first_checksums.setdefault((name, part), value) != value
    ]


def _has_copies(tensor: Any, replica: ReplicaGroup) -> bool:
    if not is_dtensor(tensor) or tensor.device_mesh.size() < replica.size:
        return True
    return any(placement.is_replicate() for placement in tensor.placements)
