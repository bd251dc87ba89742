"""Code shared by the PyTorch algorithms: startup, checkpoints, and a single-instance training loop."""

from __future__ import annotations

import atexit
import copy
import ctypes
import gc
import math
import os
import random
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any, NoReturn, TypeVar

import torch
import torch.distributed as dist

from ..files import InputError
from .adam import FusedAdam
from .job import STOPPED_EXIT_CODE, Job

CHECKPOINT_SECONDS = 30
# The numbers of two `mallopt` parameters in glibc.
M_TRIM_THRESHOLD = -1
M_MMAP_THRESHOLD = -3
# The highest value to which glibc raises this threshold by itself.
MMAP_THRESHOLD_BYTES = 32 << 20
MAX_KEPT_FREE_BYTES = 512 << 20
# A smaller step finishes on one thread before sleeping threads could wake up for each of its operations.
MIN_PARALLEL_MULTIPLY_ADDS = 16_000_000

T = TypeVar("T")


def device() -> Any:
    return torch.device("cuda" if torch.cuda.is_available() else "cpu")


def save(folder: Path, network: torch.nn.Module, arguments: Sequence[Any]) -> None:
    """Saves the network's weights together with its constructor `arguments`."""
    torch.save({"arguments": arguments, "weights": network.state_dict()}, folder / "model.pt")


def load(folder: Path, create_network: Callable[..., Any]) -> Any:
    checkpoint = torch.load(folder / "model.pt", "cpu", weights_only=True)
    network = create_network(*checkpoint["arguments"])
    network.load_state_dict(checkpoint["weights"])
    return network.to(device()).eval()


def build_optimizer(job: Job, optimizer_name: str, network: torch.nn.Module) -> Any:
    settings = job.settings
    options = {"lr": settings["learning_rate"], "weight_decay": settings["weight_decay"]}
    momentum = {"momentum": settings.get("momentum", 0)}
    # As in MXNet, Adadelta ignores `learning_rate`, because typical rates are too small for it to learn anything.
    if optimizer_name == "adadelta" and "learning_rate" in job.user_set_names:
        job.log("warning: hyperparameter `learning_rate` has no effect with adadelta")

    optimizer_class, extra_options = {
        "adam": (FusedAdam, {}),
        "sgd": (torch.optim.SGD, momentum),
        "rmsprop": (torch.optim.RMSprop, momentum | {"alpha": 0.9}),
        "adagrad": (torch.optim.Adagrad, {}),
        "adadelta": (torch.optim.Adadelta, {"lr": 1.0}),
    }[optimizer_name]
    return optimizer_class(network.parameters(), **options | extra_options)


def match_parameter_layouts(optimizer: torch.optim.Optimizer) -> None:
    """Gives each restored moment its parameter's memory layout, which fused optimizers assume without checking."""
    for parameter, state in optimizer.state.items():
        for name, value in state.items():
            if torch.is_tensor(value) and value.dim() == 4:
                state[name] = torch.empty_like(parameter, dtype=value.dtype).copy_(value)


class Checkpoint:
    def __init__(
        self, job: Job, network: torch.nn.Module, optimizer: torch.optim.Optimizer
    ) -> None:
        self.job = job
        self.parts = {"network": network, "optimizer": optimizer}
        self.file = job.checkpoints / "state.pt"
        self.identity = job.identity()
        self.saved = time.monotonic()

    def restore(self, state: dict[str, Any]) -> None:
        checkpoint: list[Any] = [None]
        if self.job.rank == 0 and self.file.exists():
            checkpoint[0] = torch.load(self.file, "cpu", weights_only=True)
        if self.job.count > 1:
            dist.broadcast_object_list(checkpoint)

        if checkpoint[0] and checkpoint[0]["identity"] != self.identity:
            self.job.log(
                "the checkpoint has different data or settings, so training starts from scratch"
            )
        elif checkpoint[0]:
            for name, component in self.parts.items():
                component.load_state_dict(checkpoint[0][name])
                if isinstance(component, torch.optim.Optimizer):
                    match_parameter_layouts(component)
            state.update(checkpoint[0]["state"])
            self.job.log(f"continuing from the checkpoint of step {state['step']}")

    def save_if_due(self, state: dict[str, Any], is_stopped: bool) -> None:
        if not is_stopped and time.monotonic() - self.saved <= CHECKPOINT_SECONDS:
            return

        if self.job.rank == 0:
            components = {name: component.state_dict() for name, component in self.parts.items()}
            temp_path = self.file.with_suffix(".new")
            torch.save(components | {"identity": self.identity, "state": state}, temp_path)
            temp_path.replace(self.file)
        self.saved = time.monotonic()


class TrainingLoop:
    """A resumable training loop. The caller iterates over `batches`, and sets `state["is_over"]` to finish.

    All randomness derives from the seed and the step, so resuming does not change the result.
    """

    def __init__(
        self, job: Job, network: torch.nn.Module, optimizer: torch.optim.Optimizer
    ) -> None:
        self.job = job
        self.network = network
        self.optimizer = optimizer
        # `epochs` counts completed epochs, `done` the batches of the current one, and `waited` the reports since
        # the last improvement.
        counters = dict.fromkeys(("step", "epochs", "done", "reported", "waited"), 0)
        self.state: dict[str, Any] = {**counters, "sums": {}, "best": None, "is_over": False}
        self.checkpoint = Checkpoint(job, network, optimizer)
        self.checkpoint.restore(self.state)

    def batches(self, batches_for_epoch: Callable[[random.Random], Sequence[T]]) -> Iterator[T]:
        """Yields batches, with the counters already advanced. `state["done"]` is 0 for an epoch's last batch."""
        job = self.job
        state = self.state
        # Without a GPU, seed only the CPU generator. Seeding all devices takes as long as a small training step.
        set_seed = (torch if device().type == "cuda" else torch.default_generator).manual_seed
        job.defer_stop()

        while not state["is_over"]:
            batches = batches_for_epoch(random.Random(f"{job.seed} {state['epochs']}"))
            for batch in batches[state["done"] :]:
                state["step"] += 1
                state["done"] = (state["done"] + 1) % len(batches)
                state["epochs"] += state["done"] == 0
                set_seed(hash((job.seed, state["step"])))
                if not self.network.training:
                    self.network.train()
                yield batch

                is_stopped = job.is_stopping()
                self.checkpoint.save_if_due(state, is_stopped)
                if is_stopped or state["is_over"]:
                    return

    def optimizer_step(self, loss: torch.Tensor, sums: dict[str, float], clip: float = 0) -> None:
        """Runs one optimizer step, and accumulates `sums` for the next report. A positive `clip` clips gradients by
        value.
        """
        if not math.isfinite(loss.item()):
            raise InputError(f"training diverged at step {self.state['step']}; lower learning_rate")

        self.optimizer.zero_grad()
        loss.backward()
        if clip > 0:
            torch.nn.utils.clip_grad_value_(self.network.parameters(), clip)
        self.optimizer.step()

        for name, value in sums.items():
            self.state["sums"][name] = self.state["sums"].get(name, 0.0) + value

    def report(
        self, report_step: int, metrics: dict[str, float], loss: float | None, min_delta: float
    ) -> None:
        """Reports metrics, and retains the weights with the lowest `loss`.

        An improvement of `min_delta` or less increments `state["waited"]`.
        """
        state = self.state
        self.job.report(report_step, metrics)
        state["sums"], state["reported"] = {}, report_step

        if loss is None:
            return
        if math.isnan(loss):
            raise InputError(f"training diverged at step {state['step']}; lower learning_rate")

        best_loss = state["best"]["loss"] if state["best"] else math.inf
        state["waited"] = 0 if loss < best_loss - min_delta else state["waited"] + 1
        if loss < best_loss:
            network = copy.deepcopy(self.network.state_dict())
            state["best"] = {
                "at": report_step,
                "loss": loss,
                "metrics": metrics,
                "network": network,
            }

    def finish(self, save: Callable[[], None], build_charts: Callable[[int], list[Any]]) -> None:
        """Saves the best model. `build_charts` receives the step number for a final report."""
        job, state, best = self.job, self.state, self.state["best"]
        if best and best["at"] != state["reported"]:
            job.log(f"keeping the best model, from [{best['at']}]; its metrics follow")
            job.report(state["reported"] + 1, best["metrics"])

        if best:
            self.network.load_state_dict(best["network"])
        self.network.eval()
        save()

        # After a stop request, there may be no time to evaluate.
        job.finish(build_charts(state["reported"] + 1) if state["is_over"] else [])
        if not state["is_over"]:
            job.log(f"stopped at step {state['step']}, checkpoint saved")
            sys.exit(STOPPED_EXIT_CODE)


def use_one_thread_if_small(multiply_adds_per_step: float) -> None:
    if multiply_adds_per_step < MIN_PARALLEL_MULTIPLY_ADDS:
        torch.set_num_threads(1)


def keep_freed_memory() -> None:
    """Makes glibc reuse the memory of a step's tensors. Otherwise each step faults the same pages in again."""
    if mallopt := getattr(ctypes.CDLL(None), "mallopt", None):
        mallopt(M_MMAP_THRESHOLD, MMAP_THRESHOLD_BYTES)
        mallopt(M_TRIM_THRESHOLD, MAX_KEPT_FREE_BYTES)


def exit_without_teardown() -> NoReturn:
    """Exits with status 0, without the second that Python takes to free PyTorch's objects one by one."""
    atexit._run_exitfuncs()
    sys.stdout.flush()
    sys.stderr.flush()
    os._exit(0)


def main(package: str | None, train: Callable[[Job], None], is_parallel: bool = False) -> None:
    """Sets up the job, calls `train` and exits. `is_parallel` says whether the algorithm supports multiple instances."""
    # The imported objects live until the exit, so the collector need not visit them. They are unfrozen at the
    # exit, or Triton would report them as leaks.
    gc.freeze()
    atexit.register(gc.unfreeze)
    gc.enable()
    keep_freed_memory()

    job = Job(package)
    torch.set_num_threads(job.threads)
    torch.manual_seed(job.seed)

    if device().type == "cuda":
        torch.cuda.set_device(job.gpu_index)
    if job.gpus and device().type == "cpu":
        job.log("warning: PyTorch finds no GPU, so it trains on the CPU; check the driver")
    elif job.gpus > 1:
        advice = "; use more instances" * is_parallel
        job.log(f"only one of the {job.gpus} GPUs of an instance is used{advice}")

    try:
        job.check_channels()
        if job.count > 1 and not is_parallel:
            raise InputError(
                f"found {job.count} instances, but {job.schema['name']} supports only one"
            )
        train(job)
    except InputError as error:
        sys.exit(str(error))
    exit_without_teardown()
