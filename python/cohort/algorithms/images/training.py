"""The training loop: several instances, schedules, checkpoints and early stopping.

The order of the images and their changes depend only on the seed and the epoch, so a training that
continues from a checkpoint computes what it would have computed anyway.
"""

from __future__ import annotations

import copy
import itertools
import math
import random
import re
import sys
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any, TypeVar

import torch
import torch.distributed as dist

from .. import loop
from ..job import STOPPED, Job
from . import weights
from .sources import BadData

# A higher rate was chosen for SageMaker's default, SGD. With Adam it would ruin pretrained weights.
ADAM_RATE_MAX = 0.003
RATES = {"adam": 1e-3, "sgd": 0.01, "nag": 0.01, "rmsprop": 1e-4, "adadelta": 1.0, "adagrad": 0.01}
WARM_UP_STEPS_MAX = 500
GRADIENT_NORM_MAX = 10.0

T = TypeVar("T")


class Task(ABC):
    """What an algorithm learns. Its constructor reads the channels and builds the network."""

    network: Any
    train: Sequence[Any]
    validation: Sequence[Any]
    # The metric that early stopping watches. Higher is better.
    objective: str

    @abstractmethod
    def load(self, example: Any, dice: random.Random | None) -> tuple[Any, Any]:
        """The input and the target. With `dice`, they are for training."""

    def batch(self, inputs: Sequence[Any], device: Any) -> Any:
        return torch.stack(inputs).to(device, memory_format=torch.channels_last)

    @abstractmethod
    def losses(self, network: Any, inputs: Any, targets: list[Any]) -> dict[str, Any]:
        """Means over a batch. `train:loss` is minimised."""

    @abstractmethod
    def predict(self, inputs: Any, targets: list[Any]) -> list[Any]:
        """What `measure` needs to know of each image."""

    @abstractmethod
    def measure(self, results: list[Any]) -> dict[str, float]:
        """The metrics, from the results of all validation images in their order."""

    @abstractmethod
    def save(self, results: list[Any]) -> list[dict[str, Any]]:
        """Writes the model, and returns its pictures."""


def split(job: Job, read: Callable[[str], list[T]]) -> tuple[list[T], list[T]]:
    """The examples for training and for validation."""
    train = read("train")
    if "validation" in job.channels:
        return train, read("validation")
    order = random.Random(0).sample(range(len(train)), len(train))
    held = set(order[: int(len(train) * job.settings["validation_fraction"])])
    kept = [one for at, one in enumerate(train) if at not in held]
    return kept, [train[at] for at in sorted(held)]


def optimizer_of(job: Job, network: Any) -> Any:
    given = job.settings
    pattern, rate = given["freeze_layer_pattern"], given["learning_rate"]
    named = dict(network.named_parameters())
    try:
        frozen = [name for name in named if pattern and re.match(pattern, name)]
    except re.error as error:
        raise BadData(f"freeze_layer_pattern is no regular expression: {error}") from None
    if pattern and len(frozen) in (0, len(named)):
        raise BadData(
            f"freeze_layer_pattern matches {len(frozen)} of {len(named)} parameters, expected some; "
            f"their names go from {next(iter(named))} to {next(reversed(named))}"
        )
    for name in frozen:
        named[name].requires_grad_(False)
    kind = given["optimizer"] or ("sgd" if (rate or 0) > ADAM_RATE_MAX else "adam")
    optim, momentum = torch.optim, given["momentum"]
    betas, eps = (given["beta_1"], given["beta_2"]), given["eps"]
    make, options = {
        "adam": (optim.AdamW, {"betas": betas, "eps": eps, "fused": True}),
        "sgd": (optim.SGD, {"momentum": momentum}),
        "nag": (optim.SGD, {"momentum": momentum, "nesterov": momentum > 0}),
        "rmsprop": (optim.RMSprop, {"alpha": given["gamma"], "eps": eps}),
        "adadelta": (optim.Adadelta, {}),
        "adagrad": (optim.Adagrad, {}),
    }[kind]
    rate = rate or RATES[kind]
    job.say(f"optimizer {kind} with the learning rate {rate:g}")
    free = [it for it in named.values() if it.requires_grad]
    return make(free, lr=rate, weight_decay=given["weight_decay"], **options)


def schedule_of(given: dict[str, Any], steps: int) -> Callable[[int], float]:
    """The factor of the learning rate at each step. `steps`: those of an epoch."""
    text, total = given["lr_scheduler_step"], steps * given["epochs"]
    cells = text.strip("[] ").replace(",", " ").split()
    if not all(cell.isdecimal() for cell in cells):
        raise BadData(f"lr_scheduler_step is {text!r}, expected epochs such as 10,20")
    warm_up = min(total // 10 + 1, WARM_UP_STEPS_MAX)

    def factor(step: int) -> float:
        drops = sum(step >= int(cell) * steps for cell in cells)
        cosine = (1 + math.cos(math.pi * step / total)) / 2
        smooth = (1 - step / total) ** 0.9 if given.get("lr_scheduler") == "poly" else cosine
        decay: float = given["lr_scheduler_factor"] ** drops if cells else smooth
        return min(1, (step + 1) / warm_up) * decay

    return factor


class Training:
    def __init__(self, job: Job, task: Task) -> None:
        self.job, self.task, self.device = job, task, weights.device()
        count = len(task.train)
        self.steps = math.ceil(count / job.settings["mini_batch_size"])
        if count // self.steps < job.count:
            raise BadData(
                f"a batch has {count // self.steps} images, expected at least one for each of "
                f"{job.count} instances; raise mini_batch_size"
            )
        if job.settings["early_stopping"] and not task.validation:
            raise BadData("early_stopping needs validation images; add the channel validation")
        self.network = task.network.to(self.device, memory_format=torch.channels_last)
        self.optimizer = optimizer_of(job, self.network)
        self.schedule = schedule_of(job.settings, self.steps)
        self.pool = ThreadPoolExecutor(job.threads)
        self.checkpoint = loop.Checkpoint(job, self.network, self.optimizer)
        # `sums`: this epoch's losses, and its images. `best`: an epoch for early stopping.
        self.state: dict[str, Any] = {"step": 0, "sums": {}, "best": None, "is_over": False}

    def batches(
        self, examples: Sequence[Any], groups: list[list[int]], epoch: int | None
    ) -> Iterator[tuple[Any, list[Any]]]:
        """Threads load the next batch while one is computed."""

        def load(at: int) -> tuple[Any, Any]:
            dice = None if epoch is None else random.Random(f"{self.job.seed} {epoch} {at}")
            return self.task.load(examples[at], dice)

        started = itertools.chain((self.pool.map(load, group) for group in groups), [iter(())])
        for loading, _ in itertools.pairwise(started):
            inputs, targets = zip(*loading, strict=True)
            yield self.task.batch(inputs, self.device), list(targets)

    def validate(self) -> list[Any]:
        job, examples = self.job, self.task.validation
        if job.count > 1:
            # Each instance has statistics of its own last batch.
            for buffer in self.network.buffers():
                dist.broadcast(buffer, 0)
        own = list(range(job.rank, len(examples), job.count))
        size = math.ceil(job.settings["mini_batch_size"] / job.count)
        groups = [own[at : at + size] for at in range(0, len(own), size)]
        self.network.eval()
        with torch.no_grad():
            found = [self.task.predict(*batch) for batch in self.batches(examples, groups, None)]
        parts: list[Any] = [list(itertools.chain(*found))] * job.count
        if job.count > 1:
            dist.all_gather_object(parts, parts[0])
        return [parts[at % job.count][at // job.count] for at in range(len(examples))]

    def step(self, network: Any, inputs: Any, targets: list[Any], total: int) -> bool:
        """`total`: the images of all instances. Returns whether any instance is asked to stop."""
        job, state = self.job, self.state
        torch.manual_seed(hash((job.seed, state["step"], job.rank)))
        for group in self.optimizer.param_groups:
            group["lr"] = self.optimizer.defaults["lr"] * self.schedule(state["step"])
        is_short = job.settings["precision_dtype"] == "float16"
        with torch.autocast(self.device.type, torch.bfloat16, enabled=is_short):
            losses = self.task.losses(network, inputs, targets)
        self.optimizer.zero_grad()
        # DDP takes the mean over instances, whose shares can differ by an image.
        (losses["train:loss"] * (len(inputs) * job.count / total)).backward()
        norm = torch.nn.utils.clip_grad_norm_(self.network.parameters(), GRADIENT_NORM_MAX)
        if not norm.isfinite():
            raise BadData(f"training diverged at step {state['step'] + 1}; lower learning_rate")
        self.optimizer.step()
        own = {name: loss.item() * len(inputs) for name, loss in losses.items()}
        sums = torch.tensor([*own.values(), float(job.is_stopping())], dtype=torch.float64)
        if job.count > 1:
            dist.all_reduce(sums)
        *values, stopping = sums.tolist()
        for name, value in zip(own, values, strict=True):
            state["sums"][name] = state["sums"].get(name, 0.0) + value
        state["step"] += 1
        return bool(stopping)

    def end_epoch(self, epoch: int) -> list[Any]:
        """Reports the metrics, and decides whether training is over. `epoch` counts from 1."""
        task, state, given = self.task, self.state, self.job.settings
        metrics = {name: total / len(task.train) for name, total in state["sums"].items()}
        results = self.validate()
        metrics |= task.measure(results) if results else {}
        self.job.report(epoch, metrics)
        state["sums"], state["is_over"] = {}, epoch == given["epochs"]
        if given["early_stopping"]:
            best, margin = state["best"], 1 + given["early_stopping_tolerance"]
            if not best or metrics[task.objective] > best["metrics"][task.objective] * margin:
                network = copy.deepcopy(self.network.state_dict())
                state["best"] = best = {"epoch": epoch, "metrics": metrics, "network": network}
            has_waited = epoch - best["epoch"] >= given["early_stopping_patience"]
            state["is_over"] |= has_waited and epoch >= given["early_stopping_min_epochs"]
        return results

    def run(self) -> None:
        job, task, count = self.job, self.task, len(self.task.train)
        self.checkpoint.restore(self.state)
        state, network, results, is_stopped = self.state, self.network, None, False
        if job.count > 1:
            network = torch.nn.parallel.DistributedDataParallel(network, static_graph=True)
        job.defer_stop()
        while not (state["is_over"] or is_stopped):
            epoch, done = divmod(state["step"], self.steps)
            order = random.Random(f"{job.seed} {epoch}").sample(range(count), count)
            # Batches of nearly one size: a last one with a single image would upset the norms.
            groups = [order[at :: self.steps] for at in range(done, self.steps)]
            own = [group[job.rank :: job.count] for group in groups]
            network.train()
            for group, batch in zip(groups, self.batches(task.train, own, epoch), strict=True):
                is_stopped = self.step(network, *batch, len(group))
                results = None if state["step"] % self.steps else self.end_epoch(epoch + 1)
                self.checkpoint.save_if_due(state, is_stopped)
                if is_stopped:
                    break
        epochs, best = state["step"] // self.steps, state["best"]
        if not state["is_over"]:
            job.say(f"stopped at step {state['step']}, checkpoint saved")
            # There may be no time to validate.
            results = []
        elif best and best["epoch"] != epochs:
            job.say(f"the model is that of the best epoch, {best['epoch']}; its metrics follow")
            self.network.load_state_dict(best["network"])
            job.report(epochs + 1, best["metrics"])
            results = None
        results = self.validate() if results is None else results
        if job.rank == 0:
            job.finish(task.save(results))
        if not state["is_over"]:
            sys.exit(STOPPED)


def main(package: str | None, make: Callable[[Job], Task]) -> None:
    def train(job: Job) -> None:
        if job.count > 1:
            if sharded := [name for name, it in job.channels.items() if it.is_sharded]:
                raise BadData(f"channel {sharded[0]} is ShardedByS3Key, expected FullyReplicated")
            dist.init_process_group("cpu:gloo,cuda:nccl" if torch.cuda.is_available() else "gloo")
        Training(job, make(job)).run()
        if job.count > 1:
            # The others wait for the model.
            dist.barrier()
            dist.destroy_process_group()

    loop.main(package, train, is_parallel=True)
