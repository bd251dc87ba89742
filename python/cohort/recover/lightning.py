"""Adapts Lightning (`pytorch_lightning` and `lightning.pytorch`) for `cluster run --recover`.

Lightning restores its loop counters but not the DataLoader's position, and it skips or repeats hooks around the
checkpoint. This module disables Lightning's restart handling and resumes the loop at one of three stages. A
"position" is the extra state needed to resume exactly.
"""

from __future__ import annotations

import importlib
import inspect
import json
import math
import os
import signal
from collections.abc import Callable
from contextlib import ExitStack, suppress
from pathlib import Path
from types import ModuleType
from typing import Any

import torch
from torch.utils.data import DataLoader, Dataset, DistributedSampler

from . import batch, calls, peers, settle, state
from .folder import Checkpoint, TrainingPosition, encode, root
from .hooks import exit_with_error, missing, replace, tell, wrap_function
from .lightning_data import SkippingSampler, Strided, batch_size, can_skip_without_loading
from .order import find_unreproducible_source, parts, warn_if_order_unverified
from .training import SnapshotWriter, StepPhase, Training

# The resume stages: after a batch (validation may be due), after validation, and after the epoch.
STEPPED = "stepped"
VALIDATED = "validated"
EPOCH_ENDED = "epoch ended"
# The checkpoint key for the position, also added to the script's own checkpoints. The value is a string, so
# `weights_only` can load it.
KEY = "cohort_position"
FILE = "last.ckpt"

OriginalFn = Callable[..., Any]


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


class _LightningSession(Training):
    def __init__(self, library: ModuleType, trainer: Any) -> None:
        super().__init__()
        self.library = library
        self.trainer = trainer
        self.loop = trainer.fit_loop
        self.epoch_loop = trainer.fit_loop.epoch_loop
        self.stage = STEPPED
        # The checkpoint path and load options that the script passed to `fit`.
        self.own: tuple[Any, dict[str, Any]] = (None, {})
        # The per-process batch size.
        self.batch: int | None = None
        # Whether Lightning added a DistributedSampler to the loader in the first run.
        self.was_distributed = bool(trainer._accelerator_connector.is_distributed)
        # Whether the loop still has to fast-forward to the checkpoint's position.
        self.is_behind = False
        self.is_epoch_new = self.has_validated = self.is_accumulation_ours = False
        self.loader_states: list[Any] = []
        # The number of batches that Lightning counts as done in this epoch, but that the loader never yielded. This
        # is nonzero when the script resumes from another run's checkpoint.
        self.unread = 0

    def _module(self, name: str) -> ModuleType:
        return importlib.import_module(f"{self.library.__name__}.{name}")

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

    # Finding and loading the checkpoint

    def _divided_by(self) -> str | None:
        # Names the feature that shards the training state across processes, if any.
        names = " ".join(it.__name__ for it in type(self.trainer.strategy).__mro__)
        for name in ("DeepSpeed", "FSDP", "ModelParallel", "XLA"):
            if name in names:
                return name
        is_sharded = state.is_sharded(self.trainer.lightning_module, self.trainer.optimizers)
        return "a sharded state" if is_sharded else None

    def _build_recipe(self) -> calls.Recipe:
        trainer, module = self.trainer, self.trainer.lightning_module
        model_signature = (
            0 if trainer.strategy.restore_checkpoint_after_setup else state.model_signature(module)
        )

        # Use the initial values, because the Tuner changes `hparams`. Only floats count as hyperparameters: an
        # integer may be a seed or a rank, and a string may be a path.
        hparams: dict[Any, Any] = {}
        for owner in (trainer.datamodule, module):
            # There may be no DataModule, and OmegaConf fails for a value that is missing.
            with suppress(Exception):
                hparams.update(owner.hparams_initial)

        float_hparams = sorted(
            (str(name), it) for name, it in hparams.items() if isinstance(it, float)
        )
        int_hparams = sorted((str(name), it) for name, it in hparams.items() if isinstance(it, int))
        float_attributes = sorted(
            (name, it) for name, it in vars(module).items() if isinstance(it, float)
        )
        settings = trainer.max_steps, trainer.max_epochs, int_hparams, float_attributes

        source = self.loop._data_source.instance
        datasets = [
            it for it in getattr(source, "__dict__", {}).values() if isinstance(it, Dataset)
        ]
        data: list[Any] = [source] if isinstance(source, DataLoader) else datasets
        # ModelCheckpoint's folder is not used, because it may contain a logger version that increases with each
        # run.
        return calls.recipe(
            model_signature, float_hparams, settings, data, trainer.default_root_dir
        )

    def _choose_checkpoint(self) -> None:
        """Chooses the checkpoint on the first call.

        Strategies load either before or after their setup, but the global batch size must be known before it.
        """
        if not hasattr(self, "found"):
            self.found = self.find(self._build_recipe())
            if self.found:
                self.is_behind, self.was_distributed = True, self.found.position["was_distributed"]

    def _set_up(self, set_up: OriginalFn, *args: Any) -> None:
        self._choose_checkpoint()
        set_up(*args)

    def _restore(self, restore: OriginalFn, path: Any = None, *args: Any, **options: Any) -> None:
        self.own = path, {"weights_only": args[0] if args else options.get("weights_only")}
        self._choose_checkpoint()
        if self.found is None:
            return restore(path, *args, **options)  # type: ignore[no-any-return]

        with ExitStack() as undo:
            # A plain checkpoint was written by `snapshot` instead of by Lightning.
            if self.found.position.get("is_plain"):
                # Within `restore`, Lightning would use a slower unpickler.
                checkpoint = state.read(self.found.path)
                replace(self.trainer.strategy, "load_checkpoint", lambda *a, **k: checkpoint, undo)
            elif (
                self.found.path.name == FILE
                and "weights_only" in inspect.signature(restore).parameters
            ):
                args = ()
                options = {"weights_only": False}
            restore(str(self.found.path), *args, **options)

        loops = self.trainer._checkpoint_connector._loaded_checkpoint["loops"]
        self.loader_states = loops["fit_loop"]["state_dict"].pop("combined_loader", [])

    def own_checkpoint(self) -> Checkpoint | None:
        path, options = self.own
        try:
            weights_only = options.get("weights_only") is not False
            checkpoint = torch.load(path, map_location="cpu", mmap=True, weights_only=weights_only)
            return Checkpoint(Path(path), json.loads(checkpoint[KEY]))
        except Exception:  # noqa: BLE001
            # There is no checkpoint, or the script was killed while writing it.
            return None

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
            "it uses DeepSpeed": self._divided_by() == "DeepSpeed",
            "it uses a gradient accumulation schedule": any(
                isinstance(it, scheduler) for it in trainer.callbacks
            ),
            "it has several loaders": loader_count > 1,
            f"`{find_unreproducible_source([loader])}` shards the data": find_unreproducible_source(
                [loader]
            ),
            "it has no DistributedSampler": not is_sharded,
        }
        return next((reason for reason, applies in restrictions.items() if applies), None)

    def _keep_global_batch(
        self, loader: Any, world_size: int, loader_batch_size: int | None
    ) -> None:
        assert self.shape is not None and self.resume_position is not None
        trainer, configured_steps = self.trainer, self.trainer.accumulate_grad_batches
        if reason := self._fixed_world_size_reason(loader, self.resume_position["loaders"]):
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
        self.begin(trainer.lightning_module, self._divided_by())

        wrap_function(self._module("trainer.call"), "_call_callback_hooks", self._call_hooks, undo)
        wrap_function(trainer.precision_plugin, "_after_closure", self._before_update, undo)
        wrap_function(trainer._checkpoint_connector, "dump_checkpoint", self._add_position, undo)
        wrap_function(self.epoch_loop, "on_advance_end", self._end_batch, undo)
        wrap_function(loop, "on_advance_end", self._end_epoch, undo)
        wrap_function(loop, "on_run_end", self._end_training, undo)

        if self.resume_position:
            replace(trainer, "num_sanity_val_steps", 0, undo)
            wrap_function(loop, "run", self._resume, undo)
        return run()

    def _call_hooks(
        self, call: OriginalFn, trainer: Any, hook: str, *args: Any, **options: Any
    ) -> Any:
        if trainer is self.trainer:
            if hook == "on_before_backward":
                self.enter(
                    StepPhase.BETWEEN if self.loop._should_accumulate() else StepPhase.BACKWARD
                )
            elif hook == "on_train_batch_end" and self._has_updated():
                self.stage = STEPPED
                self.enter(StepPhase.UPDATED)
            elif hook == "on_validation_start":
                self.has_validated = True
        return call(trainer, hook, *args, **options)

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
        if self.phase == StepPhase.UPDATED:
            self.mark()
        else:
            self.skip_step()

        self.has_validated = False
        validate(*args)
        self.stage = VALIDATED
        if is_step and self.has_validated:
            self.mark()

    def _end_epoch(self, original: OriginalFn) -> None:
        original()
        self.stage = EPOCH_ENDED
        self.mark()

    def _end_training(self, original: OriginalFn) -> None:
        self.stage = EPOCH_ENDED
        self.mark(is_finished=True)
        original()

    def _loaders(self) -> list[Any]:
        return list(self.loop._combined_loader.flattened)

    def _start_loader(self, original: OriginalFn, fetcher: Any) -> Any:
        if fetcher is not self.loop._data_fetcher:
            return original(fetcher)
        self.order.follow(self._loaders())
        if self.is_behind:
            # Lightning starts the loader before setting the epoch, and needs only its length at that point.
            loader = fetcher.combined_loader
            modes = self._module("utilities.combined_loader")._SUPPORTED_MODES
            loader._iterator = modes[loader._mode]["iterator"](loader.flattened, loader._limits)
            return fetcher

        # RNG states are recorded at two points: 0 when the loader starts, and 1 at its first fetch.
        self.order.record(0, is_last=False)
        self.is_epoch_new = True
        return original(fetcher)

    def _fetch(self, fetch: OriginalFn, fetcher: Any) -> Any:
        if fetcher is self.loop._data_fetcher and self.is_epoch_new:
            # Without worker processes, a sampler shuffles only on the first fetch.
            self.is_epoch_new = False
            self.order.record(1, is_last=True)
            self.unread = self.epoch_loop.batch_progress.current.ready
            if self.shape is None:
                self.shape = batch.BatchLayout(
                    processes=peers.size(),
                    batch=self.batch,
                    accumulation=self.trainer.accumulate_grad_batches,
                    steps_per_epoch=self._steps_per_epoch(self.trainer.accumulate_grad_batches),
                )
                loaders = self._loaders()
                batch.log_supported_world_sizes(
                    self.shape, self._fixed_world_size_reason(loaders[0], len(loaders))
                )
        return fetch(fetcher)

    def _steps_per_epoch(self, accumulation: int) -> int | None:
        batches = self.trainer.num_training_batches
        return None if batches == math.inf else math.ceil(batches / accumulation)

    # Resuming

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

        loop.setup_data()
        trainer.should_stop = position["should_stop"]
        metrics = {name: torch.tensor(value) for name, value in position["metrics"].items()}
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
            self.restore_rng_states()
            self.is_behind = False
            return original()  # type: ignore[no-any-return]

        # The epoch-start hooks may change the learning rate. The checkpoint already includes that change, so undo
        # it after running them.
        settings = [
            state.get_optimizer_settings(optimizer) for optimizer in self.trainer.optimizers
        ]
        original()
        for optimizer, values in zip(self.trainer.optimizers, settings, strict=False):
            state.set_optimizer_settings(optimizer.param_groups, values)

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
            fetcher.done = progress.is_last_batch
            self._tolerate_epoch_end_failure()
        else:
            self._skip_batches(fetcher, progress.current.ready - self.unread)
            fetcher.fetched += self.unread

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
        ):
            # Stateful loaders restore their own position.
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
            self.order.replay(0)
            if skipping_sampler:
                # Load the last skipped batch, so that the sampler shuffles now.
                skipping_sampler.count = batches - 1
            type(fetcher).__iter__.__wrapped__(fetcher)

        self.order.replay(1)
        for _ in range(1 if skipping_sampler else batches):
            if next(fetcher, None) is None:
                exit_with_error(
                    f"the data has fewer than the {batches} batches that this epoch has already used"
                )
        fetcher.fetched += batches - 1 if skipping_sampler else 0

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

    # Saving

    def _place(self, stage: str) -> TrainingPosition:
        trainer = self.trainer
        metrics = dict(trainer._logger_connector._callback_metrics)
        if stage != EPOCH_ENDED and self.epoch_loop.batch_progress.is_last_batch:
            # Callbacks may monitor the epoch mean. Use this process's mean, because no collective is allowed here.
            for metric in self.epoch_loop._results.values():
                if (
                    getattr(metric, "is_tensor", False)
                    and metric.meta.on_epoch
                    and not metric.has_reset
                ):
                    mean = metric.value / (
                        metric.cumulated_batch_size if metric.meta.is_mean_reduction else 1
                    )
                    metrics[metric.meta.name] = metrics[metric.meta.forked_name(on_step=False)] = (
                        mean
                    )

        return {
            "step": trainer.global_step,
            "stage": stage,
            "should_stop": bool(trainer.should_stop),
            "metrics": {
                name: it for name, it in metrics.items() if torch.as_tensor(it).numel() == 1
            },
            "accumulation": trainer.accumulate_grad_batches,
            "steps_per_epoch": self._steps_per_epoch(trainer.accumulate_grad_batches),
            "unread": self.unread,
            "loaders": len(self._loaders()),
            "was_distributed": self.was_distributed,
        }

    def _add_position(self, dump: OriginalFn, *args: Any, **options: Any) -> Any:
        """Adds the position to a checkpoint that the script saves after a step, so it can be resumed exactly."""
        checkpoint = dump(*args, **options)
        epochs = self.loop.epoch_progress.current
        stage = STEPPED if self.phase == StepPhase.UPDATED else VALIDATED
        is_after_step = self.phase in (StepPhase.BETWEEN, StepPhase.UPDATED) and self.shape
        if (
            is_after_step
            and "optimizer_states" in checkpoint
            and not self.loop._should_accumulate()
        ):
            if epochs.processed == epochs.started:
                stage = EPOCH_ENDED
            checkpoint[KEY] = encode(self.position(self._place(stage)))
        return checkpoint

    def snapshot(self) -> tuple[TrainingPosition, SnapshotWriter]:
        trainer = self.trainer
        weights = self.weights
        if weights is None:
            return self._place(self.stage), self._write_together

        connector = trainer._checkpoint_connector
        step_state = {
            "epoch": trainer.current_epoch,
            "global_step": trainer.global_step,
            "callbacks": self._module("trainer.call")._call_callbacks_state_dict(trainer),
            "lr_schedulers": [it.scheduler.state_dict() for it in trainer.lr_scheduler_configs],
        }
        step_state = state.copy_structure(step_state)
        loop_state = state.copy_structure(self.loop.state_dict())
        settings = [state.get_optimizer_settings(optimizer) for optimizer in trainer.optimizers]

        def write(place: Path | None) -> str:
            with ExitStack() as undo:
                with_buffers = lambda get: weights.with_buffers(get())
                wrap_function(trainer.strategy, "lightning_module_state_dict", with_buffers, undo)
                checkpoint = type(connector).dump_checkpoint(connector, weights_only=False)
            if place is not None:
                checkpoint.update(step_state)
                checkpoint["loops"]["fit_loop"] = loop_state
                for optimizer_state, values in zip(
                    checkpoint["optimizer_states"], settings, strict=False
                ):
                    state.set_optimizer_settings(optimizer_state["param_groups"], values)
                state.write(checkpoint, place / FILE)
            return FILE

        return {**self._place(self.stage), "is_plain": True}, write

    def _write_together(self, directory: Path | None) -> str:
        assert directory is not None
        self.trainer.save_checkpoint(directory / FILE, weights_only=False)
        return FILE
