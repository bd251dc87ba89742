"""Connects Hugging Face's Trainer.

The Trainer computes its place in the data from the step, so the global batch must stay. It resumes at the next step, and would
leave out the evaluation and the save that were due after the last one. They are made up for here.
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
from .folder import MANIFEST, Checkpoint, Position, encode, root
from .hooks import around, missing, replace, tell
from .order import States, parts, unknown_order, warn_of_unknown_order
from .training import Phase, Training, Write

#: Goes into the program's own checkpoints.
POSITION_FILE = "cohort-position.json"
WEIGHTS_FILE = "pytorch_model.bin"
DUTIES = ("should_log", "should_evaluate", "should_save")
NEEDED = """get_batch_samples get_train_dataloader _get_output_dir _load_from_checkpoint _load_rng_state
    _load_optimizer_and_scheduler _maybe_log_save_evaluate _save_checkpoint"""
HYPERPARAMETERS = """learning_rate weight_decay adam_beta1 adam_beta2 adam_epsilon max_grad_norm optim
    lr_scheduler_type warmup_steps warmup_ratio label_smoothing_factor"""

Original = Callable[..., Any]


def adapt(module: ModuleType) -> None:
    around(module.Trainer, "train", _train)


def adapt_search(module: ModuleType) -> None:
    """Many scripts refuse an `output_dir` that has files, unless `get_last_checkpoint` finds a checkpoint in it."""

    def last(original: Original, folder: Any) -> Any:
        found, top = original(folder), root()
        if found is not None or top is None or not os.listdir(folder):
            return found
        if ours := calls.next_checkpoint():
            return str(ours.path)
        if top.exists() and not any(top.rglob(MANIFEST)):
            shutil.rmtree(top, ignore_errors=True)
        return None

    if hasattr(module, "get_last_checkpoint"):
        around(module, "get_last_checkpoint", last)


def _obstacle(trainer: Any, given: dict[str, Any]) -> str | None:
    library = sys.modules["transformers"]
    lacking = missing(trainer, NEEDED) + missing(library.TrainerCallback, "on_pre_optimizer_step")
    if lacking:
        return f"transformers {library.__version__} has no `{lacking[0]}`; use version 5"
    if root() is None:
        return "CLUSTER_CHECKPOINT_DIR is not set"
    if given.get("trial") is not None:
        return "it does not resume `hyperparameter_search`; use `cluster tune`"
    return peers.are_apart(trainer.args.world_size > 1)


def _train(train: Original, trainer: Any, *args: Any, **options: Any) -> Any:
    settle()
    bound = inspect.signature(train).bind(trainer, *args, **options)
    if obstacle := _obstacle(trainer, bound.arguments):
        tell(f"warning: --recover has no effect: {obstacle}")
        return train(trainer, *args, **options)
    training = _Training(trainer, bound.arguments)
    with training.guarded():
        if checkpoint := training.prepare():
            bound.arguments["resume_from_checkpoint"] = str(checkpoint)
        elif (given := training.own_path()) and root() in given.parents:
            # `get_last_checkpoint` has found the checkpoint of another call.
            bound.arguments["resume_from_checkpoint"] = None
        output = train(*bound.args, **bound.kwargs)
    if training.resumed and "train_loss" in getattr(output, "metrics", ()):
        return output._replace(training_loss=output.metrics["train_loss"])
    return output


class _Training(Training):
    def __init__(self, trainer: Any, given: dict[str, Any]) -> None:
        super().__init__()
        self.trainer, self.args, self.given = trainer, trainer.args, given
        self.loader: Any = None
        self.epoch = self.steps_in_epoch = self.first_step = 0
        #: The sum of the losses since the last log.
        self.loss: Any = 0.0
        self.carried: Any = None
        self.has_duties = self.has_epoch_ended = self.is_epoch_new = False
        #: Whether the loop has yet to reach the place of the checkpoint.
        self.is_behind = False
        #: Whether the loop has nothing left to do.
        self.is_over = False
        #: The batches of a resumed stream, in place of the loop's own.
        self.stream: Iterator[Any] | None = None
        #: The random numbers with which the first step after the checkpoint begins.
        self.random: States = {}

    def prepare(self) -> Path | None:
        """Sets the hooks, and returns the checkpoint to resume from."""
        trainer, args, undo = self.trainer, self.args, self.undo
        model = 0 if self._divided_by() else state.signature(trainer.model)
        values = [str(getattr(args, name, None)) for name in HYPERPARAMETERS.split()]
        defaults = getattr(trainer.optimizer, "defaults", {})
        values += [f"{name}={it}" for name, it in defaults.items() if isinstance(it, float)]
        settings = args.max_steps, args.num_train_epochs, args.seed, args.data_seed
        data = [trainer.train_dataset]
        found = self.find(calls.recipe(model, values, settings, data, args.output_dir))
        around(trainer, "get_train_dataloader", self._get_loader, undo)
        around(trainer, "get_batch_samples", self._get_batches, undo)
        around(trainer, "_maybe_log_save_evaluate", self._do_duties, undo)
        around(trainer.callback_handler, "call_event", self._call_event, undo)
        around(trainer.accelerator, "backward", self._backward, undo)
        if found is None:
            return None
        self.is_behind = True
        replace(args, "eval_on_start", False, undo)
        replace(args, "ignore_data_skip", found.position["shape"]["steps_per_epoch"] is None, undo)
        replace(trainer, "_load_rng_state", lambda path: None, undo)
        around(trainer, "log", self._log, undo)
        if args.device.type == "cpu" and not gc.get_freeze_count():
            around(trainer.accelerator, "free_memory", _without_collection, undo)
        if hasattr(trainer, "_run_epoch"):
            around(trainer, "_run_epoch", lambda run, *a, **k: self.is_over or run(*a, **k), undo)
        if found.position.get("is_plain"):
            replace(trainer, "_load_from_checkpoint", self._load_weights, undo)
            replace(trainer, "_load_optimizer_and_scheduler", self._load_optimizer, undo)
        self._keep_global_batch()
        return found.path

    def own_path(self) -> Path | None:
        path = self.given.get("resume_from_checkpoint")
        if path is True:
            folder, utilities = self.args.output_dir, sys.modules["transformers.trainer_utils"]
            path = os.path.isdir(folder) and utilities.get_last_checkpoint(folder)
        return Path(path) if path else None

    def own_checkpoint(self) -> Checkpoint | None:
        try:
            if path := self.own_path():
                saved = json.loads((path / POSITION_FILE).read_bytes())
                if all((path / name).exists() for name in saved["files"]):
                    return Checkpoint(path, saved["position"])
        except (OSError, ValueError, KeyError):
            pass
        return None

    def _divided_by(self) -> str | None:
        trainer = self.trainer
        if trainer.is_deepspeed_enabled or trainer.is_fsdp_enabled:
            return "DeepSpeed" if trainer.is_deepspeed_enabled else "FSDP"
        if self.args.device.type == "xla":
            return "XLA"
        return "a sharded state" if state.is_divided(trainer.model, [trainer.optimizer]) else None

    def _batch(self) -> int:
        """The samples of one process in a forward pass."""
        is_split = self.args.accelerator_config.split_batches
        return int(self.trainer._train_batch_size // (peers.size() if is_split else 1))

    def _keep_global_batch(self) -> None:
        assert self.shape is not None
        size, given = peers.size(), self.args.gradient_accumulation_steps
        each = self.shape["batch"] if self.args.auto_find_batch_size else self._batch()
        if self._divided_by() not in (None, "FSDP"):
            batch.require_same(self.shape, size, each, f"it uses {self._divided_by()}")
        steps = batch.accumulation(self.shape, size, each, given)
        replace(self.args, "gradient_accumulation_steps", steps, self.undo)

    def _get_loader(self, get: Original) -> Any:
        loader = get()
        if self.is_running and not self.args.auto_find_batch_size:
            # A callback has asked.
            return loader
        self.loader, size = loader, peers.size()
        accumulation, length = self.args.gradient_accumulation_steps, _length(loader)
        steps = None if length is None else max(math.ceil(length / accumulation), 1)
        self.order.follow([loader])
        # Rank 0 reads for all if batches are dispatched, so their order does not depend on the size.
        is_dispatched = any(it.__name__ == "DataLoaderDispatcher" for it in type(loader).__mro__)
        name = None if is_dispatched else unknown_order([loader])
        obstacle = name and f"`{name}` divides the data"
        if self._divided_by() not in (None, "FSDP"):
            obstacle = f"it uses {self._divided_by()}"
        if not self.resumed:
            self.shape = batch.Shape(
                processes=size,
                batch=self._batch(),
                accumulation=accumulation,
                steps_per_epoch=steps,
            )
            batch.announce(self.shape, obstacle)
            return loader
        assert self.shape is not None
        if obstacle:
            batch.require_same(self.shape, size, self._batch(), obstacle)
        batch.require_steps(self.shape, size, steps)
        for part in parts([loader]):
            if type(part).__name__ == "LengthGroupedSampler":
                part.batch_size = self.resumed["group"] or part.batch_size
        return loader

    def _call_event(self, call: Original, event: str, *args: Any, **options: Any) -> Any:
        if event in ("on_epoch_begin", "on_epoch_end") and self.is_over:
            return self.trainer.control
        if event == "on_step_end":
            self.steps_in_epoch += 1
            self.has_duties = True
            self.enter(Phase.UPDATED)
        control = call(event, *args, **options)
        if event == "on_pre_optimizer_step":
            self.enter(Phase.UPDATING)
        elif event == "on_epoch_begin":
            self.has_epoch_ended, self.is_epoch_new = False, True
        elif event == "on_epoch_end":
            self.has_epoch_ended = True
        elif event == "on_save":
            self._add_position()
        elif event == "on_train_begin":
            self.trainer.control = control
            self._begin()
            return self.trainer.control
        return control

    def _backward(self, backward: Original, *args: Any, **options: Any) -> Any:
        self.enter(Phase.BACKWARD if self.trainer.accelerator.sync_gradients else Phase.BETWEEN)
        return backward(*args, **options)

    def _begin(self) -> None:
        trainer, position = self.trainer, self.resumed
        self.begin(trainer.model, self._divided_by())
        self.first_step = trainer.state.global_step
        if position is None:
            # The program may resume from a checkpoint of its own.
            steps = self.shape and self.shape["steps_per_epoch"]
            self.epoch, self.steps_in_epoch = divmod(self.first_step, steps or sys.maxsize)
            return
        self.epoch, self.steps_in_epoch = position["epoch"], position["steps_in_epoch"]
        self.first_step, self.has_epoch_ended = position["first_step"], position["has_epoch_ended"]
        trainer._total_loss_scalar, trainer._globalstep_last_logged = position["logged"]
        self.loss = getattr(trainer, "_tr_loss", torch.zeros((), device=self.args.device))
        self.loss += position["loss"]
        self.carried = None if hasattr(trainer, "_tr_loss") else self.loss
        for callback, (name, values) in zip(self._stateful(), position["callbacks"], strict=False):
            if type(callback).__name__ == name:
                vars(callback).update(values)
        self.restore_random()
        trainer.control.should_training_stop = position["should_stop"] or position["is_finished"]
        if position["duties"]:
            vars(trainer.control).update(dict.fromkeys(position["duties"], True))
            self._make_up()
        is_last = self.steps_in_epoch == position["shape"]["steps_per_epoch"]
        if not self.has_epoch_ended and (is_last or trainer.control.should_training_stop):
            self._end_epoch()
        self.is_over = trainer.control.should_training_stop
        self.random = self.order.states()

    def _end_epoch(self) -> None:
        trainer = self.trainer
        handler = trainer.callback_handler
        trainer.control = handler.on_epoch_end(self.args, trainer.state, trainer.control)
        self._make_up()

    def _make_up(self) -> None:
        """Logs, evaluates and saves, as the loop would have."""
        known = {
            "tr_loss": self.loss,
            "model": self.trainer.model_wrapped,
            "epoch": self.epoch,
            "ignore_keys_for_eval": self.given.get("ignore_keys_for_eval"),
            "start_time": time.time(),
        }
        do = self.trainer._maybe_log_save_evaluate
        parameters = inspect.signature(do).parameters.values()
        names = [it.name for it in parameters if it.kind == it.POSITIONAL_OR_KEYWORD]
        # A subclass may only pass `*args` on.
        names = names or [
            "tr_loss",
            "grad_norm",
            "model",
            "trial",
            "epoch",
            "ignore_keys_for_eval",
            "start_time",
        ]
        do(*map(known.get, names))

    def _do_duties(self, do: Original, tr_loss: Any, *args: Any, **options: Any) -> None:
        """The loop calls this after each step, and after each epoch."""
        if self.is_over:
            return
        if self.carried is not None and self.carried is not tr_loss:
            # Before version 5, the sum is a local variable of the loop.
            tr_loss += self.carried
            self.carried = None
        self.loss, control = tr_loss, self.trainer.control
        has_work = any(getattr(control, duty) for duty in DUTIES)
        if self.phase == Phase.UPDATED:
            self.mark()
        do(tr_loss, *args, **options)
        self.has_duties = False
        if self.has_epoch_ended:
            self.epoch, self.steps_in_epoch = self.epoch + 1, 0
            is_last = self.epoch >= self.trainer.state.num_train_epochs
            self.mark(is_finished=is_last or self.trainer.control.should_training_stop)
        elif has_work:
            self.mark()

    def _get_batches(
        self, get: Original, batches: Iterator[Any], *args: Any, **options: Any
    ) -> Any:
        if self.is_over:
            return [], None
        if not self.is_epoch_new:
            return get(self.stream or batches, *args, **options)
        self.is_epoch_new, is_behind, self.is_behind = False, self.is_behind, False
        skipped = self.steps_in_epoch * self.args.gradient_accumulation_steps if is_behind else 0
        if skipped:
            warn_of_unknown_order([self.loader], skipped)
            self.order.replay(0)
        else:
            if is_behind:
                self.order.put(self.random)
            self.order.record(0, is_last=True)
        steps = self.shape and self.shape["steps_per_epoch"]
        if is_behind and steps and self.trainer.state.global_step % steps != self.steps_in_epoch:
            tell(
                "warning: --recover: an epoch has ended early, so the Trainer repeats or leaves out samples"
            )
        if self.resumed and not steps:
            # The Trainer would take a stream's first epoch for its only one.
            if hasattr(self.loader, "set_epoch"):
                self.loader.set_epoch(self.epoch)
            self.stream = itertools.islice(self.loader, skipped, None)
        found = get(self.stream or batches, *args, **options)
        if skipped:
            self.order.put(self.random)
            if self.stream and not found[0]:
                self._end_epoch()
                self.is_over = self.trainer.control.should_training_stop
                self.has_epoch_ended, self.is_epoch_new = False, True
                return self._get_batches(get, batches, *args, **options)
        return found

    def _log(self, log: Original, logs: dict[str, Any], *args: Any, **options: Any) -> Any:
        if "train_loss" in logs:
            # The Trainer's mean has only the steps since this start.
            steps = self.trainer.state.global_step - self.first_step
            rest = 0.0 if self.carried is None else float(self.carried)
            logs["train_loss"] = (self.trainer._total_loss_scalar + rest) / max(steps, 1)
        return log(logs, *args, **options)

    def _stateful(self) -> list[Any]:
        kind = sys.modules["transformers.trainer_callback"].ExportableState
        return [it for it in self.trainer.callback_handler.callbacks if isinstance(it, kind)]

    def _place(self) -> Position:
        trainer, control = self.trainer, self.trainer.control
        grouped = (it for it in parts([self.loader]) if type(it).__name__ == "LengthGroupedSampler")
        return {
            "step": trainer.state.global_step,
            "first_step": self.first_step,
            "epoch": self.epoch,
            "steps_in_epoch": self.steps_in_epoch,
            "has_epoch_ended": self.has_epoch_ended,
            "duties": [duty for duty in DUTIES if self.has_duties and getattr(control, duty)],
            "should_stop": control.should_training_stop,
            "loss": state.outline(self.loss),
            "logged": [trainer._total_loss_scalar, trainer._globalstep_last_logged],
            "group": next((it.batch_size for it in grouped), None),
            "callbacks": [
                (type(it).__name__, state.outline(it.state().get("attributes", {})))
                for it in self._stateful()
            ],
        }

    def _add_position(self) -> None:
        """Lets training resume exactly from the checkpoint that the program has just saved."""
        place = self._place()
        folder = Path(self.trainer._get_output_dir(trial=None), f"checkpoint-{place['step']}")
        if self.args.should_save and not self.args.save_only_model and folder.is_dir():
            place["duties"] = []
            if self.has_epoch_ended:
                place.update(epoch=self.epoch + 1, steps_in_epoch=0)
            files = [name for name in os.listdir(folder) if not name.startswith("rng_state")]
            position = self.position(place)
            (folder / POSITION_FILE).write_text(encode({"files": files, "position": position}))

    def snapshot(self) -> tuple[Position, Write]:
        if self.weights is None:
            return self._place(), self._write_together
        trainer, weights = self.trainer, self.weights
        progress, logs = copy.copy(trainer.state), len(trainer.state.log_history)
        progress.total_flos += trainer.current_flos * peers.size()
        settings = state.settings_of(trainer.optimizer)
        schedule = state.outline(trainer.lr_scheduler.state_dict())
        scaler = getattr(trainer.accelerator, "scaler", None)

        def write(place: Path | None) -> str:
            if place is None:
                return ""
            tensors = weights.with_buffers(trainer.model.state_dict())
            if hasattr(trainer.model, "peft_config"):
                # The program loads the base model again.
                frozen = trainer.model.named_parameters(remove_duplicate=False)
                for name in (name for name, it in frozen if not it.requires_grad):
                    tensors.pop(name, None)
            state.write(tensors, place / WEIGHTS_FILE)
            optimizer = trainer.optimizer.state_dict()
            state.set_settings(optimizer["param_groups"], settings)
            state.write(optimizer, place / "optimizer.pt")
            state.write(schedule, place / "scheduler.pt")
            if scaler is not None:
                state.write(scaler.state_dict(), place / "scaler.pt")
            progress.log_history = progress.log_history[:logs]
            progress.save_to_json(str(place / "trainer_state.json"))
            return "."

        return {**self._place(), "is_plain": True}, write

    def _load_weights(self, path: str, model: Any = None) -> None:
        """The counterpart of `write`. A subclass's own method may expect other files."""
        model = self.trainer.model if model is None else model
        tensors = state.read(Path(path, WEIGHTS_FILE))
        model.load_state_dict(tensors, strict=not hasattr(model, "peft_config"))

    def _load_optimizer(self, path: str) -> None:
        self.trainer.optimizer.load_state_dict(state.read(Path(path, "optimizer.pt")))
        self.trainer.lr_scheduler.load_state_dict(state.read(Path(path, "scheduler.pt")))

    def _write_together(self, place: Path | None) -> str:
        trainer = self.trainer
        with ExitStack() as undo:
            replace(trainer, "_get_output_dir", lambda trial: str(place), undo)
            replace(self.args, "push_to_hub", False, undo)
            replace(self.args, "save_only_model", False, undo)
            # Otherwise the Trainer takes this checkpoint for the best one, and we delete it later.
            replace(self.args, "save_strategy", "no", undo)
            trainer._save_checkpoint(trainer.model_wrapped, None)
        return f"checkpoint-{trainer.state.global_step}"


def _without_collection(free: Original, *args: Any) -> Any:
    """A collection of all that was imported would be half of a warm start. Only a GPU needs the memory at once."""
    gc.freeze()
    try:
        return free(*args)
    finally:
        gc.unfreeze()


def _length(data: Any) -> int | None:
    try:
        return len(data)
    except (TypeError, AttributeError):
        return None
