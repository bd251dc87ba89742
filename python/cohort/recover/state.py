"""Snapshots the small pieces of training state that change while the next step is in progress.

Weights and optimiser tensors change only during the optimiser step, so they are not copied.
"""

from __future__ import annotations

import time
import zlib
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import torch

from . import peers
from .hooks import tell
from .script.tensors import TensorWatch, is_readable

# Larger buffers are copied only when their version counter changes. Smaller buffers are always copied, because
# BatchNorm updates do not increment the counter.
SMALL_BUFFER_ELEMENTS = 1 << 16


def copy_structure(value: Any) -> Any:
    """Copies nested dicts and lists. Tensors are shared, except scalars such as a learning rate."""
    if type(value) is dict:
        return {key: copy_structure(item) for key, item in value.items()}
    if type(value) is list:
        return [copy_structure(item) for item in value]
    is_scalar = isinstance(value, torch.Tensor) and value.numel() == 1
    return value.detach().clone() if is_scalar else value


def get_optimizer_settings(optimizer: torch.optim.Optimizer) -> list[dict[str, Any]]:
    """Copies each parameter group's settings, which a scheduler may change after an evaluation."""
    groups = optimizer.param_groups
    return [
        {key: copy_structure(it[key]) for key in it if not key.startswith("param")} for it in groups
    ]


def set_optimizer_settings(groups: list[dict[str, Any]], settings: list[dict[str, Any]]) -> None:
    for group, values in zip(groups, settings, strict=False):
        group.update(values)


def model_signature(model: torch.nn.Module) -> int:
    """Returns a checksum of the model's parameter names and shapes."""
    is_lazy = torch.nn.parameter.is_lazy
    shapes = [(name, is_lazy(it) or tuple(it.shape)) for name, it in model.named_parameters()]
    return zlib.crc32(repr(shapes).encode())


def is_sharded(model: torch.nn.Module, optimizers: list[Any]) -> bool:
    """Returns whether the state is sharded, so that no single process has all of it."""
    unwrapped_optimizers = (getattr(optimizer, "optimizer", optimizer) for optimizer in optimizers)
    return any(
        hasattr(optimizer, "consolidate_state_dict") for optimizer in unwrapped_optimizers
    ) or any(type(it).__name__ in ("DTensor", "FlatParameter") for it in model.parameters())


def write(value: object, path: Path) -> None:
    """Calls `torch.save` without CRCs, which are never read because the store has its own checksums."""
    with ExitStack() as undo:
        if hasattr(torch.serialization, "set_crc32_options"):
            previous_setting = torch.serialization.get_crc32_options()
            undo.callback(torch.serialization.set_crc32_options, previous_setting)
            torch.serialization.set_crc32_options(False)
        torch.save(value, path)


def read(path: Path) -> Any:
    """Loads a file that `write` has written."""
    return torch.load(path, map_location="cpu", mmap=True, weights_only=False)


class WeightTracker:
    """Tracks a model's buffers and a sample of its weights as of the last completed step."""

    def __init__(self, model: torch.nn.Module) -> None:
        self._model = model
        self._has_warned = False
        trainable_parameters = [it for it in model.parameters() if it.requires_grad and it.numel()]
        # Sample about eight parameters, starting from the last.
        self._sampled_parameters = trainable_parameters[:: -max(1, len(trainable_parameters) // 8)]
        self._buffer_locations = [
            (f"{prefix}.{name}".lstrip("."), module, name)
            for prefix, module in model.named_modules(remove_duplicate=False)
            for name in set(module._buffers.keys()) - module._non_persistent_buffers_set
        ]
        self._buffers: dict[str, Any] = {}
        self._versions: dict[str, tuple[int, int]] = {}
        self._weight_samples = self._sample_weights()
        self._step_done_event: Any = None

    def _sample_weights(self) -> list[Any]:
        prefixes = (
            it.detach().as_strided((min(16, it.numel()),), (1,)) for it in self._sampled_parameters
        )
        return [prefix.clone() for prefix in prefixes]

    def record_step(self) -> None:
        for key, module, name in self._buffer_locations:
            if (buffer := module._buffers.get(name)) is not None:
                can_trust_version = (
                    buffer.numel() > SMALL_BUFFER_ELEMENTS and not buffer.is_inference()
                )
                version = (id(buffer), buffer._version if can_trust_version else -1)
                if not can_trust_version or self._versions.get(key) != version:
                    self._buffers[key], self._versions[key] = buffer.detach().clone(), version

        self._weight_samples = self._sample_weights()
        if torch.cuda.is_initialized():
            self._step_done_event = torch.cuda.current_stream().record_event()

    def have_changed(self) -> bool:
        """Returns whether the weights changed, as when a callback swaps in averaged weights to evaluate."""
        pairs = zip(self._weight_samples, self._sample_weights(), strict=True)
        # Both tolerances are 0, so this is an exact comparison in which NaN equals NaN.
        return not all(torch.allclose(old, new, 0, 0, equal_nan=True) for old, new in pairs)

    def have_diverged(self) -> bool:
        return any(bool(sample.isnan().any()) for sample in self._weight_samples)

    def warn_if_ranks_differ(self, skipped: set[int]) -> None:
        """Names a tensor of the model that is saved for only one rank, but differs. All ranks must call this."""
        if self._has_warned or peers.size() == 1:
            return

        named_tensors = [*self._model.named_parameters(), *self._model.named_buffers()]
        tensors = {
            name: it for name, it in named_tensors if id(it) not in skipped and is_readable(it)
        }
        samples = dict(zip(tensors, TensorWatch(tensors.values()).samples(), strict=True))
        first_samples = peers.broadcast(samples)
        name = next((name for name, it in samples.items() if first_samples.get(name) != it), None)
        if name := next(filter(None, peers.all_gather(name)), None):
            self._has_warned = True
            tell(
                f"warning: --recover: the model's `{name}` differs between the ranks; after a restart, each rank "
                "has the weights and buffers of the one that saved"
            )

    def with_buffers(self, state: dict[str, Any]) -> dict[str, Any]:
        """Resets the buffers in a `state_dict` to their values before the unfinished step."""
        state.update({key: buffer for key, buffer in self._buffers.items() if key in state})
        return state

    @contextmanager
    def readable(self) -> Iterator[None]:
        """Waits for the GPU to compute the last completed step, then switches to a new CUDA stream.

        The current stream may be waiting forever for a lost peer.
        """
        if self._step_done_event is None:
            yield
            return

        deadline = time.monotonic() + 10
        while not self._step_done_event.query():
            if time.monotonic() > deadline:
                raise TimeoutError("the GPU has not finished the step")
            time.sleep(0.005)

        with torch.cuda.stream(torch.cuda.Stream(self._step_done_event.device)):
            yield
