"""Computes the mean gradient of a global batch.

A hook adds each gradient to a flat bucket, weighted by its microbatch's share of the batch. During a rank's last
microbatch, each bucket is all-reduced as soon as it is complete, overlapping with the rest of the backward pass.
"""

import functools
from collections.abc import Sequence
from typing import Any

import torch

from .dtensors import local_shard, sharded_like
from .errors import raise_usage_error
from .group import Group

BUCKET_BYTES = 16 << 20
# The alignment of each gradient in a bucket, in elements. Vectorized kernels need aligned addresses.
ALIGNMENT = 16


class GradientBucket:
    def __init__(self, parameters: dict[int, torch.Tensor]) -> None:
        # Round each size up to a multiple of ALIGNMENT.
        sizes = [-(-p.numel() // ALIGNMENT) * ALIGNMENT for p in parameters.values()]
        first = next(iter(parameters.values()))
        self.flat = torch.empty(sum(sizes), dtype=first.dtype, device=first.device)

        self.views: dict[int, torch.Tensor] = {}
        offset = 0
        for (index, parameter), size in zip(parameters.items(), sizes, strict=True):
            strides = (
                parameter.stride()
                if parameter.is_contiguous()
                else torch.empty_like(parameter).stride()
            )
            self.views[index] = self.flat.as_strided(parameter.shape, strides, offset)
            self.flat[offset + parameter.numel() : offset + size].zero_()
            offset += size

        # The parameters still waiting for their gradient from the last microbatch.
        self.pending_indices: set[int] = set()
        self.is_sent = False
        # `flat._version` after our own last write, used to detect changes by the script.
        self.version = 0


class Gradients:
    def __init__(
        self, model: torch.nn.Module, parameters: Sequence[torch.Tensor], shard_count: int = 1
    ) -> None:
        self._parameters = parameters
        self._shard_count = shard_count
        embedding_types = (torch.nn.Embedding, torch.nn.EmbeddingBag)
        self._sparse_parameters = {
            module.weight
            for module in model.modules()
            if isinstance(module, embedding_types) and module.sparse
        }
        self._trainable: list[int] = []
        self._hooks: list[Any] = []
        self._buckets: list[GradientBucket] = []
        self._bucket_by_index: dict[int, GradientBucket] = {}

        # Set while the microbatches are computed.
        self._group: Group | None = None
        self._weight = 0.0
        # The weight of a microbatch of the usual size.
        self._usual_weight = 1.0
        self._is_reweighed = self._has_backward_started = False
        self._is_last_microbatch = False
        self._can_overlap = True
        self._sent_count = 0
        # The parameters with a gradient in their bucket.
        self._filled_indices: set[int] = set()
        # Gradients that are sparse, or arrived after their bucket was sent.
        self._unbucketed: dict[int, torch.Tensor] = {}

    def _build_buckets(self, trainable: list[int]) -> None:
        self.close()
        self._trainable = trainable

        groups: list[dict[int, torch.Tensor]] = []
        open_buckets: dict[object, tuple[dict[int, torch.Tensor], int]] = {}
        # The backward pass usually reaches the last parameters first.
        for index in reversed(trainable):
            parameter = self._parameters[index]
            self._register_hooks(index)

            if parameter not in self._sparse_parameters:
                key = (parameter.dtype, parameter.device)
                members, size = open_buckets.get(key, ({}, BUCKET_BYTES))
                if size >= BUCKET_BYTES:
                    members = {}
                    size = 0
                    groups.append(members)
                members[index] = local_shard(parameter)
                # Count an average shard, so that all ranks have the same buckets.
                shard_bytes = parameter.numel() * parameter.element_size() // self._shard_count
                open_buckets[key] = members, size + shard_bytes

        self._buckets = [GradientBucket(members) for members in groups]
        self._bucket_by_index = {
            index: bucket for bucket in self._buckets for index in bucket.views
        }

    def _register_hooks(self, index: int) -> None:
        parameter = self._parameters[index]
        before = functools.partial(self._before_accumulate, index)
        after = functools.partial(self._after_accumulate, index)
        self._hooks.append(parameter.register_hook(before))
        self._hooks.append(parameter.register_post_accumulate_grad_hook(after))

    def prepare(self) -> None:
        """Rebuilds the buckets if parameters were frozen or unfrozen."""
        trainable = [
            index for index, parameter in enumerate(self._parameters) if parameter.requires_grad
        ]
        if trainable != self._trainable:
            self._build_buckets(trainable)

    def begin(self, group: Group, microbatch_count: int) -> None:
        if any(parameter.grad is not None for parameter in self._parameters):
            raise_usage_error(
                "backward() was called before the loop over step.batches; call it inside that loop"
            )

        self.prepare()
        self._usual_weight = 1 / microbatch_count
        self._group, self._sent_count, self._filled_indices, self._unbucketed = group, 0, set(), {}
        for bucket in self._buckets:
            bucket.pending_indices, bucket.is_sent, bucket.version = (
                set(bucket.views),
                False,
                bucket.flat._version,
            )

    def start_microbatch(self, weight: float, is_last: bool) -> None:
        """Starts a microbatch whose share of the global batch is `weight`."""
        self._weight = weight
        self._is_last_microbatch = is_last
        self._is_reweighed = self._has_backward_started = False

    def reweigh_microbatch(self, weight: float) -> None:
        if self._has_backward_started:
            raise_usage_error("step.weigh() was called after backward(); call it before")
        self._weight = weight
        self._is_reweighed = True

    def end_microbatch(self) -> None:
        """Checks that the microbatch's gradients have arrived. Only sharded gradients can be late."""

    def _note_gradient(self, gradient: torch.Tensor) -> None:
        self._has_backward_started = True
        if self._is_reweighed and gradient.dtype == torch.float16:
            raise_usage_error(
                "step.weigh() could overflow gradients in float16; use bfloat16, or float32 weights with autocast"
            )

    def _before_accumulate(self, index: int, gradient: torch.Tensor) -> None:
        if self._group is not None:
            self._group.check()
            # Otherwise PyTorch would add the new gradient to the bucket, without its weight.
            self._parameters[index].grad = None

    def _after_accumulate(self, index: int, parameter: torch.Tensor) -> None:
        if self._group is None or parameter.grad is None:
            return

        parameter.grad = self._accumulate(self._group, index, parameter.grad.detach(), self._weight)

    def _accumulate(
        self, group: Group, index: int, gradient: torch.Tensor, weight: float
    ) -> torch.Tensor | None:
        """Adds a weighted gradient to this rank's sum. Returns that sum if it is in a bucket."""
        self._note_gradient(gradient)
        if weight == 0:
            # The mean over no tokens is NaN, which a multiplication would keep.
            gradient = torch.zeros_like(gradient)

        bucket = self._bucket_by_index.get(index)
        if bucket is None or bucket.is_sent or gradient.is_sparse:
            weighted = gradient * weight
            previous = self._unbucketed.get(index)
            self._unbucketed[index] = (
                weighted if previous is None else add_gradients(previous, weighted)
            )
            # Stop overlapping if a microbatch has several backward passes, or everything would be sent twice.
            self._can_overlap &= bucket is None or not bucket.is_sent
            return None

        view = bucket.views[index]
        is_untouched = bucket.flat._version == bucket.version
        if index in self._filled_indices:
            view.add_(gradient, alpha=weight)
        else:
            torch.mul(gradient, weight, out=view)
            self._filled_indices.add(index)
        if is_untouched:
            bucket.version = bucket.flat._version

        if self._is_last_microbatch and self._can_overlap:
            bucket.pending_indices.discard(index)
            # All ranks must send the buckets in the same order.
            while (
                self._sent_count < len(self._buckets)
                and not self._buckets[self._sent_count].pending_indices
            ):
                self._send(group)
        return view

    def _start_sum(self, group: Group, tensor: torch.Tensor) -> None:
        group.start_all_reduce(tensor)

    def _send(self, group: Group) -> None:
        bucket = self._buckets[self._sent_count]
        is_untouched = bucket.flat._version == bucket.version
        for index in bucket.views.keys() - self._filled_indices:
            bucket.views[index].zero_()

        bucket.is_sent = True
        self._sent_count += 1
        self._start_sum(group, bucket.flat)
        if is_untouched:
            bucket.version = bucket.flat._version

    def send_remaining(self, group: Group) -> dict[str, Any]:
        """Sends the remaining buckets after the last microbatch. Returns the summary that all ranks need for
        `finish`.
        """
        self._group = None
        if any(bucket.flat._version != bucket.version for bucket in self._buckets):
            raise_usage_error(
                "the gradients were changed inside the loop over step.batches, where they are incomplete; change them "
                "after that loop, or clip with step.update(clip=...)"
            )

        while self._sent_count < len(self._buckets):
            self._send(group)
        return {
            "unused": sorted(self._bucket_by_index.keys() - self._filled_indices),
            # The unbucketed gradients, as [parameter index, number of sparse dimensions].
            "loose": [
                [index, gradient.sparse_dim() if gradient.is_sparse else 0]
                for index, gradient in self._unbucketed.items()
            ],
        }

    def finish(self, group: Group, rank_summaries: list[dict[str, Any]], scale: float) -> bool:
        """Waits for the all-reduces, and assigns the gradients multiplied by `scale`. Returns False if no rank
        produced any gradient.
        """
        unused = set.intersection(*(set(rank["unused"]) for rank in rank_summaries))
        # The number of sparse dimensions of each unbucketed gradient, or 0 if it is dense on any rank.
        sparse_dims: dict[int, int] = {}
        for index, dimensions in (pair for rank in rank_summaries for pair in rank["loose"]):
            sparse_dims[index] = min(dimensions, sparse_dims.get(index, dimensions))

        sums = {
            index: self._local_contribution(index, sparse_dims[index])
            for index in sorted(sparse_dims)
        }
        for tensor in sums.values():
            group.start_all_reduce(tensor)
        group.wait()

        for index in self._trainable:
            parameter = self._parameters[index]
            gradient = (
                self._bucket_by_index[index].views[index]
                if index in self._bucket_by_index and index not in unused
                else None
            )
            if index in sums:
                unbucketed = sums[index].to(parameter.device)
                if gradient is None and not unbucketed.is_sparse:
                    gradient = torch.zeros_like(local_shard(parameter))
                gradient = unbucketed.coalesce() if gradient is None else gradient.add_(unbucketed)
            if gradient is not None and scale != 1:
                gradient.mul_(scale)
            parameter.grad = None if gradient is None else sharded_like(parameter, gradient)

        self._unbucketed = {}
        return bool(sums) or len(unused) < len(self._bucket_by_index)

    def _local_contribution(self, index: int, sparse_dimensions: int) -> torch.Tensor:
        parameter = local_shard(self._parameters[index])
        gradient = self._unbucketed.get(index)
        if not sparse_dimensions:
            return (
                torch.zeros_like(parameter) if gradient is None else gradient.to_dense()
            ).contiguous()

        if gradient is None:
            indices = torch.empty(sparse_dimensions, 0, dtype=torch.int64, device=parameter.device)
            values = parameter.new_empty(0, *parameter.shape[sparse_dimensions:])
            gradient = torch.sparse_coo_tensor(
                indices, values, parameter.shape, check_invariants=True
            )
        # NCCL cannot sum sparse tensors.
        return gradient.coalesce().cpu()

    def clip(self, limit: float) -> float:
        """Clips like `clip_grad_norm_`, but supports sparse gradients. Returns the norm before clipping."""
        norm = self._norm()
        if norm + 1e-6 > limit and (values := self._local_values()):
            torch._foreach_mul_(values, limit / (norm + 1e-6))
        return norm

    def _norm(self) -> float:
        return total_norm(self._local_values())

    def _local_values(self) -> list[torch.Tensor]:
        return [stored_values(p.grad) for p in self._parameters if p.grad is not None]

    def clear(self) -> None:
        for parameter in self._parameters:
            parameter.grad = None

    def abandon(self) -> None:
        """Discards the buckets after an interruption, because the broken group's collectives may still write to
        them.
        """
        self._group = None
        self._unbucketed = {}
        self.clear()
        self.close()

    def close(self) -> None:
        for hook in self._hooks:
            hook.remove()
        self._hooks = []
        self._buckets = []
        self._bucket_by_index = {}
        self._trainable = []


def add_gradients(a: torch.Tensor, b: torch.Tensor) -> torch.Tensor:
    """Adds two tensors with the dense one first, because PyTorch does not support sparse + dense."""
    return b + a if a.is_sparse else a + b


def probe(optimizers: Sequence[torch.optim.Optimizer]) -> float:
    """Finds the nonzero gradient with the fewest elements, and returns its largest absolute value. Returns 0 if all
    gradients are zero. This usually reads only one small tensor.
    """
    groups = (group for optimizer in optimizers for group in optimizer.param_groups)
    gradients = [p.grad for group in groups for p in group["params"] if p.grad is not None]
    for gradient in sorted(gradients, key=torch.Tensor.numel):
        values = stored_values(gradient)
        if values.numel() and (largest := float(values.detach().abs().max())):
            return largest
    return 0.0


def stored_values(gradient: torch.Tensor) -> torch.Tensor:
    return gradient._values() if gradient.is_sparse else local_shard(gradient)


def total_norm(tensors: list[torch.Tensor]) -> float:
    if not tensors:
        return 0.0

    norms = [norm.to(tensors[0].device, torch.float64) for norm in torch._foreach_norm(tensors)]
    return float(torch.linalg.vector_norm(torch.stack(norms)))
