"""Remembers the small parts of a finished step, which change before the next one has finished.

Weights and the optimiser's tensors change only in the optimiser's step, so they are not copied.
"""

from __future__ import annotations

import time
import zlib
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import torch

#: Larger buffers are copied only after a change that PyTorch has counted. It does not count those of BatchNorm.
SMALL_BUFFER = 1 << 16


def outline(value: Any) -> Any:
    """A copy of nested dictionaries and lists. Only tensors with one element are copied, such as a learning rate."""
    if type(value) is dict:
        return {key: outline(item) for key, item in value.items()}
    if type(value) is list:
        return [outline(item) for item in value]
    is_number = isinstance(value, torch.Tensor) and value.numel() == 1
    return value.detach().clone() if is_number else value


def settings_of(optimizer: Any) -> list[dict[str, Any]]:
    """The learning rates and the like. A scheduler may change them after an evaluation."""
    groups = optimizer.param_groups
    return [{key: outline(it[key]) for key in it if not key.startswith("param")} for it in groups]


def set_settings(groups: list[dict[str, Any]], settings: list[dict[str, Any]]) -> None:
    for group, values in zip(groups, settings, strict=False):
        group.update(values)


def signature(model: Any) -> int:
    """Differs between models whose parameters have other names or shapes."""
    lazy = torch.nn.parameter.is_lazy
    shapes = [(name, lazy(it) or tuple(it.shape)) for name, it in model.named_parameters()]
    return zlib.crc32(repr(shapes).encode())


def is_divided(model: Any, optimizers: list[Any]) -> bool:
    """Whether no process has the whole state."""
    inner = (getattr(optimizer, "optimizer", optimizer) for optimizer in optimizers)
    return any(hasattr(optimizer, "consolidate_state_dict") for optimizer in inner) or any(
        type(it).__name__ in ("DTensor", "FlatParameter") for it in model.parameters()
    )


def write(value: Any, path: Path) -> None:
    """`torch.save` without checksums, which nobody reads: the store has its own."""
    with ExitStack() as undo:
        if hasattr(torch.serialization, "set_crc32_options"):
            former = torch.serialization.get_crc32_options()
            undo.callback(torch.serialization.set_crc32_options, former)
            torch.serialization.set_crc32_options(False)
        torch.save(value, path)


def read(path: Path) -> Any:
    """Loads a file that `write` has written."""
    return torch.load(path, map_location="cpu", mmap=True, weights_only=False)


class Weights:
    """What a model was like after the last finished step."""

    def __init__(self, model: Any) -> None:
        trained = [it for it in model.parameters() if it.requires_grad and it.numel()]
        self._watched = trained[:: -max(1, len(trained) // 8)]
        self._places = [
            (f"{prefix}.{name}".lstrip("."), module, name)
            for prefix, module in model.named_modules(remove_duplicate=False)
            for name in module._buffers.keys() - module._non_persistent_buffers_set
        ]
        self._buffers: dict[str, Any] = {}
        self._versions: dict[str, tuple[int, int]] = {}
        self._probes = self._probe()
        self._computed: Any = None

    def _probe(self) -> list[Any]:
        starts = (it.detach().as_strided((min(16, it.numel()),), (1,)) for it in self._watched)
        return [start.clone() for start in starts]

    def remember(self) -> None:
        for key, module, name in self._places:
            if (buffer := module._buffers.get(name)) is not None:
                is_counted = buffer.numel() > SMALL_BUFFER and not buffer.is_inference()
                version = (id(buffer), buffer._version if is_counted else -1)
                if not is_counted or self._versions.get(key) != version:
                    self._buffers[key], self._versions[key] = buffer.detach().clone(), version
        self._probes = self._probe()
        if torch.cuda.is_initialized():
            self._computed = torch.cuda.current_stream().record_event()

    def have_changed(self) -> bool:
        """Callbacks may replace the weights, for example by their average while they evaluate."""
        pairs = zip(self._probes, self._probe(), strict=True)
        return not all(torch.allclose(old, new, 0, 0, equal_nan=True) for old, new in pairs)

    def have_diverged(self) -> bool:
        return any(bool(probe.isnan().any()) for probe in self._probes)

    def with_buffers(self, state: dict[str, Any]) -> dict[str, Any]:
        """Gives a model's `state_dict` the buffers that it had before the unfinished step."""
        state.update({key: buffer for key, buffer in self._buffers.items() if key in state})
        return state

    @contextmanager
    def readable(self) -> Iterator[None]:
        """A GPU's stream may wait for a lost peer forever. Another one can read, if the finished step is computed."""
        if self._computed is None:
            yield
            return
        deadline = time.monotonic() + 10
        while not self._computed.query():
            if time.monotonic() > deadline:
                raise TimeoutError("the GPU has not finished it")
            time.sleep(0.005)
        with torch.cuda.stream(torch.cuda.Stream(self._computed.device)):
            yield
