"""The training loop, which continues across generations (changes of the set of ranks).

Between two steps, the ranks vote on whether to continue, checkpoint, pause or stop.
"""

import itertools
import signal
import time
from collections.abc import Generator
from typing import Any

import torch.distributed as dist

from .errors import Interrupted, UsageError, raise_usage_error
from .group import Group
from .loader import reseed
from .member import GroupMember
from .metrics import mean_over_ranks, report_points, with_train_prefix
from .saving import CheckpointSaver
from .settle import build_offer, find_divergence, settle
from .state import EXTRA_STATE_PREFIX
from .step import Step, StepContext

# The ranks compare their states after these steps, at this interval, and at the end.
CONSISTENCY_CHECK_STEPS = (1, 10, 100)
CONSISTENCY_CHECK_SECONDS = 60.0
# The number of microbatches per global batch, unless the script sets a size or the run starts with more ranks.
DEFAULT_MICROBATCH_COUNT = 4


def check_no_process_group() -> None:
    if dist.is_initialized():
        raise_usage_error(
            "the script has called init_process_group, in which a new rank would wait forever; remove that call and "
            "use run.rank and run.world_size"
        )


class TrainingLoop:
    def __init__(
        self,
        parts: StepContext,
        member: GroupMember,
        saver: CheckpointSaver,
        microbatch: int | None,
    ) -> None:
        self._parts = parts
        self._member = member
        self._saver = saver
        self._microbatch_size = microbatch
        self._state = parts.state
        self._link = parts.link
        self.step: Step | None = None
        # The step during which the script called `Run.stop`.
        self._stop_after_step: int | None = None
        # The last step after which rank 0 is known to have run the script's code.
        self._last_user_code_step = 0
        # Whether the script left the loop without finishing it cleanly.
        self.is_abandoned = False
        # The last validation, with its step.
        self.last_validation: tuple[int, dict[str, float]] = (-1, {})
        self._last_consistency_check = time.monotonic()
        # Whether all ranks have the same PyTorch version and hardware, and so should compute identical results.
        self._has_same_arithmetic = True
        self._warnings: set[str] = set()

    def end_after_step(self) -> None:
        step = self.step
        if step is None:
            self._stop_after_step = self._state.progress.completed
        elif step._interruption is None:
            # Ignore the request in an interrupted step, whose metrics are NaN. The script decides again when the
            # step is repeated.
            self._stop_after_step = step.number

    def steps(self) -> Generator[Step, None, None]:
        state = self._state
        member = self._member
        if self._link.has_worker and self._link.place is None:
            state.preallocate()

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
                    # The launcher will restart all ranks, so checkpoint first.
                    if (
                        group.rank == 0
                        and state.is_held
                        and state.progress.completed > self._saver.step
                    ):
                        self._saver.save({}, wait=True)
                    raise UsageError(
                        f"error: rank {group.rank} lost the other ranks: {error}"
                    ) from None
                member.broken(group, error, state.progress.completed if state.is_held else None)

    def _join(self, group: Group) -> None:
        context = self._parts
        state = self._state
        started_at = time.perf_counter()
        # Do this work while the other ranks are still connecting. The offer describes this rank's state, so that
        # `settle` can choose the newest state.
        local_offer = {
            **build_offer(state, self._saver, group.device),
            "followed": self._last_user_code_step,
        }
        context.gradients.prepare()
        self._member.connect(group)
        connected_at = time.perf_counter()

        origin, offers = settle(group, state, self._saver, local_offer)
        self._has_same_arithmetic = len({rank_offer["arithmetic"] for rank_offer in offers}) == 1

        completed = state.progress.completed
        microbatch_count = self._choose_microbatch_count(group)
        microbatches_by_step = (
            context.order.share(step, microbatch_count, group.rank, group.size)
            for step in range(completed + 1, context.last + 1)
        )
        context.loader.expect(itertools.chain.from_iterable(microbatches_by_step))
        context.gradients.clear()

        self._link.report("running", step=completed)
        context.clock = time.perf_counter()
        self._last_user_code_step = completed

        if group.rank != 0:
            self._saver.close()
        elif origin == "checkpoint":
            print(f"cohort.torch: continuing from the checkpoint of step {completed}", flush=True)
            self._warn_about_checkpoint_overrides(group)
        elif origin == "memory":
            print(
                f"cohort.torch: regrouped at step {completed} with {group.size} rank{'s' * (group.size > 1)}: connected "
                f"in {(connected_at - started_at) * 1e3:.0f} ms, state ready in {(context.clock - connected_at) * 1e3:.0f} ms",
                flush=True,
            )
            if max(rank_offer["followed"] for rank_offer in offers) < completed:
                self._warn_once(
                    f"rank 0 may not have run the script's code after step {completed}, such as a validation; "
                    "it is not repeated"
                )

    def _warn_about_checkpoint_overrides(self, group: Group) -> None:
        """Warns about settings where the checkpoint overrides the script."""
        progress = self._state.progress
        last_step = self._parts.last
        for name, checkpoint_value, script_value in self._saver.overridden_settings:
            self._warn_on_rank_zero(
                group,
                f"{name} is {script_value} in the script, but the checkpoint was created with {checkpoint_value} and takes precedence; "
                "to change it, start a new run",
            )

        if progress.completed > last_step:
            self._warn_on_rank_zero(
                group, f"the checkpoint is beyond the last step, {last_step}; its weights are kept"
            )
        elif progress.ended and progress.completed < last_step:
            self._warn_on_rank_zero(
                group, "run.stop() has ended this training run, so no more steps will run"
            )

    def _choose_microbatch_count(self, group: Group) -> int:
        progress = self._state.progress
        batch = self._parts.order.global_batch
        if self._microbatch_size is not None:
            microbatch_count = -(-batch // self._microbatch_size)
        else:
            microbatch_count = progress.pieces or min(
                batch, max(DEFAULT_MICROBATCH_COUNT, group.size)
            )

        if microbatch_count < group.size:
            advice = (
                "use fewer ranks"
                if batch < group.size
                else f"set microbatch={batch // group.size} or use fewer ranks"
            )
            text = f"{group.size} ranks cannot split a global batch of {batch} into {microbatch_count} microbatch{'es' * (microbatch_count > 1)}; {advice}"
            if progress.completed == 0:
                raise_usage_error(text)
            # If a running job grows too large, the extra ranks simply stay idle.
            self._warn_on_rank_zero(group, text)

        progress.pieces = microbatch_count
        return microbatch_count

    def _warn_on_rank_zero(self, group: Group, text: str) -> None:
        if group.rank == 0:
            self._warn_once(text)

    def _warn_once(self, text: str) -> None:
        if text not in self._warnings:
            self._warnings.add(text)
            print(f"warning: {text}", flush=True)
            self._link.report("warning", text=text)

    def _train(self, group: Group) -> Generator[Step, None, bool]:
        """Yields steps for one generation. Returns True when the run finishes, or False if the ranks pause."""
        context = self._parts
        link = self._link
        saver = self._saver
        self.step = None
        while True:
            votes = self._vote(group, has_left=False)
            progress = self._state.progress
            if departed_ranks := [rank for rank, vote in enumerate(votes) if vote["left"]]:
                raise Interrupted(
                    f"rank {departed_ranks[0]} has left the loop over the steps",
                    blames=departed_ranks[0],
                )

            progress.ended |= any(vote["end"] for vote in votes)
            is_finished = (
                progress.ended
                or progress.completed >= context.last
                or any(vote["model"] for vote in votes)
            )
            if group.size > 1 and (
                is_finished
                or votes[0]["compare"]
                or any(vote["rates"] != votes[0]["rates"] for vote in votes)
            ):
                self._compare(group)

            if is_finished:
                self._save_final_checkpoint(group)
                self._release()
                return True
            if any(vote["stop"] for vote in votes):
                self._stop(group)

            if votes[0]["save"]:
                started_at = time.perf_counter()
                saver.restart_clock()
                if group.rank == 0:
                    saver.save(self._metrics(), wait=False)
                context.checkpoint_seconds = time.perf_counter() - started_at
            elif group.rank == 0 and self.step is not None:
                saver.reserve()

            if all(vote["pause"] for vote in votes):
                return False

            self.step = step = Step(context, group)
            link.outside_since = time.monotonic()
            try:
                yield step
            except GeneratorExit:
                self._left(group, step)
                raise

            if step.done and group.rank == 0:
                self._last_user_code_step = step.number
            step._finalize(self._warn_once)

    def _vote(self, group: Group, has_left: bool) -> list[dict[str, Any]]:
        link = self._link
        state = self._state
        step = self.step
        link.outside_since = None
        if not has_left:
            check_no_process_group()
            state.check_parameters()

        group.flight.tag = f"agreement after step {state.progress.completed}"
        is_check_due = time.monotonic() - self._last_consistency_check >= CONSISTENCY_CHECK_SECONDS
        # "end" is the script's `Run.stop`. "stop", "model" and "pause" are the worker's orders, where "model" asks
        # to finish the training early. "rates" is a hash of the learning rates.
        vote = {
            "left": has_left,
            "end": self._stop_after_step is not None
            and self._stop_after_step <= state.progress.completed,
            "stop": link.stop,
            "model": link.with_model,
            "pause": link.pause,
            "save": self._saver.is_due(),
            "compare": step is not None
            and (is_check_due or step.number in CONSISTENCY_CHECK_STEPS),
            "rates": hash(
                tuple(
                    float(param_group.get("lr") or 0)
                    for optimizer in state.optimizers
                    for param_group in optimizer.param_groups
                )
            ),
            "metrics": step._post_batch_metrics.sums() if step else {},
        }

        votes = group.exchange("vote", vote)
        self._last_user_code_step = state.progress.completed
        if group.rank == 0:
            report_points(
                link,
                state.progress.completed,
                mean_over_ranks(rank_vote["metrics"] for rank_vote in votes),
            )
        return votes

    def _compare(self, group: Group) -> None:
        differences = find_divergence(group, self._state)
        self._last_consistency_check = time.monotonic()
        if not differences:
            return

        name, rank = differences[0]
        text = f"`{name}` differs between ranks 0 and {rank}"
        if name.startswith(EXTRA_STATE_PREFIX):
            self._warn_on_rank_zero(
                group,
                f"{text}, so losing a rank may change it; update it in the same way on every rank",
            )
        elif self._has_same_arithmetic:
            raise_usage_error(
                f"{text} after step {self._state.progress.completed}; apart from its microbatches, every rank must "
                "change the model and the optimizer in the same way"
            )
        else:
            self._warn_on_rank_zero(
                group,
                f"{text}, whose hardware or PyTorch differs; rank 0's state is copied whenever a difference is detected",
            )
            settle(
                group, self._state, self._saver, build_offer(self._state, self._saver, group.device)
            )

    def _metrics(self) -> dict[str, float]:
        """Returns the last step's metrics, to store with its checkpoint."""
        step, validation = self.last_validation
        training = with_train_prefix(self.step.metrics) if self.step else {}
        return {**training, **(validation if step == self._state.progress.completed else {})}

    def _save_final_checkpoint(self, group: Group) -> None:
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
        self._save_final_checkpoint(group)
        step = self._state.progress.completed
        if group.rank == 0:
            print(f"cohort.torch: stopped at step {step}/{self._parts.last}", flush=True)

        self._link.is_released = True
        self._link.report("stopped", step=step)
        # Exit, so that the code after the loop does not treat the model as fully trained.
        raise SystemExit(0 if self._link.has_worker else 128 + signal.SIGTERM)

    def _left(self, group: Group, step: Step) -> None:
        """Handles a `break`, or an exception outside the `with` block.

        A generator cannot distinguish the two, so nothing is saved.
        """
        self._link.outside_since = None
        if step._raised_type is not None:
            # If the script caught the exception and exited with 0, the other ranks would wait forever.
            self.is_abandoned = group.size > 1 and not issubclass(step._raised_type, SystemExit)
            return

        try:
            self.is_abandoned = not (
                step.done and all(vote["left"] for vote in self._vote(group, has_left=True))
            )
        except Interrupted:
            self.is_abandoned = True
        if not self.is_abandoned:
            self._release()
