"""Finds, loads and writes the checkpoints of a Lightning `fit` call."""

from __future__ import annotations

import importlib
import inspect
import json
import math
import pickle
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from types import ModuleType
from typing import Any

import torch
from torch.utils.data import DataLoader, Dataset

from . import calls, peers, resuming, state
from .folder import Checkpoint, TrainingPosition, encode
from .hooks import replace, tell, wrap_function
from .saving import SnapshotWriter
from .script.holders import SelectedAttributes, packages_of
from .script.tensors import TensorWatch, find_tensors
from .script.tracker import StateTracker
from .training import StepPhase, Training

# The resume stages: after a batch (validation may be due), after validation, and after the epoch.
STEPPED = "stepped"
VALIDATED = "validated"
EPOCH_ENDED = "epoch ended"
# The checkpoint key for the position, also added to the script's own checkpoints. The value is a string, so
# `weights_only` can load it.
KEY = "cohort_position"
FILE = "last.ckpt"
# The Trainer's settings that a script may adjust during training.
TRAINER_SETTINGS = (
    "accumulate_grad_batches",
    "check_val_every_n_epoch",
    "gradient_clip_val",
    "limit_val_batches",
)

OriginalFn = Callable[..., Any]


class SavingSession(Training):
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
        self.initial_accumulation = 1
        self.has_changed_accumulation = False
        self.callbacks: list[Any] = []
        # The sums of the epoch's logged values before the restart, until the script logs each of them again.
        self.pending_sums: dict[str, tuple[float, int]] = {}

    def _module(self, name: str) -> ModuleType:
        return importlib.import_module(f"{self.library.__name__}.{name}")

    def _loaders(self) -> list[Any]:
        return list(self.loop._combined_loader.flattened)

    def _steps_per_epoch(self, accumulation: int) -> int | None:
        batches = self.trainer.num_training_batches
        return None if batches == math.inf else math.ceil(batches / accumulation)

    # Finding and loading the checkpoint

    def _sharding_feature(self) -> str | None:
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
                self.has_changed_accumulation = self.found.position.get(
                    "has_changed_accumulation", False
                )

    def _set_up(self, set_up: OriginalFn, *args: Any) -> None:
        self._choose_checkpoint()
        set_up(*args)

    def _restore(self, restore: OriginalFn, path: Any = None, *args: Any, **options: Any) -> None:
        self.own = path, {"weights_only": args[0] if args else options.get("weights_only")}
        self._choose_checkpoint()
        self._track_script()
        if self.found is None:
            return restore(path, *args, **options)  # type: ignore[no-any-return]

        with ExitStack() as undo:
            for callback in self._model_checkpoints():
                wrap_function(
                    callback, "load_state_dict", partial(self._load_best_models, callback), undo
                )

            # A plain checkpoint was written by `snapshot` instead of by Lightning.
            if self.found.position.get("is_plain"):
                # Within `restore`, Lightning would use a slower unpickler.
                checkpoint = state.read(self.found.path)
                replace(self.trainer.strategy, "load_checkpoint", lambda *a, **k: checkpoint, undo)
                wrap_function(
                    self.trainer.strategy,
                    "load_optimizer_state_dict",
                    self._load_optimizers,
                    self.undo,
                )
            elif (
                self.found.path.name == FILE
                and "weights_only" in inspect.signature(restore).parameters
            ):
                args = ()
                options = {"weights_only": False}
            restore(str(self.found.path), *args, **options)

        loops = self.trainer._checkpoint_connector._loaded_checkpoint["loops"]
        self.loader_states = loops["fit_loop"]["state_dict"].pop("combined_loader", [])
        if self.found.position["processes"] != peers.size():
            self.loader_states = []
        elif own_states := self.script.saved("loaders"):
            self.loader_states = pickle.loads(own_states)
        elif self.loader_states and peers.size() > 1:
            tell(
                "warning: --recover: this checkpoint of an earlier release gives each rank the same loader state"
            )

    def _load_optimizers(self, load: OriginalFn, checkpoint: dict[str, Any]) -> None:
        with ExitStack() as undo:
            for optimizer in self.trainer.optimizers:
                load_exactly = partial(
                    resuming.load_optimizer,
                    optimizer=optimizer,
                    model=self.trainer.lightning_module,
                )
                wrap_function(optimizer, "load_state_dict", load_exactly, undo)
            load(checkpoint)

    def _reload_weights(self) -> None:
        assert self.found is not None
        checkpoint = state.read(self.found.path)
        # WeightAveraging saves its average in place of the weights.
        weights = checkpoint.get("current_model_state", checkpoint["state_dict"])
        self.trainer.lightning_module.load_state_dict(weights, strict=False)

    def _model_checkpoints(self) -> list[Any]:
        return [
            it
            for it in self.trainer.callbacks
            if isinstance(it, self.library.callbacks.ModelCheckpoint)
        ]

    def _load_best_models(self, callback: Any, load: OriginalFn, saved: dict[str, Any]) -> None:
        """ModelCheckpoint would forget its best scores if its folder has changed, as with a new logger version."""
        relocate = self.checkpoints.files.relocate
        paths = {name: relocate(it) for name, it in saved.items() if name.endswith("_model_path")}
        scores = {relocate(path): it for path, it in saved.get("best_k_models", {}).items()}
        load({**saved, **paths, "best_k_models": scores, "dirpath": callback.dirpath})

    def _roots(self) -> Iterator[tuple[str, Any]]:
        trainer = self.trainer
        yield "module", trainer.lightning_module
        yield "trainer", SelectedAttributes(trainer, TRAINER_SETTINGS)
        yield "datamodule", trainer.datamodule
        for callback in self.callbacks:
            if isinstance(callback, self.library.callbacks.LambdaCallback):
                yield "LambdaCallback", SelectedAttributes(callback, vars(callback))
            else:
                yield type(callback).__name__, callback

    def _schedulers(self) -> list[Any]:
        return [it.scheduler for it in self.trainer.lr_scheduler_configs]

    def _track_script(self) -> None:
        trainer = self.trainer
        self.callbacks = list(trainer.callbacks)

        def is_ignored(value: object) -> bool:
            saved = [
                *trainer.optimizers,
                *trainer.strategy._lightning_optimizers,
                *self._schedulers(),
            ]
            return any(value is it for it in saved) or self.script.data.covers(value)

        self.script.tracker = StateTracker(
            self._roots,
            trainer.lightning_module,
            packages=packages_of([trainer.lightning_module, trainer.datamodule, *self.callbacks]),
            is_ignored=is_ignored,
            tracks_buffers=peers.size() > 1,
        )

    def own_checkpoint(self) -> Checkpoint | None:
        path, options = self.own
        try:
            weights_only = options.get("weights_only") is not False
            checkpoint = torch.load(path, map_location="cpu", mmap=True, weights_only=weights_only)
            return Checkpoint(Path(path), json.loads(checkpoint[KEY]))
        except Exception:  # noqa: BLE001
            # There is no checkpoint, or the script was killed while writing it.
            return None

    # Saving

    def step(self) -> int:
        return int(self.trainer.global_step)

    def loop_objects(self) -> dict[str, list[Any]]:
        return {
            "optimizers": list(self.trainer.optimizers),
            "callbacks": list(self.trainer.callbacks),
        }

    def named_paths(self) -> list[str]:
        callbacks = self._model_checkpoints()
        return [
            path
            for it in callbacks
            for path in (it.best_model_path, it.last_model_path, *it.best_k_models)
        ]

    def _epoch_metrics(self) -> dict[str, Any]:
        """Returns the values that Lightning reduces over the epoch. A scheduler or a callback may monitor them."""
        results = self.epoch_loop._results.items()
        return {
            key: it for key, it in results if it.is_tensor and it.meta.on_epoch and not it.has_reset
        }

    def _record_rank_state(self, loader_states: list[Any]) -> None:
        sums = {
            key: (float(it.value), int(getattr(it, "cumulated_batch_size", 0)))
            for key, it in self._epoch_metrics().items()
        }
        self.script.loop_values["logged"] = (
            {} if self.stage == EPOCH_ENDED else self.pending_sums | sums
        )
        self.script.loop_values["epoch means"] = {
            name: (key, it.meta.sync.should)
            for key, it in self._epoch_metrics().items()
            if it.meta.is_mean_reduction and self.epoch_loop.batch_progress.is_last_batch
            for name in (it.meta.name, it.meta.forked_name(on_step=False))
        }
        self.script.loop_values["syncs buffers"] = getattr(
            self.trainer.model, "require_forward_param_sync", True
        )
        self.script.loop_values["loaders"] = pickle.dumps(loader_states)

    def _build_position(self, stage: str) -> TrainingPosition:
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
            "has_changed_accumulation": self.has_changed_accumulation,
            "loaders_epoch": self.loop._last_train_dl_reload_epoch,
            "unread": self.unread,
            "loaders": len(self._loaders()),
            "was_distributed": self.was_distributed,
        }

    def _add_position(self, dump: OriginalFn, *args: Any, **options: Any) -> Any:
        """Adds the position to a checkpoint that the script saves after a step, so it can be resumed exactly."""
        self.hangs.set_busy(True)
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
            checkpoint[KEY] = encode(self.position(self._build_position(stage)))
            self.has_own_checkpoint = True
        return checkpoint

    def snapshot(self) -> tuple[TrainingPosition, SnapshotWriter]:
        trainer = self.trainer
        weights = self.weights
        loop_state = state.copy_structure(self.loop.state_dict())
        self._record_rank_state(loop_state["state_dict"].get("combined_loader", []))
        if weights is None:
            return self._build_position(self.stage), self._write_together

        connector = trainer._checkpoint_connector
        step_state = {
            "epoch": trainer.current_epoch,
            "global_step": trainer.global_step,
            "callbacks": self._module("trainer.call")._call_callbacks_state_dict(trainer),
            "lr_schedulers": [it.scheduler.state_dict() for it in trainer.lr_scheduler_configs],
        }
        step_state = state.copy_structure(step_state)
        # A callback's tensors, such as averaged weights, are too large to copy.
        callback_tensors = [it for it in find_tensors(step_state) if it.numel() > 1]
        watch = TensorWatch(callback_tensors[:: 1 + len(callback_tensors) // 16])
        settings = [state.get_optimizer_settings(optimizer) for optimizer in trainer.optimizers]

        def write(place: Path | None) -> str:
            with ExitStack() as undo:
                with_buffers = lambda get: weights.with_buffers(get())
                wrap_function(trainer.strategy, "lightning_module_state_dict", with_buffers, undo)
                checkpoint = type(connector).dump_checkpoint(connector, weights_only=False)
            if place is not None:
                checkpoint.update(step_state)
                checkpoint["loops"]["fit_loop"] = loop_state
                optimizers = zip(
                    checkpoint["optimizer_states"], trainer.optimizers, settings, strict=False
                )
                for saved, optimizer, values in optimizers:
                    resuming.rewind_optimizer_state(
                        saved, optimizer, trainer.lightning_module, values
                    )
                state.write(checkpoint, place / FILE)
                if watch.changed():
                    raise RuntimeError("a callback has changed its tensors since that step")
            return FILE

        return self._build_position(self.stage), write

    def _write_together(self, directory: Path | None) -> str:
        assert directory is not None
        self.trainer.save_checkpoint(directory / FILE, weights_only=False)
        return FILE
