"""The training loop, which continues across generations (changes of the set of ranks).

Between two steps, the ranks vote on whether to continue, checkpoint, pause or stop.
"""

import dataclasses
import signal
import time
from collections.abc import Generator
from typing import Any

import torch.distributed as dist

from . import nccl
from .errors import Interrupted, UsageError, raise_usage_error
from .fingerprints import SPLIT_PREFIX
from .group import INTERFACE_VARIABLE, Group
from .layout import find_unequal_copies
from .loader import reseed
from .member import GroupMember
from .metrics import mean_over_ranks, report_points, with_train_prefix
from .saving import CheckpointSaver
from .settle import StateOffer, build_offer, find_divergence, find_unequal_inputs, settle
from .state import EXTRA_STATE_PREFIX, TrainingState
from .step import Step, StepContext
from .unsaved import UnsavedState

# The ranks compare their states after these steps, at this interval, and at the end.
CONSISTENCY_CHECK_STEPS = (1, 10, 100)
CONSISTENCY_CHECK_SECONDS = 60.0
# The number of microbatches per global batch, unless the script sets a size or the run starts with more ranks.
DEFAULT_MICROBATCH_COUNT = 4
MAX_NAMES_IN_WARNING = 5
SLOW_TRANSFER_SECONDS = 30


def check_no_process_group(state: TrainingState) -> None:
    if dist.is_initialized() and not state.is_sharded:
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
    ) -> None:
        self._parts = parts
        self._member = member
        self._saver = saver
        self._replica = parts.replica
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
        # Only rank 0 watches for unsaved state.
        self._unsaved: UnsavedState | None = None
        self._named_attributes: set[str] = set()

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
            self._prepare_spare()

        while True:
            group = member.listen()
            try:
                self._join(group)
                if (yield from self._train(group)):
                    return
            except Interrupted as error:
                self._link.outside_since = self.step = None
                self._replica.withdraw(group, str(error))
                if not self._link.has_worker:
                    # The launcher will restart all ranks, so checkpoint first.
                    if (
                        group.replica == 0
                        and state.is_held
                        and state.progress.completed > self._saver.step
                    ):
                        self._saver.save({}, wait=True)
                    raise UsageError(
                        f"error: rank {group.rank} lost the other ranks: {error}"
                    ) from None
                member.broken(group, error, state.progress.completed if state.is_held else None)

    def _prepare_spare(self) -> None:
        device = self._member.device
        if nccl.is_used_on(device):
            nccl.load_libraries(device)
        else:
            self._state.preallocate()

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
        context.gradients.clear()
        self._member.connect(group)
        connected_at = time.perf_counter()

        origin, offers = settle(group, self._replica, state, self._saver, local_offer)
        self._has_same_arithmetic = len({rank_offer["arithmetic"] for rank_offer in offers}) == 1

        completed = state.progress.completed
        self._check_inputs(group, offers)
        if completed == 0:
            self._compare_members(group)

        context.share = dataclasses.replace(
            context.share, replica=group.replica, replica_count=len(group.peers)
        )
        state.progress.pieces = self._choose_microbatch_count(group)
        context.feed.start(state.progress, context.share)
        self._unsaved = UnsavedState(state) if group.rank == 0 else None

        self._link.report("running", step=completed)
        context.clock = time.perf_counter()
        self._last_user_code_step = completed

        if group.replica != 0:
            self._saver.close()
        if group.rank != 0:
            return

        if origin == "checkpoint":
            print(f"cohort.torch: continuing from the checkpoint of step {completed}", flush=True)
            self._warn_about_checkpoint_overrides(group)
        elif origin == "memory":
            print(
                f"cohort.torch: regrouped at step {completed} with {group.size} rank{'s' * (group.size > 1)}: connected "
                f"in {(connected_at - started_at) * 1e3:.0f} ms, state ready in {(context.clock - connected_at) * 1e3:.0f} ms",
                flush=True,
            )
            is_slow = context.clock - connected_at > SLOW_TRANSFER_SECONDS
            if is_slow and not nccl.is_used_on(group.device):
                self._link.warn_once(
                    f"copying the state took over {SLOW_TRANSFER_SECONDS} s; if the hosts have a faster network than "
                    f"that of their workers' addresses, name its interface in {INTERFACE_VARIABLE}"
                )
            if max(rank_offer["followed"] for rank_offer in offers) < completed:
                self._link.warn_once(
                    f"rank 0 may not have run the script's code after step {completed}, such as a validation; "
                    "it is not repeated"
                )

    def _check_inputs(self, group: Group, offers: list[StateOffer]) -> None:
        """Reports data and non-persistent buffers that the ranks have set up differently."""
        for name, rank in list(find_unequal_inputs(offers, "data").items())[:1]:
            text = (
                f"the data differs between ranks 0 and {rank}, in {name}, so samples may be repeated or left out; "
                "seed each random split or shuffle, and sort lists of files"
            )
            # Once there is progress, an error would lose it: no later process can draw the same split.
            if name.startswith(SPLIT_PREFIX) and self._state.progress.completed == 0:
                raise_usage_error(text)
            self._warn_on_rank_zero(group, text)

        if buffers := find_unequal_inputs(offers, "buffers"):
            self._warn_on_rank_zero(
                group,
                f"the ranks differ in the non-persistent buffer {format_names(list(buffers))}, so one rank's values "
                "are copied and saved; seed the model, or register it with persistent=True",
            )

    def _name_unsaved_state(self) -> None:
        if self._unsaved is None:
            return

        self._state.check_restorable()
        names = [it for it in self._unsaved.changed_names() if it not in self._named_attributes]
        self._named_attributes.update(names)
        if names:
            self._link.warn_once(
                f"training changes {format_names(names)}, which no state_dict() has, so a new rank starts with the "
                "initial value; unless it is a cache or is set in every step, use a persistent buffer or `state`"
            )

    def _warn_about_checkpoint_overrides(self, group: Group) -> None:
        """Warns about settings where the checkpoint overrides the script."""
        progress = self._state.progress
        feed = self._parts.feed
        last_step = feed.last
        for name in self._saver.changed_inputs[:MAX_NAMES_IN_WARNING]:
            self._link.warn_once(
                f"{name} differs from when the checkpoint was saved, which changes the result; seed what creates it"
            )

        for name, checkpoint_value, script_value in self._saver.overridden_settings:
            self._warn_on_rank_zero(
                group,
                f"{name} is {script_value} in the script, but the checkpoint was created with {checkpoint_value} and takes precedence; "
                "to change it, start a new run",
            )

        if 0 < last_step < progress.completed:
            self._warn_on_rank_zero(
                group, f"the checkpoint is beyond the last step, {last_step}; its weights are kept"
            )
        elif progress.ended and not feed.is_finished(progress):
            self._warn_on_rank_zero(
                group, "run.stop() has ended this training run, so no more steps will run"
            )

    def _choose_microbatch_count(self, group: Group) -> int:
        progress = self._state.progress
        feed = self._parts.feed
        batch = feed.global_batch
        data_size = self._parts.share.data_size
        # Tensor-parallel ranks share their microbatches, so they count once.
        rank_count = len(group.peers) * data_size
        if feed.microbatch is not None:
            microbatch_count = -(-batch // feed.microbatch)
        else:
            default_count = -(-DEFAULT_MICROBATCH_COUNT // data_size) * data_size
            microbatch_count = progress.pieces or min(batch, max(default_count, rank_count))

        if microbatch_count < rank_count:
            advice = (
                "use fewer ranks"
                if batch < rank_count
                else f"set microbatch={batch // rank_count} or use fewer ranks"
            )
            text = f"{group.size} ranks cannot split a global batch of {batch} into {microbatch_count} microbatch{'es' * (microbatch_count > 1)}; {advice}"
            if progress.completed == 0:
                raise_usage_error(text)
            # If a running job grows too large, the extra ranks simply stay idle.
            self._warn_on_rank_zero(group, text)
        return microbatch_count

    def _warn_on_rank_zero(self, group: Group, text: str) -> None:
        if group.rank == 0:
            self._link.warn_once(text)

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
                or context.feed.is_finished(progress)
                or any(vote["model"] for vote in votes)
            )
            if votes[0]["compare"] or is_finished:
                self._last_consistency_check = time.monotonic()
                self._name_unsaved_state()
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
                if group.replica == 0:
                    saver.save(self._metrics(), wait=False)
                context.checkpoint_seconds = time.perf_counter() - started_at
            elif group.replica == 0 and self.step is not None:
                saver.reserve()

            if all(vote["pause"] for vote in votes):
                link.report("paused", step=progress.completed)
                if not all(self._replica.exchange("pause", link.stops_before_regroup(group.place))):
                    return False

                # The remaining hosts are leaving too. The ranks are still connected, so they vote again and save.
                self.step = None
                continue

            self.step = step = Step(context, group)
            link.outside_since = time.monotonic()
            try:
                yield step
            except GeneratorExit:
                self._left(group, step)
                raise

            if step.done and group.rank == 0:
                self._last_user_code_step = step.number
            step._finalize()

    def _vote(self, group: Group, has_left: bool) -> list[dict[str, Any]]:
        link = self._link
        state = self._state
        step = self.step
        link.outside_since = None
        if not has_left:
            check_no_process_group(state)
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

        # The first of these votes meets any member that is still calling the model.
        self._replica.agree(group)
        votes = group.exchange("vote", vote)
        self._replica.agree(group)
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
        self._replica.agree(group)
        self._compare_members(group)
        if not differences:
            return

        name, rank = differences[0]
        text = f"`{name}` differs between ranks {rank % group.shard_count} and {rank}"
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
                group,
                self._replica,
                self._state,
                self._saver,
                build_offer(self._state, self._saver, group.device),
            )

    def _compare_members(self, group: Group) -> None:
        """Checks that the members of a replica group agree on everything that is not sharded."""
        if self._replica.size == 1:
            return

        # GPU kernels are not deterministic, so tensor-parallel copies may drift apart by rounding.
        may_drift = self._state.progress.completed > 0 and (
            group.device.type == "cuda" or not self._has_same_arithmetic
        )
        names = find_unequal_copies(self._state, self._replica)
        if not names:
            return

        name = min(names, key=lambda it: it.startswith(EXTRA_STATE_PREFIX))
        text = (
            f"`{name}` is not sharded, but differs between the ranks of a replica group, and only one copy is saved; "
            "build the model with the same seed on every rank, and keep sharded values in DTensors"
        )
        if not may_drift and not name.startswith(EXTRA_STATE_PREFIX):
            raise_usage_error(text)
        self._warn_on_rank_zero(group, text)

    def _metrics(self) -> dict[str, float]:
        """Returns the last step's metrics, to store with its checkpoint."""
        step, validation = self.last_validation
        training = with_train_prefix(self.step.metrics) if self.step else {}
        return {**training, **(validation if step == self._state.progress.completed else {})}

    def _save_final_checkpoint(self, group: Group) -> None:
        group.flight.tag = "the last checkpoint"
        if group.replica == 0:
            self._link.report("busy", what="the last checkpoint")
            self._saver.save(self._metrics(), wait=True)
        group.exchange("saved", None)
        self._replica.agree(group)

    def _release(self) -> None:
        self._link.is_released = True
        self._replica.is_replaceable = False
        self._link.report("released", step=self._state.progress.completed)
        reseed(self._parts.seed, "end")

    def _stop(self, group: Group) -> None:
        self._save_final_checkpoint(group)
        step = self._state.progress.completed
        if group.rank == 0:
            last = self._parts.feed.last
            print(f"cohort.torch: stopped at step {step}{f'/{last}' if last else ''}", flush=True)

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
                step.done
                and self._replica.leaves_together()
                and all(vote["left"] for vote in self._vote(group, has_left=True))
            )
        except Interrupted as error:
            self._replica.withdraw(group, str(error))
            self.is_abandoned = True
        if not self.is_abandoned:
            self._release()


def format_names(names: list[str]) -> str:
    shown = ", ".join(f"`{name}`" for name in names[:MAX_NAMES_IN_WARNING])
    hidden_count = len(names) - MAX_NAMES_IN_WARNING
    return f"{shown} and {hidden_count} more" if hidden_count > 0 else shown
