"""`Run`, the entry point for fault-tolerant PyTorch training scripts."""

import atexit
import contextlib
import os
import signal
import sys
import threading
import time
from collections.abc import Callable, Generator, Iterator, Mapping
from pathlib import Path
from typing import Any

import torch

from . import channel, errors
from .buffers import BufferSynchronizer
from .errors import raise_usage_error, require_int
from .export import find_saved_shards, write_model
from .feed import Feed, IndexedFeed
from .gradients import Gradients
from .group import local_device, release
from .layout import ModelLayout, fsdp_modules, reshard
from .link import WorkerLink, metric_fields
from .loader import MicrobatchDataset, MicrobatchLoader
from .loop import TrainingLoop, check_no_process_group
from .member import GroupMember
from .metrics import number
from .order import DataShare, SampleOrder
from .replica_gradients import ReplicaGradients
from .replicas import ReplicaGroup, find_group
from .saving import CheckpointSaver, one_line_checkpoint_errors
from .state import TrainingState
from .step import Step, StepContext
from .streams import StreamFeed, is_stream

# Used to reject a second `Run` in a cluster. A workload has only one series of checkpoints, and a process has only
# one rank connection to its worker.
_links: list[WorkerLink] = []
# Before PyTorch 2.7, an NCCL group cannot be aborted or closed from Python.
MIN_TORCH_VERSIONS = {"cpu": (2, 4), "cuda": (2, 7)}


def device() -> torch.device:
    """Returns this process's GPU, or the CPU if there is none."""
    return local_device()


class Run:
    """Data-parallel training in which ranks can fail, leave and join. See docs/reference/pytorch.md.

    `optimizer` and `scheduler` are each one object or a list; `Step.update` steps them. `state` names extra objects
    that must survive a failure: dicts, lists, tensors, and anything with `state_dict` and `load_state_dict`. A
    checkpoint is saved every `checkpoint_steps` steps and every `checkpoint_seconds` seconds, to the cluster's
    store, or to `folder` outside a cluster. With `group_size`, the model is sharded over the mesh of `init_group`.
    """

    device: torch.device
    """The device that batches are moved to. Defaults to the model's device."""

    def __init__(
        self,
        model: torch.nn.Module,
        optimizer: Any,
        scheduler: Any = None,
        *,
        scaler: Any = None,
        state: Mapping[str, Any] | None = None,
        seed: int = 0,
        device: torch.device | str | None = None,
        checkpoint_steps: int | None = None,
        checkpoint_seconds: float | None = 60.0,
        folder: str | os.PathLike[str] | None = None,
        group_size: int | None = None,
    ) -> None:
        if _links:
            raise_usage_error(
                "the script has created a second Run, but a command can have only one; start a command for each"
            )

        self._link = link = WorkerLink()
        if os.environ.get(channel.SOCKET_VARIABLE):
            _links.append(link)
        errors.fatal_error_listeners[:] = [self._report_failure]
        self._has_failed = self._has_saved_model = False

        replica = find_group(group_size)
        self._replica = replica or ReplicaGroup()
        if isinstance(model, torch.nn.Module):
            reshard(fsdp_modules(model))

        self._state = TrainingState(
            model, optimizer, scheduler, scaler, state or {}, is_sharded=replica is not None
        )
        self._layout = ModelLayout(self._state, replica) if replica else None
        check_no_process_group(self._state)
        self._seed = require_int("seed", seed, least=0)
        self.device = resolve_device(device, self._state.parameters[0].device)

        if checkpoint_steps is not None:
            checkpoint_steps = require_int("checkpoint_steps", checkpoint_steps)
        if checkpoint_seconds is not None and not checkpoint_seconds > 0:
            raise_usage_error(
                f"checkpoint_seconds is {checkpoint_seconds!r}; expected a positive number or None"
            )

        self._saver = CheckpointSaver(
            self._state, self._replica, folder, checkpoint_steps, checkpoint_seconds
        )
        self._loop: TrainingLoop | None = None
        self._alarms: list[Any] = []
        self._member = GroupMember(link, self._replica, self.device, self._install_interrupt_hook)

    @property
    def rank(self) -> int:
        """This process's rank, which can change between steps. A spare (standby process) has rank -1 until its
        first step.
        """
        return self._member.place.rank

    @property
    def group(self) -> int:
        """The number of this process's replica group, which can change between steps. Rank 0 is in group 0."""
        return self.rank // self._replica.size

    @property
    def world_size(self) -> int:
        """The current number of ranks."""
        return self._member.place.world_size

    @property
    def completed(self) -> int:
        """The number of steps applied. A checkpoint is loaded when the loop over `steps` starts."""
        return self._state.progress.completed

    def steps(
        self,
        dataset: Any,
        *,
        global_batch: int,
        epochs: int | None = None,
        steps: int | None = None,
        microbatch: int | None = None,
        collate_fn: Callable[[list[Any]], Any] | None = None,
        workers: int = 0,
        shuffle: bool = True,
        drop_last: bool = False,
        batched: bool | None = None,
    ) -> Iterator[Step]:
        """Yields the remaining steps, until `epochs` or `steps` is reached, whichever comes first.

        `dataset` needs `__len__` and `__getitem__`. An integer n stands for range(n), so the batches are tensors of
        indices. A microbatch has at most `microbatch` samples. `workers` is the number of prefetching processes.

        `dataset` may also be a stream: an iterable that all ranks read, or a function that returns the iterable of
        a `Lane`. `batched` says whether it yields whole microbatches, as a data loader does.
        """
        if self._loop is not None:
            raise_usage_error(
                "run.steps() was called twice; use one loop with epochs=, and step.ends_epoch for the end of an epoch"
            )

        global_batch = require_int("global_batch", global_batch)
        microbatch = None if microbatch is None else require_int("microbatch", microbatch)
        workers = require_int("workers", workers, least=0)
        steps = None if steps is None else require_int("steps", steps)
        epochs = None if epochs is None else require_int("epochs", epochs)
        if steps is None and epochs is None:
            raise_usage_error("run.steps() has no stopping condition; pass epochs= or steps=")

        feed: Feed
        if is_stream(dataset):
            if workers or drop_last:
                raise_usage_error(
                    "workers= and drop_last= do not apply to a stream; set them on a loader that reads it"
                )
            feed = StreamFeed(
                dataset,
                global_batch=global_batch,
                microbatch=microbatch,
                epochs=epochs,
                steps=steps,
                batched=batched,
                collate_fn=collate_fn,
                seed=self._seed,
                device=self.device,
                link=self._link,
            )
            self._state.record_inputs(None)
        else:
            if batched:
                raise_usage_error("batched= applies only to a stream; remove it")
            length = dataset_length(dataset)
            order = SampleOrder(length, global_batch, self._seed, bool(shuffle), bool(drop_last))
            reader = MicrobatchDataset(dataset, collate_fn, self._seed)
            loader = MicrobatchLoader(reader, workers, self.device)
            feed = IndexedFeed(order, loader, microbatch, epochs, steps)
            self._state.record_inputs(dataset)

        self._saver.settings = feed.settings
        context = self._create_context(feed)
        self._loop = TrainingLoop(context, self._member, self._saver)
        return self._steps(self._loop, context)

    def _create_context(self, feed: Feed) -> StepContext:
        state = self._state
        layout = self._layout
        if layout is None:
            share = DataShare()
            gradients = Gradients(state.model, state.parameters)
        else:
            share = DataShare(
                data_rank=layout.data_rank,
                data_size=layout.data_size,
                counts_samples=layout.counts_samples,
            )
            gradients = ReplicaGradients(state.model, state.parameters, layout, self._replica)

        buffers = BufferSynchronizer(state.model)
        return StepContext(
            state, self._seed, feed, share, self._replica, gradients, buffers, self._link
        )

    def save_model(self, folder: str | os.PathLike[str] | None = None) -> None:
        """Writes the whole model to `model.safetensors` in `folder`, which defaults to the command's model folder.

        Call it on every rank. Rank 0 writes, and gathers a sharded model one tensor at a time.
        """
        folder = folder or os.environ.get("CLUSTER_MODEL_DIR") or "."
        self._has_saved_model = True
        if self.group != 0:
            return

        self._replica.exchange("save_model")
        with one_line_checkpoint_errors():
            weights = self._state.model.state_dict()
            write_model(weights, Path(folder, "model.safetensors"), is_writer=self.rank == 0)

    def log(self, values: Mapping[str, Any] | None = None, /, **named: Any) -> None:
        """Records rank 0's metrics, such as validation results, for the last completed step."""
        metrics = {
            name: float(number(name, value)) for name, value in {**(values or {}), **named}.items()
        }
        if self.rank != 0 or not metrics:
            return

        self._link.report("evaluation", step=self.completed, **metric_fields(metrics))
        if self._loop is not None:
            step, previous_metrics = self._loop.last_validation
            self._loop.last_validation = (
                self.completed,
                {**(previous_metrics if step == self.completed else {}), **metrics},
            )
            if self._loop.step is not None and self._loop.step._computing_thread is None:
                # The report clears the leader's "busy" state, so restart the timer that sets it.
                self._link.outside_since = time.monotonic()

    def stop(self) -> None:
        """Ends the loop on all ranks after this step, as if it were the last. One rank's call is enough."""
        if self._loop is None:
            raise_usage_error("run.stop() was called before run.steps(); call it inside the loop")
        self._loop.end_after_step()

    @contextlib.contextmanager
    def busy(self, what: str) -> Iterator[None]:
        """Labels long-running work in the job's status and in `cluster flight`. The step may then take far longer
        without counting as a hang.
        """
        self._link.outside_since = None
        self._link.report("busy", what=str(what)[:200])
        if self._link.flight is not None:
            self._link.flight.tag = str(what)[:48]
        yield

    def _steps(self, loop: TrainingLoop, parts: StepContext) -> Generator[Step, None, None]:
        def reject_manual_step(*_: object) -> None:
            if not parts.is_updating:
                raise_usage_error(
                    "the script has called optimizer.step(), which step.update() already does; remove that call"
                )

        def require_whole_group(*_: object) -> None:
            # A member that called the model alone would wait forever in its first collective.
            if loop.step is not None and loop.step._computing_thread is None:
                self._replica.exchange("forward")

        steps = loop.steps()
        with contextlib.ExitStack() as stack:
            for close in (
                parts.feed.close,
                parts.gradients.close,
                self._saver.close,
                self._remove_interrupt_hooks,
            ):
                stack.callback(close)
            stack.callback(self._member.leave, is_last=True)

            for optimizer in self._state.optimizers:
                if hasattr(optimizer, "register_step_pre_hook"):
                    stack.callback(optimizer.register_step_pre_hook(reject_manual_step).remove)
            if self._replica.size > 1:
                hook = torch.compiler.disable(require_whole_group)
                stack.enter_context(self._state.model.register_forward_pre_hook(hook, prepend=True))
            if not self._link.has_worker and self._saver.is_enabled:
                stack.enter_context(stop_on_sigterm(self._link))
            stack.callback(steps.close)
            atexit.register(self._at_exit, loop, steps, os.getpid())

            for step in steps:
                self._remove_interrupt_hooks()
                yield step

        loop.step = None
        atexit.unregister(self._at_exit)
        if self._replica.size > 1 and self.rank == 0:
            atexit.register(self._check_saved_model)

    def _check_saved_model(self) -> None:
        """Catches the habit of saving rank 0's `state_dict`, which succeeds with a sharded model too."""
        if self._has_saved_model:
            return

        folder = os.environ.get("CLUSTER_MODEL_DIR")
        if folder and (path := find_saved_shards(Path(folder))):
            sys.stdout.flush()
            print(
                f"error: `{path.name}` holds only one rank's shards, expected the whole model; "
                "replace torch.save() with run.save_model() on every rank, and resume",
                file=sys.stderr,
                flush=True,
            )
            os._exit(1)

        # The script may have saved the model in another folder, or may need none.
        print(
            "warning: the script has not called run.save_model(); torch.save() of a sharded model or its "
            "state_dict() writes only one rank's shards",
            flush=True,
        )

    def _install_interrupt_hook(self) -> None:
        """Interrupts the forward pass at its next module. The hook is temporary, because it would slow down every
        step. A sharded model is never interrupted inside a microbatch.
        """
        if self._state.is_sharded:
            return

        def interrupt(*_: object) -> None:
            step = self._loop.step if self._loop and not torch.compiler.is_compiling() else None
            if step is not None and step._computing_thread == threading.get_ident():
                step._group.check()

        self._alarms.append(torch.nn.modules.module.register_module_forward_pre_hook(interrupt))

    def _remove_interrupt_hooks(self) -> None:
        while self._alarms:
            self._alarms.pop().remove()

    def _report_failure(self, message: str) -> None:
        self._has_failed = True
        self._link.report("failed", message=message[:2000], retryable=False, blames=None)

    def _at_exit(
        self, loop: TrainingLoop, steps: Generator[Step, None, None], owner_pid: int
    ) -> None:
        """Exits with an error if the script left the loop early, so that the job does not count as successful."""
        if os.getpid() != owner_pid:
            return

        # Close the generator now, while the group's thread is still running. If a variable references the
        # generator, it would be garbage collected only after that thread has stopped.
        steps.close()
        self._member.leave(is_last=True)

        # `sys.last_value` exists if Python has already reported an uncaught exception.
        if loop.is_abandoned and not self._has_failed and not hasattr(sys, "last_value"):
            print(
                f"error: rank {self.rank} left the loop over run.steps() after step {self.completed}, but not together "
                "with all ranks after an update; to end early, call run.stop()",
                file=sys.stderr,
                flush=True,
            )
            sys.stdout.flush()
            os._exit(1)


def resolve_device(
    requested: torch.device | str | None, model_device: torch.device
) -> torch.device:
    resolved = model_device if requested is None else torch.device(requested)
    if resolved.type not in ("cpu", "cuda"):
        raise_usage_error(f"the device is {resolved}; Run supports cpu and cuda")
    if resolved.type != model_device.type:
        raise_usage_error(
            f"the device is {resolved}, but the model is on {model_device}; move it there before you create the optimizer"
        )
    if release() < MIN_TORCH_VERSIONS[resolved.type]:
        min_version = ".".join(map(str, MIN_TORCH_VERSIONS[resolved.type]))
        raise_usage_error(
            f"PyTorch is {torch.__version__}; on {resolved.type}, Run needs {min_version} or later"
        )

    if resolved.type == "cuda":
        resolved = model_device if resolved.index is None else resolved
        torch.cuda.set_device(resolved)
    return resolved


def dataset_length(dataset: Any) -> int:
    if isinstance(dataset, int):
        return require_int("the length of the data", dataset)
    if isinstance(dataset, torch.utils.data.DataLoader):
        raise_usage_error(
            "run.steps() got a DataLoader; pass its data set, and its options as collate_fn= and workers="
        )
    if not all(hasattr(dataset, method) for method in ("__len__", "__getitem__")):
        raise_usage_error(
            f"the data is a {type(dataset).__name__}; expected a data set with __len__ and __getitem__, its length, or a stream"
        )
    return require_int("the length of the data", len(dataset))


@contextlib.contextmanager
def stop_on_sigterm(link: WorkerLink) -> Iterator[None]:
    """Outside a cluster, makes SIGTERM trigger a final checkpoint and stop, unless the script has its own handler."""
    if (
        threading.current_thread() is not threading.main_thread()
        or signal.getsignal(signal.SIGTERM) != signal.SIG_DFL
    ):
        yield
        return

    signal.signal(signal.SIGTERM, lambda *_: setattr(link, "stop", True))
    try:
        yield
    finally:
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
