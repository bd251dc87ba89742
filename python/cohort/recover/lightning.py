"""Connects Lightning, under both of its names.

Lightning restores the counters of its loops, but not the place in a DataLoader, and it leaves out or repeats hooks around the
checkpoint. So its own handling of a restart is turned off, and the loop is put back at one of three stages.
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
from .folder import Checkpoint, Position, encode, root
from .hooks import around, missing, refuse, replace, tell
from .lightning_data import Skipping, Strided, batch_size, is_indexed
from .order import parts, unknown_order, warn_of_unknown_order
from .training import Phase, Training, Write

#: The stages: a batch has ended, and its validation may be due; that has ended, too; the epoch has ended.
STEPPED, VALIDATED, EPOCH_ENDED = "stepped", "validated", "epoch ended"
#: The position in a checkpoint, also in those of the program. It is text, so `weights_only` loads it.
KEY = "cohort_position"
FILE = "last.ckpt"

Original = Callable[..., Any]


def adapt(library: ModuleType) -> None:
    def fit(fit: Original, trainer: Any, *args: Any, **options: Any) -> Any:
        settle()
        with ExitStack() as undo:
            if obstacle := _obstacle(library, trainer, args[0] if args else options.get("model")):
                tell(f"warning: --recover has no effect: {obstacle}")
            # The Tuner calls `fit` for its trials.
            elif not any(getattr(it, "_early_exit", False) for it in trainer.callbacks):
                # With `ddp_spawn`, other processes go on from here with a copy of the trainer.
                replace(trainer, "_cohort_recovers", True, undo)
                _outlive_children(trainer.strategy.launcher, undo)
            return fit(trainer, *args, **options)

    def run(run: Original, trainer: Any, *args: Any, **options: Any) -> Any:
        if not hasattr(trainer, "_cohort_recovers") or trainer.state.fn != "fit":
            return run(trainer, *args, **options)
        training = _Training(library, trainer)
        with training.guarded():
            training.prepare()
            return run(trainer, *args, **options)

    around(library.Trainer, "fit", fit)
    if hasattr(library.Trainer, "_run"):
        around(library.Trainer, "_run", run)


def _outlive_children(launcher: Any, undo: ExitStack) -> None:
    """With `ddp_spawn`, this process only waits. If SIGTERM ended it, its children would be killed while they save."""
    if type(launcher).__name__ != "_MultiProcessingLauncher":
        return
    parent = os.getpid()

    def end(number: int, frame: object) -> None:
        signal.signal(number, signal.SIG_DFL)
        if os.getpid() == parent:
            launcher.kill(number)
            for child in launcher.procs:
                child.join()
        signal.raise_signal(number)

    # Only the main thread may set a handler.
    with suppress(ValueError):
        former = signal.signal(signal.SIGTERM, end)
        undo.callback(signal.signal, signal.SIGTERM, former or signal.SIG_DFL)


def _obstacle(library: ModuleType, trainer: Any, model: Any) -> str | None:
    version = library.__version__
    loop = getattr(trainer, "fit_loop", None)
    needed = {
        trainer: "_run _run_stage _checkpoint_connector _data_connector _logger_connector",
        loop: "epoch_progress on_advance_start on_advance_end on_run_end _combined_loader",
        getattr(loop, "epoch_loop", None): "batch_progress on_run_start on_advance_end reset",
    }
    is_known = version.startswith("2.") and not version.startswith(("2.0.", "2.1."))
    if not is_known or any(missing(owner, names) for owner, names in needed.items()):
        return f"it does not fit Lightning {version}; use a version from 2.2 to 2.6"
    if root() is None:
        return "CLUSTER_CHECKPOINT_DIR is not set"
    step = getattr(model, "training_step", None)
    if step and "dataloader_iter" in inspect.signature(step).parameters:
        return "`training_step` takes `dataloader_iter`, so its place in the data is unknown"
    return peers.are_apart(trainer._accelerator_connector.is_distributed)


class _Training(Training):
    def __init__(self, library: ModuleType, trainer: Any) -> None:
        super().__init__()
        self.library, self.trainer = library, trainer
        self.loop, self.epoch_loop = trainer.fit_loop, trainer.fit_loop.epoch_loop
        self.stage = STEPPED
        self.own: tuple[Any, dict[str, Any]] = (None, {})
        self.batch: int | None = None
        #: Whether Lightning has given the loader a DistributedSampler at the first start.
        self.was_distributed = bool(trainer._accelerator_connector.is_distributed)
        #: Whether the loop has yet to reach the place of the checkpoint.
        self.is_behind = False
        self.is_epoch_new = self.has_validated = self.is_accumulation_ours = False
        self.loader_states: list[Any] = []
        #: Batches that the epoch has counted before its loader started: the program has resumed a checkpoint of another run.
        self.unread = 0

    def _module(self, name: str) -> ModuleType:
        return importlib.import_module(f"{self.library.__name__}.{name}")

    def prepare(self) -> None:
        trainer, undo = self.trainer, self.undo
        around(trainer._checkpoint_connector, "_restore_modules_and_callbacks", self._restore, undo)
        around(trainer.strategy, "setup", self._set_up, undo)
        around(trainer, "_run_stage", self._run_stage, undo)
        around(trainer._data_connector, "_prepare_dataloader", self._prepare_loader, undo)
        fetcher = self._module("loops.fetchers")._PrefetchDataFetcher
        around(fetcher, "__iter__", self._start_loader, undo)
        around(fetcher, "__next__", self._fetch, undo)

    # Finding and loading the checkpoint

    def _divided_by(self) -> str | None:
        names = " ".join(it.__name__ for it in type(self.trainer.strategy).__mro__)
        for name in ("DeepSpeed", "FSDP", "ModelParallel", "XLA"):
            if name in names:
                return name
        is_divided = state.is_divided(self.trainer.lightning_module, self.trainer.optimizers)
        return "a sharded state" if is_divided else None

    def _recipe(self) -> calls.Recipe:
        trainer, module = self.trainer, self.trainer.lightning_module
        model = 0 if trainer.strategy.restore_checkpoint_after_setup else state.signature(module)
        # The Tuner changes `hparams`. Whole numbers may be a seed or a rank, and texts may be paths.
        given: dict[Any, Any] = {}
        for owner in (trainer.datamodule, module):
            # There may be no DataModule, and OmegaConf fails for a value that is missing.
            with suppress(Exception):
                given.update(owner.hparams_initial)
        rates = sorted((str(name), it) for name, it in given.items() if isinstance(it, float))
        counts = sorted((str(name), it) for name, it in given.items() if isinstance(it, int))
        own = sorted((name, it) for name, it in vars(module).items() if isinstance(it, float))
        settings = trainer.max_steps, trainer.max_epochs, counts, own
        source = self.loop._data_source.instance
        held = [it for it in getattr(source, "__dict__", {}).values() if isinstance(it, Dataset)]
        data: list[Any] = [source] if isinstance(source, DataLoader) else held
        # A ModelCheckpoint's folder may have a logger's version, which grows with each start.
        return calls.recipe(model, rates, settings, data, trainer.default_root_dir)

    def _choose(self) -> None:
        """Some strategies load before their setup, and others after it. The global batch must be known before."""
        if not hasattr(self, "found"):
            self.found = self.find(self._recipe())
            if self.found:
                self.is_behind, self.was_distributed = True, self.found.position["was_distributed"]

    def _set_up(self, set_up: Original, *args: Any) -> None:
        self._choose()
        set_up(*args)

    def _restore(self, restore: Original, path: Any = None, *args: Any, **options: Any) -> None:
        self.own = path, {"weights_only": args[0] if args else options.get("weights_only")}
        self._choose()
        if self.found is None:
            return restore(path, *args, **options)  # type: ignore[no-any-return]
        with ExitStack() as undo:
            if self.found.position.get("is_plain"):
                # Within `restore`, Lightning would use a slower unpickler.
                loaded = state.read(self.found.path)
                replace(self.trainer.strategy, "load_checkpoint", lambda *a, **k: loaded, undo)
            elif (
                self.found.path.name == FILE
                and "weights_only" in inspect.signature(restore).parameters
            ):
                args, options = (), {"weights_only": False}
            restore(str(self.found.path), *args, **options)
        loops = self.trainer._checkpoint_connector._loaded_checkpoint["loops"]
        self.loader_states = loops["fit_loop"]["state_dict"].pop("combined_loader", [])

    def own_checkpoint(self) -> Checkpoint | None:
        path, options = self.own
        try:
            is_safe = options.get("weights_only") is not False
            saved = torch.load(path, map_location="cpu", mmap=True, weights_only=is_safe)
            return Checkpoint(Path(path), json.loads(saved[KEY]))
        except Exception:  # noqa: BLE001
            # There is none, or the program was killed while it wrote it.
            return None

    # The global batch

    def _prepare_loader(self, prepare: Original, loader: Any, shuffle: bool, mode: Any) -> Any:
        if mode != "train":
            return prepare(loader, shuffle=shuffle, mode=mode)
        trainer, size, each = self.trainer, peers.size(), batch_size(loader)
        if self.batch is None:
            self.batch = each
            if self.resumed:
                self._keep_global_batch(loader, size, each)
        is_distributed = bool(trainer._accelerator_connector.is_distributed)
        is_own = isinstance(getattr(loader, "sampler", None), DistributedSampler)
        is_added = trainer._accelerator_connector.use_distributed_sampler and is_indexed(loader)
        if is_distributed == self.was_distributed or is_own or not is_added:
            return prepare(loader, shuffle=shuffle, mode=mode)
        # Lightning adds its sampler only for a distributed strategy. The order must stay that of the first start.
        connector = self._module("trainer.connectors.data_connector")
        sampler: Any = Strided(loader.sampler)
        if self.was_distributed:
            sampler = connector._get_distributed_sampler(
                loader, shuffle, trainer.overfit_batches, mode, num_replicas=1, rank=0
            )
        return connector._update_dataloader(loader, sampler, mode=mode)

    def _fixed_by(self, loader: Any, loaders: int) -> str | None:
        """Why the number of processes cannot change."""
        trainer = self.trainer
        is_divided = trainer._accelerator_connector.use_distributed_sampler or any(
            isinstance(part, DistributedSampler) for part in parts([loader])
        )
        scheduler = self.library.callbacks.GradientAccumulationScheduler
        obstacles = {
            "it uses manual optimization": not trainer.lightning_module.automatic_optimization,
            "it uses DeepSpeed": self._divided_by() == "DeepSpeed",
            "it schedules its accumulation": any(
                isinstance(it, scheduler) for it in trainer.callbacks
            ),
            "it has several loaders": loaders > 1,
            f"`{unknown_order([loader])}` divides the data": unknown_order([loader]),
            "it has no DistributedSampler": not is_divided,
        }
        return next((reason for reason, applies in obstacles.items() if applies), None)

    def _keep_global_batch(self, loader: Any, size: int, each: int | None) -> None:
        assert self.shape is not None and self.resumed is not None
        trainer, given = self.trainer, self.trainer.accumulate_grad_batches
        if reason := self._fixed_by(loader, self.resumed["loaders"]):
            return batch.require_same(self.shape, size, each, reason)
        steps = batch.accumulation(self.shape, size, each, given)
        replace(trainer, "accumulate_grad_batches", steps, self.undo)
        self.is_accumulation_ours = True
        for name in ("limit_train_batches", "val_check_interval"):
            if isinstance(batches := getattr(trainer, name), int):
                if batches * steps % given:
                    refuse(
                        f"`{name}={batches}` is no whole number of batches on {batch.processes(size)}; "
                        f"set --ranks to {self.shape['processes']}"
                    )
                replace(trainer, name, batches * steps // given, self.undo)

    # The loop

    def _run_stage(self, run: Original) -> Any:
        trainer, loop, undo = self.trainer, self.loop, self.undo
        self._choose()
        self.begin(trainer.lightning_module, self._divided_by())
        around(self._module("trainer.call"), "_call_callback_hooks", self._call_hooks, undo)
        around(trainer.precision_plugin, "_after_closure", self._before_update, undo)
        around(trainer._checkpoint_connector, "dump_checkpoint", self._add_position, undo)
        around(self.epoch_loop, "on_advance_end", self._end_batch, undo)
        around(loop, "on_advance_end", self._end_epoch, undo)
        around(loop, "on_run_end", self._end_training, undo)
        if self.resumed:
            replace(trainer, "num_sanity_val_steps", 0, undo)
            around(loop, "run", self._resume, undo)
        return run()

    def _call_hooks(
        self, call: Original, trainer: Any, hook: str, *args: Any, **options: Any
    ) -> Any:
        if trainer is self.trainer:
            if hook == "on_before_backward":
                self.enter(Phase.BETWEEN if self.loop._should_accumulate() else Phase.BACKWARD)
            elif hook == "on_train_batch_end" and self._has_updated():
                self.stage = STEPPED
                self.enter(Phase.UPDATED)
            elif hook == "on_validation_start":
                self.has_validated = True
        return call(trainer, hook, *args, **options)

    def _has_updated(self) -> bool:
        # With manual optimization, a program may step an optimiser of which Lightning knows nothing.
        is_manual = not self.trainer.lightning_module.automatic_optimization
        is_changed = is_manual and self.weights and self.weights.have_changed()
        return self.phase == Phase.UPDATING or bool(is_changed)

    def _before_update(self, original: Original, *args: Any) -> None:
        original(*args)
        self.enter(Phase.UPDATING)

    def _end_batch(self, validate: Original, *args: Any) -> None:
        is_step = self.phase == Phase.UPDATED or self.is_behind
        if self.phase == Phase.UPDATED:
            self.mark()
        else:
            self.skip_step()
        self.has_validated = False
        validate(*args)
        self.stage = VALIDATED
        if is_step and self.has_validated:
            self.mark()

    def _end_epoch(self, end: Original) -> None:
        end()
        self.stage = EPOCH_ENDED
        self.mark()

    def _end_training(self, end: Original) -> None:
        self.stage = EPOCH_ENDED
        self.mark(is_finished=True)
        end()

    def _loaders(self) -> list[Any]:
        return list(self.loop._combined_loader.flattened)

    def _start_loader(self, start: Original, fetcher: Any) -> Any:
        if fetcher is not self.loop._data_fetcher:
            return start(fetcher)
        self.order.follow(self._loaders())
        if self.is_behind:
            # Lightning starts the loader before it has set the epoch, and then only needs its length.
            loader = fetcher.combined_loader
            modes = self._module("utilities.combined_loader")._SUPPORTED_MODES
            loader._iterator = modes[loader._mode]["iterator"](loader.flattened, loader._limits)
            return fetcher
        self.order.record(0, is_last=False)
        self.is_epoch_new = True
        return start(fetcher)

    def _fetch(self, fetch: Original, fetcher: Any) -> Any:
        if fetcher is self.loop._data_fetcher and self.is_epoch_new:
            # Without workers, a sampler draws its order only now.
            self.is_epoch_new = False
            self.order.record(1, is_last=True)
            self.unread = self.epoch_loop.batch_progress.current.ready
            if self.shape is None:
                self.shape = batch.Shape(
                    processes=peers.size(),
                    batch=self.batch,
                    accumulation=self.trainer.accumulate_grad_batches,
                    steps_per_epoch=self._steps_per_epoch(self.trainer.accumulate_grad_batches),
                )
                loaders = self._loaders()
                batch.announce(self.shape, self._fixed_by(loaders[0], len(loaders)))
        return fetch(fetcher)

    def _steps_per_epoch(self, accumulation: int) -> int | None:
        batches = self.trainer.num_training_batches
        return None if batches == math.inf else math.ceil(batches / accumulation)

    # Resuming

    def _resume(self, run: Original) -> None:
        assert self.resumed is not None and self.shape is not None
        trainer, loop, epoch_loop, position = self.trainer, self.loop, self.epoch_loop, self.resumed
        for it in (loop, epoch_loop, epoch_loop.val_loop):
            it._restarting = it._loaded_from_state_dict = it._resuming_from_checkpoint = False
        is_within = position["stage"] != EPOCH_ENDED
        # The hooks of an epoch's start run again, because the program may need what they set up.
        for counts in (loop.epoch_progress.total, loop.epoch_progress.current):
            vars(counts).update(dict.fromkeys(vars(counts), counts.started - is_within))
        loop.setup_data()
        trainer.should_stop = position["should_stop"]
        metrics = {name: torch.tensor(value) for name, value in position["metrics"].items()}
        trainer._logger_connector._callback_metrics.update(metrics)
        if is_within:
            self._count_batches()
            around(epoch_loop, "reset", lambda reset: self.is_behind or reset(), self.undo)
            around(epoch_loop, "on_run_start", self._find_place, self.undo)
        around(loop, "on_advance_start", self._start_epoch, self.undo)
        # The hooks of the start and the end run also if no step is left: a program may save its model in them.
        done = type(loop).done.fget
        is_due = lambda it: it is loop and is_within and self.is_behind
        replace(type(loop), "skip", property(lambda it: it is not loop and done(it)), self.undo)
        replace(type(loop), "done", property(lambda it: not is_due(it) and done(it)), self.undo)
        if not is_within:
            self.restore_random()
        run()

    def _count_batches(self) -> None:
        """Sets the counters to the batches of the finished steps, for the present accumulation."""
        assert self.resumed is not None and self.shape is not None
        trainer, progress = self.trainer, self.epoch_loop.batch_progress
        before = self.resumed["accumulation"]
        # A callback may be about to set the accumulation.
        now = trainer.accumulate_grad_batches if self.is_accumulation_ours else before
        batch.require_steps(
            {**self.shape, "steps_per_epoch": self.resumed["steps_per_epoch"]},
            peers.size(),
            self._steps_per_epoch(now),
        )
        current = min(
            math.ceil(progress.current.ready / before) * now, trainer.num_training_batches
        )
        total = progress.total.ready * now // before
        self.unread = self.resumed["unread"] * now // before
        vars(progress.current).update(dict.fromkeys(vars(progress.current), current))
        vars(progress.total).update(dict.fromkeys(vars(progress.total), total))

    def _start_epoch(self, start: Original) -> None:
        if not self.is_behind:
            return start()  # type: ignore[no-any-return]
        assert self.resumed is not None
        if self.resumed["stage"] == EPOCH_ENDED:
            self._wake_workers()
            self.restore_random()
            self.is_behind = False
            return start()  # type: ignore[no-any-return]
        # What these hooks did to the learning rate is in the checkpoint already.
        settings = [state.settings_of(optimizer) for optimizer in self.trainer.optimizers]
        start()
        for optimizer, values in zip(self.trainer.optimizers, settings, strict=False):
            state.set_settings(optimizer.param_groups, values)

    def _wake_workers(self) -> None:
        """Only the first start of persistent workers draws a random number, and that came before the records."""
        for loader in self._loaders():
            if getattr(loader, "persistent_workers", False):
                iter(loader)

    def _find_place(self, start: Original, fetcher: Any) -> None:
        start(fetcher)
        if not self.is_behind:
            return
        assert self.resumed is not None
        progress = self.epoch_loop.batch_progress
        if progress.is_last_batch or self.epoch_loop.done:
            self._wake_workers()
            fetcher.done = progress.is_last_batch
            self._forgive_epoch_end()
        else:
            self._skip(fetcher, progress.current.ready - self.unread)
            fetcher.fetched += self.unread
        self.restore_random()
        self.is_behind = True
        if self.resumed["stage"] == STEPPED:
            self.epoch_loop.on_advance_end(fetcher)
        self.is_behind = False

    def _skip(self, fetcher: Any, batches: int) -> None:
        loaders = self._loaders()
        self.is_behind = False
        if (
            len(self.loader_states) == len(loaders)
            and self.trainer.num_training_batches != math.inf
        ):
            # These loaders know their place.
            fetcher.combined_loader._load_state_dicts(self.loader_states)
            type(fetcher).__iter__.__wrapped__(fetcher)
            fetcher.fetched = batches
            return
        warn_of_unknown_order(loaders, batches)
        with ExitStack() as undo:
            is_quick = len(loaders) == 1 and is_indexed(loaders[0])
            if skipping := Skipping(loaders[0]) if is_quick else None:
                undo.enter_context(skipping)
            if self.trainer.current_epoch > 0:
                self._wake_workers()
            self.order.replay(0)
            if skipping:
                # The last one is loaded, so that the sampler draws its order now.
                skipping.count = batches - 1
            type(fetcher).__iter__.__wrapped__(fetcher)
        self.order.replay(1)
        for _ in range(1 if skipping else batches):
            if next(fetcher, None) is None:
                refuse(
                    f"the data have fewer than the {batches} batches that this epoch has already used"
                )
        fetcher.fetched += batches - 1 if skipping else 0

    def _forgive_epoch_end(self) -> None:
        """No batch of this epoch runs in this process, so what the program collects for its end is empty."""
        module, once = self.trainer.lightning_module, self.undo.enter_context(ExitStack())

        def end(end: Original) -> None:
            once.close()
            try:
                end()
            except Exception as error:
                if peers.is_lost(error):
                    raise
                tell(
                    f"warning: --recover: `on_train_epoch_end` has failed without the outputs of its epoch: {error}"
                )

        around(module, "on_train_epoch_end", end, once)

    # Saving

    def _place(self, stage: str) -> Position:
        trainer = self.trainer
        metrics = dict(trainer._logger_connector._callback_metrics)
        if stage != EPOCH_ENDED and self.epoch_loop.batch_progress.is_last_batch:
            # Callbacks may monitor the epoch's mean. It is that of this process, since there must be no collective.
            for it in self.epoch_loop._results.values():
                if getattr(it, "is_tensor", False) and it.meta.on_epoch and not it.has_reset:
                    mean = it.value / (it.cumulated_batch_size if it.meta.is_mean_reduction else 1)
                    metrics[it.meta.name] = metrics[it.meta.forked_name(on_step=False)] = mean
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

    def _add_position(self, dump: Original, *args: Any, **options: Any) -> Any:
        """Lets training resume exactly from a checkpoint that the program saves after a step."""
        checkpoint = dump(*args, **options)
        epochs = self.loop.epoch_progress.current
        stage = STEPPED if self.phase == Phase.UPDATED else VALIDATED
        is_after_step = self.phase in (Phase.BETWEEN, Phase.UPDATED) and self.shape
        if (
            is_after_step
            and "optimizer_states" in checkpoint
            and not self.loop._should_accumulate()
        ):
            if epochs.processed == epochs.started:
                stage = EPOCH_ENDED
            checkpoint[KEY] = encode(self.position(self._place(stage)))
        return checkpoint

    def snapshot(self) -> tuple[Position, Write]:
        trainer, weights = self.trainer, self.weights
        if weights is None:
            return self._place(self.stage), self._write_together
        connector = trainer._checkpoint_connector
        then = {
            "epoch": trainer.current_epoch,
            "global_step": trainer.global_step,
            "callbacks": self._module("trainer.call")._call_callbacks_state_dict(trainer),
            "lr_schedulers": [it.scheduler.state_dict() for it in trainer.lr_scheduler_configs],
        }
        then, loop = state.outline(then), state.outline(self.loop.state_dict())
        settings = [state.settings_of(optimizer) for optimizer in trainer.optimizers]

        def write(place: Path | None) -> str:
            with ExitStack() as undo:
                with_buffers = lambda get: weights.with_buffers(get())
                around(trainer.strategy, "lightning_module_state_dict", with_buffers, undo)
                checkpoint = type(connector).dump_checkpoint(connector, weights_only=False)
            if place is not None:
                checkpoint.update(then)
                checkpoint["loops"]["fit_loop"] = loop
                for saved, values in zip(checkpoint["optimizer_states"], settings, strict=False):
                    state.set_settings(saved["param_groups"], values)
                state.write(checkpoint, place / FILE)
            return FILE

        return {**self._place(self.stage), "is_plain": True}, write

    def _write_together(self, place: Path | None) -> str:
        assert place is not None
        self.trainer.save_checkpoint(place / FILE, weights_only=False)
        return FILE
