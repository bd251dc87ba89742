"""What the algorithms with PyTorch share: their start, checkpoints, and a loop for one instance."""

from __future__ import annotations

import copy
import math
import random
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any, TypeVar

import torch
import torch.distributed as dist

from ..files import Refusal
from .job import STOPPED, Job

CHECKPOINT_SECONDS = 30

T = TypeVar("T")


def device() -> Any:
    return torch.device("cuda" if torch.cuda.is_available() else "cpu")


def save(folder: Path, network: Any, arguments: Sequence[Any]) -> None:
    """`arguments`: those of the network's constructor."""
    torch.save({"arguments": arguments, "weights": network.state_dict()}, folder / "model.pt")


def load(folder: Path, make: Callable[..., Any]) -> Any:
    found = torch.load(folder / "model.pt", "cpu", weights_only=True)
    network = make(*found["arguments"])
    network.load_state_dict(found["weights"])
    return network.to(device()).eval()


def optimizer(job: Job, kind: str, network: Any) -> Any:
    given = job.settings
    options = {"lr": given["learning_rate"], "weight_decay": given["weight_decay"]}
    momentum = {"momentum": given.get("momentum", 0)}
    # As in MXNet, adadelta has no rate. With the usual ones, it would learn nothing.
    if kind == "adadelta" and "learning_rate" in job.given:
        job.say("hyperparameter `learning_rate` has no effect with adadelta")
    make, own = {
        "adam": (torch.optim.Adam, {"fused": True}),
        "sgd": (torch.optim.SGD, momentum),
        "rmsprop": (torch.optim.RMSprop, momentum | {"alpha": 0.9}),
        "adagrad": (torch.optim.Adagrad, {}),
        "adadelta": (torch.optim.Adadelta, {"lr": 1.0}),
    }[kind]
    return make(network.parameters(), **options | own)


class Checkpoint:
    def __init__(self, job: Job, network: Any, optimizer: Any) -> None:
        self.job, self.parts = job, {"network": network, "optimizer": optimizer}
        self.file, self.identity = job.checkpoints / "state.pt", job.identity()
        self.saved = time.monotonic()

    def restore(self, state: dict[str, Any]) -> None:
        found: list[Any] = [None]
        if self.job.rank == 0 and self.file.exists():
            found[0] = torch.load(self.file, "cpu", weights_only=True)
        if self.job.count > 1:
            dist.broadcast_object_list(found)
        if found[0] and found[0]["identity"] != self.identity:
            self.job.say("the checkpoint is of other data or settings, so training starts anew")
        elif found[0]:
            for name, part in self.parts.items():
                part.load_state_dict(found[0][name])
            state.update(found[0]["state"])
            self.job.say(f"continuing from the checkpoint of step {state['step']}")

    def save_if_due(self, state: dict[str, Any], is_stopped: bool) -> None:
        if not is_stopped and time.monotonic() - self.saved <= CHECKPOINT_SECONDS:
            return
        if self.job.rank == 0:
            parts = {name: part.state_dict() for name, part in self.parts.items()}
            new = self.file.with_suffix(".new")
            torch.save(parts | {"identity": self.identity, "state": state}, new)
            new.replace(self.file)
        self.saved = time.monotonic()


class Loop:
    """The caller computes each of the `batches`, and ends training by setting `state["is_over"]`.

    All chance depends on the seed and the step, so a checkpoint does not change the result.
    """

    def __init__(self, job: Job, network: Any, optimizer: Any) -> None:
        self.job, self.network, self.optimizer = job, network, optimizer
        # `epochs`: whole ones. `done`: batches of the next. `waited`: reports without a gain.
        counters = dict.fromkeys(("step", "epochs", "done", "reported", "waited"), 0)
        self.state: dict[str, Any] = {**counters, "sums": {}, "best": None, "is_over": False}
        self.checkpoint = Checkpoint(job, network, optimizer)
        self.checkpoint.restore(self.state)

    def batches(self, of_epoch: Callable[[random.Random], Sequence[T]]) -> Iterator[T]:
        """The counters already include the batch. After an epoch's last one, `done` is 0."""
        job, state = self.job, self.state
        # Seeding all devices takes as long as a small step.
        seed = (torch if device().type == "cuda" else torch.default_generator).manual_seed
        job.defer_stop()
        while not state["is_over"]:
            batches = of_epoch(random.Random(f"{job.seed} {state['epochs']}"))
            for batch in batches[state["done"] :]:
                state["step"] += 1
                state["done"] = (state["done"] + 1) % len(batches)
                state["epochs"] += state["done"] == 0
                seed(hash((job.seed, state["step"])))
                if not self.network.training:
                    self.network.train()
                yield batch
                is_stopped = job.is_stopping()
                self.checkpoint.save_if_due(state, is_stopped)
                if is_stopped or state["is_over"]:
                    return

    def learn(self, loss: Any, sums: dict[str, float], clip: float = 0) -> None:
        """Adds `sums` to those since the last report. `clip`: the largest value of a gradient."""
        if not math.isfinite(loss.item()):
            raise Refusal(f"training diverged at step {self.state['step']}; lower learning_rate")
        self.optimizer.zero_grad()
        loss.backward()
        if clip > 0:
            torch.nn.utils.clip_grad_value_(self.network.parameters(), clip)
        self.optimizer.step()
        for name, value in sums.items():
            self.state["sums"][name] = self.state["sums"].get(name, 0.0) + value

    def report(self, at: int, metrics: dict[str, float], loss: float | None, gain: float) -> None:
        """Keeps the weights with the lowest `loss`. One that falls by `gain` or less has `waited`."""
        state = self.state
        self.job.report(at, metrics)
        state["sums"], state["reported"] = {}, at
        if loss is None:
            return
        if math.isnan(loss):
            raise Refusal(f"training diverged at step {state['step']}; lower learning_rate")
        lowest = state["best"]["loss"] if state["best"] else math.inf
        state["waited"] = 0 if loss < lowest - gain else state["waited"] + 1
        if loss < lowest:
            network = copy.deepcopy(self.network.state_dict())
            state["best"] = {"at": at, "loss": loss, "metrics": metrics, "network": network}

    def finish(self, save: Callable[[], None], draw: Callable[[int], list[Any]]) -> None:
        """Leaves the best model. `draw` gets the number for a last report, and returns pictures."""
        job, state, best = self.job, self.state, self.state["best"]
        if best and best["at"] != state["reported"]:
            job.say(f"the model is the best one, that of [{best['at']}]; its metrics follow")
            job.report(state["reported"] + 1, best["metrics"])
        if best:
            self.network.load_state_dict(best["network"])
        self.network.eval()
        save()
        # After a stop, there may be no time to measure.
        job.finish(draw(state["reported"] + 1) if state["is_over"] else [])
        if not state["is_over"]:
            job.say(f"stopped at step {state['step']}, checkpoint saved")
            sys.exit(STOPPED)


def main(package: str | None, train: Callable[[Job], None], is_parallel: bool = False) -> None:
    """`is_parallel`: whether it can train on several instances."""
    job = Job(package)
    torch.set_num_threads(job.threads)
    torch.manual_seed(job.seed)
    if job.gpus and device().type == "cpu":
        job.say("warning: PyTorch finds no GPU, so it trains on the processor; check the driver")
    elif job.gpus > 1:
        advice = "; use more instances" * is_parallel
        job.say(f"only one of the {job.gpus} GPUs of an instance is used{advice}")
    try:
        job.check_channels()
        if job.count > 1 and not is_parallel:
            raise Refusal(f"found {job.count} instances, but {job.schema['name']} trains on one")
        train(job)
    except Refusal as error:
        sys.exit(str(error))
