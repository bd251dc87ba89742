"""Supplies a rank's microbatches, and tracks the position in the data. `streams.py` does the same for streams."""

import dataclasses
import itertools
from collections.abc import Sequence
from typing import Any, Protocol

from .errors import raise_usage_error
from .loader import MicrobatchLoader
from .order import DataShare, Microbatch, SampleOrder, added, sample_checksum
from .state import Progress


@dataclasses.dataclass(frozen=True)
class StepPlan:
    """What is known about a step before it runs. A stream learns only afterwards whether it fell short or ended."""

    microbatches: list[Microbatch]
    batch_size: int
    epoch: int
    ends_epoch: bool


class Feed(Protocol):
    global_batch: int
    microbatch: int | None
    # The number of the run's last step, or 0 if it is not known.
    last: int
    # What all ranks, and a checkpoint, must agree on.
    settings: dict[str, Any]

    def start(self, progress: Progress, share: DataShare) -> None:
        """Prepares to read this rank's share, after the ranks have changed."""

    def plan(self, progress: Progress) -> StepPlan:
        """Plans the next step. An interrupted step is planned again."""

    def read(self, microbatch: Microbatch) -> tuple[Microbatch, Any]:
        """Returns the microbatch that was actually read, and its data on the device."""

    def summary(self) -> dict[str, Any]:
        """Returns what `advance` needs from this rank."""

    def advance(self, progress: Progress, summaries: Sequence[dict[str, Any]]) -> Progress:
        """Returns the progress after the planned step."""

    def epochs_done(self, progress: Progress) -> float: ...

    def is_finished(self, progress: Progress) -> bool: ...

    def close(self) -> None: ...


class IndexedFeed:
    """Reads a dataset with a length, whose order follows from the step number."""

    def __init__(
        self,
        order: SampleOrder,
        loader: MicrobatchLoader,
        microbatch: int | None,
        epochs: int | None,
        steps: int | None,
    ) -> None:
        if order.steps_per_epoch == 0:
            raise_usage_error(
                f"drop_last leaves none of the {order.length} samples for a global batch of {order.global_batch}; use a smaller batch"
            )

        self._order = order
        self._loader = loader
        self._share = DataShare()
        self.global_batch = order.global_batch
        self.microbatch = microbatch
        self.last = min(filter(None, [steps, epochs and epochs * order.steps_per_epoch]))
        self.settings: dict[str, Any] = {
            "the length of the data": order.length,
            "global_batch": order.global_batch,
            "seed": order.seed,
            "shuffle": order.shuffle,
            "drop_last": order.drop_last,
            "microbatch": microbatch or "not set",
            "the last step": self.last,
        }

    def start(self, progress: Progress, share: DataShare) -> None:
        self._share = share
        microbatches_by_step = (
            self._order.microbatches(step, progress.pieces, share)
            for step in range(progress.completed + 1, self.last + 1)
        )
        self._loader.expect(itertools.chain.from_iterable(microbatches_by_step))

    def plan(self, progress: Progress) -> StepPlan:
        order = self._order
        step = progress.completed + 1
        return StepPlan(
            order.microbatches(step, progress.pieces, self._share),
            len(order.positions(step)),
            order.epoch(step),
            order.ends_epoch(step),
        )

    def read(self, microbatch: Microbatch) -> tuple[Microbatch, Any]:
        return self._loader.read(microbatch)

    def summary(self) -> dict[str, Any]:
        return {}

    def advance(self, progress: Progress, summaries: Sequence[dict[str, Any]]) -> Progress:
        step = progress.completed + 1
        checksum = added([progress.used, *(rank["used"] for rank in summaries)])

        if self._order.ends_epoch(step):
            epoch = self._order.epoch(step)
            if not self._order.is_complete(epoch, checksum):
                raise_usage_error(
                    f"epoch {epoch} has not used every sample exactly once ({checksum[0]} were used); please report this"
                )
            checksum = sample_checksum([])
        return dataclasses.replace(progress, completed=step, used=checksum)

    def epochs_done(self, progress: Progress) -> float:
        return progress.completed / self._order.steps_per_epoch

    def is_finished(self, progress: Progress) -> bool:
        return progress.completed >= self.last

    def close(self) -> None:
        self._loader.close()
