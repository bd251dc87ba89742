"""One step: the microbatches of this rank, the mean gradient, and the update."""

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
from .buffers import Buffers
from .errors import Interrupted, refuse
from .group import Group
from .link import Link
from .loader import Loader, reseed
from .metrics import Means, merged, report_step
from .order import Order, added, tally
from .state import State, Undo


@dataclass
class Parts:
    """What the steps of a run share."""

    state: State
    order: Order
    last: int
    loader: Loader
    gradients: gradients.Gradients
    buffers: Buffers
    link: Link
    # When the step before ended, and how long its checkpoint took.
    clock: float = 0.0
    checkpoint_seconds: float = 0.0
    is_updating: bool = False


class Unknown(dict[str, float]):
    """The metrics of an interrupted step. A script that prints them must not fail only after a fault."""

    def __missing__(self, name: str) -> float:
        return math.nan


class Step:
    """Use it as `with step:`. If a rank is lost, the rest of that block is skipped, and the step comes again."""

    number: int
    """From 1."""
    last: int
    """The number of the run's last step."""
    epoch: int
    """From 0."""
    ends_epoch: bool
    """Whether it is the last step of its epoch. False once it was interrupted."""
    indices: list[int]
    """The samples of this rank."""
    done: bool
    """Whether the update was applied."""
    metrics: Mapping[str, float]
    """The means over the global batch of what `log` got in the loop over `batches`, after that loop."""
    grad_norm: float
    """The norm of the gradient before clipping; NaN unless `update` has clipped."""

    def __init__(self, parts: Parts, group: Group) -> None:
        self._parts, self._group = parts, group
        state, order = parts.state, parts.order
        self.number, self.last = state.progress.completed + 1, parts.last
        self.epoch, self.ends_epoch = order.epoch(self.number), order.ends_epoch(self.number)
        self._share = order.share(self.number, state.progress.pieces, group.rank, group.size)
        self._size = len(order.positions(self.number))
        self.indices = [index for microbatch in self._share for index in microbatch.samples]
        self.done, self.metrics, self.grad_norm = False, {}, math.nan
        self._is_inside = self._has_begun = self._has_gradients = False
        # Whether the microbatches have left gradients that the script has no reason to clear.
        self._would_learn = False
        # The error that has left the `with` block.
        self._raised: type[BaseException] | None = None
        self._interruption: Interrupted | None = None
        # The thread that computes a microbatch now, and the microbatch's size.
        self._computing: int | None = None
        self._samples = 0
        # What each rank has said after its microbatches.
        self._ranks: list[dict[str, Any]] = []
        self._logged, self._late = Means(), Means()
        self._seconds = {"data": 0.0, "communication": 0.0}
        self._undo = Undo(state)
        self._schedules = self._schedule_positions()
        reseed(order.seed, "before", self.number, device=group.device)

    def __enter__(self) -> "Step":  # noqa: PYI034
        if self._is_inside or self._has_begun or self._interruption:
            refuse("`with step:` was used twice for one step; put the whole step in one block")
        self._is_inside = True
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> bool:
        self._is_inside, self._computing = False, None
        if error is not None and not isinstance(error, Interrupted):
            self._raised = None if isinstance(error, SystemExit) and not error.code else kind
            return False
        if self.done:
            return False
        if error is None and self._group.broken is None:
            refuse(
                f"step {self.number} ended without step.update(); call it once in every `with step:` block"
            )
        self._interruption = error or Interrupted(str(self._group.broken))
        self.ends_epoch, self.metrics = False, Unknown()
        self._parts.gradients.abandon()
        self._parts.buffers.abandon()
        self._undo.interrupted()
        return True

    @property
    def batches(self) -> Iterator[Any]:
        """This rank's microbatches, on its device. After the loop, each `.grad` is the mean over the global batch."""
        if not self._is_inside:
            refuse(
                "step.batches was used outside `with step:`; put the loop and step.update() in that block"
            )
        if self._has_begun:
            refuse("step.batches was used twice in one step; loop over it once")
        self._has_begun = True
        return self._batches()

    def _batches(self) -> Iterator[Any]:
        parts, group, seed = self._parts, self._group, self._parts.order.seed
        parts.link.outside_since = None
        parts.gradients.begin(group)
        parts.buffers.begin()
        began, used = time.perf_counter(), []
        for wanted in self._share:
            group.check()
            group.flight.tag = f"step {self.number}, reading data"
            reading = time.perf_counter()
            found, batch = parts.loader.read(wanted)
            self._seconds["data"] += time.perf_counter() - reading
            used += found.samples
            reseed(seed, "microbatch", self.number, wanted.number, device=group.device)
            parts.gradients.weigh(
                len(found.samples) / self._size, is_last=wanted is self._share[-1]
            )
            group.flight.tag = f"step {self.number}, microbatch {wanted.number}"
            self._computing, self._samples = threading.get_ident(), len(found.samples)
            yield batch
            self._computing = None
            parts.buffers.after_microbatch(is_first=wanted.number == 0)
        computed = time.perf_counter()
        group.flight.tag = f"step {self.number}, summing gradients"
        own = {
            **parts.gradients.send_rest(group),
            "buffers": parts.buffers.changed(),
            "used": tally(used),
            "metrics": self._logged.sums(),
            "pace": (computed - began) / len(used) if used else None,
        }
        ranks = group.exchange("step", own)
        self._has_gradients = parts.gradients.finish(group, ranks)
        parts.buffers.finish(group, ranks[0]["buffers"])
        self._seconds["communication"] = time.perf_counter() - computed
        self._would_learn = 0 < gradients.probe(parts.state.optimizers) < math.inf
        self._ranks, self.metrics = ranks, merged([rank["metrics"] for rank in ranks])
        group.flight.tag = f"step {self.number}, update"
        reseed(seed, "after", self.number, device=group.device)

    def log(self, values: Mapping[str, Any] | None = None, /, **named: Any) -> None:
        """Records numbers as `train:NAME`: their mean over the samples, or after the loop over the ranks."""
        is_early = not self._ranks
        weight = self._samples if self._computing else len(self.indices) if is_early else 1
        (self._logged if is_early else self._late).add({**(values or {}), **named}, weight)

    def update(self, clip: float | None = None) -> None:
        """Clips the gradient's norm to `clip`, steps the optimizers and schedulers, and clears the gradients."""
        if self.done:
            refuse(
                f"step.update() was called twice in step {self.number}; one call steps all optimizers"
            )
        if not self._is_inside:
            refuse("step.update() was called outside `with step:`; put it at the end of that block")
        if not self._ranks:
            self._group.check()
            refuse(
                "step.update() was called before the loop over step.batches had ended; call it after that loop"
            )
        if clip is not None and not clip > 0:
            refuse(f"clip is {clip!r}; expected a positive number, or None for no clipping")
        parts, state = self._parts, self._parts.state
        if not self._has_gradients and (
            self.number == 1 or any(p.grad is not None for p in state.parameters)
        ):
            refuse(
                "no microbatch has produced a gradient; call backward() inside the loop over step.batches"
            )
        if self._would_learn and not gradients.probe(state.optimizers):
            refuse(
                f"all gradients of step {self.number} were cleared before step.update(), so the model would not learn; "
                "remove zero_grad(), which step.update() does itself"
            )
        self._check_schedulers()
        used = self._count_samples()
        rate = float(state.optimizers[0].param_groups[0].get("lr") or 0.0)
        parts.is_updating = True
        self._apply(clip)
        parts.is_updating = False
        parts.gradients.clear()
        state.progress.completed, state.progress.used, self.done = self.number, used, True
        self._schedules = self._schedule_positions()
        self._report(rate)
        self._group.flight.tag = f"the script's code after step {self.number}"
        parts.link.outside_since = time.monotonic()

    def _count_samples(self) -> list[int]:
        """The tally that the next step starts with."""
        used = added([self._parts.state.progress.used, *(rank["used"] for rank in self._ranks)])
        if not self.ends_epoch:
            return used
        if not self._parts.order.is_complete(self.epoch, used):
            refuse(
                f"epoch {self.epoch} has not used every sample exactly once ({used[0]} were used); please report this"
            )
        return tally([])

    def _apply(self, clip: float | None) -> None:
        state = self._parts.state
        scaler = state.scaler if state.scaler is not None and state.scaler.is_enabled() else None
        optimizers = state.optimizers
        if scaler:
            # It creates its scale here, and this rank may have had no microbatch.
            scaler.scale(torch.ones((), device=self._group.device))
            optimizers = [
                it
                for it in optimizers
                if any(p.grad is not None for group in it.param_groups for p in group["params"])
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

    def _report(self, rate: float) -> None:
        parts, now = self._parts, time.perf_counter()
        if self._group.rank == 0 and parts.link.has_worker:
            seconds = {**self._seconds, "checkpoint": parts.checkpoint_seconds}
            total = now - parts.clock
            report_step(
                parts.link,
                {**self.metrics, "learning_rate": rate},
                step=self.number,
                last_step=self.last,
                epoch=self.number / parts.order.steps_per_epoch,
                gradient_norm=self.grad_norm if math.isfinite(self.grad_norm) else None,
                samples_per_second=self._size / total,
                time={
                    **seconds,
                    "total": total,
                    "compute": max(0.0, total - sum(seconds.values())),
                },
                slowest=slowest([rank["pace"] for rank in self._ranks]),
            )
        parts.clock, parts.checkpoint_seconds = now, 0.0

    def _schedule_positions(self) -> list[object]:
        return [
            getattr(scheduler, "last_epoch", None) for scheduler in self._parts.state.schedulers
        ]

    def _check_schedulers(self) -> None:
        if self._schedule_positions() != self._schedules:
            refuse(
                "the script has called scheduler.step(), which step.update() does too; remove that call, or pass the "
                "scheduler as state={'scheduler': scheduler} to step it yourself"
            )

    def _conclude(self, warn: Callable[[str], None]) -> None:
        """The script asks for the next step."""
        self._check_schedulers()
        if self._interruption is not None:
            self._undo.apply()
            if self._undo.has_model_changed():
                warn(
                    f"the script has changed the model after the interrupted step {self.number}, and that is not put back; "
                    "change it only under `if step.done:`"
                )
            raise self._interruption
        if not self.done:
            refuse(
                f"step {self.number} ended without step.update(); every step needs a `with step:` block that calls it"
            )


def slowest(paces: Sequence[float | None]) -> dict[str, float] | None:
    known = {rank: pace for rank, pace in enumerate(paces) if pace}
    if len(known) < 2:
        return None
    rank = max(known, key=known.__getitem__)
    return {"rank": rank, "ratio": known[rank] / statistics.median_low(known.values())}
