"""The loop over the steps, through all generations. Between two steps the ranks vote on what happens next."""

import itertools
import signal
import time
from collections.abc import Generator
from typing import Any

import torch.distributed as dist

from .errors import Interrupted, Refused, refuse
from .group import Group
from .loader import reseed
from .member import Member
from .metrics import merged, of_training, report_points
from .saving import Saver
from .settle import drifted, offer, settle
from .state import FURTHER
from .step import Parts, Step

# The ranks compare their states after these steps, at this interval, and at the end.
COMPARED_STEPS, COMPARE_SECONDS = (1, 10, 100), 60.0
# The microbatches of a global batch, unless the script says otherwise or more ranks start the run.
PIECES = 4


def check_no_process_group() -> None:
    if dist.is_initialized():
        refuse(
            "the script has called init_process_group, in which a new rank would wait forever; remove that call and "
            "use run.rank and run.world_size"
        )


class Loop:
    def __init__(self, parts: Parts, member: Member, saver: Saver, microbatch: int | None) -> None:
        self._parts, self._member, self._saver, self._microbatch = parts, member, saver, microbatch
        self._state, self._link = parts.state, parts.link
        self.step: Step | None = None
        # The step in which the script has called `Run.stop`.
        self._ends_after: int | None = None
        # The last step after which rank 0 is known to have run the script's code.
        self._followed = 0
        # The script has left the loop in a way that is no proper end.
        self.is_abandoned = False
        # The last validation, with its step.
        self.evaluated: tuple[int, dict[str, float]] = (-1, {})
        self._compared_at = time.monotonic()
        self._rounds_alike = True
        self._warnings: set[str] = set()

    def end_after_step(self) -> None:
        step = self.step
        if step is None:
            self._ends_after = self._state.progress.completed
        elif step._interruption is None:
            # Otherwise its metrics are NaN. The script decides again when the step has been repeated.
            self._ends_after = step.number

    def steps(self) -> Generator[Step, None, None]:
        state, member = self._state, self._member
        if self._link.has_worker and self._link.place is None:
            state.make_room()
        while True:
            group = member.listen()
            try:
                self._join(group)
                if (yield from self._train(group)):
                    return
                self._link.report("paused", step=state.progress.completed)
            except Interrupted as error:
                self._link.outside_since = self.step = None
                if not self._link.has_worker:
                    # The launcher starts all ranks again.
                    if (
                        group.rank == 0
                        and state.is_held
                        and state.progress.completed > self._saver.step
                    ):
                        self._saver.save({}, wait=True)
                    raise Refused(
                        f"error: rank {group.rank} lost the other ranks: {error}"
                    ) from None
                member.broken(group, error, state.progress.completed if state.is_held else None)

    def _join(self, group: Group) -> None:
        parts, state, began = self._parts, self._state, time.perf_counter()
        # While the others are still on their way.
        own = {**offer(state, self._saver, group.device), "followed": self._followed}
        parts.gradients.prepare()
        self._member.connect(group)
        connected = time.perf_counter()
        origin, offers = settle(group, state, self._saver, own)
        self._rounds_alike = len({it["arithmetic"] for it in offers}) == 1
        completed, pieces = state.progress.completed, self._choose_pieces(group)
        shares = (
            parts.order.share(it, pieces, group.rank, group.size)
            for it in range(completed + 1, parts.last + 1)
        )
        parts.loader.expect(itertools.chain.from_iterable(shares))
        parts.gradients.clear()
        self._link.report("running", step=completed)
        parts.clock = time.perf_counter()
        self._followed = completed
        if group.rank != 0:
            self._saver.close()
        elif origin == "checkpoint":
            print(f"cohort.torch: continuing from the checkpoint of step {completed}", flush=True)
            self._explain_checkpoint(group)
        elif origin == "memory":
            print(
                f"cohort.torch: regrouped at step {completed} with {group.size} rank{'s' * (group.size > 1)}: connected "
                f"in {(connected - began) * 1e3:.0f} ms, state ready in {(parts.clock - connected) * 1e3:.0f} ms",
                flush=True,
            )
            if max(it["followed"] for it in offers) < completed:
                self._warn_here(
                    f"rank 0 may not have run the script's code after step {completed}, such as a validation; "
                    "it is not repeated"
                )

    def _explain_checkpoint(self, group: Group) -> None:
        """Says where it overrules the script."""
        progress, last = self._state.progress, self._parts.last
        for name, there, here in self._saver.overruled:
            self._warn(
                group,
                f"{name} is {here} in the script, but the checkpoint began with {there} and is followed; "
                "to change it, start a new run",
            )
        if progress.completed > last:
            self._warn(
                group, f"the checkpoint is beyond the last step, {last}; its weights are kept"
            )
        elif progress.ended and progress.completed < last:
            self._warn(group, "run.stop() has ended this training, so no step follows")

    def _choose_pieces(self, group: Group) -> int:
        progress, batch = self._state.progress, self._parts.order.global_batch
        if self._microbatch is not None:
            pieces = -(-batch // self._microbatch)
        else:
            pieces = progress.pieces or min(batch, max(PIECES, group.size))
        if pieces < group.size:
            advice = (
                "use fewer ranks"
                if batch < group.size
                else f"set microbatch={batch // group.size} or use fewer ranks"
            )
            text = f"{group.size} ranks cannot divide a global batch of {batch} in {pieces} microbatch{'es' * (pieces > 1)}; {advice}"
            if progress.completed == 0:
                refuse(text)
            # A run that grows too far only has idle ranks.
            self._warn(group, text)
        progress.pieces = pieces
        return pieces

    def _warn(self, group: Group, text: str) -> None:
        if group.rank == 0:
            self._warn_here(text)

    def _warn_here(self, text: str) -> None:
        if text not in self._warnings:
            self._warnings.add(text)
            print(f"warning: {text}", flush=True)
            self._link.report("warning", text=text)

    def _train(self, group: Group) -> Generator[Step, None, bool]:
        """True at the end of the run, False if the ranks pause."""
        parts, link, saver = self._parts, self._link, self._saver
        self.step = None
        while True:
            votes = self._vote(group, has_left=False)
            progress = self._state.progress
            if left := [rank for rank, vote in enumerate(votes) if vote["left"]]:
                raise Interrupted(
                    f"rank {left[0]} has left the loop over the steps", blames=left[0]
                )
            progress.ended |= any(vote["end"] for vote in votes)
            is_over = (
                progress.ended
                or progress.completed >= parts.last
                or any(vote["model"] for vote in votes)
            )
            if group.size > 1 and (
                is_over
                or votes[0]["compare"]
                or any(it["rates"] != votes[0]["rates"] for it in votes)
            ):
                self._compare(group)
            if is_over:
                self._save_last(group)
                self._release()
                return True
            if any(vote["stop"] for vote in votes):
                self._stop(group)
            if votes[0]["save"]:
                began = time.perf_counter()
                saver.restart_clock()
                if group.rank == 0:
                    saver.save(self._metrics(), wait=False)
                parts.checkpoint_seconds = time.perf_counter() - began
            elif group.rank == 0 and self.step is not None:
                saver.reserve()
            if all(vote["pause"] for vote in votes):
                return False
            self.step = step = Step(parts, group)
            link.outside_since = time.monotonic()
            try:
                yield step
            except GeneratorExit:
                self._left(group, step)
                raise
            if step.done and group.rank == 0:
                self._followed = step.number
            step._conclude(self._warn_here)

    def _vote(self, group: Group, has_left: bool) -> list[dict[str, Any]]:
        link, state, step = self._link, self._state, self.step
        link.outside_since = None
        if not has_left:
            check_no_process_group()
            state.check_parameters()
        group.flight.tag = f"agreement after step {state.progress.completed}"
        is_time = time.monotonic() - self._compared_at >= COMPARE_SECONDS
        vote = {
            "left": has_left,
            "end": self._ends_after is not None and self._ends_after <= state.progress.completed,
            "stop": link.stop,
            "model": link.with_model,
            "pause": link.pause,
            "save": self._saver.is_due(),
            "compare": step is not None and (is_time or step.number in COMPARED_STEPS),
            "rates": hash(
                tuple(
                    float(it.get("lr") or 0) for one in state.optimizers for it in one.param_groups
                )
            ),
            "metrics": step._late.sums() if step else {},
        }
        votes = group.exchange("vote", vote)
        self._followed = state.progress.completed
        if group.rank == 0:
            report_points(link, state.progress.completed, merged(it["metrics"] for it in votes))
        return votes

    def _compare(self, group: Group) -> None:
        found, self._compared_at = drifted(group, self._state), time.monotonic()
        if not found:
            return
        name, rank = found[0]
        text = f"`{name}` differs between ranks 0 and {rank}"
        if name.startswith(FURTHER):
            self._warn(
                group,
                f"{text}, so a lost rank may change it; update it in the same way on every rank",
            )
        elif self._rounds_alike:
            refuse(
                f"{text} after step {self._state.progress.completed}; apart from its microbatches, every rank must "
                "change the model and the optimizer in the same way"
            )
        else:
            self._warn(
                group,
                f"{text}, whose hardware or PyTorch differs; rank 0's state is copied whenever that is found",
            )
            settle(group, self._state, self._saver, offer(self._state, self._saver, group.device))

    def _metrics(self) -> dict[str, float]:
        """Those of the last step, for its checkpoint."""
        step, validation = self.evaluated
        training = of_training(self.step.metrics) if self.step else {}
        return {**training, **(validation if step == self._state.progress.completed else {})}

    def _save_last(self, group: Group) -> None:
        group.flight.tag = "the last checkpoint"
        if group.rank == 0:
            self._link.report("busy", what="the last checkpoint")
            self._saver.save(self._metrics(), wait=True)
        group.exchange("saved", None)

    def _release(self) -> None:
        self._link.is_released = True
        self._link.report("released", step=self._state.progress.completed)
        reseed(self._parts.order.seed, "end")

    def _stop(self, group: Group) -> None:
        self._save_last(group)
        step = self._state.progress.completed
        if group.rank == 0:
            print(f"cohort.torch: stopped at step {step}/{self._parts.last}", flush=True)
        self._link.is_released = True
        self._link.report("stopped", step=step)
        # The code after the loop must not take the model for a trained one.
        raise SystemExit(0 if self._link.has_worker else 128 + signal.SIGTERM)

    def _left(self, group: Group, step: Step) -> None:
        """A `break`, or an exception outside the `with` block; a generator cannot tell which. So nothing is saved."""
        self._link.outside_since = None
        if step._raised is not None:
            # If the script catches it and exits with 0, the others would wait for this rank.
            self.is_abandoned = group.size > 1 and not issubclass(step._raised, SystemExit)
            return
        try:
            self.is_abandoned = not (
                step.done and all(vote["left"] for vote in self._vote(group, has_left=True))
            )
        except Interrupted:
            self.is_abandoned = True
        if not self.is_abandoned:
            self._release()
