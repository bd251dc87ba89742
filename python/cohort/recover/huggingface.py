"""Adapts Hugging Face's Trainer for `cluster run --recover`.

The Trainer derives its data position from the step, so the global batch size must not change. It resumes at the
next step and would skip the evaluation and save that were due after the last one, so this module runs them. A
"position" is the extra state needed to resume exactly, and its "duties" are those pending actions.
"""

from __future__ import annotations

import copy
import gc
import inspect
import itertools
import json
import math
import os
import shutil
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from types import ModuleType
from typing import Any

import torch

from . import batch, calls, peers, settle, state
from .folder import MANIFEST, Checkpoint, TrainingPosition, encode, root
from .hooks import missing, replace, tell, wrap_function
from .order import RngStates, find_unreproducible_source, parts, warn_if_order_unverified
from .training import SnapshotWriter, StepPhase, Training

# This file is added to the checkpoints that the user's script saves.
POSITION_FILE = "cohort-position.json"
WEIGHTS_FILE = "pytorch_model.bin"
ACTION_FLAGS = ("should_log", "should_evaluate", "should_save")
REQUIRED_METHODS = """get_batch_samples get_train_dataloader _get_output_dir _load_from_checkpoint _load_rng_state
    _load_optimizer_and_scheduler _maybe_log_save_evaluate _save_checkpoint"""
HYPERPARAMETERS = """learning_rate weight_decay adam_beta1 adam_beta2 adam_epsilon max_grad_norm optim
    lr_scheduler_type warmup_steps warmup_ratio label_smoothing_factor"""

OriginalFn = Callable[..., Any]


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


class _HuggingFaceSession(Training):
    def __init__(self, trainer: Any, train_arguments: dict[str, Any]) -> None:
        super().__init__()
        self.trainer = trainer
        self.args = trainer.args
        self.train_arguments = train_arguments
        self.loader: Any = None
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
        # The RNG states for the first step after the checkpoint.
        self.random: RngStates = {}

    def prepare(self) -> Path | None:
        """Installs the hooks and returns the checkpoint to resume from."""
        trainer = self.trainer
        args = self.args
        undo = self.undo
        model_signature = 0 if self._divided_by() else state.model_signature(trainer.model)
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
        replace(trainer, "_load_rng_state", lambda path: None, undo)
        wrap_function(trainer, "log", self._log, undo)
        if args.device.type == "cpu" and not gc.get_freeze_count():
            wrap_function(trainer.accelerator, "free_memory", _free_memory_without_gc, undo)
        if hasattr(trainer, "_run_epoch"):
            wrap_function(
                trainer, "_run_epoch", lambda run, *a, **k: self.is_over or run(*a, **k), undo
            )
        # A plain checkpoint was written by `snapshot` instead of by the Trainer.
        if checkpoint.position.get("is_plain"):
            replace(trainer, "_load_from_checkpoint", self._load_weights, undo)
            replace(trainer, "_load_optimizer_and_scheduler", self._load_optimizer, undo)

        self._keep_global_batch()
        return checkpoint.path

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

    def _divided_by(self) -> str | None:
        # Names the feature that shards the training state across processes, if any.
        trainer = self.trainer
        if trainer.is_deepspeed_enabled or trainer.is_fsdp_enabled:
            return "DeepSpeed" if trainer.is_deepspeed_enabled else "FSDP"
        if self.args.device.type == "xla":
            return "XLA"
        return "a sharded state" if state.is_sharded(trainer.model, [trainer.optimizer]) else None

    def _batch(self) -> int:
        """Returns the number of samples per process in a forward pass."""
        is_split = self.args.accelerator_config.split_batches
        return int(self.trainer._train_batch_size // (peers.size() if is_split else 1))

    def _keep_global_batch(self) -> None:
        assert self.shape is not None
        world_size = peers.size()
        configured_steps = self.args.gradient_accumulation_steps
        batch_size = self.shape["batch"] if self.args.auto_find_batch_size else self._batch()
        if self._divided_by() not in (None, "FSDP"):
            batch.require_same_layout(
                self.shape, world_size, batch_size, f"it uses {self._divided_by()}"
            )
        steps = batch.compute_accumulation_steps(
            self.shape, world_size, batch_size, configured_steps
        )
        replace(self.args, "gradient_accumulation_steps", steps, self.undo)

    def _get_loader(self, original: OriginalFn) -> Any:
        loader = original()
        if self.is_running and not self.args.auto_find_batch_size:
            # The caller is a callback, not the training loop.
            return loader

        self.loader, world_size = loader, peers.size()
        accumulation = self.args.gradient_accumulation_steps
        length = _optional_len(loader)
        steps = None if length is None else max(math.ceil(length / accumulation), 1)
        self.order.follow([loader])

        # With dispatched batches, rank 0 reads for all ranks, so the order does not depend on the world size.
        is_dispatched = any(it.__name__ == "DataLoaderDispatcher" for it in type(loader).__mro__)
        custom_sampler = None if is_dispatched else find_unreproducible_source([loader])
        fixed_size_reason = custom_sampler and f"`{custom_sampler}` shards the data"
        if self._divided_by() not in (None, "FSDP"):
            fixed_size_reason = f"it uses {self._divided_by()}"

        if not self.resume_position:
            self.shape = batch.BatchLayout(
                processes=world_size,
                batch=self._batch(),
                accumulation=accumulation,
                steps_per_epoch=steps,
            )
            batch.log_supported_world_sizes(self.shape, fixed_size_reason)
            return loader

        assert self.shape is not None
        if fixed_size_reason:
            batch.require_same_layout(self.shape, world_size, self._batch(), fixed_size_reason)
        batch.require_same_epoch_length(self.shape, world_size, steps)
        for part in parts([loader]):
            if type(part).__name__ == "LengthGroupedSampler":
                part.batch_size = self.resume_position["group"] or part.batch_size
        return loader

    def _call_event(self, original: OriginalFn, event: str, *args: Any, **options: Any) -> Any:
        if event in ("on_epoch_begin", "on_epoch_end") and self.is_over:
            return self.trainer.control
        if event == "on_step_end":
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
        elif event == "on_train_begin":
            self.trainer.control = control
            self._on_train_begin()
            return self.trainer.control
        return control

    def _backward(self, backward: OriginalFn, *args: Any, **options: Any) -> Any:
        self.enter(
            StepPhase.BACKWARD if self.trainer.accelerator.sync_gradients else StepPhase.BETWEEN
        )
        return backward(*args, **options)

    def _on_train_begin(self) -> None:
        trainer = self.trainer
        position = self.resume_position
        self.begin(trainer.model, self._divided_by())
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

    def _end_epoch(self) -> None:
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
            self.mark()
        log_save_evaluate(tr_loss, *args, **options)
        self.has_duties = False

        if self.has_epoch_ended:
            self.epoch = self.epoch + 1
            self.steps_in_epoch = 0
            is_last_epoch = self.epoch >= self.trainer.state.num_train_epochs
            self.mark(is_finished=is_last_epoch or self.trainer.control.should_training_stop)
        elif has_work:
            self.mark()

    def _get_batches(
        self, get_batches: OriginalFn, batches: Iterator[Any], *args: Any, **options: Any
    ) -> Any:
        if self.is_over:
            return [], None
        if not self.is_epoch_new:
            return get_batches(self.stream or batches, *args, **options)

        self.is_epoch_new, is_resuming, self.is_behind = False, self.is_behind, False
        batches_to_skip = (
            self.steps_in_epoch * self.args.gradient_accumulation_steps if is_resuming else 0
        )
        if batches_to_skip:
            warn_if_order_unverified([self.loader], batches_to_skip)
            self.order.replay(0)
        else:
            if is_resuming:
                self.order.put(self.random)
            self.order.record(0, is_last=True)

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

        batch_samples = get_batches(self.stream or batches, *args, **options)
        if batches_to_skip:
            self.order.put(self.random)
            if self.stream and not batch_samples[0]:
                self._end_epoch()
                self.is_over = self.trainer.control.should_training_stop
                self.has_epoch_ended = False
                self.is_epoch_new = True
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

    def _place(self) -> TrainingPosition:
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
            "group": next((it.batch_size for it in grouped_samplers), None),
            "callbacks": [
                (type(it).__name__, state.copy_structure(it.state().get("attributes", {})))
                for it in self._stateful_callbacks()
            ],
        }

    def _add_position(self) -> None:
        """Adds the position to the checkpoint that the script just saved, so it can be resumed exactly."""
        loop_position = self._place()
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

    def snapshot(self) -> tuple[TrainingPosition, SnapshotWriter]:
        if self.weights is None:
            return self._place(), self._write_together

        trainer = self.trainer
        weights = self.weights
        trainer_state = copy.copy(trainer.state)
        log_count = len(trainer.state.log_history)
        trainer_state.total_flos += trainer.current_flos * peers.size()
        settings = state.get_optimizer_settings(trainer.optimizer)
        schedule = state.copy_structure(trainer.lr_scheduler.state_dict())
        scaler = getattr(trainer.accelerator, "scaler", None)

        def write(directory: Path | None) -> str:
            if directory is None:
                return ""
            tensors = weights.with_buffers(trainer.model.state_dict())
            if hasattr(trainer.model, "peft_config"):
                # Skip frozen weights, because the script reloads the base model itself.
                named_parameters = trainer.model.named_parameters(remove_duplicate=False)
                for name in (name for name, it in named_parameters if not it.requires_grad):
                    tensors.pop(name, None)
            state.write(tensors, directory / WEIGHTS_FILE)

            optimizer = trainer.optimizer.state_dict()
            state.set_optimizer_settings(optimizer["param_groups"], settings)
            state.write(optimizer, directory / "optimizer.pt")
            state.write(schedule, directory / "scheduler.pt")
            if scaler is not None:
                state.write(scaler.state_dict(), directory / "scaler.pt")

            trainer_state.log_history = trainer_state.log_history[:log_count]
            trainer_state.save_to_json(str(directory / "trainer_state.json"))
            return "."

        return {**self._place(), "is_plain": True}, write

    def _load_weights(self, path: str, model: Any = None) -> None:
        """Loads the weights of a snapshot. A subclass's own loader may expect different files."""
        model = self.trainer.model if model is None else model
        tensors = state.read(Path(path, WEIGHTS_FILE))
        model.load_state_dict(tensors, strict=not hasattr(model, "peft_config"))

    def _load_optimizer(self, path: str) -> None:
        self.trainer.optimizer.load_state_dict(state.read(Path(path, "optimizer.pt")))
        self.trainer.lr_scheduler.load_state_dict(state.read(Path(path, "scheduler.pt")))

    def _write_together(self, directory: Path | None) -> str:
        trainer = self.trainer
        with ExitStack() as undo:
            replace(trainer, "_get_output_dir", lambda trial: str(directory), undo)
            replace(self.args, "push_to_hub", False, undo)
            replace(self.args, "save_only_model", False, undo)
            # Otherwise the Trainer would record this checkpoint, which is deleted later, as its best.
            replace(self.args, "save_strategy", "no", undo)
            trainer._save_checkpoint(trainer.model_wrapped, None)
        return f"checkpoint-{trainer.state.global_step}"


def _free_memory_without_gc(free_memory: OriginalFn, *args: Any) -> Any:
    """Calls `free_memory` without garbage-collecting existing objects.

    A full collection would take half the time of a warm start, and only a GPU needs the memory back immediately.
    """
    gc.freeze()
    try:
        return free_memory(*args)
    finally:
        gc.unfreeze()


def _optional_len(data: Any) -> int | None:
    try:
        return len(data)
    except (TypeError, AttributeError):
        return None
