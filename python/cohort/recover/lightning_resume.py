"""Brings Lightning's loop and loaders back to the position of a checkpoint."""

from __future__ import annotations

import math
from contextlib import AbstractContextManager, ExitStack, nullcontext
from typing import Any

import torch
from torch.utils.data import DataLoader, RandomSampler, SubsetRandomSampler, WeightedRandomSampler

from . import batch, peers, resuming
from .folder import TrainingPosition
from .hooks import exit_with_error, replace, tell, wrap_function
from .lightning_data import SkippingSampler, can_skip_without_loading
from .lightning_state import EPOCH_ENDED, STEPPED, OriginalFn, SavingSession
from .order import parts, warn_if_order_unverified


def _is_stateless_random_sampler(part: object) -> bool:
    # Lightning's wrapper hides the state of the sampler inside.
    is_wrapper = type(part).__name__ == "DistributedSamplerWrapper"
    return is_wrapper or isinstance(
        part, (RandomSampler, SubsetRandomSampler, WeightedRandomSampler)
    )


class ResumingSession(SavingSession):
    def _resume(self, run: OriginalFn) -> None:
        assert self.resume_position is not None and self.shape is not None
        trainer = self.trainer
        loop = self.loop
        epoch_loop = self.epoch_loop
        position = self.resume_position
        for inner_loop in (loop, epoch_loop, epoch_loop.val_loop):
            inner_loop._restarting = inner_loop._loaded_from_state_dict = (
                inner_loop._resuming_from_checkpoint
            ) = False

        is_mid_epoch = position["stage"] != EPOCH_ENDED
        # Rewind so that the epoch-start hooks run again, because the script may rely on their setup.
        for counts in (loop.epoch_progress.total, loop.epoch_progress.current):
            vars(counts).update(dict.fromkeys(vars(counts), counts.started - is_mid_epoch))

        self._create_loaders(position)
        self.pending_sums = dict(self.script.saved("logged") or {})
        trainer.should_stop = position["should_stop"]
        # After a validation, and with manual optimization, DDP leaves each rank its own buffers.
        is_ddp = isinstance(trainer.model, torch.nn.parallel.DistributedDataParallel)
        if is_ddp and self.script.saved("syncs buffers") is False:
            trainer.model.require_forward_param_sync = False

        saved_metrics = position["metrics"] | self._saved_epoch_means()
        metrics = {name: torch.tensor(value) for name, value in saved_metrics.items()}
        trainer._logger_connector._callback_metrics.update(metrics)

        if is_mid_epoch:
            self._restore_batch_counters()
            wrap_function(epoch_loop, "reset", lambda reset: self.is_behind or reset(), self.undo)
            wrap_function(epoch_loop, "on_run_start", self._seek_to_checkpoint, self.undo)
        wrap_function(loop, "on_advance_start", self._start_epoch, self.undo)

        # Run the start and end hooks even if no steps remain, because a script may save its model in them.
        original_done = type(loop).done.fget
        must_finish_epoch = lambda it: it is loop and is_mid_epoch and self.is_behind
        replace(
            type(loop), "skip", property(lambda it: it is not loop and original_done(it)), self.undo
        )
        replace(
            type(loop),
            "done",
            property(lambda it: not must_finish_epoch(it) and original_done(it)),
            self.undo,
        )

        if not is_mid_epoch:
            self.restore_rng_states()
        run()

    def _restore_batch_counters(self) -> None:
        """Sets the batch counters to match the completed steps under the current accumulation."""
        assert self.resume_position is not None and self.shape is not None
        trainer = self.trainer
        progress = self.epoch_loop.batch_progress
        saved_accumulation = self.resume_position["accumulation"]
        # A callback may be about to set the accumulation.
        current_accumulation = (
            trainer.accumulate_grad_batches if self.is_accumulation_ours else saved_accumulation
        )
        batch.require_same_epoch_length(
            {**self.shape, "steps_per_epoch": self.resume_position["steps_per_epoch"]},
            peers.size(),
            self._steps_per_epoch(current_accumulation),
        )

        current = min(
            math.ceil(progress.current.ready / saved_accumulation) * current_accumulation,
            trainer.num_training_batches,
        )
        total = progress.total.ready * current_accumulation // saved_accumulation
        self.unread = self.resume_position["unread"] * current_accumulation // saved_accumulation
        vars(progress.current).update(dict.fromkeys(vars(progress.current), current))
        vars(progress.total).update(dict.fromkeys(vars(progress.total), total))

    def _start_epoch(self, original: OriginalFn) -> None:
        if not self.is_behind:
            return original()  # type: ignore[no-any-return]

        assert self.resume_position is not None
        if self.resume_position["stage"] == EPOCH_ENDED:
            self._start_persistent_workers()
            self.script.data.put(self.script.saved("data"))
            self.restore_rng_states()
            self.is_behind = False
            return original()  # type: ignore[no-any-return]

        # Lightning's own callbacks are not tracked, but BackboneFinetuning scales a number in each epoch.
        callbacks = [
            it for it in self.callbacks if isinstance(it, self.library.callbacks.BaseFinetuning)
        ]
        numbers = [
            {name: it for name, it in vars(callback).items() if type(it) is float}
            for callback in callbacks
        ]
        with self._repeating_hooks():
            original()
        for callback, values in zip(callbacks, numbers, strict=True):
            vars(callback).update(values)

    def _repeating_hooks(self) -> AbstractContextManager[None]:
        position = self.resume_position
        if not position or self._sharding_feature() == "DeepSpeed":
            return nullcontext()

        trainer = self.trainer
        reload_weights = self._reload_weights if position.get("is_plain") else None
        return resuming.repeating_hooks(
            trainer.lightning_module, list(trainer.optimizers), self._schedulers(), reload_weights
        )

    def _create_loaders(self, position: TrainingPosition) -> None:
        """Creates the loaders with the epoch and the numbers that the script had when it last did so."""
        with ExitStack() as undo:
            if self.trainer.reload_dataloaders_every_n_epochs and "loaders_epoch" in position:
                values = self.script.saved("before the loaders") or {}
                self.script.tracker.restore(values, {}, self.checkpoints.files.relocate)
                replace(
                    self.loop.epoch_progress.current, "completed", position["loaders_epoch"], undo
                )
            self.loop.setup_data()
        # The next epoch's loaders must wait until the script's state is restored.
        wrap_function(self.loop, "setup_data", lambda set_up: self.is_behind or set_up(), self.undo)

    def _saved_epoch_means(self) -> dict[str, float]:
        """Returns the logged means of an epoch whose last batch is done, so that Lightning will compute none."""
        means = {}
        for name, (key, is_synced) in (self.script.saved("epoch means") or {}).items():
            ranks = self.script.saved_of_all_ranks("logged") if is_synced else [self.pending_sums]
            if sums := [it[key] for it in ranks if key in it]:
                means[name] = sum(value for value, _ in sums) / sum(count for _, count in sums)
        return means

    def _add_pending_sums(self) -> None:
        """Adds what the script logged earlier in this epoch."""
        for key, metric in self._epoch_metrics().items():
            if key not in self.pending_sums:
                continue

            value, count = self.pending_sums.pop(key)
            if metric.meta.is_max_reduction or metric.meta.is_min_reduction:
                metric.value = metric.meta.reduce_fx(metric.value, metric.value.new_tensor(value))
            else:
                metric.value = metric.value + value
            if metric.meta.is_mean_reduction:
                metric.cumulated_batch_size = metric.cumulated_batch_size + count

    def _start_persistent_workers(self) -> None:
        """Starts persistent workers before RNG states are restored.

        Only their first start draws a random number, and that happened before the states were recorded.
        """
        for loader in self._loaders():
            if getattr(loader, "persistent_workers", False):
                iter(loader)

    def _seek_to_checkpoint(self, original: OriginalFn, fetcher: Any) -> None:
        original(fetcher)
        if not self.is_behind:
            return

        assert self.resume_position is not None
        progress = self.epoch_loop.batch_progress
        if progress.is_last_batch or self.epoch_loop.done:
            self._start_persistent_workers()
            self.script.data.put(self.script.saved("data"))
            fetcher.done = progress.is_last_batch
            self._tolerate_epoch_end_failure()
        else:
            self._skip_batches(fetcher, progress.current.ready - self.unread)
            fetcher.fetched += self.unread

        self.restore_script()
        self.restore_rng_states()
        self.is_behind = True
        if self.resume_position["stage"] == STEPPED:
            self.epoch_loop.on_advance_end(fetcher)
        self.is_behind = False

    def _skip_batches(self, fetcher: Any, batches: int) -> None:
        loaders = self._loaders()
        self.is_behind = False
        if (
            len(self.loader_states) == len(loaders)
            and self.trainer.num_training_batches != math.inf
            # A loader's state does not include the order that these samplers have drawn.
            and not any(map(_is_stateless_random_sampler, parts(loaders)))
        ):
            # Stateful loaders restore their own position. A DataLoader does so by iterating its sampler again.
            if all(isinstance(it, DataLoader) for it in loaders):
                self.replay_epoch_start(0)
            else:
                self.script.data.put(self.script.saved("data"))
            fetcher.combined_loader._load_state_dicts(self.loader_states)
            type(fetcher).__iter__.__wrapped__(fetcher)
            fetcher.fetched = batches
            return

        warn_if_order_unverified(loaders, batches)
        with ExitStack() as undo:
            can_skip_indices = len(loaders) == 1 and can_skip_without_loading(loaders[0])
            if skipping_sampler := SkippingSampler(loaders[0]) if can_skip_indices else None:
                undo.enter_context(skipping_sampler)
            if self.trainer.current_epoch > 0:
                self._start_persistent_workers()
            self.replay_epoch_start(0)
            if skipping_sampler:
                # Load the last skipped batch, so that the sampler shuffles now.
                skipping_sampler.count = batches - 1
            type(fetcher).__iter__.__wrapped__(fetcher)

        self.replay_epoch_start(1)
        for _ in range(1 if skipping_sampler else batches):
            if next(fetcher, None) is None:
                exit_with_error(
                    f"the data has fewer than the {batches} batches that this epoch has already used"
                )
        fetcher.fetched += batches - 1 if skipping_sampler else 0
        self.script.data.put(self.script.saved("data"))

    def _tolerate_epoch_end_failure(self) -> None:
        """Turns a failure in the next `on_train_epoch_end` into a warning.

        This process ran none of the epoch's batches, so any outputs that the script collects are empty.
        """
        module = self.trainer.lightning_module
        one_shot_patch = self.undo.enter_context(ExitStack())

        def end_epoch_or_warn(original: OriginalFn) -> None:
            one_shot_patch.close()
            try:
                original()
            except Exception as error:
                if peers.is_peer_failure(error):
                    raise
                tell(
                    f"warning: --recover: `on_train_epoch_end` has failed without the outputs of its epoch: {error}"
                )

        wrap_function(module, "on_train_epoch_end", end_epoch_or_warn, one_shot_patch)
