"""Synchronizes buffers that the forward pass updates, such as BatchNorm statistics.

Every microbatch starts from the buffer values at the start of the step, and all ranks keep the values that the
first microbatch wrote. This is DDP's rule (rank 0 wins), made independent of the number of ranks.

A buffer may change its size, as those of quantization observers do. A buffer that the forward pass creates is not
reset between microbatches, because its module may remember having created it.
"""

import math
from collections.abc import Mapping
from typing import Any, NamedTuple

import torch

from .dtensors import is_dtensor
from .errors import raise_usage_error
from .group import Group
from .tree import dtype_from_name, dtype_name, is_dense


class BufferSpec(NamedTuple):
    """Describes a buffer to other ranks. It names the module by its index, because a module may assign a new tensor."""

    module: int
    name: str
    dtype: str
    shape: list[int]
    device: str


class BufferSnapshot(NamedTuple):
    """Buffers in groups with the same dtype and device, and a flat copy of each group."""

    layout: list[list[BufferSpec]]
    values: list[torch.Tensor]


class BufferSynchronizer:
    def __init__(self, model: torch.nn.Module) -> None:
        self._modules = list(model.modules())
        self._training_modes: list[bool] | None = None
        self._original_buffers = {(spec.module, spec.name) for spec in self._list_buffers()}
        self._original_numbers = [_numeric_attributes(module) for module in self._modules]

        self._initial = BufferSnapshot([], [])
        # The values to keep after this step, and which of their groups differ from the initial ones.
        self._result: BufferSnapshot | None = None
        self._changed_indices: list[int] = []

    def _list_buffers(self) -> list[BufferSpec]:
        return [
            BufferSpec(index, name, dtype_name(buffer.dtype), [*buffer.shape], buffer.device.type)
            for index, module in enumerate(self._modules)
            for name, buffer in module._buffers.items()
            if buffer is not None and name not in module._non_persistent_buffers_set
            if not buffer.is_sparse and not is_dtensor(buffer)
        ]

    def _is_original(self, spec: BufferSpec) -> bool:
        return (spec.module, spec.name) in self._original_buffers

    def _tensor(self, spec: BufferSpec) -> Any:
        return _find_buffer(self._modules[spec.module], spec.name)

    def _read(self) -> BufferSnapshot:
        groups: dict[object, list[BufferSpec]] = {}
        for spec in self._list_buffers():
            # Group statistics separately, so that large constants such as masks are not broadcast with them.
            is_statistic = "running_mean" in self._modules[spec.module]._buffers
            key = (spec.dtype, self._tensor(spec).device, is_statistic, self._is_original(spec))
            groups.setdefault(key, []).append(spec)

        layout = list(groups.values())
        values = [
            torch.cat([self._tensor(spec).detach().reshape(-1) for spec in specs])
            for specs in layout
        ]
        return BufferSnapshot(layout, values)

    def _write(self, specs: list[BufferSpec], flat: torch.Tensor) -> None:
        parts = flat.split([math.prod(spec.shape) for spec in specs])
        values = [part.view(spec.shape) for part, spec in zip(parts, specs, strict=True)]
        targets = [
            fit_buffer(self._modules[spec.module], spec.name, value, flat.device)
            for spec, value in zip(specs, values, strict=True)
        ]
        torch._foreach_copy_(targets, values)

    def begin(self) -> None:
        self._training_modes = [module.training for module in self._modules]
        self._initial = self._read()
        self._result = None
        self._changed_indices = []

    def after_microbatch(self, is_padding: bool) -> None:
        current = self._read()
        initial = self._initial
        if current.layout == initial.layout:
            pairs = enumerate(zip(current.values, initial.values, strict=True))
            changed = stale = [index for index, pair in pairs if not torch.equal(*pair)]
        else:
            self._check_resized_buffers()
            changed = list(range(len(current.layout)))
            stale = list(range(len(initial.layout)))

        has_created_buffers = not all(self._is_original(specs[0]) for specs in current.layout)
        if self._result is None and not is_padding:
            self._result = current
            self._changed_indices = changed
        elif self._result is not None and has_created_buffers:
            self._result = self._with_created_buffers(self._result, current)
            self._changed_indices = list(range(len(self._result.layout)))

        for index in stale:
            if self._is_original(initial.layout[index][0]):
                self._write(initial.layout[index], initial.values[index])

    def _with_created_buffers(self, first: BufferSnapshot, last: BufferSnapshot) -> BufferSnapshot:
        """Combines the original buffers of `first` with those of `last` that the forward pass has created."""
        groups = [it for it in zip(*first, strict=True) if self._is_original(it[0][0])]
        groups += [it for it in zip(*last, strict=True) if not self._is_original(it[0][0])]
        return BufferSnapshot([specs for specs, _ in groups], [flat for _, flat in groups])

    def _check_resized_buffers(self) -> None:
        """Rejects a module that keeps a buffer's size in an attribute, because only the buffer would be reset."""
        for spec in (spec for specs in self._initial.layout for spec in specs):
            module = self._modules[spec.module]
            buffer = self._tensor(spec)
            is_resized = buffer is None or buffer.numel() != math.prod(spec.shape)
            if not is_resized or not self._is_original(spec):
                continue

            for name, value in _numeric_attributes(module).items():
                if value != self._original_numbers[spec.module].get(name):
                    raise_usage_error(
                        f"the buffer `{spec.name}` of {type(module).__name__} changed size along with the attribute "
                        f"`{name}`, which is not saved; make that a buffer too, or register a cache with persistent=False"
                    )

    def summary(self) -> dict[str, Any]:
        """Returns what `receive` needs from the rank with the step's first microbatch."""
        summary: dict[str, Any] = {"buffers": self._changed_indices}
        if self._result is not None and self._result.layout != self._initial.layout:
            summary["buffer layout"] = self._result.layout
        return summary

    def receive(self, group: Group, root: int, root_summary: Mapping[str, Any]) -> BufferSnapshot:
        """Broadcasts the buffers that rank `root` has changed, and returns them."""
        layout = root_summary.get("buffer layout", self._initial.layout)
        changes = BufferSnapshot([], [])
        for index in root_summary["buffers"]:
            specs = [BufferSpec(*fields) for fields in layout[index]]
            if group.rank == root and self._result is not None:
                flat = self._result.values[index]
            else:
                length = sum(math.prod(spec.shape) for spec in specs)
                dtype = dtype_from_name(specs[0].dtype)
                flat = torch.empty(length, dtype=dtype, device=specs[0].device)

            changes.layout.append(specs)
            changes.values.append(flat)
            if flat.numel():
                group.start_broadcast(flat, root)

        group.wait()
        return changes

    def apply(self, snapshot: BufferSnapshot) -> None:
        """Ends the step with these values."""
        for specs, flat in zip(*snapshot, strict=True):
            self._write(specs, flat)
        self._training_modes = None

    def roll_back(self) -> None:
        """Restores the buffers and training modes from the start of an interrupted step."""
        if self._training_modes is None:
            return

        # Write only what has changed, because a constant may be a view that cannot be written.
        self.after_microbatch(is_padding=True)
        for specs, flat in zip(*self._initial, strict=True):
            if not self._is_original(specs[0]):
                self._write(specs, flat)

        for module, is_training in zip(self._modules, self._training_modes, strict=True):
            module.training = is_training
        self._training_modes = None


def _find_buffer(module: torch.nn.Module, name: str) -> torch.Tensor | None:
    # The buffers of a TorchScript module have no `get`.
    return module._buffers[name] if name in module._buffers else None


def _numeric_attributes(module: torch.nn.Module) -> dict[str, int]:
    attributes = vars(module).items()
    return {name: it for name, it in attributes if isinstance(it, int) and name != "training"}


def fit_buffer(
    module: torch.nn.Module, name: str, value: torch.Tensor, device: torch.device
) -> torch.Tensor:
    """Returns the module's buffer, after replacing it if `value` cannot be copied into it. A new one is on `device`."""
    buffer = _find_buffer(module, name)
    is_expanded = buffer is not None and buffer.numel() > 1 and 0 in buffer.stride()
    if buffer is None or is_expanded or (buffer.shape, buffer.dtype) != (value.shape, value.dtype):
        buffer = torch.empty_like(value, device=device if buffer is None else buffer.device)
        # The module may have a plain attribute as a placeholder.
        vars(module).pop(name, None)
        module._buffers[name] = buffer
    return buffer.detach()


def fit_buffers(model: torch.nn.Module, saved: Mapping[str, Any]) -> None:
    """Prepares `model` for loading a state whose buffers were resized or created during training."""
    current = model.state_dict()
    device = next((p.device for p in model.parameters()), torch.device("cpu"))
    # Activation checkpointing hides its wrapper from the names in a state.
    modules = {
        path.replace("._checkpoint_wrapped_module", ""): module
        for path, module in model.named_modules(remove_duplicate=False)
    }

    for key, value in saved.items():
        path, _, name = key.rpartition(".")
        module = modules.get(path)
        is_plain = isinstance(value, torch.Tensor) and is_dense(value) and not is_dtensor(value)
        if module is None or not is_plain:
            continue

        # Compare with the module's own state, because it may save a buffer in another form than it holds.
        own: Any = current.get(key)
        if key not in current or (
            name in module._buffers and (own.shape, own.dtype) != (value.shape, value.dtype)
        ):
            fit_buffer(module, name, value, device)


def non_persistent_buffers(model: torch.nn.Module) -> dict[str, torch.Tensor]:
    return {
        f"{path}.{name}".lstrip("."): buffer
        for path, module in model.named_modules()
        for name, buffer in module._buffers.items()
        if name in module._non_persistent_buffers_set
        if buffer is not None and is_dense(buffer) and not is_dtensor(buffer)
    }
