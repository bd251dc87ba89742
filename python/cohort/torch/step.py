"""A single training step: this rank's microbatches, the mean gradient, and the optimizer update."""

import math
import statistics
import threading
import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from types import TracebackType
from typing import Any

import torch

from . import gradients
from .buffers import BufferSynchronizer
from .errors import Interrupted, raise_usage_error
from .feed import Feed
from .group import Group
from .link import WorkerLink
from .loader import reseed
from .metrics import MetricAccumulator, mean_over_ranks, report_step
from .order import DataShare, Microbatch, sample_checksum
from .replicas import ReplicaGroup
from .state import StepRollback, TrainingState


@dataclass
class StepContext:
    """The objects shared by all steps of a run."""

    state: TrainingState
    seed: int
    feed: Feed
    share: DataShare
    replica: ReplicaGroup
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
    """The number of the run's last step, or 0 for a stream that is limited only by `epochs`."""
    epoch: int
    """The epoch number, starting at 0."""
    ends_epoch: bool
    """Whether this is the last step of its epoch. False if the step was interrupted. For a stream, this is known
    after the loop over `batches`."""
    indices: list[int]
    """The dataset indices of this rank's samples. For a stream, their numbers within the epoch."""
    is_padding: bool
    """Whether the current microbatch has no weight, and only keeps this rank in step with its FSDP group."""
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
        self.number = state.progress.completed + 1
        self.last = parts.feed.last

        group.flight.tag = f"step {self.number}, reading data"
        planning_started_at = time.perf_counter()
        plan = parts.feed.plan(state.progress)
        self._seconds = {"data": time.perf_counter() - planning_started_at, "communication": 0.0}
        self._microbatches = plan.microbatches
        self._batch_size = plan.batch_size
        self._next_progress = state.progress

        self.epoch = plan.epoch
        self.ends_epoch = plan.ends_epoch
        self.indices = [
            index for it in plan.microbatches if not it.is_padding for index in it.samples
        ]
        self.is_padding = False
        self.done = False
        self.metrics = {}
        self.grad_norm = math.nan

        self._is_in_with_block = self._has_started_batches = self._has_gradients = False
        # Whether the microbatches produced finite, nonzero gradients. Used to detect a stray `zero_grad()`.
        self._had_nonzero_gradients = False
        # The type of the exception that escaped the `with` block.
        self._raised_type: type[BaseException] | None = None
        self._interruption: Interrupted | None = None
        # The thread that is computing a microbatch, and the weight that the script has given it.
        self._computing_thread: int | None = None
        self._given_weight: float | None = None
        # The same for each finished microbatch, and their samples.
        self._given_weights: list[float | None] = []
        self._used_samples: list[int] = []
        # The summary that each rank sent after its microbatches.
        self._rank_summaries: list[dict[str, Any]] = []
        self._microbatch_metrics = MetricAccumulator()
        self._batch_metrics = MetricAccumulator()
        self._post_batch_metrics = MetricAccumulator()

        self._rollback = StepRollback(state)
        self._scheduler_positions = self._schedule_positions()
        reseed(parts.seed, "before", self.number, device=group.device)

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
            self._context.replica.exit_if_member_lost(error)
            self._raised_type = None if isinstance(error, SystemExit) and not error.code else kind
            return False
        if self.done:
            return False
        if error is None and self._group.broken is None:
            raise_usage_error(
                f"step {self.number} ended without step.update(); call it once in every `with step:` block"
            )

        self._interruption = error or Interrupted(str(self._group.broken))
        self._context.replica.withdraw(self._group, str(self._interruption))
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
        context.link.outside_since = None
        context.gradients.begin(group, context.state.progress.pieces)
        context.buffers.begin()

        started_at = time.perf_counter()
        for microbatch in self._microbatches:
            if context.replica.size == 1:
                group.check()
            elif microbatch is not self._microbatches[0]:
                context.replica.agree(group)
            yield from self._compute(microbatch)

        computed_at = time.perf_counter()
        summaries = self._combine_results(compute_seconds=computed_at - started_at)
        self._seconds["communication"] = time.perf_counter() - computed_at

        self._next_progress = context.feed.advance(context.state.progress, summaries)
        self.ends_epoch = context.feed.epochs_done(self._next_progress) >= self.epoch + 1
        self._had_nonzero_gradients = 0 < gradients.probe(context.state.optimizers) < math.inf
        self._rank_summaries = summaries
        self.metrics = mean_over_ranks([rank["metrics"] for rank in summaries])
        if total_weight(summaries) == 0:
            self.metrics = Unknown(self.metrics)

        group.flight.tag = f"step {self.number}, update"
        reseed(context.seed, "after", self.number, device=group.device)

    def _compute(self, microbatch: Microbatch) -> Iterator[Any]:
        """Yields one microbatch to the script, and then records its results."""
        context = self._context
        group = self._group
        group.flight.tag = f"step {self.number}, reading data"
        read_started_at = time.perf_counter()
        loaded, batch = context.feed.read(microbatch)
        self._seconds["data"] += time.perf_counter() - read_started_at

        reseed(context.seed, "microbatch", self.number, microbatch.number, device=group.device)
        rows = 0 if microbatch.is_padding else len(loaded.samples)
        is_last = microbatch is self._microbatches[-1]
        context.gradients.start_microbatch(rows / self._batch_size, is_last)
        group.flight.tag = f"step {self.number}, microbatch {microbatch.number}"
        self.is_padding = microbatch.is_padding
        self._given_weight = None
        self._computing_thread = threading.get_ident()
        yield batch

        self._computing_thread = None
        self.is_padding = False
        context.gradients.end_microbatch()
        context.buffers.after_microbatch(microbatch.is_padding)

        weight = rows if self._given_weight is None else self._given_weight
        self._microbatch_metrics.move_to(self._batch_metrics, weight)
        if context.share.counts_samples and not microbatch.is_padding:
            self._used_samples += loaded.samples
            self._given_weights.append(self._given_weight)

    def _combine_results(self, compute_seconds: float) -> list[dict[str, Any]]:
        """Gives all ranks the same gradients and buffers. Returns each rank's summary of its microbatches."""
        context = self._context
        group = self._group
        group.flight.tag = f"step {self.number}, summing gradients"
        summary = {
            **context.gradients.send_remaining(group),
            **context.buffers.summary(),
            **context.feed.summary(),
            "first": next((it.number for it in self._microbatches if not it.is_padding), math.inf),
            "used": sample_checksum(self._used_samples),
            "weights": self._given_weights,
            "metrics": self._batch_metrics.sums(),
            # Seconds per sample.
            "pace": compute_seconds / len(self.indices) if self.indices else None,
        }
        summaries = group.exchange("step", summary)

        # The microbatches were weighted relative to the planned batch size, because only now is their total known.
        scale = self._batch_size / (total_weight(summaries) or 1)
        peer_summaries = [summaries[peer] for peer in group.peers]
        self._has_gradients = context.gradients.finish(group, peer_summaries, scale)

        root = min(range(group.size), key=lambda rank: summaries[rank].get("first", rank))
        changed_buffers = context.buffers.receive(group, root, summaries[root])
        # From here on, nothing interrupts the step.
        context.replica.agree(group)
        context.buffers.apply(changed_buffers)
        return summaries

    def weigh(self, tokens: Any) -> None:
        """Weights the current microbatch by `tokens`, the number of terms that its loss averages, instead of by its
        samples. Call it before `backward()`, in every microbatch.
        """
        if self._computing_thread is None:
            raise_usage_error(
                "step.weigh() was called outside the loop over step.batches; call it for each microbatch"
            )

        try:
            weight = float(tokens)
        except (TypeError, ValueError, RuntimeError):
            raise_usage_error(
                f"step.weigh() got a {type(tokens).__name__} that is not one number; pass a count, such as mask.sum()"
            )
        if not 0 <= weight < math.inf:
            raise_usage_error(f"step.weigh() got {weight}; expected a finite number of at least 0")

        self._given_weight = 0 if self.is_padding else weight
        self._context.gradients.reweigh_microbatch(self._given_weight / self._batch_size)

    def log(self, values: Mapping[str, Any] | None = None, /, **named: Any) -> None:
        """Records metrics as `train:NAME`, averaged with the microbatches' weights, or over ranks if called after
        the loop over `batches`.
        """
        metrics = {**(values or {}), **named}
        if self._computing_thread:
            self._microbatch_metrics.add(metrics, 1)
        elif self._rank_summaries:
            self._post_batch_metrics.add(metrics, 1)
        else:
            self._batch_metrics.add(metrics, len(self.indices))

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

        learning_rate = float(state.optimizers[0].param_groups[0].get("lr") or 0.0)
        context.is_updating = True
        self._apply(clip)
        context.is_updating = False

        context.gradients.clear()
        state.progress = self._next_progress
        self.done = True
        self._scheduler_positions = self._schedule_positions()

        self._report(learning_rate)
        self._group.flight.tag = f"the script's code after step {self.number}"
        context.link.outside_since = time.monotonic()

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
            self.grad_norm = self._context.gradients.clip(clip)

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
                epoch=context.feed.epochs_done(context.state.progress),
                gradient_norm=self.grad_norm if math.isfinite(self.grad_norm) else None,
                samples_per_second=total_samples(self._rank_summaries) / total,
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

    def _finalize(self) -> None:
        """Runs when the script requests the next step. Rolls back and raises if this step was interrupted."""
        self._check_schedulers()
        if self._interruption is not None:
            self._rollback.apply()
            if self._rollback.has_model_changed():
                self._context.link.warn_once(
                    f"the script has changed the model after the interrupted step {self.number}, and that is not rolled back; "
                    "change it only under `if step.done:`"
                )
            raise self._interruption

        if not self.done:
            raise_usage_error(
                f"step {self.number} ended without step.update(); every step needs a `with step:` block that calls it"
            )


def total_samples(summaries: Sequence[dict[str, Any]]) -> int:
    return sum(summary["used"][0] for summary in summaries)


def total_weight(summaries: Sequence[dict[str, Any]]) -> float:
    """Returns the sum of what `Step.weigh` was given, or else the number of samples."""
    weights = [weight for summary in summaries for weight in summary.get("weights", [])]
    if all(weight is None for weight in weights):
        return total_samples(summaries)
    if None in weights:
        raise_usage_error("step.weigh() was called for only some microbatches; call it for each")
    return math.fsum(weights)


def find_slowest_rank(seconds_per_sample: Sequence[float | None]) -> dict[str, float] | None:
    measured = {rank: pace for rank, pace in enumerate(seconds_per_sample) if pace}
    if len(measured) < 2:
        return None
    rank = max(measured, key=measured.__getitem__)
    return {"rank": rank, "ratio": measured[rank] / statistics.median_low(measured.values())}
