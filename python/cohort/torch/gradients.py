"""The mean gradient of a global batch.

A hook adds each gradient, weighted by its microbatch's share of the batch, to a flat bucket. During a rank's last
microbatch, the ranks sum each bucket as soon as it is complete, while the backward pass goes on.
"""

import functools
from collections.abc import Sequence
from typing import Any

import torch

from .errors import refuse
from .group import Group

BUCKET_BYTES = 16 << 20
# In elements. Vectorised kernels want aligned addresses.
ALIGNMENT = 16


class Bucket:
    def __init__(self, parameters: dict[int, torch.Tensor]) -> None:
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
        # Its parameters that have no gradient of the last microbatch yet.
        self.awaited: set[int] = set()
        self.is_sent = False
        # Of `flat` after the last change that was made here.
        self.version = 0


class Gradients:
    def __init__(self, model: torch.nn.Module, parameters: Sequence[torch.Tensor]) -> None:
        self._parameters = parameters
        tables = (torch.nn.Embedding, torch.nn.EmbeddingBag)
        self._sparse = {it.weight for it in model.modules() if isinstance(it, tables) and it.sparse}
        self._trained: list[int] = []
        self._hooks: list[Any] = []
        self._buckets: list[Bucket] = []
        self._bucket_of: dict[int, Bucket] = {}
        # Set while the microbatches are computed.
        self._group: Group | None = None
        self._weight, self._is_last, self._overlaps = 0.0, False, True
        self._sent = 0
        # The parameters with a gradient in their bucket.
        self._filled: set[int] = set()
        # Gradients that are sparse, or came after their bucket was sent.
        self._loose: dict[int, torch.Tensor] = {}

    def _lay_out(self, trained: list[int]) -> None:
        self.close()
        self._trained = trained
        groups: list[dict[int, torch.Tensor]] = []
        filling: dict[object, tuple[dict[int, torch.Tensor], int]] = {}
        # The backward pass usually reaches the last parameters first.
        for index in reversed(trained):
            parameter = self._parameters[index]
            self._hooks.append(parameter.register_hook(functools.partial(self._before, index)))
            self._hooks.append(
                parameter.register_post_accumulate_grad_hook(functools.partial(self._after, index))
            )
            if parameter not in self._sparse:
                kind = (parameter.dtype, parameter.device)
                members, size = filling.get(kind, ({}, BUCKET_BYTES))
                if size >= BUCKET_BYTES:
                    members, size = {}, 0
                    groups.append(members)
                members[index] = parameter
                filling[kind] = members, size + parameter.numel() * parameter.element_size()
        self._buckets = [Bucket(members) for members in groups]
        self._bucket_of = {index: bucket for bucket in self._buckets for index in bucket.views}

    def prepare(self) -> None:
        """Follows parameters that were frozen or unfrozen."""
        trained = [
            index for index, parameter in enumerate(self._parameters) if parameter.requires_grad
        ]
        if trained != self._trained:
            self._lay_out(trained)

    def begin(self, group: Group) -> None:
        if any(parameter.grad is not None for parameter in self._parameters):
            refuse(
                "backward() was called before the loop over step.batches; call it inside that loop"
            )
        self.prepare()
        self._group, self._sent, self._filled, self._loose = group, 0, set(), {}
        for bucket in self._buckets:
            bucket.awaited, bucket.is_sent, bucket.version = (
                set(bucket.views),
                False,
                bucket.flat._version,
            )

    def weigh(self, weight: float, is_last: bool) -> None:
        """A microbatch begins that is this share of the global batch."""
        self._weight, self._is_last = weight, is_last

    def _before(self, index: int, gradient: torch.Tensor) -> None:
        if self._group is not None:
            self._group.check()
            # Otherwise PyTorch would add the new gradient to the bucket, without its weight.
            self._parameters[index].grad = None

    def _after(self, index: int, parameter: torch.Tensor) -> None:
        if self._group is None or parameter.grad is None:
            return
        gradient, bucket = parameter.grad.detach(), self._bucket_of.get(index)
        if bucket is None or bucket.is_sent or gradient.is_sparse:
            weighted, earlier = gradient * self._weight, self._loose.get(index)
            self._loose[index] = weighted if earlier is None else plus(earlier, weighted)
            parameter.grad = None
            # Several backward passes for each microbatch would send everything twice.
            self._overlaps &= bucket is None or not bucket.is_sent
            return
        view, is_untouched = bucket.views[index], bucket.flat._version == bucket.version
        if index in self._filled:
            view.add_(gradient, alpha=self._weight)
        else:
            torch.mul(gradient, self._weight, out=view)
            self._filled.add(index)
        parameter.grad = view
        if is_untouched:
            bucket.version = bucket.flat._version
        if self._is_last and self._overlaps:
            bucket.awaited.discard(index)
            # All ranks must send the buckets in the same order.
            while self._sent < len(self._buckets) and not self._buckets[self._sent].awaited:
                self._send(self._group)

    def _send(self, group: Group) -> None:
        bucket = self._buckets[self._sent]
        is_untouched = bucket.flat._version == bucket.version
        for index in bucket.views.keys() - self._filled:
            bucket.views[index].zero_()
        bucket.is_sent = True
        self._sent += 1
        group.start_sum(bucket.flat)
        if is_untouched:
            bucket.version = bucket.flat._version

    def send_rest(self, group: Group) -> dict[str, Any]:
        """After the last microbatch. Returns what the other ranks must know for `finish`."""
        self._group = None
        if any(bucket.flat._version != bucket.version for bucket in self._buckets):
            refuse(
                "the gradients were changed inside the loop over step.batches, where they are incomplete; change them "
                "after that loop, or clip with step.update(clip=...)"
            )
        while self._sent < len(self._buckets):
            self._send(group)
        return {
            "unused": sorted(self._bucket_of.keys() - self._filled),
            "loose": [
                [index, it.sparse_dim() if it.is_sparse else 0] for index, it in self._loose.items()
            ],
        }

    def finish(self, group: Group, ranks: list[dict[str, Any]]) -> bool:
        """Gives the parameters their gradients, once the buckets are summed. False if none has one on any rank."""
        unused = set.intersection(*(set(rank["unused"]) for rank in ranks))
        # The number of sparse dimensions; 0 if it is dense on any rank.
        layouts: dict[int, int] = {}
        for index, dimensions in (pair for rank in ranks for pair in rank["loose"]):
            layouts[index] = min(dimensions, layouts.get(index, dimensions))
        sums = {index: self._contribution(index, layouts[index]) for index in sorted(layouts)}
        for tensor in sums.values():
            group.start_sum(tensor)
        group.wait()
        for index in self._trained:
            parameter = self._parameters[index]
            gradient = (
                self._bucket_of[index].views[index]
                if index in self._bucket_of and index not in unused
                else None
            )
            if index in sums:
                loose = sums[index].to(parameter.device)
                if gradient is None and not loose.is_sparse:
                    gradient = torch.zeros_like(parameter)
                gradient = loose.coalesce() if gradient is None else gradient.add_(loose)
            parameter.grad = gradient
        self._loose = {}
        return bool(sums) or len(unused) < len(self._bucket_of)

    def _contribution(self, index: int, sparse_dimensions: int) -> torch.Tensor:
        parameter, own = self._parameters[index], self._loose.get(index)
        if not sparse_dimensions:
            return (torch.zeros_like(parameter) if own is None else own.to_dense()).contiguous()
        if own is None:
            indices = torch.empty(sparse_dimensions, 0, dtype=torch.int64, device=parameter.device)
            values = parameter.new_empty(0, *parameter.shape[sparse_dimensions:])
            own = torch.sparse_coo_tensor(indices, values, parameter.shape, check_invariants=True)
        # NCCL cannot sum sparse tensors.
        return own.coalesce().cpu()

    def clear(self) -> None:
        for parameter in self._parameters:
            parameter.grad = None

    def abandon(self) -> None:
        """After an interruption. Calls of the broken group may still write to the buckets, so new ones are made."""
        self._group, self._loose = None, {}
        self.clear()
        self.close()

    def close(self) -> None:
        for hook in self._hooks:
            hook.remove()
        self._hooks, self._buckets, self._bucket_of, self._trained = [], [], {}, []


def plus(a: torch.Tensor, b: torch.Tensor) -> torch.Tensor:
    """PyTorch adds a sparse tensor to a dense one, but not the reverse."""
    return b + a if a.is_sparse else a + b


def probe(optimizers: Sequence[torch.optim.Optimizer]) -> float:
    """The largest magnitude in the smallest gradient that is not zero, or else 0. It usually reads one small tensor."""
    groups = (group for optimizer in optimizers for group in optimizer.param_groups)
    gradients = [p.grad for group in groups for p in group["params"] if p.grad is not None]
    for gradient in sorted(gradients, key=torch.Tensor.numel):
        values = gradient._values() if gradient.is_sparse else gradient
        if values.numel() and (largest := float(values.detach().abs().max())):
            return largest
    return 0.0


def clip(parameters: Sequence[torch.Tensor], limit: float) -> float:
    """Like `clip_grad_norm_`, also for sparse gradients. Returns the norm before."""
    gradients = [
        p.grad._values() if p.grad.is_sparse else p.grad for p in parameters if p.grad is not None
    ]
    if not gradients:
        return 0.0
    norms = [norm.to(gradients[0].device, torch.float64) for norm in torch._foreach_norm(gradients)]
    total = float(torch.linalg.vector_norm(torch.stack(norms)))
    if total + 1e-6 > limit:
        torch._foreach_mul_(gradients, limit / (total + 1e-6))
    return total
