"""Computes the mean gradient of a global batch.

A hook adds each gradient to a flat bucket, weighted by its microbatch's share of the batch. During a rank's last
microbatch, each bucket is all-reduced as soon as it is complete, overlapping with the rest of the backward pass.
"""

import functools
from collections.abc import Sequence
from typing import Any

import torch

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
    def __init__(self, model: torch.nn.Module, parameters: Sequence[torch.Tensor]) -> None:
        self._parameters = parameters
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
            self._hooks.append(
                parameter.register_hook(functools.partial(self._before_accumulate, index))
            )
            self._hooks.append(
                parameter.register_post_accumulate_grad_hook(
                    functools.partial(self._after_accumulate, index)
                )
            )

            if parameter not in self._sparse_parameters:
                key = (parameter.dtype, parameter.device)
                members, size = open_buckets.get(key, ({}, BUCKET_BYTES))
                if size >= BUCKET_BYTES:
                    members = {}
                    size = 0
                    groups.append(members)
                members[index] = parameter
                open_buckets[key] = members, size + parameter.numel() * parameter.element_size()

        self._buckets = [GradientBucket(members) for members in groups]
        self._bucket_by_index = {
            index: bucket for bucket in self._buckets for index in bucket.views
        }

    def prepare(self) -> None:
        """Rebuilds the buckets if parameters were frozen or unfrozen."""
        trainable = [
            index for index, parameter in enumerate(self._parameters) if parameter.requires_grad
        ]
        if trainable != self._trainable:
            self._build_buckets(trainable)

    def begin(self, group: Group) -> None:
        if any(parameter.grad is not None for parameter in self._parameters):
            raise_usage_error(
                "backward() was called before the loop over step.batches; call it inside that loop"
            )

        self.prepare()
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

    def _before_accumulate(self, index: int, gradient: torch.Tensor) -> None:
        if self._group is not None:
            self._group.check()
            # Otherwise PyTorch would add the new gradient to the bucket, without its weight.
            self._parameters[index].grad = None

    def _after_accumulate(self, index: int, parameter: torch.Tensor) -> None:
        if self._group is None or parameter.grad is None:
            return

        gradient = parameter.grad.detach()
        bucket = self._bucket_by_index.get(index)
        if bucket is None or bucket.is_sent or gradient.is_sparse:
            weighted = gradient * self._weight
            previous = self._unbucketed.get(index)
            self._unbucketed[index] = (
                weighted if previous is None else add_gradients(previous, weighted)
            )
            parameter.grad = None
            # Stop overlapping if a microbatch has several backward passes, or everything would be sent twice.
            self._can_overlap &= bucket is None or not bucket.is_sent
            return

        view = bucket.views[index]
        is_untouched = bucket.flat._version == bucket.version
        if index in self._filled_indices:
            view.add_(gradient, alpha=self._weight)
        else:
            torch.mul(gradient, self._weight, out=view)
            self._filled_indices.add(index)
        parameter.grad = view
        if is_untouched:
            bucket.version = bucket.flat._version

        if self._is_last_microbatch and self._can_overlap:
            bucket.pending_indices.discard(index)
            # All ranks must send the buckets in the same order.
            while (
                self._sent_count < len(self._buckets)
                and not self._buckets[self._sent_count].pending_indices
            ):
                self._send(self._group)

    def _send(self, group: Group) -> None:
        bucket = self._buckets[self._sent_count]
        is_untouched = bucket.flat._version == bucket.version
        for index in bucket.views.keys() - self._filled_indices:
            bucket.views[index].zero_()

        bucket.is_sent = True
        self._sent_count += 1
        group.start_all_reduce(bucket.flat)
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

    def finish(self, group: Group, rank_summaries: list[dict[str, Any]]) -> bool:
        """Waits for the all-reduces and assigns the gradients. Returns False if no rank produced any gradient."""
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
                    gradient = torch.zeros_like(parameter)
                gradient = unbucketed.coalesce() if gradient is None else gradient.add_(unbucketed)
            parameter.grad = gradient

        self._unbucketed = {}
        return bool(sums) or len(unused) < len(self._bucket_by_index)

    def _local_contribution(self, index: int, sparse_dimensions: int) -> torch.Tensor:
        parameter = self._parameters[index]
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
        values = gradient._values() if gradient.is_sparse else gradient
        if values.numel() and (largest := float(values.detach().abs().max())):
            return largest
    return 0.0


def clip(parameters: Sequence[torch.Tensor], limit: float) -> float:
    """Clips like `clip_grad_norm_`, but supports sparse gradients. Returns the norm before clipping."""
    gradients = [
        p.grad._values() if p.grad.is_sparse else p.grad for p in parameters if p.grad is not None
    ]
    if not gradients:
        return 0.0

    norms = [norm.to(gradients[0].device, torch.float64) for norm in torch._foreach_norm(gradients)]
    total_norm = float(torch.linalg.vector_norm(torch.stack(norms)))
    if total_norm + 1e-6 > limit:
        torch._foreach_mul_(gradients, limit / (total_norm + 1e-6))
    return total_norm
