"""A single training step: this rank's microbatches, the mean gradient, and the optimizer update."""

import math
import statistics
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from types import TracebackType
from typing import Any

import torch

from . import gradients
from .buffers import BufferSynchronizer
from .errors import Interrupted, raise_usage_error
from .group import Group
from .link import WorkerLink
from .loader import MicrobatchLoader, reseed
from .metrics import MetricAccumulator, mean_over_ranks, report_step
from .order import SampleOrder, added, sample_checksum
from .state import StepRollback, TrainingState


@dataclass
class StepContext:
    """The objects shared by all steps of a run."""

    state: TrainingState
    order: SampleOrder
    # The number of the run's last step.
    last: int
    loader: MicrobatchLoader
    gradients: gradients.Gradients
    buffers: BufferSynchronizer
    link: WorkerLink
    # The time at which the previous step finished, and how long its checkpoint took.
    clock: float = 0.0
    checkpoint_seconds: float = 0.0
    is_updating: bool = False


class Unknown(dict[str, float]):
    """The metrics of an interrupted step. Every key gives NaN, so that a script that prints them does not crash."""

    def __missing__(self, name: str) -> float:
        return math.nan


class Step:
    """A training step, used as `with step:`. If a rank is lost, the rest of the block is skipped and the step is
    repeated.
    """

    number: int
    """The step number, starting at 1."""
    last: int
    """The number of the run's last step."""
    epoch: int
    """The epoch number, starting at 0."""
    ends_epoch: bool
    """Whether this is the last step of its epoch. False if the step was interrupted."""
    indices: list[int]
    """The dataset indices of this rank's samples."""
    done: bool
    """Whether the update was applied."""
    metrics: Mapping[str, float]
    """The global-batch means of the values logged in the loop over `batches`. Available after that loop."""
    grad_norm: float
    """The norm of the gradient before clipping; NaN unless `update` has clipped."""

    def __init__(self, parts: StepContext, group: Group) -> None:
        self._context = parts
        self._group = group
        state = parts.state
        order = parts.order
        self.number = state.progress.completed + 1
        self.last = parts.last
        self.epoch, self.ends_epoch = order.epoch(self.number), order.ends_epoch(self.number)
        self._microbatches = order.share(self.number, state.progress.pieces, group.rank, group.size)
        self._batch_size = len(order.positions(self.number))
        self.indices = [index for microbatch in self._microbatches for index in microbatch.samples]
        self.done = False
        self.metrics = {}
        self.grad_norm = math.nan

        self._is_in_with_block = self._has_started_batches = self._has_gradients = False
        # Whether the microbatches produced finite, nonzero gradients. Used to detect a stray `zero_grad()`.
        self._had_nonzero_gradients = False
        # The type of the exception that escaped the `with` block.
        self._raised_type: type[BaseException] | None = None
        self._interruption: Interrupted | None = None
        # The thread that is computing a microbatch, and that microbatch's size.
        self._computing_thread: int | None = None
        self._microbatch_size = 0
        # The summary that each rank sent after its microbatches.
        self._rank_summaries: list[dict[str, Any]] = []
        self._batch_metrics = MetricAccumulator()
        self._post_batch_metrics = MetricAccumulator()
        self._seconds = {"data": 0.0, "communication": 0.0}

        self._rollback = StepRollback(state)
        self._scheduler_positions = self._schedule_positions()
        reseed(order.seed, "before", self.number, device=group.device)

    def __enter__(self) -> "Step":  # noqa: PYI034
        if self._is_in_with_block or self._has_started_batches or self._interruption:
            raise_usage_error(
                "`with step:` was used twice for one step; put the whole step in one block"
            )
        self._is_in_with_block = True
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> bool:
        self._is_in_with_block, self._computing_thread = False, None
        if error is not None and not isinstance(error, Interrupted):
            self._raised_type = None if isinstance(error, SystemExit) and not error.code else kind
            return False
        if self.done:
            return False
        if error is None and self._group.broken is None:
            raise_usage_error(
                f"step {self.number} ended without step.update(); call it once in every `with step:` block"
            )

        self._interruption = error or Interrupted(str(self._group.broken))
        self.ends_epoch, self.metrics = False, Unknown()
        self._context.gradients.abandon()
        self._context.buffers.roll_back()
        self._rollback.interrupted()
        return True

    @property
    def batches(self) -> Iterator[Any]:
        """This rank's microbatches, on its device. After the loop, each `.grad` is the mean over the global batch."""
        if not self._is_in_with_block:
            raise_usage_error(
                "step.batches was used outside `with step:`; put the loop and step.update() in that block"
            )
        if self._has_started_batches:
            raise_usage_error("step.batches was used twice in one step; loop over it once")

        self._has_started_batches = True
        return self._batches()

    def _batches(self) -> Iterator[Any]:
        context = self._context
        group = self._group
        seed = self._context.order.seed
        context.link.outside_since = None
        context.gradients.begin(group)
        context.buffers.begin()

        started_at = time.perf_counter()
        used_samples = []
        for microbatch in self._microbatches:
            group.check()
            group.flight.tag = f"step {self.number}, reading data"
            read_started_at = time.perf_counter()
            loaded, batch = context.loader.read(microbatch)
            self._seconds["data"] += time.perf_counter() - read_started_at
            used_samples += loaded.samples

            reseed(seed, "microbatch", self.number, microbatch.number, device=group.device)
            context.gradients.start_microbatch(
                len(loaded.samples) / self._batch_size, is_last=microbatch is self._microbatches[-1]
            )
            group.flight.tag = f"step {self.number}, microbatch {microbatch.number}"
            self._computing_thread, self._microbatch_size = (
                threading.get_ident(),
                len(loaded.samples),
            )
            yield batch

            self._computing_thread = None
            context.buffers.after_microbatch(is_first=microbatch.number == 0)

        computed_at = time.perf_counter()
        group.flight.tag = f"step {self.number}, summing gradients"
        summary = {
            **context.gradients.send_remaining(group),
            "buffers": context.buffers.changed_indices(),
            "used": sample_checksum(used_samples),
            "metrics": self._batch_metrics.sums(),
            # Seconds per sample.
            "pace": (computed_at - started_at) / len(used_samples) if used_samples else None,
        }
        summaries = group.exchange("step", summary)

        self._has_gradients = context.gradients.finish(group, summaries)
        context.buffers.finish(group, summaries[0]["buffers"])
        self._seconds["communication"] = time.perf_counter() - computed_at

        self._had_nonzero_gradients = 0 < gradients.probe(context.state.optimizers) < math.inf
        self._rank_summaries, self.metrics = (
            summaries,
            mean_over_ranks([rank["metrics"] for rank in summaries]),
        )
        group.flight.tag = f"step {self.number}, update"
        reseed(seed, "after", self.number, device=group.device)

    def log(self, values: Mapping[str, Any] | None = None, /, **named: Any) -> None:
        """Records metrics as `train:NAME`, averaged over samples, or over ranks if called after the loop over
        `batches`.
        """
        is_before_reduce = not self._rank_summaries
        weight = (
            self._microbatch_size
            if self._computing_thread
            else len(self.indices)
            if is_before_reduce
            else 1
        )
        (self._batch_metrics if is_before_reduce else self._post_batch_metrics).add(
            {**(values or {}), **named}, weight
        )

    def update(self, clip: float | None = None) -> None:
        """Clips the gradient's norm to `clip`, steps the optimizers and schedulers, and clears the gradients."""
        if self.done:
            raise_usage_error(
                f"step.update() was called twice in step {self.number}; one call steps all optimizers"
            )
        if not self._is_in_with_block:
            raise_usage_error(
                "step.update() was called outside `with step:`; put it at the end of that block"
            )
        if not self._rank_summaries:
            self._group.check()
            raise_usage_error(
                "step.update() was called before the loop over step.batches had ended; call it after that loop"
            )
        if clip is not None and not clip > 0:
            raise_usage_error(
                f"clip is {clip!r}; expected a positive number, or None for no clipping"
            )

        context = self._context
        state = self._context.state
        if not self._has_gradients and (
            self.number == 1 or any(p.grad is not None for p in state.parameters)
        ):
            raise_usage_error(
                "no microbatch has produced a gradient; call backward() inside the loop over step.batches"
            )
        if self._had_nonzero_gradients and not gradients.probe(state.optimizers):
            raise_usage_error(
                f"all gradients of step {self.number} were cleared before step.update(), so the model would not learn; "
                "remove zero_grad(), which step.update() does itself"
            )
        self._check_schedulers()

        checksum = self._next_sample_checksum()
        learning_rate = float(state.optimizers[0].param_groups[0].get("lr") or 0.0)
        context.is_updating = True
        self._apply(clip)
        context.is_updating = False

        context.gradients.clear()
        state.progress.completed, state.progress.used, self.done = self.number, checksum, True
        self._scheduler_positions = self._schedule_positions()

        self._report(learning_rate)
        self._group.flight.tag = f"the script's code after step {self.number}"
        context.link.outside_since = time.monotonic()

    def _next_sample_checksum(self) -> list[int]:
        """Returns the sample checksum for the next step, verifying and resetting it at the end of an epoch."""
        checksum = added(
            [self._context.state.progress.used, *(rank["used"] for rank in self._rank_summaries)]
        )
        if not self.ends_epoch:
            return checksum
        if not self._context.order.is_complete(self.epoch, checksum):
            raise_usage_error(
                f"epoch {self.epoch} has not used every sample exactly once ({checksum[0]} were used); please report this"
            )
        return sample_checksum([])

    def _apply(self, clip: float | None) -> None:
        state = self._context.state
        scaler = state.scaler if state.scaler is not None and state.scaler.is_enabled() else None
        optimizers = state.optimizers
        if scaler:
            # Force the scaler's lazy initialization, because this rank may have had no microbatch.
            scaler.scale(torch.ones((), device=self._group.device))
            optimizers = [
                optimizer
                for optimizer in optimizers
                if any(
                    p.grad is not None for group in optimizer.param_groups for p in group["params"]
                )
            ]

        if clip is not None:
            for optimizer in optimizers if scaler else ():
                state.scaler.unscale_(optimizer)
            self.grad_norm = gradients.clip(state.parameters, clip)

        for optimizer in optimizers:
            if scaler:
                scaler.step(optimizer)
            else:
                optimizer.step()
        if scaler and optimizers:
            scaler.update()

        for scheduler in state.schedulers:
            scheduler.step()

    def _report(self, learning_rate: float) -> None:
        context = self._context
        now = time.perf_counter()
        if self._group.rank == 0 and context.link.has_worker:
            seconds = {**self._seconds, "checkpoint": context.checkpoint_seconds}
            total = now - context.clock
            report_step(
                context.link,
                {**self.metrics, "learning_rate": learning_rate},
                step=self.number,
                last_step=self.last,
                epoch=self.number / context.order.steps_per_epoch,
                gradient_norm=self.grad_norm if math.isfinite(self.grad_norm) else None,
                samples_per_second=self._batch_size / total,
                time={
                    **seconds,
                    "total": total,
                    "compute": max(0.0, total - sum(seconds.values())),
                },
                slowest=find_slowest_rank([rank["pace"] for rank in self._rank_summaries]),
            )

        context.clock, context.checkpoint_seconds = now, 0.0

    def _schedule_positions(self) -> list[object]:
        return [
            getattr(scheduler, "last_epoch", None) for scheduler in self._context.state.schedulers
        ]

    def _check_schedulers(self) -> None:
        if self._schedule_positions() != self._scheduler_positions:
            raise_usage_error(
                "the script has called scheduler.step(), which step.update() does too; remove that call, or pass the "
                "scheduler as state={'scheduler': scheduler} to step it yourself"
            )

    def _finalize(self, warn: Callable[[str], None]) -> None:
        """Runs when the script requests the next step. Rolls back and raises if this step was interrupted."""
        self._check_schedulers()
        if self._interruption is not None:
            self._rollback.apply()
            if self._rollback.has_model_changed():
                warn(
                    f"the script has changed the model after the interrupted step {self.number}, and that is not rolled back; "
                    "change it only under `if step.done:`"
                )
            raise self._interruption

        if not self.done:
            raise_usage_error(
                f"step {self.number} ended without step.update(); every step needs a `with step:` block that calls it"
            )


def find_slowest_rank(seconds_per_sample: Sequence[float | None]) -> dict[str, float] | None:
    measured = {rank: pace for rank, pace in enumerate(seconds_per_sample) if pace}
    if len(measured) < 2:
        return None
    rank = max(measured, key=measured.__getitem__)
    return {"rank": rank, "ratio": measured[rank] / statistics.median_low(measured.values())}
