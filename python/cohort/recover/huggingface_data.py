"""Keeps the global batch of Hugging Face's Trainer, and the random numbers of its loader."""

from __future__ import annotations

import math
from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

from torch.utils.data import get_worker_info
from torch.utils.data._utils.fetch import _MapDatasetFetcher

from . import batch, peers, state
from .hooks import replace, wrap_function
from .order import RngStates, find_unreproducible_source, parts
from .script.tracker import Values
from .training import Training

SHARDED_STATE = "a sharded state"

OriginalFn = Callable[..., Any]


class DataSession(Training):
    def __init__(self, trainer: Any) -> None:
        super().__init__()
        self.trainer = trainer
        self.args = trainer.args
        self.loader: Any = None
        # The RNG states for the first step after the checkpoint.
        self.random: RngStates = {}
        # The state of the script's data objects at the checkpoint, while they are rewound to the epoch's start.
        self.data_values: Values | None = None

    def _sharding_feature(self) -> str | None:
        # Names the feature that shards the training state across processes, if any.
        trainer = self.trainer
        if trainer.is_deepspeed_enabled or trainer.is_fsdp_enabled:
            return "DeepSpeed" if trainer.is_deepspeed_enabled else "FSDP"
        if self.args.device.type == "xla":
            return "XLA"
        return SHARDED_STATE if state.is_sharded(trainer.model, [trainer.optimizer]) else None

    def _batch(self) -> int:
        """Returns the number of samples per process in a forward pass."""
        is_split = self.args.accelerator_config.split_batches
        return int(self.trainer._train_batch_size // (peers.size() if is_split else 1))

    def _keep_global_batch(self) -> None:
        assert self.shape is not None
        world_size = peers.size()
        configured_steps = self.args.gradient_accumulation_steps
        batch_size = self.shape["batch"] if self.args.auto_find_batch_size else self._batch()
        if world_size != self.shape["processes"]:
            self._report_fitting_sizes(is_fixed=self._sharding_feature() not in (None, "FSDP"))
        if self._sharding_feature() not in (None, "FSDP"):
            batch.require_same_layout(
                self.shape, world_size, batch_size, f"it uses {self._sharding_feature()}"
            )
        steps = batch.compute_accumulation_steps(
            self.shape, world_size, batch_size, configured_steps
        )
        replace(self.args, "gradient_accumulation_steps", steps, self.undo)

    def _report_fitting_sizes(self, is_fixed: bool) -> None:
        shape = self.shape
        assert shape is not None
        if self.args.accelerator_config.split_batches:
            # The processes divide one batch, so the accumulation stays the same.
            rows = self.trainer._train_batch_size
            return batch.report_fitting_sizes(
                shape, 1, is_fixed, lambda size, steps: rows % size == 0
            )

        batch_size = shape["batch"] if self.args.auto_find_batch_size else self._batch()
        rows = _optional_len(self.trainer.train_dataset)

        def keeps_epoch_length(size: int, steps: int) -> bool:
            if not (self.args.dataloader_drop_last and rows and batch_size):
                return True
            return bool(math.ceil(rows // batch_size // size / steps) == shape["steps_per_epoch"])

        batch.report_fitting_sizes(shape, batch_size, is_fixed, keeps_epoch_length)

    def _get_loader(self, original: OriginalFn) -> Any:
        loader = original()
        if self.is_running and not self.args.auto_find_batch_size:
            # The caller is a callback, not the training loop.
            return loader

        self.loader, world_size = loader, peers.size()
        accumulation = self.args.gradient_accumulation_steps
        length = _optional_len(loader)
        steps = None if length is None else max(math.ceil(length / accumulation), 1)
        self.follow_loaders([loader])

        # With dispatched batches, rank 0 reads for all ranks, so the order does not depend on the world size.
        is_dispatched = any(it.__name__ == "DataLoaderDispatcher" for it in type(loader).__mro__)
        custom_sampler = None if is_dispatched else find_unreproducible_source([loader])
        fixed_size_reason = custom_sampler and f"`{custom_sampler}` shards the data"
        if self._sharding_feature() not in (None, "FSDP"):
            fixed_size_reason = f"it uses {self._sharding_feature()}"

        if not self.resume_position:
            self.shape = batch.BatchLayout(
                processes=world_size,
                batch=self._batch(),
                accumulation=accumulation,
                steps_per_epoch=steps,
            )
            batch.log_supported_world_sizes(self.shape, fixed_size_reason)

        # A device mesh of the script's choice needs its number of processes.
        has_mesh = getattr(self.trainer.accelerator, "parallelism_config", None) is not None
        self._report_fitting_sizes(is_fixed=bool(fixed_size_reason) or has_mesh)
        if not self.resume_position:
            return loader

        assert self.shape is not None
        if fixed_size_reason:
            batch.require_same_layout(self.shape, world_size, self._batch(), fixed_size_reason)
        batch.require_same_epoch_length(self.shape, world_size, steps)
        for part in parts([loader]):
            if type(part).__name__ == "LengthGroupedSampler":
                part.batch_size = self.resume_position["group"] or part.batch_size
        return loader

    def _recording_fetches(self) -> ExitStack:
        undo = ExitStack()
        if any(it.__name__ == "DataLoaderShard" for it in type(self.loader).__mro__):
            wrap_function(_MapDatasetFetcher, "fetch", self._fetch, undo)
        return undo

    def _fetch(self, fetch: OriginalFn, *args: Any) -> Any:
        """Accelerate loads each batch a step ahead. A restart loads it again, with the random numbers of that time."""
        if get_worker_info() is not None:
            return fetch(*args)

        script = self.script
        saved_states = None if script.is_resized else script.saved("before the last fetch")
        is_repeated = self.data_values is not None and saved_states is not None
        if is_repeated and saved_states:
            self.order.put(saved_states["random"])
            script.data.put(saved_states["data"])

        random_states = self.order.states()
        data_values = script.data.capture()
        samples = fetch(*args)
        used_states = {
            name: random_states[name]
            for name, it in self.order.states().items()
            if it != random_states[name]
        }
        script.loop_values["before the last fetch"] = {"random": used_states, "data": data_values}

        if is_repeated:
            self.order.put(self.random)
            script.data.put(self.data_values)
            self.data_values = None
        return samples


def _optional_len(data: Any) -> int | None:
    try:
        return len(data)
    except (TypeError, AttributeError):
        return None
