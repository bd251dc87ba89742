"""Saves and resumes a training loop that uses Hugging Face's Accelerate. See docs/guides/accelerate.md.

A checkpoint is saved when the script gets the next batch after an update. The script has then finished all its work
for the step, and the epoch in which it resumes is never empty. No such point comes during a validation, which may
outlast a notice, so the loop also saves before a step that a validation may follow.
"""

import copy
import functools
import gc
import os
import sys
import time
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

import torch

from ..inexact import refuse_unless_allowed
from . import notices
from .accelerate_loader import LoaderPass, intercept_iteration, loader_state, restore_loader
from .checkpointer import Checkpointer
from .dcp import StorageReader
from .errors import raise_usage_error, require_int
from .fingerprints import dataset_fingerprints, differing_names

# A save before a validation must protect this much work, so that short epochs do not spend their time saving.
MIN_UNSAVED_SECONDS = 5.0
MIN_WORK_TO_SAVE_RATIO = 10


class ResumePoint(NamedTuple):
    """The number of finished optimizer steps, and the epoch with which the loop must start."""

    step: int
    epoch: int


def resume(
    accelerator: Any,
    loader: Any,
    *,
    state: Mapping[str, Any] | None = None,
    every_steps: int | None = None,
    every_seconds: float | None = None,
    eval_steps: int | None = None,
    folder: str | os.PathLike[str] = "checkpoints",
    allow_partial: bool = False,
) -> ResumePoint:
    """Restores what `accelerator` has prepared, and from now on saves it when due and at a notice.

    The next pass over the training `loader` starts with the first batch that is not trained yet. `state` names
    further objects to keep: dicts, or objects with `state_dict` and `load_state_dict`. `eval_steps` is the number of
    steps between validations, if the script validates within an epoch. With `allow_partial`, the checkpoint may have
    tensors that the models and optimizers lack.
    """
    eval_steps = None if eval_steps is None else require_int("eval_steps", eval_steps)
    _check_supported(accelerator, loader)
    _check_process_count(accelerator, folder)

    loop = _Loop(accelerator, loader, state or {}, every_steps, every_seconds, eval_steps, folder)
    resume_point = loop.restore(allow_partial)
    _check_scheduler(accelerator, state or {}, is_new_run=resume_point.step == 0)
    loop.install_hooks()
    return resume_point


class _Loop:
    """Follows the script through its loader and its optimizers."""

    is_installed = False

    def __init__(
        self,
        accelerator: Any,
        loader: Any,
        state: Mapping[str, Any],
        every_steps: int | None,
        every_seconds: float | None,
        eval_steps: int | None,
        folder: str | os.PathLike[str],
    ) -> None:
        self._accelerator = accelerator
        self._loader = loader
        self._script_state = _ScriptState(accelerator, loader, state)
        self._settings = _settings(accelerator, loader)
        is_stream = isinstance(loader.dataset, torch.utils.data.IterableDataset)
        self._data_fingerprints = {} if is_stream else dataset_fingerprints(loader.dataset)
        self._every_steps = every_steps
        self._every_seconds = every_seconds
        self._eval_steps = eval_steps

        # This process's part of the checkpoint. It is filled during a save, and from a load to the first update.
        self._saved: dict[str, Any] = {}
        self._checkpointer = _create_checkpointer(accelerator, self._saved, folder)

        self._step = 0
        self._saved_step = 0
        self._epoch = 0
        self._steps_in_epoch = 0
        self._batches_since_update = 0
        self._batches_in_step = 0
        self._batches_in_epoch = 0
        self._batches_in_previous_epoch = 0
        self._saved_at = time.monotonic()
        self._save_seconds = 0.0

    def restore(self, allow_partial: bool) -> ResumePoint:
        self._step = self._saved_step = self._checkpointer.load(allow_partial=allow_partial)
        if self._saved:
            self._check_settings(self._saved["settings"], "in the checkpoint", "restore the script")
            if names := differing_names(self._data_fingerprints, self._saved.get("data", {})):
                refuse_unless_allowed(
                    f"{names[0]} differs from when the checkpoint was saved, which changes the "
                    "result; restore it, or seed what creates it and start a new run",
                    raise_usage_error,
                    _warn,
                )
            self._epoch = self._saved["epoch"]
            self._batches_in_previous_epoch = self._saved.get("batches_in_previous_epoch", 0)
            self._script_state.restore(self._saved["script"])
        return ResumePoint(self._step, self._epoch)

    def install_hooks(self) -> None:
        _Loop.is_installed = True
        intercept_iteration(self._loader, self._iterate)
        for optimizer in self._accelerator._optimizers:
            self._watch_optimizer(optimizer)

    def _watch_optimizer(self, optimizer: Any) -> None:
        original_step = optimizer.step

        @functools.wraps(original_step)
        def step(*args: Any, **kwargs: Any) -> Any:
            if self._accelerator.sync_gradients:
                self._count_update()
            return original_step(*args, **kwargs)

        optimizer.step = step

    def _count_update(self) -> None:
        if not self._batches_since_update:
            if not self._steps_in_epoch:
                raise_usage_error(
                    "the optimizer steps without a batch from the loader that resume() was given; "
                    "pass the training loader, and iterate over it after the call"
                )
            # Several optimizers share one step.
            return

        if not self._steps_in_epoch:
            self._check_settings(self._settings, "at resume()", "call it after all preparation")
        if self._batches_since_update > self._accelerator.gradient_accumulation_steps:
            _warn(
                "the script accumulates gradients itself, but enumerate(loader) counts from 0 in a "
                "resumed epoch; use accelerator.accumulate() if the updates depend on that index"
            )

        self._step += 1
        self._steps_in_epoch += 1
        self._batches_in_step = self._batches_since_update
        self._batches_since_update = 0
        self._saved.clear()

    def _iterate(self, batches: Iterator[Any]) -> Iterator[Any]:
        # An evaluation on the training data is not an epoch.
        return self._training_pass(batches) if torch.is_grad_enabled() else batches

    def _training_pass(self, batches: Iterator[Any]) -> Iterator[Any]:
        # A pass might only look at the data, so saving waits for its first update, unless epochs have just one.
        can_save = self._steps_in_epoch == 1 and self._batches_in_epoch == self._batches_in_step
        if self._steps_in_epoch:
            self._epoch += 1
            self._batches_in_previous_epoch = self._batches_in_epoch
        self._steps_in_epoch = 0
        self._batches_since_update = 0

        loader_pass = LoaderPass(self._loader, batches)
        if self._saved:
            self._seek(loader_pass)
        elif not loader_pass.advance():
            return

        while True:
            if can_save and self._should_save(loader_pass.batch_index):
                self._save(loader_pass)

            self._batches_since_update += 1
            self._batches_in_epoch = loader_pass.batch_index + 1
            yield loader_pass.batch
            can_save = not self._batches_since_update
            if not loader_pass.advance():
                return

    def _seek(self, loader_pass: LoaderPass) -> None:
        # The script has repeated the start of the epoch, which may have reset sums or stepped a scheduler.
        self._script_state.restore(self._saved["script"])
        if not loader_pass.seek(self._saved["position"]):
            _warn(
                f"the batch after step {self._step} differs from the one before the restart, so samples may "
                "be repeated or left out; seed the data's split, order and augmentation"
            )

    def _may_validate_after_step(self, batch_index: int) -> bool:
        """Returns whether a validation may follow the step that starts with this batch."""
        if self._eval_steps and (self._step + 1) % self._eval_steps == 0:
            return True
        if self._loader.end_of_dataloader:
            return True

        # A stream has no length, and a script may leave each epoch early.
        epoch_lengths = (self._settings["the loader's length"], self._batches_in_previous_epoch)
        step_length = max(self._accelerator.gradient_accumulation_steps, self._batches_in_step)
        return any(batch_index + count in epoch_lengths for count in range(1, step_length + 1))

    def _should_save(self, batch_index: int) -> bool:
        unsaved_seconds = time.monotonic() - self._saved_at
        min_seconds = max(MIN_UNSAVED_SECONDS, MIN_WORK_TO_SAVE_RATIO * self._save_seconds)
        is_at_risk = unsaved_seconds >= min_seconds and self._may_validate_after_step(batch_index)

        # The processes' clocks differ, but all save if a save is due in one.
        interval = self._every_steps
        is_due = notices.should_save(
            self._step, every_steps=1 if is_at_risk else interval, every_seconds=self._every_seconds
        )
        # A save that was due at the end of an epoch follows one step later.
        return is_due or (
            interval is not None and self._step // interval > self._saved_step // interval
        )

    def _save(self, loader_pass: LoaderPass) -> None:
        open_loaders = self._accelerator.gradient_state.dataloader_references
        if any(loader is not None and loader is not self._loader for loader in open_loaders):
            _warn(
                "a second loader is in the middle of its data, and starts over after a restart; "
                "if it is for training, combine the datasets in one loader"
            )

        started_at = time.monotonic()
        self._saved.update(
            epoch=self._epoch,
            batches_in_previous_epoch=self._batches_in_previous_epoch,
            settings=self._settings,
            data=self._data_fingerprints,
            position=loader_pass.position(),
            script=self._script_state.collect(),
        )
        self._checkpointer.save(self._step, upload=True)
        self._saved_step = self._step
        self._saved.clear()

        self._saved_at = time.monotonic()
        self._save_seconds = self._saved_at - started_at

    def _check_settings(self, expected: Mapping[str, object], when: str, advice: str) -> None:
        for name, value in _settings(self._accelerator, self._loader).items():
            if value != expected[name]:
                raise_usage_error(f"{name} is {value}, but was {expected[name]} {when}; {advice}")


class _ScriptState:
    """One process's state, apart from the weights, the optimizers' moments and the training loader."""

    def __init__(self, accelerator: Any, loader: Any, state: Mapping[str, Any]) -> None:
        self._accelerator = accelerator
        self._models = torch.nn.ModuleList(accelerator._models)
        self._other_loaders = [other for other in accelerator._dataloaders if other is not loader]

        prepared = [*accelerator._schedulers, *accelerator._custom_objects]
        self._objects = {f"prepared.{index}": value for index, value in enumerate(prepared)}
        if accelerator.scaler is not None:
            self._objects["prepared.scaler"] = accelerator.scaler

        for name, value in state.items():
            if not isinstance(value, dict) and not hasattr(value, "load_state_dict"):
                raise_usage_error(
                    f"state[{name!r}] has the type {type(value).__name__}, expected a dict or an object "
                    "with state_dict and load_state_dict; put it in a dict"
                )
            self._objects[name] = value

    def collect(self) -> dict[str, Any]:
        return {
            "objects": {
                name: dict(value) if isinstance(value, dict) else value.state_dict()
                for name, value in self._objects.items()
            },
            "accumulated_batches": self._accelerator.step,
            "buffers": self._own_buffers(),
            "loaders": [loader_state(loader) for loader in self._other_loaders],
            "learning_rates": [group.get("lr") for group in self._parameter_groups()],
            "is_training": [module.training for module in self._models.modules()],
            "requires_grad": [parameter.requires_grad for parameter in self._models.parameters()],
        }

    def restore(self, saved: Mapping[str, Any]) -> None:
        # The objects may keep and change what they are given.
        saved = copy.deepcopy(saved)
        for name, target in self._objects.items():
            if name not in saved["objects"]:
                raise_usage_error(f"the checkpoint's state has no `{name}`; restore the script")
            if isinstance(target, dict):
                target.clear()
                target.update(saved["objects"][name])
            else:
                target.load_state_dict(saved["objects"][name])

        self._accelerator.step = saved["accumulated_batches"]
        for loader, state in zip(self._other_loaders, saved["loaders"], strict=False):
            restore_loader(loader, state)
        for group, rate in zip(self._parameter_groups(), saved["learning_rates"], strict=True):
            group["lr"] = rate

        for buffer, value in zip(self._own_buffers(), saved["buffers"], strict=True):
            buffer.detach().copy_(value)

        modules = list(self._models.modules())
        if len(modules) == len(saved["is_training"]):
            for module, is_training in zip(modules, saved["is_training"], strict=True):
                module.training = is_training
        for parameter, flag in zip(self._models.parameters(), saved["requires_grad"], strict=True):
            parameter.requires_grad_(flag)

    def _own_buffers(self) -> list[torch.Tensor]:
        """Returns the persistent buffers, such as batch norm's statistics, which differ between processes."""
        persistent_names = self._models.state_dict().keys()
        return [buffer for name, buffer in self._models.named_buffers() if name in persistent_names]

    def _parameter_groups(self) -> list[dict[str, Any]]:
        optimizers = self._accelerator._optimizers
        return [group for optimizer in optimizers for group in optimizer.param_groups]


def _create_checkpointer(
    accelerator: Any, process_state: dict[str, Any], folder: str | os.PathLike[str]
) -> Checkpointer:
    models = torch.nn.ModuleList(
        model.module if isinstance(model, torch.nn.parallel.DistributedDataParallel) else model
        for model in accelerator._models
    )
    optimizers = [wrapper.optimizer for wrapper in accelerator._optimizers]

    known_parameters = set(models.parameters())
    groups = [group for optimizer in optimizers for group in optimizer.param_groups]
    if not all(known_parameters.issuperset(group["params"]) for group in groups):
        raise_usage_error(
            "an optimizer has a parameter that is in no prepared model; "
            "put it in a module, and pass that to accelerator.prepare()"
        )

    model = models[0] if len(models) == 1 else models
    return Checkpointer(model, optimizers, rank_state={"accelerate": process_state}, folder=folder)


def _settings(accelerator: Any, loader: Any) -> dict[str, object]:
    """Returns the values that must not change during a run, under their names in messages."""
    try:
        batch_count = len(loader)
    except TypeError:
        batch_count = None

    return {
        "the loader's length": batch_count,
        "the number of prepared models": len(accelerator._models),
        "the number of prepared optimizers": len(accelerator._optimizers),
        "the number of prepared schedulers": len(accelerator._schedulers),
        "the number of registered objects": len(accelerator._custom_objects),
    }


def _check_supported(accelerator: Any, loader: Any) -> None:
    if _Loop.is_installed:
        raise_usage_error("resume() is called twice; expected one training loop in a run")

    kind = accelerator.distributed_type.value
    if kind not in ("NO", "MULTI_CPU", "MULTI_GPU"):
        raise_usage_error(
            f"resume() supports one process or DDP, but Accelerate uses {kind}; "
            "use cohort.torch.should_save() with accelerator.save_state()"
        )

    is_prepared = any(loader is prepared for prepared in accelerator._dataloaders)
    if not (is_prepared and accelerator._models and accelerator._optimizers):
        raise_usage_error(
            "resume() needs a prepared model, optimizer and loader; "
            "call it after accelerator.prepare(), with the loader that prepare() returns"
        )
    if not hasattr(loader, "base_dataloader"):
        raise_usage_error("resume() needs Accelerate 1.0 or newer; upgrade it")
    if accelerator.num_processes > 1 and not accelerator.even_batches:
        raise_usage_error(
            "resume() needs the same steps in all processes; remove even_batches=False"
        )
    if accelerator._save_model_state_pre_hook:
        _warn("the hooks of save_state() are not called; pass what they add to resume() as `state`")


def _check_scheduler(accelerator: Any, state: Mapping[str, Any], is_new_run: bool) -> None:
    """Refuses a scheduler that would start over after a restart."""
    # PyTorch's schedulers add this key.
    is_scheduled = any("initial_lr" in it.param_groups[0] for it in accelerator._optimizers)
    kept_objects = [*accelerator._custom_objects, *state.values()]
    has_scheduler = accelerator._schedulers or any(hasattr(it, "optimizer") for it in kept_objects)
    if not is_scheduled or has_scheduler:
        return

    # A script that computes the rate from the step may add the key too, and has no scheduler to pass. Neither can
    # a scheduler be added to an existing checkpoint.
    problem = "the scheduler is not saved; prepare it, or pass it to resume() in `state`"
    scheduler_class = torch.optim.lr_scheduler.LRScheduler
    if is_new_run and any(issubclass(type(it), scheduler_class) for it in gc.get_objects()):
        raise_usage_error(problem)
    _warn(problem)


def _check_process_count(accelerator: Any, folder: str | os.PathLike[str]) -> None:
    """Refuses another count, with which Accelerate would change the global batch and the schedule."""
    reader = StorageReader(folder)
    if reader.step is None:
        return

    names = reader.read_metadata().state_dict_metadata
    saved_count = sum(name.startswith("ranks.") for name in names)
    if saved_count not in (0, accelerator.num_processes):
        raise_usage_error(
            f"the number of processes is {accelerator.num_processes}, but was {saved_count} in the checkpoint "
            f"of step {reader.step}, so the global batch would change; resume with {saved_count}"
        )


@functools.cache
def _warn(message: str) -> None:
    """Prints each warning once."""
    print(f"warning: cohort.torch.resume: {message}", file=sys.stderr, flush=True)
