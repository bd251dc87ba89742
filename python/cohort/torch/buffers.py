"""Buffers that the forward pass changes, such as the statistics of BatchNorm.

Every microbatch starts with the buffers of the step's beginning, and all ranks keep what the first microbatch has
written. That is DDP's rule (rank 0 wins) in a form that does not depend on the number of ranks.
"""

import torch

from .errors import refuse
from .group import Group


class Kind:
    """Buffers of one type, handled as one flat tensor."""

    def __init__(self) -> None:
        # Not the tensors, because a module may assign a new one.
        self.places: list[tuple[torch.nn.Module, str]] = []
        self.start = torch.empty(0)
        self.first: torch.Tensor | None = None

    def tensors(self) -> list[torch.Tensor]:
        return [getattr(module, name).detach() for module, name in self.places]

    def read(self) -> torch.Tensor:
        return torch.cat([tensor.reshape(-1) for tensor in self.tensors()])

    def write(self, flat: torch.Tensor) -> None:
        tensors = self.tensors()
        parts = flat.split([tensor.numel() for tensor in tensors])
        torch._foreach_copy_(
            tensors, [part.view(tensor.shape) for part, tensor in zip(parts, tensors, strict=True)]
        )

    def take_back(self) -> torch.Tensor | None:
        """Restores the values of the step's beginning. Returns the present ones if they differ."""
        now = self.read()
        if now.shape != self.start.shape:
            refuse(
                "a buffer of the model changed its size in the forward pass; register caches with persistent=False"
            )
        if torch.equal(now, self.start):
            return None
        self.write(self.start)
        return now


class Buffers:
    def __init__(self, model: torch.nn.Module) -> None:
        self._modules = list(model.modules())
        self._modes: list[bool] | None = None
        kinds: dict[object, Kind] = {}
        for module in self._modules:
            for name, buffer in module._buffers.items():
                if (
                    buffer is not None
                    and name not in module._non_persistent_buffers_set
                    and not buffer.is_sparse
                ):
                    # Large constants, such as masks, need not travel with the statistics.
                    key = (buffer.dtype, buffer.device, hasattr(module, "running_mean"))
                    kinds.setdefault(key, Kind()).places.append((module, name))
        self._kinds = list(kinds.values())

    def begin(self) -> None:
        self._modes = [module.training for module in self._modules]
        for kind in self._kinds:
            kind.start, kind.first = kind.read(), None

    def after_microbatch(self, is_first: bool) -> None:
        for kind in self._kinds:
            found = kind.take_back()
            if is_first:
                kind.first = found

    def changed(self) -> list[int]:
        return [index for index, kind in enumerate(self._kinds) if kind.first is not None]

    def finish(self, group: Group, changed: list[int]) -> None:
        """`changed` is that of rank 0."""
        kinds = [self._kinds[index] for index in changed]
        values = [
            torch.empty_like(kind.start) if kind.first is None else kind.first for kind in kinds
        ]
        for value in values:
            group.start_broadcast(value)
        group.wait()
        for kind, value in zip(kinds, values, strict=True):
            kind.write(value)
        self._modes = None

    def abandon(self) -> None:
        if self._modes is not None:
            self.after_microbatch(is_first=False)
            for module, is_training in zip(self._modules, self._modes, strict=True):
                module.training = is_training
            self._modes = None
