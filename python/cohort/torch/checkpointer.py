"""Saves a sharded model every few steps: to the workers' memory, and sometimes to the store."""

import contextlib
import importlib
import io
import os
import random
import sys
import time
import warnings
import zlib
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import torch
from torch.distributed import checkpoint as dcp
from torch.distributed.checkpoint.state_dict import _get_fqns, get_state_dict, set_state_dict
from torch.utils._pytree import tree_leaves

from . import channel, notices
from .dcp import StorageReader, StorageWriter, can_upload_now, snapshot_saver
from .dtensors import DirectShardCopies
from .optimizer_state import ready_to_load, without_dummy_step
from .transfer import CheckpointError, check_step

# Larger buffers, such as attention masks, count as equal on all ranks.
MAX_RANK_BUFFER_ELEMENTS = 1 << 14


class Checkpointer:
    """Saves and restores a model, its optimizer and the random generators. See docs/guides/sharded-pytorch.md.

    `state` names further objects that are equal on all ranks, and `rank_state` those that differ, such as a data
    loader. Each is a dict, or has `state_dict` and `load_state_dict`. All ranks must make the same calls.
    """

    def __init__(
        self,
        model: torch.nn.Module,
        optimizer: torch.optim.Optimizer | Sequence[torch.optim.Optimizer] | None = None,
        *,
        state: Mapping[str, Any] | None = None,
        rank_state: Mapping[str, Any] | None = None,
        upload_seconds: float = 60,
        folder: str | os.PathLike[str] = "checkpoints",
    ) -> None:
        # Where `load` has found the checkpoint: "memory", "store" or "folder".
        self.source: str | None = None
        self._model = model
        self._optimizers = (
            [optimizer] if isinstance(optimizer, torch.optim.Optimizer) else list(optimizer or [])
        )
        self._state = _check_objects(state or {})
        self._rank_state = _check_objects(rank_state or {})
        self._upload_seconds = upload_seconds
        self._folder = folder
        # A wall-clock time that is saved too, so that frequent restarts cannot postpone uploads forever.
        self._uploaded_at = 0.0
        self._uploaded_step: int | None = None
        # The last plan, and the layout of the state for which it is valid.
        self._plan: dcp.SavePlan | None = None
        self._layout: list[object] = []
        self._has_warned = False
        self._is_first_call = True

    def load(self, *, allow_partial: bool = False) -> int:
        """Restores the newest checkpoint, and returns its step. Returns 0 if there is none.

        With `allow_partial`, the checkpoint may have tensors that the model, the optimizer or `state` lacks.
        """
        self._is_first_call = False
        reader = StorageReader(self._folder, allow_partial=allow_partial)
        if reader.step is None:
            return 0

        entries = reader.read_metadata().state_dict_metadata
        is_same_size = self._check_rank_count(reader.step, entries)
        with (
            ready_to_load(self._model, self._optimizers, entries),
            _without_single_process_warning(),
        ):
            saved = self._collect_shared_state()
            if is_same_size:
                saved["ranks"] = {str(notices.rank()): b""}
            dcp.load(saved, storage_reader=reader)

            own = _deserialize(saved["ranks"][str(notices.rank())]) if is_same_size else None
            if own and self._optimizers:
                saved["optimizer"]["param_groups"] = own["param_groups"]
            if own:
                saved["model"].update(
                    {name: own["buffers"][name] for name in self._rank_buffers(saved["model"])}
                )
            with DirectShardCopies():
                set_state_dict(
                    self._model,
                    self._optimizers,
                    model_state_dict=saved["model"],
                    optim_state_dict=saved["optimizer"],
                )

        own_state = own.get("state", {}) if own else {}
        for name, shared_value in saved["state"].items():
            value = own_state.get(name, shared_value)
            _set_state(self._state[name], _deserialize(value) if type(value) is bytes else value)
        if own:
            self._restore_rank(own)

        self._uploaded_at = saved["uploaded_at"]
        self.source = reader.source
        self._uploaded_step = None if self.source == "memory" else reader.step
        if notices.rank() == 0:
            place = "memory" if self.source == "memory" else f"the {self.source}"
            print(f"cohort.torch: restored step {reader.step} from {place}", flush=True)
        return reader.step

    def save(
        self, step: int, *, upload: bool = False, metrics: Mapping[str, float] | None = None
    ) -> None:
        """Saves the state after `step`. After a notice, waits for the upload and raises `SystemExit`.

        With `upload`, the checkpoint goes to the store even if no upload is due. Without it, the save is skipped while
        the previous one is still being copied.
        """
        check_step(step)
        if self._is_first_call and notices.rank() == 0:
            print(
                "warning: the Checkpointer saves without having loaded, so a restart would train from "
                "the beginning; call load() before the loop",
                file=sys.stderr,
                flush=True,
            )
        self._is_first_call = False

        is_due = abs(time.time() - self._uploaded_at) >= self._upload_seconds
        highest, negated_lowest, must_upload, any_due, is_uploading, is_copying = notices.largest(
            step,
            -step,
            upload or notices.is_stopping(),
            is_due,
            is_due and not can_upload_now(),
            snapshot_saver().is_busy,
        )
        if highest != -negated_lowest:
            raise CheckpointError(
                f"the ranks are saving the steps {-negated_lowest} to {highest}, "
                "expected the same step on all ranks"
            )

        writer = StorageWriter(step, self._folder, metrics=metrics)
        wants_upload = must_upload or (any_due and not is_uploading)
        writer.to_store = bool(wants_upload) and step != self._uploaded_step
        writer.to_memory = bool(os.environ.get(channel.SOCKET_VARIABLE)) and not is_copying
        if writer.to_store:
            self._uploaded_at = time.time()
        if writer.to_store or writer.to_memory:
            self._write(writer)
        if writer.to_store:
            self._uploaded_step = step

        notices.exit_if_stopping()

    def _write(self, writer: StorageWriter) -> None:
        with without_dummy_step(self._optimizers):
            state = self._collect_shared_state()
        own = {
            "objects": {name: _get_state(it) for name, it in self._rank_state.items()},
            "buffers": {
                name: it.cpu().clone() for name, it in self._rank_buffers(state["model"]).items()
            },
            "generators": _generator_states(),
            # The stages of a pipeline have different groups under the same name.
            "param_groups": state["optimizer"].get("param_groups"),
        }
        state["ranks"] = {str(notices.rank()): _serialize(own)}

        # Planning takes longer than the copy, so it is repeated only if some rank's tensors have changed.
        planner = dcp.DefaultSavePlanner()
        planner.set_up_planner(state)
        layout = [_describe(name, value) for name, value in planner.state_dict.items()]
        checksum = _checksum(state["state"])
        has_changed, highest, negated_lowest = notices.largest(
            layout != self._layout, checksum, -checksum
        )
        if highest != -negated_lowest:
            # DCP keeps only one rank's copy of a shared key.
            own["state"] = {name: it for name, it in state["state"].items() if type(it) is bytes}
            state["ranks"] = {str(notices.rank()): _serialize(own)}
            planner.set_up_planner(state)
            self._warn_of_unequal_state()

        if self._plan and not has_changed:
            writer.write_data(self._plan, planner)
            return

        with _without_single_process_warning():
            dcp.save(state, storage_writer=writer)
        self._plan = writer.reusable_plan
        self._layout = layout

    def _warn_of_unequal_state(self) -> None:
        if not self._has_warned and notices.rank() == 0:
            print(
                f"warning: the Checkpointer's state ({', '.join(self._state)}) differs between the ranks, "
                "so with another number of ranks, all would get one rank's; move what differs to rank_state",
                file=sys.stderr,
                flush=True,
            )
        self._has_warned = True

    def _collect_shared_state(self) -> dict[str, Any]:
        weights, optimizer_state = get_state_dict(self._model, self._optimizers)
        return {
            "model": weights,
            "optimizer": optimizer_state,
            "state": {name: _pack(value) for name, value in self._state.items()},
            "uploaded_at": self._uploaded_at,
        }

    def _rank_buffers(self, weights: Mapping[str, Any]) -> dict[str, torch.Tensor]:
        """Returns the buffers of which each rank keeps its own, such as BatchNorm's statistics."""
        names = [
            saved_name
            for name, buffer in self._model.named_buffers(remove_duplicate=False)
            if type(buffer) is torch.Tensor and buffer.numel() <= MAX_RANK_BUFFER_ELEMENTS
            for saved_name in _get_fqns(self._model, name)
        ]
        return {name: weights[name] for name in names if name in weights}

    def _check_rank_count(self, step: int, entries: Mapping[str, Any]) -> bool:
        """Returns whether as many ranks have saved the checkpoint as are loading it."""
        saved_count = sum(name.startswith("ranks.") for name in entries)
        if not saved_count:
            raise CheckpointError(
                f"the checkpoint of step {step} was not saved by a Checkpointer; "
                "restore the script, or start a new run"
            )

        if self._rank_state and saved_count != notices.world_size():
            raise CheckpointError(
                f"the checkpoint has the rank_state of {saved_count} ranks, but {notices.world_size()} "
                f"are running; run with {saved_count}, or keep the position in the data in `state`"
            )
        return saved_count == notices.world_size()

    def _restore_rank(self, saved: dict[str, Any]) -> None:
        for name, target in self._rank_state.items():
            if name not in saved["objects"]:
                raise CheckpointError(
                    f"the checkpoint's rank_state has no `{name}`; restore the script, or start a new run"
                )
            _set_state(target, saved["objects"][name])
        _restore_generators(saved["generators"])


def _check_objects(objects: Mapping[str, Any]) -> dict[str, Any]:
    for name, value in objects.items():
        if not isinstance(value, dict) and not hasattr(value, "load_state_dict"):
            raise CheckpointError(
                f"cannot restore `{name}`: found a {type(value).__name__}, expected a dict or an object with "
                "state_dict and load_state_dict; put it in a dict"
            )
    return dict(objects)


def _get_state(value: Any) -> Any:
    return value.state_dict() if hasattr(value, "state_dict") else dict(value)


def _set_state(target: Any, state: Any) -> None:
    if hasattr(target, "load_state_dict"):
        target.load_state_dict(state)
    else:
        target.clear()
        target.update(state)


def _pack(value: Any) -> Any:
    """Returns an object's state, as one value unless it is sharded: DCP loads only the keys that exist already."""
    state = _get_state(value)
    is_sharded = any(hasattr(leaf, "placements") for leaf in tree_leaves(state))
    return state if is_sharded or isinstance(value, torch.nn.Module) else _serialize(state)


def _checksum(packed_state: Mapping[str, Any]) -> int:
    # Equal tensors on different GPUs are serialized differently.
    values = [it for it in packed_state.values() if type(it) is bytes and b"cuda:" not in it]
    return zlib.crc32(b"".join(values))


def _serialize(value: object) -> bytes:
    file = io.BytesIO()
    torch.save(value, file)
    return file.getvalue()


def _deserialize(data: bytes) -> Any:
    def to_own_device(storage: Any, location: str) -> Any:
        # The rank that saved the value may have had another GPU.
        return storage.cuda() if location.startswith("cuda") else None

    return torch.load(io.BytesIO(data), map_location=to_own_device, weights_only=False)


def _describe(name: str, value: object) -> object:
    if not isinstance(value, torch.Tensor):
        return name
    return name, value.size(), value.dtype, getattr(value, "placements", None)


def _generator_states() -> dict[str, Any]:
    states = {"python": random.getstate(), "torch": torch.get_rng_state()}
    if numpy_random := sys.modules.get("numpy.random"):
        states["numpy"] = numpy_random.get_state()
    if torch.cuda.is_initialized():
        states["cuda"] = torch.cuda.get_rng_state()
    return states


def _restore_generators(states: Mapping[str, Any]) -> None:
    random.setstate(states["python"])
    torch.set_rng_state(states["torch"])
    if "numpy" in states:
        importlib.import_module("numpy.random").set_state(states["numpy"])
    if "cuda" in states and torch.cuda.is_available():
        torch.cuda.set_rng_state(states["cuda"])


@contextlib.contextmanager
def _without_single_process_warning() -> Iterator[None]:
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "torch.distributed is .*uninitialized")
        yield
