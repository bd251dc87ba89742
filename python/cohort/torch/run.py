"""`Run`: what a training script creates."""

import atexit
import contextlib
import os
import signal
import sys
import threading
import time
from collections.abc import Callable, Generator, Iterator, Mapping
from typing import Any

import torch

from . import channel, errors
from .buffers import Buffers
from .errors import refuse, whole_number
from .gradients import Gradients
from .group import release
from .link import Link, metric_fields
from .loader import Loader, Reader
from .loop import Loop, check_no_process_group
from .member import Member
from .metrics import number
from .order import Order
from .saving import Saver
from .state import State
from .step import Parts, Step

# A command has one series of checkpoints, and each process one connection as a rank.
_links: list[Link] = []
# Before PyTorch 2.7, Python cannot abort and close a group of NCCL.
OLDEST = {"cpu": (2, 4), "cuda": (2, 7)}


def device() -> torch.device:
    """This process's GPU, or the CPU if there is none."""
    if not torch.cuda.is_available():
        return torch.device("cpu")
    # The worker hides the variable from `get` in some processes.
    local = int(os.environ.copy().get("LOCAL_RANK") or 0)
    return torch.device("cuda", local % torch.cuda.device_count())


class Run:
    """Data-parallel training in which ranks can fail, leave and join. See docs/reference/pytorch.md.

    `optimizer` and `scheduler` are one object or a list; `Step.update` steps them. `state` names further objects that
    must survive: dicts, lists, tensors, and anything with `state_dict` and `load_state_dict`. A checkpoint is saved every
    `checkpoint_steps` steps and `checkpoint_seconds` seconds: in a cluster to its store, elsewhere to `folder`.
    """

    device: torch.device
    """Where the batches are put. By default, that of the model."""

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
    ) -> None:
        if _links:
            refuse(
                "the script has created a second Run, but a command has only one; start a command for each"
            )
        self._link = link = Link()
        if os.environ.get(channel.VARIABLE):
            _links.append(link)
        errors.listeners[:] = [self._failed]
        self._has_failed = False
        self._state = State(model, optimizer, scheduler, scaler, state or {})
        check_no_process_group()
        self._seed = whole_number("seed", seed, least=0)
        self.device = checked_device(device, self._state.parameters[0].device)
        if checkpoint_steps is not None:
            checkpoint_steps = whole_number("checkpoint_steps", checkpoint_steps)
        if checkpoint_seconds is not None and not checkpoint_seconds > 0:
            refuse(
                f"checkpoint_seconds is {checkpoint_seconds!r}; expected a positive number or None"
            )
        self._saver = Saver(self._state, folder, checkpoint_steps, checkpoint_seconds)
        self._loop: Loop | None = None
        self._alarms: list[Any] = []
        self._member = Member(link, self.device, self._set_alarm)

    @property
    def rank(self) -> int:
        """It can change from one step to the next. A spare has -1 until its first step."""
        return self._member.place.rank

    @property
    def world_size(self) -> int:
        """The number of ranks now."""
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
    ) -> Iterator[Step]:
        """The steps that remain of `epochs` or `steps`, whichever ends first.

        `dataset` has `__len__` and `__getitem__`. A number n stands for range(n), so the batches are tensors of indices.
        A microbatch has at most `microbatch` samples. `workers` processes read ahead.
        """
        if self._loop is not None:
            refuse(
                "run.steps() was called twice; use one loop with epochs=, and step.ends_epoch for the end of an epoch"
            )
        order = Order(
            length_of(dataset),
            whole_number("global_batch", global_batch),
            self._seed,
            bool(shuffle),
            bool(drop_last),
        )
        if order.steps_per_epoch == 0:
            refuse(
                f"drop_last leaves none of the {order.length} samples for a global batch of {global_batch}; use a smaller one"
            )
        ends = [] if steps is None else [whole_number("steps", steps)]
        ends += [] if epochs is None else [whole_number("epochs", epochs) * order.steps_per_epoch]
        if not ends:
            refuse("run.steps() has no end; pass epochs= or steps=")
        microbatch = None if microbatch is None else whole_number("microbatch", microbatch)
        self._saver.settings = {
            "the length of the data": order.length,
            "global_batch": order.global_batch,
            "seed": order.seed,
            "shuffle": order.shuffle,
            "drop_last": order.drop_last,
            "microbatch": microbatch or "not set",
            "the last step": min(ends),
        }
        state = self._state
        loader = Loader(
            Reader(dataset, collate_fn, self._seed),
            whole_number("workers", workers, least=0),
            self.device,
        )
        parts = Parts(
            state,
            order,
            min(ends),
            loader,
            Gradients(state.model, state.parameters),
            Buffers(state.model),
            self._link,
        )
        self._loop = Loop(parts, self._member, self._saver, microbatch)
        return self._steps(self._loop, parts)

    def log(self, values: Mapping[str, Any] | None = None, /, **named: Any) -> None:
        """Records rank 0's numbers, such as those of a validation, for the last completed step."""
        metrics = {
            name: float(number(name, value)) for name, value in {**(values or {}), **named}.items()
        }
        if self.rank != 0 or not metrics:
            return
        self._link.report("evaluation", step=self.completed, **metric_fields(metrics))
        if self._loop is not None:
            step, earlier = self._loop.evaluated
            self._loop.evaluated = (
                self.completed,
                {**(earlier if step == self.completed else {}), **metrics},
            )
            if self._loop.step is not None and self._loop.step._computing is None:
                # For the leader, that report has ended the wait.
                self._link.outside_since = time.monotonic()

    def stop(self) -> None:
        """Ends the loop on all ranks after this step, as if it were the last. One rank's call is enough."""
        if self._loop is None:
            refuse("run.stop() was called before run.steps(); call it inside the loop")
        self._loop.end_after_step()

    @contextlib.contextmanager
    def busy(self, what: str) -> Iterator[None]:
        """Names long work in the job's status and in `cluster flight`. The step may then take far longer than others."""
        self._link.outside_since = None
        self._link.report("busy", what=str(what)[:200])
        if self._link.flight is not None:
            self._link.flight.tag = str(what)[:48]
        yield

    def _steps(self, loop: Loop, parts: Parts) -> Generator[Step, None, None]:
        def check_caller(*_: object) -> None:
            if not parts.is_updating:
                refuse(
                    "the script has called optimizer.step(), which step.update() does; remove that call"
                )

        steps = loop.steps()
        with contextlib.ExitStack() as stack:
            for close in (
                parts.loader.close,
                parts.gradients.close,
                self._saver.close,
                self._clear_alarms,
            ):
                stack.callback(close)
            stack.callback(self._member.leave, is_last=True)
            for optimizer in self._state.optimizers:
                if hasattr(optimizer, "register_step_pre_hook"):
                    stack.callback(optimizer.register_step_pre_hook(check_caller).remove)
            if not self._link.has_worker and self._saver.is_enabled:
                stack.enter_context(stopping_at_sigterm(self._link))
            stack.callback(steps.close)
            atexit.register(self._at_exit, loop, steps, os.getpid())
            for step in steps:
                self._clear_alarms()
                yield step
        loop.step = None
        atexit.unregister(self._at_exit)

    def _set_alarm(self) -> None:
        """Makes the next module of the forward pass raise. A permanent hook would slow down every step."""

        def alarm(*_: object) -> None:
            step = self._loop.step if self._loop and not torch.compiler.is_compiling() else None
            if step is not None and step._computing == threading.get_ident():
                step._group.check()

        self._alarms.append(torch.nn.modules.module.register_module_forward_pre_hook(alarm))

    def _clear_alarms(self) -> None:
        while self._alarms:
            self._alarms.pop().remove()

    def _failed(self, message: str) -> None:
        self._has_failed = True
        self._link.report("failed", message=message[:2000], retryable=False, blames=None)

    def _at_exit(self, loop: Loop, steps: Generator[Step, None, None], process: int) -> None:
        """A loop that was left early must not pass for a finished training."""
        if os.getpid() != process:
            return
        # A variable may still hold the loop, and later the group's thread no longer runs.
        steps.close()
        self._member.leave(is_last=True)
        if loop.is_abandoned and not self._has_failed and not hasattr(sys, "last_value"):
            print(
                f"error: rank {self.rank} left the loop over run.steps() after step {self.completed}, but not together "
                "with all ranks after an update; to end early, call run.stop()",
                file=sys.stderr,
                flush=True,
            )
            sys.stdout.flush()
            os._exit(1)


def checked_device(given: torch.device | str | None, of_model: torch.device) -> torch.device:
    found = of_model if given is None else torch.device(given)
    if found.type not in ("cpu", "cuda"):
        refuse(f"the device is {found}; Run supports cpu and cuda")
    if found.type != of_model.type:
        refuse(
            f"the device is {found}, but the model is on {of_model}; move it there before you create the optimizer"
        )
    if release() < OLDEST[found.type]:
        oldest = ".".join(map(str, OLDEST[found.type]))
        refuse(f"PyTorch is {torch.__version__}; on {found.type}, Run needs {oldest} or later")
    if found.type == "cuda":
        found = of_model if found.index is None else found
        torch.cuda.set_device(found)
    return found


def length_of(dataset: Any) -> int:
    if isinstance(dataset, int):
        return whole_number("the length of the data", dataset)
    if isinstance(dataset, torch.utils.data.DataLoader):
        refuse(
            "run.steps() got a DataLoader; pass its data set, and its options as collate_fn= and workers="
        )
    if isinstance(dataset, torch.utils.data.IterableDataset) or not all(
        hasattr(dataset, it) for it in ("__len__", "__getitem__")
    ):
        refuse(
            f"the data is a {type(dataset).__name__}; expected a data set with __len__ and __getitem__, or its length"
        )
    return whole_number("the length of the data", len(dataset))


@contextlib.contextmanager
def stopping_at_sigterm(link: Link) -> Iterator[None]:
    """Without a worker's orders, that signal asks for a last checkpoint. A handler of the script stays."""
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
