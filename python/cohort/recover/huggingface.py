"""Adapts Hugging Face's Trainer for `cluster run --recover`.

The Trainer derives its data position from the step, so the global batch size must not change. It resumes at the
next step and would skip the evaluation and save that were due after the last one, so this module runs them. A
"position" is the extra state needed to resume exactly, and its "duties" are those pending actions.
"""

from __future__ import annotations

import gc
import inspect
import itertools
import json
import os
import shutil
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, nullcontext
from functools import partial
from pathlib import Path
from types import ModuleType
from typing import Any

import torch

from . import calls, peers, resuming, settle, state
from . import huggingface_formats as formats
from .folder import MANIFEST, Checkpoint, TrainingPosition, encode, root
from .hooks import missing, rank, refuse_inexact_resume, replace, tell, wrap_function
from .huggingface_data import SHARDED_STATE, DataSession, OriginalFn
from .order import parts, warn_if_order_unverified
from .saving import SnapshotWriter
from .script.holders import SelectedAttributes, packages_of
from .script.tracker import StateTracker
from .training import StepPhase

# This file is added to the checkpoints that the user's script saves.
POSITION_FILE = "cohort-position.json"
# The script's functions among the Trainer's attributes.
FUNCTION_ATTRIBUTES = ("compute_loss_func", "compute_metrics", "preprocess_logits_for_metrics")
ACTION_FLAGS = ("should_log", "should_evaluate", "should_save")
REQUIRED_METHODS = """get_batch_samples get_train_dataloader _get_output_dir _load_from_checkpoint _load_rng_state
    _load_optimizer_and_scheduler _maybe_log_save_evaluate _save_checkpoint"""
HYPERPARAMETERS = """learning_rate weight_decay adam_beta1 adam_beta2 adam_epsilon max_grad_norm optim
    lr_scheduler_type warmup_steps warmup_ratio label_smoothing_factor"""


def adapt(module: ModuleType) -> None:
    wrap_function(module.Trainer, "train", _train)


def adapt_search(module: ModuleType) -> None:
    """Makes `get_last_checkpoint` find recovery checkpoints.

    Many scripts reject a non-empty `output_dir` unless that function finds a checkpoint.
    """

    def get_last_checkpoint(original: OriginalFn, folder: Any) -> Any:
        user_checkpoint = original(folder)
        root_dir = root()
        if user_checkpoint is not None or root_dir is None or not os.listdir(folder):
            return user_checkpoint

        if recovery_checkpoint := calls.next_checkpoint():
            return str(recovery_checkpoint.path)
        if root_dir.exists() and not any(root_dir.rglob(MANIFEST)):
            shutil.rmtree(root_dir, ignore_errors=True)
        return None

    if hasattr(module, "get_last_checkpoint"):
        wrap_function(module, "get_last_checkpoint", get_last_checkpoint)


def _unsupported_reason(trainer: Any, train_arguments: dict[str, Any]) -> str | None:
    library = sys.modules["transformers"]
    missing_methods = missing(trainer, REQUIRED_METHODS) + missing(
        library.TrainerCallback, "on_pre_optimizer_step"
    )
    if missing_methods:
        return f"transformers {library.__version__} has no `{missing_methods[0]}`; use version 5"
    if root() is None:
        return "CLUSTER_CHECKPOINT_DIR is not set"
    if train_arguments.get("trial") is not None:
        return "it does not resume `hyperparameter_search`; use `cluster tune`"
    return peers.check_trains_together(trainer.args.world_size > 1)


def _train(train: OriginalFn, trainer: Any, *args: Any, **options: Any) -> Any:
    settle()
    bound_call = inspect.signature(train).bind(trainer, *args, **options)
    if reason := _unsupported_reason(trainer, bound_call.arguments):
        tell(f"warning: --recover has no effect: {reason}")
        return train(trainer, *args, **options)

    session = _HuggingFaceSession(trainer, bound_call.arguments)
    with session.guarded():
        if checkpoint := session.prepare():
            bound_call.arguments["resume_from_checkpoint"] = str(checkpoint)
        elif (
            requested_path := session.requested_checkpoint_path()
        ) and root() in requested_path.parents:
            # `get_last_checkpoint` returned a recovery checkpoint of a different `train` call.
            bound_call.arguments["resume_from_checkpoint"] = None
        output = train(*bound_call.args, **bound_call.kwargs)

    if session.resume_position and "train_loss" in getattr(output, "metrics", ()):
        return output._replace(training_loss=output.metrics["train_loss"])
    return output


class _HuggingFaceSession(DataSession):
    def __init__(self, trainer: Any, train_arguments: dict[str, Any]) -> None:
        super().__init__(trainer)
        self.train_arguments = train_arguments
        # This must be known before any method is patched.
        self.own_format = formats.find_own_format(trainer)
        self.epoch = self.steps_in_epoch = self.first_step = 0
        #: The sum of the losses since the last log.
        self.loss: Any = 0.0
        # The restored loss sum that still has to be added to the loop's own sum.
        self.pending_loss: Any = None
        self.has_duties = self.has_epoch_ended = self.is_epoch_new = False
        # Whether the loop still has to fast-forward to the checkpoint's position.
        self.is_behind = False
        #: Whether the loop has nothing left to do.
        self.is_over = False
        # The batches of a resumed streaming dataset, which replace the loop's iterator.
        self.stream: Iterator[Any] | None = None
        self.reload_weights: Callable[[], None] | None = None
        self.has_repeated_epoch_begin = False
        # The callbacks at the start, and the training arguments that one of them might adjust.
        self.callbacks: list[Any] = []
        self.setting_names: list[str] = []

    def prepare(self) -> Path | None:
        """Installs the hooks and returns the checkpoint to resume from."""
        trainer = self.trainer
        args = self.args
        undo = self.undo
        model_signature = 0 if self._sharding_feature() else state.model_signature(trainer.model)
        hyperparameters = [str(getattr(args, name, None)) for name in HYPERPARAMETERS.split()]
        defaults = getattr(trainer.optimizer, "defaults", {})
        hyperparameters += [
            f"{name}={it}" for name, it in defaults.items() if isinstance(it, float)
        ]
        settings = args.max_steps, args.num_train_epochs, args.seed, args.data_seed
        data = [trainer.train_dataset]
        checkpoint = self.find(
            calls.recipe(model_signature, hyperparameters, settings, data, args.output_dir)
        )

        wrap_function(trainer, "get_train_dataloader", self._get_loader, undo)
        wrap_function(trainer, "get_batch_samples", self._get_batches, undo)
        wrap_function(trainer, "_maybe_log_save_evaluate", self._log_save_evaluate, undo)
        wrap_function(trainer.callback_handler, "call_event", self._call_event, undo)
        wrap_function(trainer.accelerator, "backward", self._backward, undo)
        if checkpoint is None:
            return None

        self.is_behind = True
        replace(args, "eval_on_start", False, undo)
        replace(
            args, "ignore_data_skip", checkpoint.position["shape"]["steps_per_epoch"] is None, undo
        )
        self._choose_loaders(checkpoint)
        wrap_function(trainer, "log", self._log, undo)
        if args.device.type == "cpu" and not gc.get_freeze_count():
            wrap_function(trainer.accelerator, "free_memory", _free_memory_without_gc, undo)
        if hasattr(trainer, "_run_epoch"):
            wrap_function(
                trainer, "_run_epoch", lambda run, *a, **k: self.is_over or run(*a, **k), undo
            )

        self._keep_global_batch()
        return checkpoint.path

    def _choose_loaders(self, checkpoint: Checkpoint) -> None:
        """Replaces the Trainer's loading, unless the Trainer has written the checkpoint."""
        trainer = self.trainer
        undo = self.undo
        if checkpoint.position.get("is_plain"):
            replace(trainer, "_load_from_checkpoint", partial(formats.load_weights, trainer), undo)
            replace(
                trainer,
                "_load_optimizer_and_scheduler",
                partial(formats.load_optimizer, trainer),
                undo,
            )
            self.reload_weights = partial(formats.load_weights, trainer, checkpoint.path)
        elif checkpoint.position.get("has_shard_files"):
            replace(trainer, "_load_from_checkpoint", lambda *args: None, undo)
            replace(
                trainer, "_load_optimizer_and_scheduler", partial(formats.load_shard, trainer), undo
            )
            self.reload_weights = partial(formats.load_shard, trainer, checkpoint.path)
        elif formats.is_overridden(trainer, "_load_rng_state"):
            trainer._load_rng_state(str(checkpoint.path))

        replace(trainer, "_load_rng_state", lambda path: None, undo)
        if checkpoint.position.get("is_plain"):
            # This option would replace the script's callbacks with new objects. Their state is restored anyway.
            replace(self.args, "restore_callback_states_from_checkpoint", False, undo)

    def requested_checkpoint_path(self) -> Path | None:
        path = self.train_arguments.get("resume_from_checkpoint")
        if path is True:
            folder = self.args.output_dir
            utilities = sys.modules["transformers.trainer_utils"]
            path = os.path.isdir(folder) and utilities.get_last_checkpoint(folder)
        return Path(path) if path else None

    def own_checkpoint(self) -> Checkpoint | None:
        try:
            if path := self.requested_checkpoint_path():
                manifest = json.loads((path / POSITION_FILE).read_bytes())
                if all((path / name).exists() for name in manifest["files"]):
                    return Checkpoint(path, manifest["position"])
        except (OSError, ValueError, KeyError):
            pass
        return None

    def _call_event(self, original: OriginalFn, event: str, *args: Any, **options: Any) -> Any:
        if event in ("on_epoch_begin", "on_epoch_end") and self.is_over:
            return self.trainer.control
        if event == "on_train_begin":
            self._on_train_begin(partial(original, event, *args, **options))
            return self.trainer.control
        if event == "on_epoch_begin" and self.has_repeated_epoch_begin:
            self.has_repeated_epoch_begin = False
            return self.trainer.control
        if event == "on_epoch_begin" and self.is_behind:
            self.order.put(self.random)

        if event == "on_step_begin":
            self.start_batch()
        elif event in ("on_epoch_end", "on_prediction_step"):
            self.hangs.set_busy(True)
        elif event == "on_step_end":
            self.steps_in_epoch += 1
            self.has_duties = True
            self.enter(StepPhase.UPDATED)

        control = original(event, *args, **options)
        if event == "on_pre_optimizer_step":
            self.enter(StepPhase.UPDATING)
        elif event == "on_epoch_begin":
            self.has_epoch_ended = False
            self.is_epoch_new = True
        elif event == "on_epoch_end":
            self.has_epoch_ended = True
        elif event == "on_save":
            self._add_position()
        return control

    def _backward(self, backward: OriginalFn, *args: Any, **options: Any) -> Any:
        self.enter(
            StepPhase.BACKWARD if self.trainer.accelerator.sync_gradients else StepPhase.BETWEEN
        )
        return backward(*args, **options)

    def _roots(self) -> Iterator[tuple[str, Any]]:
        trainer = self.trainer
        yield "model", trainer.model
        yield "trainer", trainer
        yield "args", SelectedAttributes(self.args, self.setting_names)
        for name in FUNCTION_ATTRIBUTES:
            yield name, getattr(trainer, name, None)
        for callback in self.callbacks:
            yield type(callback).__name__, callback

    def _track_script(self) -> None:
        trainer = self.trainer
        self.callbacks = list(trainer.callback_handler.callbacks)
        self.setting_names = [name for name, it in vars(self.args).items() if type(it) is float]
        optimizer = trainer.optimizer
        saved = {
            id(it) for it in (optimizer, resuming.unwrap_optimizer(optimizer), trainer.lr_scheduler)
        }
        self.script.tracker = StateTracker(
            self._roots,
            trainer.model,
            packages=packages_of([trainer, *self.callbacks]),
            is_ignored=lambda it: id(it) in saved or self.script.data.covers(it),
            tracks_frozen_weights=hasattr(trainer.model, "peft_config")
            and not self._sharding_feature(),
            tracks_buffers=peers.size() > 1,
        )

    def _repeating_hooks(self) -> AbstractContextManager[None]:
        trainer = self.trainer
        if not self.resume_position or trainer.is_deepspeed_enabled:
            return nullcontext()
        return resuming.repeating_hooks(
            trainer.model, [trainer.optimizer], [trainer.lr_scheduler], self.reload_weights
        )

    def _on_train_begin(self, run_hooks: Callable[[], Any]) -> None:
        trainer = self.trainer
        position = self.resume_position
        self._track_script()
        with self._repeating_hooks():
            trainer.control = run_hooks()
        self.finish_start_hooks()

        self.begin(trainer.model, self._sharding_feature() or self.own_format)
        if self.own_format:
            tell(
                "warning: --recover saves and loads with the subclass's methods; "
                "any weights, optimizer state or schedule that they leave out start again after a restart"
            )
        self.first_step = trainer.state.global_step
        if position is None:
            # The script may still resume from one of its own checkpoints.
            steps = self.shape and self.shape["steps_per_epoch"]
            self.epoch, self.steps_in_epoch = divmod(self.first_step, steps or sys.maxsize)
            return

        self.epoch = position["epoch"]
        self.steps_in_epoch = position["steps_in_epoch"]
        self.first_step = position["first_step"]
        self.has_epoch_ended = position["has_epoch_ended"]
        trainer._total_loss_scalar, trainer._globalstep_last_logged = position["logged"]
        self.loss = getattr(trainer, "_tr_loss", torch.zeros((), device=self.args.device))
        self.loss += position["loss"]
        self.pending_loss = None if hasattr(trainer, "_tr_loss") else self.loss
        if best_path := position.get("best"):
            best_path = self.checkpoints.files.relocate(best_path)
            trainer.state.best_model_checkpoint = best_path if os.path.isdir(best_path) else None
            is_lost = rank() == 0 and trainer.state.best_model_checkpoint is None
            if is_lost and trainer.args.load_best_model_at_end:
                refuse_inexact_resume(
                    f"the best model so far, `{best_path}`, is lost, so load_best_model_at_end "
                    "could return a worse one; start a new command"
                )

        if self.steps_in_epoch:
            # The script may rely on what the epoch's start hooks set up.
            self.restore_script(is_final=False)
            with self._repeating_hooks(), ExitStack() as undo:
                replace(trainer.state, "epoch", float(self.epoch), undo)
                self._begin_epoch()
            self.has_repeated_epoch_begin = True

        self.script.data.put(self.script.saved("data"))
        self.restore_script()
        for callback, (name, values) in zip(
            self._stateful_callbacks(), position["callbacks"], strict=False
        ):
            if type(callback).__name__ == name:
                vars(callback).update(values)
        self.restore_rng_states()

        trainer.control.should_training_stop = position["should_stop"] or position["is_finished"]
        if position["duties"]:
            vars(trainer.control).update(dict.fromkeys(position["duties"], True))
            self._run_pending_actions()
        is_last_step = self.steps_in_epoch == position["shape"]["steps_per_epoch"]
        if not self.has_epoch_ended and (is_last_step or trainer.control.should_training_stop):
            self._end_epoch()

        self.is_over = trainer.control.should_training_stop
        self.random = self.order.states()

    def _begin_epoch(self) -> None:
        trainer = self.trainer
        trainer.control = trainer.callback_handler.on_epoch_begin(
            self.args, trainer.state, trainer.control
        )

    def _end_epoch(self) -> None:
        self.has_repeated_epoch_begin = False
        trainer = self.trainer
        handler = trainer.callback_handler
        trainer.control = handler.on_epoch_end(self.args, trainer.state, trainer.control)
        self._run_pending_actions()

    def _run_pending_actions(self) -> None:
        """Logs, evaluates and saves, as the loop would have."""
        known_arguments = {
            "tr_loss": self.loss,
            "model": self.trainer.model_wrapped,
            "epoch": self.epoch,
            "ignore_keys_for_eval": self.train_arguments.get("ignore_keys_for_eval"),
            "start_time": time.time(),
        }

        log_save_evaluate = self.trainer._maybe_log_save_evaluate
        parameters = inspect.signature(log_save_evaluate).parameters.values()
        names = [it.name for it in parameters if it.kind == it.POSITIONAL_OR_KEYWORD]
        # An override may take only `*args`, so fall back to the standard parameter order.
        names = names or [
            "tr_loss",
            "grad_norm",
            "model",
            "trial",
            "epoch",
            "ignore_keys_for_eval",
            "start_time",
        ]
        log_save_evaluate(*map(known_arguments.get, names))

    def _log_save_evaluate(
        self, log_save_evaluate: OriginalFn, tr_loss: torch.Tensor, *args: Any, **options: Any
    ) -> None:
        """Wraps `_maybe_log_save_evaluate`, which the loop calls after each step and each epoch."""
        if self.is_over:
            return
        if self.pending_loss is not None and self.pending_loss is not tr_loss:
            # Before transformers 5, the loss sum is a local variable of the loop.
            tr_loss += self.pending_loss
            self.pending_loss = None

        self.loss, control = tr_loss, self.trainer.control
        has_work = any(getattr(control, flag) for flag in ACTION_FLAGS)
        if self.phase == StepPhase.UPDATED:
            ends_epoch = self.shape and self.steps_in_epoch == self.shape["steps_per_epoch"]
            self.mark(
                will_evaluate=control.should_evaluate
                or bool(ends_epoch and self.args.eval_strategy == "epoch")
            )
        if control.should_save:
            self.hangs.set_busy(True)
        log_save_evaluate(tr_loss, *args, **options)
        self.has_duties = False

        if self.has_epoch_ended:
            self.epoch = self.epoch + 1
            self.steps_in_epoch = 0
            is_last_epoch = self.epoch >= self.trainer.state.num_train_epochs
            self.mark(is_finished=is_last_epoch or self.trainer.control.should_training_stop)
        elif has_work:
            self.mark()
            self.hangs.set_busy(False)

    def _get_batches(
        self, get_batches: OriginalFn, batches: Iterator[Any], *args: Any, **options: Any
    ) -> Any:
        if self.is_over:
            return [], None
        if not self.is_epoch_new:
            with self._recording_fetches():
                return get_batches(self.stream or batches, *args, **options)

        self.is_epoch_new, is_resuming, self.is_behind = False, self.is_behind, False
        batches_to_skip = (
            self.steps_in_epoch * self.args.gradient_accumulation_steps if is_resuming else 0
        )
        if batches_to_skip:
            warn_if_order_unverified([self.loader], batches_to_skip)
            self.data_values = self.script.data.capture()
            self.replay_epoch_start(0)
        else:
            self.record_epoch_start(0, is_last=True)

        steps = self.shape and self.shape["steps_per_epoch"]
        if is_resuming and steps and self.trainer.state.global_step % steps != self.steps_in_epoch:
            tell(
                "warning: --recover: an epoch has ended early, so the Trainer repeats or leaves out samples"
            )
        if self.resume_position and not steps:
            # The Trainer would treat a stream's first epoch as its only epoch.
            if hasattr(self.loader, "set_epoch"):
                self.loader.set_epoch(self.epoch)
            self.stream = itertools.islice(self.loader, batches_to_skip, None)

        with self._recording_fetches():
            batch_samples = get_batches(self.stream or batches, *args, **options)
        if self.data_values is not None:
            self.order.put(self.random)
            self.script.data.catch_up(self.data_values)
            self.data_values = None
            if self.stream and not batch_samples[0]:
                self._end_epoch()
                self.is_over = self.trainer.control.should_training_stop
                self._begin_epoch()
                return self._get_batches(get_batches, batches, *args, **options)
        return batch_samples

    def _log(self, log: OriginalFn, logs: dict[str, Any], *args: Any, **options: Any) -> Any:
        if "train_loss" in logs:
            # The Trainer's mean covers only the steps since the restart.
            steps = self.trainer.state.global_step - self.first_step
            carried_loss = 0.0 if self.pending_loss is None else float(self.pending_loss)
            logs["train_loss"] = (self.trainer._total_loss_scalar + carried_loss) / max(steps, 1)
        return log(logs, *args, **options)

    def _stateful_callbacks(self) -> list[Any]:
        exportable_type = sys.modules["transformers.trainer_callback"].ExportableState
        return [
            it for it in self.trainer.callback_handler.callbacks if isinstance(it, exportable_type)
        ]

    def _build_position(self) -> TrainingPosition:
        trainer, control = self.trainer, self.trainer.control
        grouped_samplers = (
            it for it in parts([self.loader]) if type(it).__name__ == "LengthGroupedSampler"
        )
        return {
            "step": trainer.state.global_step,
            "first_step": self.first_step,
            "epoch": self.epoch,
            "steps_in_epoch": self.steps_in_epoch,
            "has_epoch_ended": self.has_epoch_ended,
            "duties": [flag for flag in ACTION_FLAGS if self.has_duties and getattr(control, flag)],
            "should_stop": control.should_training_stop,
            "loss": state.copy_structure(self.loss),
            "logged": [trainer._total_loss_scalar, trainer._globalstep_last_logged],
            "best": trainer.state.best_model_checkpoint,
            "group": next((it.batch_size for it in grouped_samplers), None),
            "callbacks": [
                (type(it).__name__, state.copy_structure(it.state().get("attributes", {})))
                for it in self._stateful_callbacks()
            ],
        }

    def _add_position(self) -> None:
        """Adds the position to the checkpoint that the script just saved, so it can be resumed exactly."""
        loop_position = self._build_position()
        folder = Path(
            self.trainer._get_output_dir(trial=None), f"checkpoint-{loop_position['step']}"
        )
        if self.args.should_save and not self.args.save_only_model and folder.is_dir():
            loop_position["duties"] = []
            if self.has_epoch_ended:
                loop_position.update(epoch=self.epoch + 1, steps_in_epoch=0)
            files = [name for name in os.listdir(folder) if not name.startswith("rng_state")]
            position = self.position(loop_position)
            (folder / POSITION_FILE).write_text(encode({"files": files, "position": position}))
            self.has_own_checkpoint = True

    def step(self) -> int:
        return int(self.trainer.state.global_step)

    def loop_objects(self) -> dict[str, list[Any]]:
        trainer = self.trainer
        return {
            "optimizer": [trainer.optimizer],
            "lr_scheduler": [trainer.lr_scheduler],
            "callbacks": list(trainer.callback_handler.callbacks),
        }

    def named_paths(self) -> list[str]:
        return [self.trainer.state.best_model_checkpoint or ""]

    def snapshot(self) -> tuple[TrainingPosition, SnapshotWriter]:
        trainer = self.trainer
        if self.weights:
            return self._build_position(), formats.snapshot(
                trainer, self.weights, self.script.tracker.tracked_tensors
            )
        if self._sharding_feature() == SHARDED_STATE and not self.own_format:
            return {**self._build_position(), "has_shard_files": True}, partial(
                formats.write_shard, trainer
            )
        return self._build_position(), partial(formats.write_with_trainer, trainer)


def _free_memory_without_gc(free_memory: OriginalFn, *args: Any) -> Any:
    """Calls `free_memory` without garbage-collecting existing objects.

    A full collection takes tenths of a second, and only a GPU needs the memory back immediately.
    """
    gc.freeze()
    try:
        return free_memory(*args)
    finally:
        gc.unfreeze()
