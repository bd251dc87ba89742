"""Adapts Lightning (`pytorch_lightning` and `lightning.pytorch`) for `cluster run --recover`.

Lightning restores its loop counters but not the DataLoader's position, and it skips or repeats hooks around the
checkpoint. This module disables Lightning's restart handling and resumes the loop at one of three stages. A
"position" is the extra state needed to resume exactly.

The session has three layers: `lightning_state.py` saves and loads, `lightning_resume.py` finds the position again, and
this file follows the loop.
"""

from __future__ import annotations

import inspect
import math
import os
import signal
from contextlib import ExitStack, suppress
from types import ModuleType
from typing import Any

from torch.utils.data import DistributedSampler

from . import batch, peers, settle
from .folder import root
from .hooks import exit_with_error, missing, replace, tell, wrap_function
from .lightning_data import Strided, batch_size, can_skip_without_loading
from .lightning_resume import ResumingSession
from .lightning_state import EPOCH_ENDED, STEPPED, VALIDATED, OriginalFn
from .order import find_unreproducible_source, parts
from .training import StepPhase


def adapt(library: ModuleType) -> None:
    def fit(fit: OriginalFn, trainer: Any, *args: Any, **options: Any) -> Any:
        settle()
        with ExitStack() as undo:
            if reason := _unsupported_reason(
                library, trainer, args[0] if args else options.get("model")
            ):
                tell(f"warning: --recover has no effect: {reason}")
            # The Tuner calls `fit` for its trials.
            elif not any(getattr(it, "_early_exit", False) for it in trainer.callbacks):
                # With `ddp_spawn`, child processes continue from here with a copy of the trainer.
                replace(trainer, "_cohort_recovers", True, undo)
                _wait_for_children_on_sigterm(trainer.strategy.launcher, undo)
            return fit(trainer, *args, **options)

    def run(run: OriginalFn, trainer: Any, *args: Any, **options: Any) -> Any:
        if not hasattr(trainer, "_cohort_recovers") or trainer.state.fn != "fit":
            return run(trainer, *args, **options)
        session = _LightningSession(library, trainer)
        with session.guarded():
            session.prepare()
            return run(trainer, *args, **options)

    wrap_function(library.Trainer, "fit", fit)
    if hasattr(library.Trainer, "_run"):
        wrap_function(library.Trainer, "_run", run)


def _wait_for_children_on_sigterm(launcher: Any, undo: ExitStack) -> None:
    """Keeps a `ddp_spawn` parent alive on SIGTERM, because its exit would kill the children mid-save."""
    if type(launcher).__name__ != "_MultiProcessingLauncher":
        return
    parent_pid = os.getpid()

    def handle_sigterm(signal_number: int, frame: object) -> None:
        signal.signal(signal_number, signal.SIG_DFL)
        if os.getpid() == parent_pid:
            launcher.kill(signal_number)
            for child in launcher.procs:
                child.join()
        signal.raise_signal(signal_number)

    # Only the main thread may set a handler.
    with suppress(ValueError):
        previous_handler = signal.signal(signal.SIGTERM, handle_sigterm)
        undo.callback(signal.signal, signal.SIGTERM, previous_handler or signal.SIG_DFL)


def _unsupported_reason(library: ModuleType, trainer: Any, model: Any) -> str | None:
    version = library.__version__
    loop = getattr(trainer, "fit_loop", None)
    required_attributes = {
        trainer: "_run _run_stage _checkpoint_connector _data_connector _logger_connector",
        loop: "epoch_progress on_advance_start on_advance_end on_run_end _combined_loader",
        getattr(loop, "epoch_loop", None): "batch_progress on_run_start on_advance_end reset",
    }

    is_supported_version = version.startswith("2.") and not version.startswith(("2.0.", "2.1."))
    if not is_supported_version or any(
        missing(owner, names) for owner, names in required_attributes.items()
    ):
        return f"it does not support Lightning {version}; use a version from 2.2 to 2.6"
    if root() is None:
        return "CLUSTER_CHECKPOINT_DIR is not set"

    step = getattr(model, "training_step", None)
    if step and "dataloader_iter" in inspect.signature(step).parameters:
        return "`training_step` takes `dataloader_iter`, so its position in the data is unknown"
    return peers.check_trains_together(trainer._accelerator_connector.is_distributed)


class _LightningSession(ResumingSession):
    """Hooks into the loop, and keeps the global batch."""

    def prepare(self) -> None:
        trainer = self.trainer
        undo = self.undo
        wrap_function(
            trainer._checkpoint_connector, "_restore_modules_and_callbacks", self._restore, undo
        )
        wrap_function(trainer.strategy, "setup", self._set_up, undo)
        wrap_function(trainer, "_run_stage", self._run_stage, undo)
        wrap_function(trainer._data_connector, "_prepare_dataloader", self._prepare_loader, undo)
        fetcher = self._module("loops.fetchers")._PrefetchDataFetcher
        wrap_function(fetcher, "__iter__", self._start_loader, undo)
        wrap_function(fetcher, "__next__", self._fetch, undo)

    # The global batch

    def _prepare_loader(self, prepare: OriginalFn, loader: Any, shuffle: bool, mode: Any) -> Any:
        if mode != "train":
            return prepare(loader, shuffle=shuffle, mode=mode)

        trainer = self.trainer
        world_size = peers.size()
        loader_batch_size = batch_size(loader)
        if self.batch is None:
            self.batch = loader_batch_size
            if self.resume_position:
                self._keep_global_batch(loader, world_size, loader_batch_size)

        is_distributed = bool(trainer._accelerator_connector.is_distributed)
        has_user_sampler = isinstance(getattr(loader, "sampler", None), DistributedSampler)
        gets_distributed_sampler = (
            trainer._accelerator_connector.use_distributed_sampler
            and can_skip_without_loading(loader)
        )
        if (
            is_distributed == self.was_distributed
            or has_user_sampler
            or not gets_distributed_sampler
        ):
            return prepare(loader, shuffle=shuffle, mode=mode)

        # Lightning adds its sampler only for a distributed strategy, but the sample order must match the first
        # run's.
        connector = self._module("trainer.connectors.data_connector")
        sampler: Any = Strided(loader.sampler)
        if self.was_distributed:
            sampler = connector._get_distributed_sampler(
                loader, shuffle, trainer.overfit_batches, mode, num_replicas=1, rank=0
            )
        return connector._update_dataloader(loader, sampler, mode=mode)

    def _fixed_world_size_reason(self, loader: Any, loader_count: int) -> str | None:
        """Returns the reason that the number of processes cannot change, if any."""
        trainer = self.trainer
        is_sharded = trainer._accelerator_connector.use_distributed_sampler or any(
            isinstance(part, DistributedSampler) for part in parts([loader])
        )
        scheduler = self.library.callbacks.GradientAccumulationScheduler
        restrictions = {
            "it uses manual optimization": not trainer.lightning_module.automatic_optimization,
            "it uses DeepSpeed": self._sharding_feature() == "DeepSpeed",
            "it uses a gradient accumulation schedule": self.has_changed_accumulation
            or any(isinstance(it, scheduler) for it in trainer.callbacks),
            "it has several loaders": loader_count > 1,
            f"`{find_unreproducible_source([loader])}` shards the data": find_unreproducible_source(
                [loader]
            ),
            "it has no DistributedSampler": not is_sharded,
        }
        return next((reason for reason, applies in restrictions.items() if applies), None)

    def _report_fitting_sizes(self, loader: Any, is_fixed: bool) -> None:
        shape = self.shape
        assert shape is not None
        trainer = self.trainer
        limit = trainer.limit_train_batches

        def count_steps(size: int, batch_rows: int, steps: int) -> int:
            rows = math.ceil(len(loader.dataset) / size)
            batches = rows // batch_rows if loader.drop_last else math.ceil(rows / batch_rows)
            if isinstance(limit, int):
                return math.ceil(min(batches / steps, limit / trainer.accumulate_grad_batches))
            return math.ceil(int(batches * limit) / steps)

        def fits(size: int, steps: int) -> bool:
            assert self.batch and shape["batch"]
            counts = [it for it in (limit, trainer.val_check_interval) if isinstance(it, int)]
            if any(it * steps % trainer.accumulate_grad_batches for it in counts):
                return False
            if not hasattr(loader.dataset, "__len__"):
                return True
            initial_steps = count_steps(shape["processes"], shape["batch"], shape["accumulation"])
            return count_steps(size, self.batch, steps) == initial_steps

        # A mesh with tensor parallelism needs its number of processes.
        is_fixed |= getattr(trainer.strategy, "_tensor_parallel_size", 1) != 1
        batch.report_fitting_sizes(shape, self.batch, is_fixed, fits)

    def _keep_global_batch(
        self, loader: Any, world_size: int, loader_batch_size: int | None
    ) -> None:
        assert self.shape is not None and self.resume_position is not None
        trainer, configured_steps = self.trainer, self.trainer.accumulate_grad_batches
        reason = self._fixed_world_size_reason(loader, self.resume_position["loaders"])
        self._report_fitting_sizes(loader, is_fixed=bool(reason))
        if reason:
            return batch.require_same_layout(self.shape, world_size, loader_batch_size, reason)

        steps = batch.compute_accumulation_steps(
            self.shape, world_size, loader_batch_size, configured_steps
        )
        replace(trainer, "accumulate_grad_batches", steps, self.undo)
        self.is_accumulation_ours = True

        for name in ("limit_train_batches", "val_check_interval"):
            if isinstance(batches := getattr(trainer, name), int):
                if batches * steps % configured_steps:
                    exit_with_error(
                        f"`{name}={batches}` is not a whole number of batches on {batch.processes(world_size)}; "
                        f"set --ranks to {self.shape['processes']}"
                    )
                replace(trainer, name, batches * steps // configured_steps, self.undo)

    # The loop

    def _run_stage(self, run: OriginalFn) -> Any:
        trainer = self.trainer
        loop = self.loop
        undo = self.undo
        self._choose_checkpoint()
        self.begin(trainer.lightning_module, self._sharding_feature())

        wrap_function(self._module("trainer.call"), "_call_callback_hooks", self._call_hooks, undo)
        wrap_function(trainer.precision_plugin, "_after_closure", self._before_update, undo)
        wrap_function(trainer._checkpoint_connector, "dump_checkpoint", self._add_position, undo)
        wrap_function(self.epoch_loop, "on_advance_end", self._end_batch, undo)
        wrap_function(loop, "on_advance_end", self._end_epoch, undo)
        wrap_function(loop, "on_run_end", self._end_training, undo)
        wrap_function(loop, "on_run_start", self._start_training, undo)
        wrap_function(loop, "setup_data", self._set_up_data, undo)
        wrap_function(trainer, "_run_sanity_check", self._check_sanity, undo)

        if self.resume_position:
            replace(trainer, "num_sanity_val_steps", 0, undo)
            wrap_function(loop, "run", self._resume, undo)
        return run()

    def _check_sanity(self, check: OriginalFn) -> None:
        # Unlike the start hooks, this check does not run again, so its changes must be kept.
        will_run = self.trainer.enable_validation and self.trainer.num_sanity_val_steps
        if will_run:
            self.script.tracker.settle()
        check()
        if will_run:
            self.script.tracker.capture()

    def _start_training(self, run_hooks: OriginalFn) -> None:
        with self._repeating_hooks():
            run_hooks()
        self.finish_start_hooks()
        self.initial_accumulation = self.trainer.accumulate_grad_batches

        if self.resume_position:
            self.script.data.put(self.script.saved("data"))
            self.restore_script(is_final=self.resume_position["stage"] == EPOCH_ENDED)

    def _set_up_data(self, set_up: OriginalFn) -> None:
        """Records the numbers from which the script makes the loaders of an epoch."""
        tracker = self.script.tracker
        is_recorded = self.loop._should_reload_train_dl and not self.is_behind
        if is_recorded and self.shape is None:
            tracker.settle()
        if is_recorded:
            values = (tracker.capture() if self.saves_together else tracker.values()).items()
            numbers = {key: it for key, it in values if type(it) in (int, float, str)}
            self.script.loop_values["before the loaders"] = numbers

        set_up()
        if is_recorded and self.shape is None:
            tracker.capture()

    def _call_hooks(
        self, call: OriginalFn, trainer: Any, hook: str, *args: Any, **options: Any
    ) -> Any:
        if trainer is self.trainer:
            if hook == "on_train_batch_start":
                self._start_batch()
            elif hook in ("on_validation_batch_start", "on_train_epoch_end"):
                self.hangs.set_busy(True)
            elif hook == "on_before_backward":
                self.enter(
                    StepPhase.BETWEEN if self.loop._should_accumulate() else StepPhase.BACKWARD
                )
            elif hook == "on_train_batch_end" and self._has_updated():
                self.stage = STEPPED
                self.enter(StepPhase.UPDATED)
            elif hook == "on_validation_start":
                self.has_validated = True
        return call(trainer, hook, *args, **options)

    def _start_batch(self) -> None:
        self.start_batch()
        is_changed = self.trainer.accumulate_grad_batches != self.initial_accumulation
        if is_changed and not self.has_changed_accumulation:
            self.has_changed_accumulation = True
            self._report_fitting_sizes(None, is_fixed=True)

    def _has_updated(self) -> bool:
        # With manual optimization, a script may step an optimiser that Lightning does not know about.
        is_manual = not self.trainer.lightning_module.automatic_optimization
        is_changed = is_manual and self.weights and self.weights.have_changed()
        return self.phase == StepPhase.UPDATING or bool(is_changed)

    def _before_update(self, original: OriginalFn, *args: Any) -> None:
        original(*args)
        self.enter(StepPhase.UPDATING)

    def _end_batch(self, validate: OriginalFn, *args: Any) -> None:
        is_step = self.phase == StepPhase.UPDATED or self.is_behind
        if self.pending_sums:
            self._add_pending_sums()
        if self.phase == StepPhase.UPDATED:
            # A validation interval in seconds needs a collective, so it is not asked twice.
            is_timed = getattr(self.trainer, "_val_check_time_interval", None) is not None
            self.mark(will_evaluate=not is_timed and self.epoch_loop._should_check_val_fx(*args))
        else:
            self.skip_step()

        self.has_validated = False
        validate(*args)
        self.stage = VALIDATED
        if is_step and self.has_validated:
            self.mark()

    def _end_epoch(self, original: OriginalFn) -> None:
        original()
        self.pending_sums = {}
        self.stage = EPOCH_ENDED
        self.mark()

    def _end_training(self, original: OriginalFn) -> None:
        self.stage = EPOCH_ENDED
        self.mark(is_finished=True)
        original()

    def _start_loader(self, original: OriginalFn, fetcher: Any) -> Any:
        if fetcher is not self.loop._data_fetcher:
            return original(fetcher)
        self.follow_loaders(self._loaders())
        if self.is_behind:
            # Lightning starts the loader before setting the epoch, and needs only its length at that point.
            loader = fetcher.combined_loader
            modes = self._module("utilities.combined_loader")._SUPPORTED_MODES
            loader._iterator = modes[loader._mode]["iterator"](loader.flattened, loader._limits)
            return fetcher

        # RNG states are recorded at two points: 0 when the loader starts, and 1 at its first fetch.
        self.record_epoch_start(0, is_last=False)
        self.is_epoch_new = True
        return original(fetcher)

    def _fetch(self, fetch: OriginalFn, fetcher: Any) -> Any:
        if fetcher is self.loop._data_fetcher and self.is_epoch_new:
            # Without worker processes, a sampler shuffles only on the first fetch.
            self.is_epoch_new = False
            self.record_epoch_start(1, is_last=True)
            self.unread = self.epoch_loop.batch_progress.current.ready
            if self.shape is None:
                self.shape = batch.BatchLayout(
                    processes=peers.size(),
                    batch=self.batch,
                    accumulation=self.trainer.accumulate_grad_batches,
                    steps_per_epoch=self._steps_per_epoch(self.trainer.accumulate_grad_batches),
                )
                loaders = self._loaders()
                reason = self._fixed_world_size_reason(loaders[0], len(loaders))
                batch.log_supported_world_sizes(self.shape, reason)
                self._report_fitting_sizes(loaders[0], is_fixed=bool(reason))
        return fetch(fetcher)
