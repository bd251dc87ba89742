"""Synchronizes buffers that the forward pass updates, such as BatchNorm statistics.

Every microbatch starts from the buffer values at the start of the step, and all ranks keep the values that the
first microbatch wrote. This is DDP's rule (rank 0 wins), made independent of the number of ranks.
"""

import torch

from .errors import raise_usage_error
from .group import Group


class BufferGroup:
    """Buffers with the same dtype and device, handled as one flat tensor."""

    def __init__(self) -> None:
        # Store (module, name) rather than the tensor, because a module may assign a new tensor.
        self.locations: list[tuple[torch.nn.Module, str]] = []
        # The values at the start of the step.
        self.initial = torch.empty(0)
        # The values after the first microbatch, or None if that microbatch did not change them.
        self.after_first_microbatch: torch.Tensor | None = None

    def tensors(self) -> list[torch.Tensor]:
        return [getattr(module, name).detach() for module, name in self.locations]

    def read(self) -> torch.Tensor:
        return torch.cat([tensor.reshape(-1) for tensor in self.tensors()])

    def write(self, flat: torch.Tensor) -> None:
        tensors = self.tensors()
        parts = flat.split([tensor.numel() for tensor in tensors])
        torch._foreach_copy_(
            tensors, [part.view(tensor.shape) for part, tensor in zip(parts, tensors, strict=True)]
        )

    def restore_initial(self) -> torch.Tensor | None:
        """Restores the values from the start of the step. Returns the overwritten values if they differed."""
        current = self.read()
        if current.shape != self.initial.shape:
            raise_usage_error(
                "a model buffer changed size in the forward pass; register caches with persistent=False"
            )

        if torch.equal(current, self.initial):
            return None
        self.write(self.initial)
        return current


class BufferSynchronizer:
    def __init__(self, model: torch.nn.Module) -> None:
        self._modules = list(model.modules())
        self._training_modes: list[bool] | None = None

        buffer_groups: dict[object, BufferGroup] = {}
        for module in self._modules:
            for name, buffer in module._buffers.items():
                if (
                    buffer is not None
                    and name not in module._non_persistent_buffers_set
                    and not buffer.is_sparse
                ):
                    # Group statistics separately, so that large constants such as masks are not broadcast with
                    # them.
                    key = (buffer.dtype, buffer.device, hasattr(module, "running_mean"))
                    buffer_groups.setdefault(key, BufferGroup()).locations.append((module, name))
        self._buffer_groups = list(buffer_groups.values())

    def begin(self) -> None:
        self._training_modes = [module.training for module in self._modules]
        for buffer_group in self._buffer_groups:
            buffer_group.initial = buffer_group.read()
            buffer_group.after_first_microbatch = None

    def after_microbatch(self, is_first: bool) -> None:
        for buffer_group in self._buffer_groups:
            updated_values = buffer_group.restore_initial()
            if is_first:
                buffer_group.after_first_microbatch = updated_values

    def changed_indices(self) -> list[int]:
        return [
            index
            for index, buffer_group in enumerate(self._buffer_groups)
            if buffer_group.after_first_microbatch is not None
        ]

    def finish(self, process_group: Group, changed_indices: list[int]) -> None:
        """Broadcasts and applies the buffer groups in `changed_indices`, which must be rank 0's list."""
        buffer_groups = [self._buffer_groups[index] for index in changed_indices]
        values = [
            torch.empty_like(buffer_group.initial)
            if buffer_group.after_first_microbatch is None
            else buffer_group.after_first_microbatch
            for buffer_group in buffer_groups
        ]

        for value in values:
            process_group.start_broadcast(value)
        process_group.wait()

        for buffer_group, value in zip(buffer_groups, values, strict=True):
            buffer_group.write(value)
        self._training_modes = None

    def roll_back(self) -> None:
        """Restores the buffers and training modes from the start of an interrupted step."""
        if self._training_modes is not None:
            self.after_microbatch(is_first=False)
            for module, is_training in zip(self._modules, self._training_modes, strict=True):
                module.training = is_training
            self._training_modes = None
