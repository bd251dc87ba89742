"""Supplies microbatches from data that can only be read in order.

A stream has a fixed number of lanes, which are divided among the current ranks. A single iterable is one lane that
every rank reads. The lanes' positions travel with each step's summary, so every rank can take over any lane.
"""

import copy
import dataclasses
import itertools
from collections.abc import Callable, Iterable, Mapping, MutableMapping, Sequence
from typing import Any

import torch
from torch.utils.data import DataLoader, IterableDataset, default_collate

from .errors import raise_usage_error
from .feed import StepPlan
from .file_stream import FileStream
from .fingerprints import fingerprint
from .lanes import LanePosition, LaneReader, has_lanes, open_source, why_reread
from .link import WorkerLink
from .loader import moved, reseed
from .order import DataShare, Microbatch, part
from .state import Progress


def is_stream(data: Any) -> bool:
    if isinstance(data, DataLoader):
        return hasattr(data, "state_dict") or isinstance(data.dataset, IterableDataset)
    if isinstance(data, IterableDataset) or has_lanes(data):
        return True

    is_indexed = hasattr(data, "__len__") and hasattr(data, "__getitem__")
    return hasattr(data, "__iter__") and not is_indexed


class StreamFeed:
    def __init__(
        self,
        stream: Any,
        *,
        global_batch: int,
        microbatch: int | None,
        epochs: int | None,
        steps: int | None,
        batched: bool | None,
        collate_fn: Callable[[list[Any]], Any] | None,
        seed: int,
        device: torch.device,
        link: WorkerLink,
    ) -> None:
        source = open_source(stream, seed, index=0, count=1, epoch=0)
        self._has_lanes = has_lanes(stream)
        _check_source(source, self._has_lanes)
        self._is_batched = _yields_batches(source) if batched is None else batched
        if self._is_batched:
            microbatch = _batch_size_of(source, global_batch, microbatch, collate_fn)

        self._stream = stream
        self._reread_reason = why_reread(source)
        self._collate = collate_fn or default_collate
        self._epochs = epochs
        self._seed = seed
        self._device = device
        self._link = link

        self.global_batch = global_batch
        self.microbatch = microbatch
        self.last = steps or 0
        kind = "in lanes" if self._has_lanes else "without lanes"
        if isinstance(stream, FileStream):
            kind = f"of {stream.description}"
        self.settings: dict[str, Any] = {
            "the stream": f"one {kind}, with microbatch={microbatch}",
            "global_batch": global_batch,
            "seed": seed,
            "epochs": epochs,
            "the last step": steps,
        }

        self._share = DataShare()
        self._readers: dict[int, LaneReader] = {}
        # The planned step: the items of each microbatch, and where the lanes that were read have arrived.
        self._items: dict[int, list[Any]] = {}
        self._end_positions: dict[int, LanePosition] = {}
        self._padding: list[Any] = []
        self._opening_fingerprint: str | None = None

    def start(self, progress: Progress, share: DataShare) -> None:
        self._share = share
        if self._reread_reason and share.is_first:
            self._link.warn_once(
                f"the stream {self._reread_reason}, so after a failure it is read again up to its position"
            )

        lane_count = progress.pieces if self._has_lanes else 1
        own_lanes = share.numbers(lane_count) if self._has_lanes else [0]
        self._readers = {
            lane: self._readers.get(lane) or self._create_reader(lane, progress.pieces)
            for lane in own_lanes
            if lane < lane_count
        }

    def _create_reader(self, lane: int, microbatch_count: int) -> LaneReader:
        lane_count = microbatch_count if self._has_lanes else 1
        item_count = microbatch_count if self._is_batched else self.global_batch
        items_per_step = len(part(item_count, lane_count, lane))
        return LaneReader(
            self._stream,
            self._seed,
            lane,
            lane_count,
            items_per_step,
            self._count_samples,
            self._link,
        )

    def _positions(self, progress: Progress) -> list[LanePosition]:
        lane_count = progress.pieces if self._has_lanes else 1
        return [LanePosition(*it) for it in progress.lanes] or [LanePosition()] * lane_count

    def _count_samples(self, items: list[Any]) -> int:
        if not self._is_batched:
            return len(items)

        batch_size = self.microbatch or 1
        row_counts = [_count_rows(batch) or batch_size for batch in items]
        if max(row_counts, default=0) > batch_size:
            self._link.warn_once(
                f"a batch's first dimension exceeds the batch size, {batch_size}, so its samples cannot be counted; "
                "give each batch its weight with step.weigh()"
            )
        return sum(min(rows, batch_size) for rows in row_counts)

    def plan(self, progress: Progress) -> StepPlan:
        positions = self._positions(progress)
        epoch = min(positions).epoch
        # A lane that is already in the next epoch waits for the others.
        lanes = [lane for lane in self._readers if positions[lane].epoch == epoch]
        self._items = {lane: self._readers[lane].read(positions[lane]) for lane in lanes}
        self._end_positions = {lane: self._readers[lane].position for lane in lanes}
        self._opening_fingerprint = (
            None if progress.completed else self._fingerprint_opening(progress)
        )
        if not self._has_lanes:
            self._items = self._split(self._items[0], progress.pieces)

        step = progress.completed + 1
        microbatches = []
        for number in self._share.numbers(progress.pieces if self._has_lanes else len(self._items)):
            if self._items.get(number):
                microbatches.append(Microbatch(step, number, self._indices(number, positions)))
            elif self._share.data_size > 1:
                self._padding = self._padding or self._find_padding(progress.pieces, epoch)
                microbatches.append(Microbatch(step, number, [], is_padding=True))
        return StepPlan(microbatches, self.global_batch, epoch, ends_epoch=False)

    def _fingerprint_opening(self, progress: Progress) -> str | None:
        """Describes the first items of lane 0. They differ between ranks if the script shuffles without a seed."""
        if isinstance(self._stream, FileStream):
            return None
        reader = self._readers.get(0) or self._create_reader(0, progress.pieces)
        return fingerprint(reader.read(LanePosition()))

    def _split(self, items: list[Any], full_count: int) -> dict[int, list[Any]]:
        """Divides a whole step's items into microbatches."""
        count = len(items) if self._is_batched else -(-len(items) * full_count // self.global_batch)
        return {
            number: [items[index] for index in part(len(items), count, number)]
            for number in range(count)
        }

    def _indices(self, number: int, positions: list[LanePosition]) -> list[int]:
        """Numbers a microbatch's samples within the epoch. Lanes count in turns."""
        size = self._count_samples(self._items[number])
        if self._has_lanes:
            first = positions[number].samples
            return [index * len(positions) + number for index in range(first, first + size)]

        earlier = sum(self._count_samples(self._items[other]) for other in range(number))
        first = positions[0].samples + earlier
        return list(range(first, first + size))

    def _find_padding(self, lane_count: int, epoch: int) -> list[Any]:
        """Returns any items that the model can take. They get no weight."""
        if items := max(self._items.values(), key=len, default=None):
            return items

        item_count = 1 if self._is_batched else self.global_batch // lane_count
        for lane in range(lane_count):
            source = open_source(self._stream, self._seed, lane, lane_count, epoch)
            if items := list(itertools.islice(source, item_count)):
                return items
        raise_usage_error(_empty_message(epoch))

    def read(self, microbatch: Microbatch) -> tuple[Microbatch, Any]:
        # The script may change its batch in place, and an interrupted step needs the items again.
        items = _copied(self._padding if microbatch.is_padding else self._items[microbatch.number])
        reseed(self._seed, "data", microbatch.step, microbatch.number)
        batch = items[0] if self._is_batched else self._collate(items)
        return microbatch, batch if self._device.type == "cpu" else moved(batch, self._device)

    def summary(self) -> dict[str, Any]:
        # States can be large, so only the first reader of a lane sends one.
        sends_state = self._share.counts_samples if self._has_lanes else self._share.is_first
        lanes = []
        for lane, position in self._end_positions.items():
            sent = position if sends_state else dataclasses.replace(position, state=None)
            lanes.append([lane, dataclasses.astuple(sent)])
        return {"lanes": lanes, "opening": self._opening_fingerprint}

    def advance(self, progress: Progress, summaries: Sequence[dict[str, Any]]) -> Progress:
        positions = self._positions(progress)
        if not any(summary["used"][0] for summary in summaries):
            raise_usage_error(_empty_message(min(positions).epoch))

        first_readers: dict[int, int] = {}
        for rank, summary in enumerate(summaries):
            if summary["opening"] != summaries[0]["opening"]:
                raise_usage_error(_mismatch_message(0, rank))

            for lane, fields in summary["lanes"]:
                position = LanePosition(*fields)
                first_rank = first_readers.setdefault(lane, rank)
                if rank == first_rank:
                    positions[lane] = position
                elif position != positions[lane]:
                    raise_usage_error(_mismatch_message(first_rank, rank))
                elif position.next_fingerprint != positions[lane].next_fingerprint:
                    # The difference may be mere rounding, which must not end a long run.
                    self._link.warn_once(_mismatch_message(first_rank, rank))

        lanes = [list(dataclasses.astuple(position)) for position in positions]
        return dataclasses.replace(progress, completed=progress.completed + 1, lanes=lanes)

    def epochs_done(self, progress: Progress) -> float:
        return min(self._positions(progress)).epoch

    def is_finished(self, progress: Progress) -> bool:
        has_all_epochs = self._epochs is not None and self.epochs_done(progress) >= self._epochs
        return has_all_epochs or 0 < self.last <= progress.completed

    def close(self) -> None:
        self._readers = {}
        self._items = {}


def _mismatch_message(first_rank: int, rank: int) -> str:
    return (
        f"the stream gives different samples on ranks {first_rank} and {rank}; seed its shuffling and augmentation, "
        "and divide it by lane, not by rank"
    )


def _empty_message(epoch: int) -> str:
    advice = "it must start over each time it is iterated" if epoch else "check its source"
    return f"the stream has no samples in epoch {epoch}; {advice}"


def _check_source(source: Any, is_lane: bool) -> None:
    if not isinstance(source, Iterable) and not hasattr(source, "__getitem__"):
        raise_usage_error(f"the lane is a {type(source).__name__}; expected an iterable")
    if not is_lane and getattr(getattr(source, "sampler", None), "num_replicas", 1) > 1:
        raise_usage_error(
            "the loader has a distributed sampler, but the ranks can change; pass a function of a lane that "
            "creates it with num_replicas=lane.count and rank=lane.index"
        )


def _yields_batches(source: Any) -> bool:
    if isinstance(source, DataLoader):
        return source.batch_sampler is not None
    if hasattr(source, "state_dict") and not isinstance(source, IterableDataset):
        raise_usage_error(
            f"a {type(source).__name__} may yield samples or batches; pass batched=False or batched=True to run.steps()"
        )
    return False


def _batch_size_of(loader: Any, global_batch: int, microbatch: int | None, collate: object) -> int:
    size: int | None = getattr(loader, "batch_size", None) or microbatch
    if collate is not None:
        raise_usage_error("the stream already yields batches; give collate_fn to its loader")
    if size is None:
        raise_usage_error("the size of the stream's batches is unknown; pass it as microbatch=")
    if microbatch not in (None, size):
        raise_usage_error(
            f"microbatch is {microbatch}, but the loader's batch size is {size}; remove microbatch="
        )
    if global_batch % size:
        raise_usage_error(
            f"global_batch is {global_batch}; expected a multiple of the loader's batch size, {size}"
        )
    return size


def _count_rows(batch: Any) -> int | None:
    """Returns the length of the first array, or list of plain values, in a batch."""
    if getattr(batch, "shape", None):
        return int(batch.shape[0])
    if isinstance(batch, Mapping):
        return next(filter(None, map(_count_rows, batch.values())), None)
    if isinstance(batch, list | tuple):
        return next(filter(None, map(_count_rows, batch)), len(batch))
    return None


def _copied(value: Any) -> Any:
    """Copies tensors and containers. `deepcopy` would copy the whole storage behind each view."""
    if isinstance(value, torch.Tensor):
        return value.clone()
    if type(value) in (list, tuple):
        return type(value)(map(_copied, value))
    if hasattr(value, "_make"):
        return value._make(map(_copied, value))

    duplicate = copy.copy(value)
    if isinstance(value, MutableMapping):
        duplicate.update({key: _copied(item) for key, item in value.items()})
    return duplicate
