"""Computes the mean gradient of a model that is sharded inside replica groups.

FSDP first averages each microbatch's gradient inside the group. Each rank then collects its shard in buckets, and
sums them with the same shard of the other groups. No hook raises `Interrupted`, because the group's other members
would be left waiting inside FSDP.
"""

import contextlib
import functools
import math
from collections.abc import Sequence
from typing import Any

import torch

from .dtensors import is_dtensor, is_first_copy, local_shard
from .errors import Interrupted, raise_usage_error
from .gradients import Gradients, total_norm
from .group import Group
from .layout import ModelLayout, check_no_context_parallel_block, reshard
from .replicas import ReplicaGroup


class ReplicaGradients(Gradients):
    def __init__(
        self,
        model: torch.nn.Module,
        parameters: Sequence[torch.Tensor],
        layout: ModelLayout,
        replica: ReplicaGroup,
    ) -> None:
        super().__init__(model, parameters, shard_count=replica.size)
        self._layout = layout
        self._replica = replica
        self._counted_in_norm = [p for p in parameters if is_first_copy(p, replica.member)]
        # The parameters whose gathered gradient FSDP has not reduced yet.
        self._unreduced: set[int] = set()
        # FSDP calls the hooks on GPU streams of its own.
        self._streams: set[Any] = set()

    def _register_hooks(self, index: int) -> None:
        parameter = self._parameters[index]
        self._layout.check_trainable([parameter])
        collect = functools.partial(self._after_accumulate, index)
        self._hooks.append(parameter.register_post_accumulate_grad_hook(collect))

        gathered = self._layout.gathered.get(parameter)
        if gathered is not None:
            weigh = functools.partial(self._weigh_gathered, index)
            self._hooks.append(gathered.requires_grad_().register_hook(weigh))

    def _weigh_gathered(self, index: int, gradient: torch.Tensor) -> torch.Tensor | None:
        """Applies this microbatch's weight before FSDP mixes it with the other members' microbatches."""
        if self._group is None:
            return None

        self._note_gradient(gradient)
        self._unreduced.add(index)

        # The weight is relative to a full microbatch, so that the usual case needs no multiplication.
        factor = self._weight / self._usual_weight
        if math.isclose(factor, 1, rel_tol=1e-14):
            return None
        return gradient * factor if factor else torch.zeros_like(gradient)

    def _after_accumulate(self, index: int, parameter: Any) -> None:
        if self._group is None or parameter.grad is None:
            return

        gradient = parameter.grad
        if is_dtensor(gradient) and gradient.placements != parameter.placements:
            # Sequence parallelism leaves partial sums.
            gradient = gradient.redistribute(placements=parameter.placements)

        weight = self._weight
        if parameter in self._layout.gathered:
            self._unreduced.discard(index)
            # This undoes FSDP's division.
            weight = self._usual_weight * self._layout.data_size

        shard = local_shard(gradient).detach()
        if shard.is_cuda:
            self._streams.add(torch.cuda.current_stream())
        self._accumulate(self._group, index, shard, weight)
        parameter.grad = None

    def end_microbatch(self) -> None:
        check_no_context_parallel_block()
        if self._unreduced:
            raise_usage_error(
                "FSDP has not reduced a microbatch's gradients; remove set_requires_gradient_sync(False) and "
                "set_requires_all_reduce(False), as Run sums between the groups only once in a step"
            )

    def _start_sum(self, group: Group, tensor: torch.Tensor) -> None:
        for stream in self._streams:
            torch.cuda.current_stream().wait_stream(stream)
        # The exchange after the microbatches notices a broken group.
        with contextlib.suppress(Interrupted):
            group.start_all_reduce(tensor)

    def _norm(self) -> float:
        shards = [local_shard(p.grad) for p in self._counted_in_norm if p.grad is not None]
        return math.hypot(*self._replica.exchange("norm", total_norm(shards)))

    def clear(self) -> None:
        super().clear()
        # Gathered parameters would be stale after an update or a state transfer.
        reshard(self._layout.modules)
