"""Reads one lane of a stream, and continues it from a position that another process has reached.

A reader is always one item ahead. It thus knows when an epoch ends, and a position can name the item that must come
next, which verifies `load_state_dict`. Without a usable state, the reader reads the earlier items again.
"""

import base64
import dataclasses
import itertools
import json
from collections.abc import Callable, Iterator
from typing import Any

import torch

from .fingerprints import fingerprint
from .link import WorkerLink
from .loader import reseed
from .order import derive_seed
from .transfer import bytes_to_tensor, tensor_to_bytes
from .tree import StatePacker, as_bytes, dtype_from_name, dtype_name, unpack


@dataclasses.dataclass(frozen=True)
class Lane:
    """One of the parts into which a script divides a stream. Each lane gives one microbatch in every step."""

    index: int
    """The lane's number, starting at 0."""
    count: int
    """The number of lanes, which never changes during a run."""
    epoch: int
    """The epoch number, starting at 0."""
    seed: int
    """A seed for shuffling. It is the same for all lanes, and changes with the epoch."""


@dataclasses.dataclass(frozen=True, order=True)
class LanePosition:
    epoch: int = 0
    # The steps and the samples that were read in this epoch.
    steps: int = 0
    samples: int = 0
    next_fingerprint: str | None = dataclasses.field(default=None, compare=False)
    # The source's encoded `state_dict`.
    state: str | None = dataclasses.field(default=None, compare=False)


def has_lanes(stream: object) -> bool:
    """Returns whether `stream` is a function that opens a lane, rather than one iterable for all ranks."""
    return callable(stream) and not any(hasattr(stream, it) for it in ("__iter__", "__getitem__"))


def open_source(stream: Any, seed: int, index: int, count: int, epoch: int) -> Any:
    """Returns the iterable for one epoch of a lane."""
    # All lanes draw the same numbers here, so that they can shuffle a list before they divide it.
    reseed(seed, "stream", epoch)
    lane = Lane(index, count, epoch, derive_seed(seed, "stream", epoch) >> 33)
    source = stream(lane) if has_lanes(stream) else stream

    for set_epoch in _epoch_setters(source):
        set_epoch(epoch)
    return source


def _epoch_setters(source: Any) -> list[Callable[[int], None]]:
    parts: list[Any] = [source, getattr(source, "dataset", None), getattr(source, "sampler", None)]
    return [part.set_epoch for part in parts if hasattr(part, "set_epoch")]


def why_reread(source: Any) -> str | None:
    """Explains why the position of `source` cannot be restored directly, or returns None."""
    if not hasattr(source, "state_dict") or not hasattr(source, "load_state_dict"):
        return "has no state_dict()"
    if _has_shuffle_buffer(source):
        return "has a shuffle buffer that its state_dict() omits"
    return None


def _has_shuffle_buffer(source: Any) -> bool:
    """Looks for the buffer of Hugging Face's `IterableDataset.shuffle`, whose samples a restored stream skips."""
    if type(source).__name__ == "BufferShuffledExamplesIterable":
        return bool(source.buffer_size > 1)

    attributes = getattr(source, "__dict__", {})
    inner = [
        attributes[it] for it in ("dataset", "_ex_iterable", "ex_iterable") if it in attributes
    ]
    return any(map(_has_shuffle_buffer, [*inner, *attributes.get("ex_iterables", [])]))


def _reads_hugging_face_dataset(source: Any) -> bool:
    """Returns whether `source` is Hugging Face's `IterableDataset`, or a loader of one."""
    return any(hasattr(it, "_ex_iterable") for it in (source, getattr(source, "dataset", None)))


class LaneReader:
    def __init__(
        self,
        stream: Any,
        seed: int,
        index: int,
        count: int,
        items_per_step: int,
        count_samples: Callable[[list[Any]], int],
        link: WorkerLink,
    ) -> None:
        self._stream = stream
        self._seed = seed
        self._index = index
        self._count = count
        self._items_per_step = items_per_step
        self._count_samples = count_samples
        self._link = link

        self.position = LanePosition()
        self._source: Any = None
        self._iterator: Iterator[Any] = iter(())
        # The item that was read ahead, unless the epoch has none left.
        self._ahead: list[Any] = []
        # The last step's start and items, for repeating that step.
        self._last_read: tuple[LanePosition, list[Any]] | None = None

    def read(self, start: LanePosition) -> list[Any]:
        """Returns the items of the step that starts at `start`. `position` is then the end of that step."""
        if self._last_read is None or self._last_read[0] != start:
            if self._source is None:
                self._restore(start)
            self._skip_to(start)
            self._last_read = (start, self._read_step(saves_state=True))
        return self._last_read[1]

    def _open(self, position: LanePosition) -> None:
        self._source = open_source(
            self._stream, self._seed, self._index, self._count, position.epoch
        )
        if position.state is not None:
            self._source.load_state_dict(_decode_state(position.state))

        self._iterator = iter(self._source)
        self._read_ahead(position)

    def _read_ahead(self, position: LanePosition) -> None:
        # A generator runs its preamble for the first item, so all lanes share that seed too.
        lane = self._index if position.steps else 0
        reseed(self._seed, "ahead", lane, position.epoch, position.steps)
        self._ahead = list(itertools.islice(self._iterator, 1))
        self.position = dataclasses.replace(position, next_fingerprint=fingerprint(self._ahead))

    def _read_step(self, saves_state: bool) -> list[Any]:
        start = self.position
        reseed(self._seed, "lane", self._index, start.epoch, start.steps)
        items = self._ahead
        if items:
            items += itertools.islice(self._iterator, self._items_per_step - 1)

        self._ahead = []
        if len(items) == self._items_per_step:
            samples = start.samples + self._count_samples(items)
            state = self._save_state() if saves_state else None
            self._read_ahead(LanePosition(start.epoch, start.steps + 1, samples, state=state))

        if not self._ahead:
            # A lane gets a new source in each epoch, while a shared source carries its state over.
            state = None if has_lanes(self._stream) else self._save_state()
            self._open(LanePosition(start.epoch + 1))
            self.position = dataclasses.replace(self.position, state=state)
        return items

    def _save_state(self) -> str | None:
        return None if why_reread(self._source) else _encode_state(self._source.state_dict())

    def _skip_to(self, target: LanePosition) -> None:
        while self.position < target:
            self._read_step(saves_state=False)

    def _restore(self, target: LanePosition) -> None:
        if target == LanePosition():
            self._open(target)
            return

        self._link.report("busy", what="finding the position in the stream")
        is_shared = not has_lanes(self._stream)
        # Between epochs, the state is that of the finished epoch, and loading it takes a Hugging Face dataset back
        # to that epoch. Such a dataset needs only `set_epoch` to start the next one.
        needs_state = target.steps > 0 or not _reads_hugging_face_dataset(self._stream)
        initial_state = None
        if target.state is not None and needs_state:
            if is_shared:
                self._source = open_source(self._stream, self._seed, 0, 1, epoch=0)
                initial_state = self._save_state()
            self._open(target)
            if self.position.next_fingerprint == target.next_fingerprint:
                return

            self._link.warn_once(
                "after load_state_dict(), the stream continues with another sample than before, so it is read again up "
                "to its position; its state_dict() should cover its buffers and random generators"
            )

        # Without `set_epoch`, an epoch of a shared source may depend on the epochs before it.
        needs_all_epochs = is_shared and (initial_state or not _epoch_setters(self._stream))
        self._open(LanePosition(0 if needs_all_epochs else target.epoch, state=initial_state))
        self._skip_to(target)

        if self.position.next_fingerprint != target.next_fingerprint:
            self._link.warn_once(
                "the stream gives other samples when it is read again, so samples of this epoch may be repeated or "
                "left out; seed its shuffling and augmentation"
            )


def _encode_state(state: object) -> str:
    packer = StatePacker(shares=True)
    tree = packer.pack(state, "stream.state_dict()")
    tensors = {
        name: [
            dtype_name(tensor.dtype),
            list(tensor.shape),
            base64.b64encode(tensor_to_bytes(as_bytes(tensor))).decode(),
        ]
        for name, tensor in packer.tensors.items()
    }
    return json.dumps([tree, tensors])


def _decode_state(text: str) -> Any:
    tree, encoded_tensors = json.loads(text)
    tensors = {}
    for name, (dtype, shape, data) in encoded_tensors.items():
        tensors[name] = torch.empty(shape, dtype=dtype_from_name(dtype), device="cpu")
        as_bytes(tensors[name]).copy_(bytes_to_tensor(base64.b64decode(data)))
    return unpack(tree, tensors, None)
