"""The training loop for image models: data parallelism, schedules, checkpoints and early stopping.

Image order and augmentation depend only on the seed and the epoch, so resuming from a checkpoint does not change
the result.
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
from ..job import STOPPED_EXIT_CODE, Job
from . import weights
from .sources import DataError

# If the user sets a higher rate and no optimizer, SGD is used. Such a rate was presumably chosen for SGD, which is
# SageMaker's default, and would ruin pretrained weights with Adam.
MAX_ADAM_LEARNING_RATE = 0.003
DEFAULT_LEARNING_RATES = {
    "adam": 1e-3,
    "sgd": 0.01,
    "nag": 0.01,
    "rmsprop": 1e-4,
    "adadelta": 1.0,
    "adagrad": 0.01,
}
MAX_WARMUP_STEPS = 500
MAX_GRADIENT_NORM = 10.0

T = TypeVar("T")


class Task(ABC):
    """The algorithm-specific part of training. Its constructor reads the channels and builds the network."""

    network: Any
    train: Sequence[Any]
    validation: Sequence[Any]
    # The metric that early stopping watches. Higher is better.
    objective: str
    # The layout of the weights and the training batches.
    memory_format = torch.channels_last

    @abstractmethod
    def load(self, example: Any, rng: random.Random | None) -> tuple[Any, Any]:
        """Returns the input and the target, with training augmentation if `rng` is given."""

    def batch(self, inputs: Sequence[Any], device: torch.device) -> Any:
        return torch.stack(inputs).to(device, memory_format=self.memory_format)

    @abstractmethod
    def losses(
        self, network: torch.nn.Module, inputs: torch.Tensor, targets: list[Any]
    ) -> dict[str, Any]:
        """Returns metrics averaged over the batch. `train:loss` is the one that is minimized."""

    @abstractmethod
    def predict(self, inputs: Any, targets: list[Any]) -> list[Any]:
        """Returns the per-image results that `measure` aggregates."""

    @abstractmethod
    def measure(self, results: list[Any]) -> dict[str, float]:
        """Computes the metrics from the results of all validation images, in order."""

    @abstractmethod
    def save(self, results: list[Any]) -> list[dict[str, Any]]:
        """Saves the model, and returns its charts and previews."""


def split(job: Job, read: Callable[[str], list[T]]) -> tuple[list[T], list[T]]:
    """Returns the training and validation examples. Holds out a fraction if there is no validation channel."""
    train = read("train")
    if "validation" in job.channels:
        return train, read("validation")

    order = random.Random(0).sample(range(len(train)), len(train))
    validation_indices = set(order[: int(len(train) * job.settings["validation_fraction"])])
    train_examples = [
        example for index, example in enumerate(train) if index not in validation_indices
    ]
    return train_examples, [train[index] for index in sorted(validation_indices)]


def build_optimizer(job: Job, network: torch.nn.Module) -> Any:
    settings = job.settings
    pattern = settings["freeze_layer_pattern"]
    rate = settings["learning_rate"]
    parameters = dict(network.named_parameters())
    try:
        frozen_names = [name for name in parameters if pattern and re.match(pattern, name)]
    except re.error as error:
        raise DataError(
            f"freeze_layer_pattern is not a valid regular expression: {error}"
        ) from None
    if pattern and len(frozen_names) in (0, len(parameters)):
        raise DataError(
            f"freeze_layer_pattern matches {len(frozen_names)} of {len(parameters)} parameters, expected some but not all; "
            f"their names range from {next(iter(parameters))} to {next(reversed(parameters))}"
        )
    for name in frozen_names:
        parameters[name].requires_grad_(False)

    optimizer_name = settings["optimizer"] or (
        "sgd" if (rate or 0) > MAX_ADAM_LEARNING_RATE else "adam"
    )
    optim = torch.optim
    momentum = settings["momentum"]
    betas = (settings["beta_1"], settings["beta_2"])
    eps = settings["eps"]
    optimizer_class, options = {
        "adam": (optim.AdamW, {"betas": betas, "eps": eps, "fused": True}),
        "sgd": (optim.SGD, {"momentum": momentum}),
        "nag": (optim.SGD, {"momentum": momentum, "nesterov": momentum > 0}),
        "rmsprop": (optim.RMSprop, {"alpha": settings["gamma"], "eps": eps}),
        "adadelta": (optim.Adadelta, {}),
        "adagrad": (optim.Adagrad, {}),
    }[optimizer_name]

    rate = rate or DEFAULT_LEARNING_RATES[optimizer_name]
    job.log(f"optimizer {optimizer_name} with the learning rate {rate:g}")
    trainable = [it for it in parameters.values() if it.requires_grad]
    return optimizer_class(trainable, lr=rate, weight_decay=settings["weight_decay"], **options)


def build_lr_schedule(settings: dict[str, Any], steps_per_epoch: int) -> Callable[[int], float]:
    """Returns a function from the step number to the learning rate multiplier."""
    text = settings["lr_scheduler_step"]
    total_steps = steps_per_epoch * settings["epochs"]
    milestones = text.strip("[] ").replace(",", " ").split()
    if not all(milestone.isdecimal() for milestone in milestones):
        raise DataError(f"lr_scheduler_step is {text!r}, expected epochs such as 10,20")
    warmup_steps = min(total_steps // 10 + 1, MAX_WARMUP_STEPS)

    def factor(step: int) -> float:
        milestones_passed = sum(
            step >= int(milestone) * steps_per_epoch for milestone in milestones
        )
        cosine = (1 + math.cos(math.pi * step / total_steps)) / 2
        smooth_decay = (
            (1 - step / total_steps) ** 0.9 if settings.get("lr_scheduler") == "poly" else cosine
        )
        decay: float = (
            settings["lr_scheduler_factor"] ** milestones_passed if milestones else smooth_decay
        )
        return min(1, (step + 1) / warmup_steps) * decay

    return factor


class Trainer:
    def __init__(self, job: Job, task: Task) -> None:
        self.job = job
        self.task = task
        self.device = weights.device()
        example_count = len(task.train)
        self.steps_per_epoch = math.ceil(example_count / job.settings["mini_batch_size"])
        if example_count // self.steps_per_epoch < job.count:
            raise DataError(
                f"a batch has {example_count // self.steps_per_epoch} images, expected at least one for each of "
                f"{job.count} instances; raise mini_batch_size"
            )
        if job.settings["early_stopping"] and not task.validation:
            raise DataError("early_stopping needs validation images; add the `validation` channel")

        self.network = task.network.to(self.device, memory_format=task.memory_format)
        self.optimizer = build_optimizer(job, self.network)
        self.schedule = build_lr_schedule(job.settings, self.steps_per_epoch)
        self.pool = ThreadPoolExecutor(job.threads)
        self.checkpoint = loop.Checkpoint(job, self.network, self.optimizer)
        # `sums` accumulates this epoch's losses. `best` holds the best epoch for early stopping.
        self.state: dict[str, Any] = {"step": 0, "sums": {}, "best": None, "is_over": False}

    def batches(
        self, examples: Sequence[Any], groups: list[list[int]], epoch: int | None
    ) -> Iterator[tuple[Any, list[Any]]]:
        """Yields one batch per list of indices in `groups`, while threads prefetch the next batch.

        `epoch` seeds the augmentation. None disables augmentation.
        """

        def load(example_index: int) -> tuple[Any, Any]:
            rng = (
                None if epoch is None else random.Random(f"{self.job.seed} {epoch} {example_index}")
            )
            return self.task.load(examples[example_index], rng)

        # `pairwise` reads one item ahead, which starts the prefetch. The empty item pairs with the last batch.
        prefetched = itertools.chain((self.pool.map(load, group) for group in groups), [iter(())])
        for loaded_examples, _ in itertools.pairwise(prefetched):
            inputs, targets = zip(*loaded_examples, strict=True)
            yield self.task.batch(inputs, self.device), list(targets)

    def validate(self) -> list[Any]:
        job = self.job
        examples = self.task.validation
        if job.count > 1:
            # Synchronize the normalization statistics, which reflect each instance's own last batch.
            for buffer in self.network.buffers():
                dist.broadcast(buffer, 0)

        local_indices = list(range(job.rank, len(examples), job.count))
        batch_size = math.ceil(job.settings["mini_batch_size"] / job.count)
        groups = [
            local_indices[index : index + batch_size]
            for index in range(0, len(local_indices), batch_size)
        ]
        self.network.eval()
        with torch.no_grad():
            batch_results = [
                self.task.predict(*batch) for batch in self.batches(examples, groups, None)
            ]

        results_by_rank: list[Any] = [list(itertools.chain(*batch_results))] * job.count
        if job.count > 1:
            dist.all_gather_object(results_by_rank, results_by_rank[0])
        return [
            results_by_rank[index % job.count][index // job.count] for index in range(len(examples))
        ]

    def step(
        self, network: torch.nn.Module, inputs: Any, targets: list[Any], global_batch_size: int
    ) -> bool:
        """Runs one optimizer step. Returns whether any instance has been asked to stop."""
        job = self.job
        state = self.state
        torch.manual_seed(hash((job.seed, state["step"], job.rank)))
        for group in self.optimizer.param_groups:
            group["lr"] = self.optimizer.defaults["lr"] * self.schedule(state["step"])

        uses_mixed_precision = job.settings["precision_dtype"] == "float16"
        with torch.autocast(self.device.type, torch.bfloat16, enabled=uses_mixed_precision):
            losses = self.task.losses(network, inputs, targets)

        self.optimizer.zero_grad()
        # DDP averages over instances, so reweight for local batches that differ by one image.
        (losses["train:loss"] * (len(inputs) * job.count / global_batch_size)).backward()
        norm = torch.nn.utils.clip_grad_norm_(self.network.parameters(), MAX_GRADIENT_NORM)
        if not norm.isfinite():
            raise DataError(f"training diverged at step {state['step'] + 1}; lower learning_rate")
        self.optimizer.step()

        local_sums = {name: loss.item() * len(inputs) for name, loss in losses.items()}
        sums = torch.tensor([*local_sums.values(), float(job.is_stopping())], dtype=torch.float64)
        if job.count > 1:
            dist.all_reduce(sums)
        *values, stop_requests = sums.tolist()
        for name, value in zip(local_sums, values, strict=True):
            state["sums"][name] = state["sums"].get(name, 0.0) + value

        state["step"] += 1
        return bool(stop_requests)

    def end_epoch(self, epoch: int) -> list[Any]:
        """Reports the metrics, and decides whether training is over. `epoch` counts from 1."""
        task = self.task
        state = self.state
        settings = self.job.settings
        metrics = {name: total / len(task.train) for name, total in state["sums"].items()}
        results = self.validate()
        metrics |= task.measure(results) if results else {}
        self.job.report(epoch, metrics)
        state["sums"], state["is_over"] = {}, epoch == settings["epochs"]

        if settings["early_stopping"]:
            best = state["best"]
            margin = 1 + settings["early_stopping_tolerance"]
            if not best or metrics[task.objective] > best["metrics"][task.objective] * margin:
                network = copy.deepcopy(self.network.state_dict())
                state["best"] = best = {"epoch": epoch, "metrics": metrics, "network": network}
            is_out_of_patience = epoch - best["epoch"] >= settings["early_stopping_patience"]
            state["is_over"] |= (
                is_out_of_patience and epoch >= settings["early_stopping_min_epochs"]
            )
        return results

    def run(self) -> None:
        job, task, example_count = self.job, self.task, len(self.task.train)
        self.checkpoint.restore(self.state)
        state = self.state
        network = self.network
        results = None
        is_stopped = False
        if job.count > 1:
            network = torch.nn.parallel.DistributedDataParallel(network, static_graph=True)

        job.defer_stop()
        while not (state["is_over"] or is_stopped):
            epoch, completed_steps = divmod(state["step"], self.steps_per_epoch)
            order = random.Random(f"{job.seed} {epoch}").sample(range(example_count), example_count)
            # Use nearly equal batch sizes, because a final batch of one image would disturb batch norm.
            groups = [
                order[index :: self.steps_per_epoch]
                for index in range(completed_steps, self.steps_per_epoch)
            ]
            local_groups = [group[job.rank :: job.count] for group in groups]

            network.train()
            for group, batch in zip(
                groups, self.batches(task.train, local_groups, epoch), strict=True
            ):
                is_stopped = self.step(network, *batch, len(group))
                results = (
                    None if state["step"] % self.steps_per_epoch else self.end_epoch(epoch + 1)
                )
                self.checkpoint.save_if_due(state, is_stopped)
                if is_stopped:
                    break

        epochs = state["step"] // self.steps_per_epoch
        best = state["best"]
        if not state["is_over"]:
            job.log(f"stopped at step {state['step']}, checkpoint saved")
            # Skip validation, because the process may soon be killed.
            results = []
        elif best and best["epoch"] != epochs:
            job.log(f"keeping the model from the best epoch, {best['epoch']}; its metrics follow")
            self.network.load_state_dict(best["network"])
            job.report(epochs + 1, best["metrics"])
            results = None

        results = self.validate() if results is None else results
        if job.rank == 0:
            job.finish(task.save(results))
        if not state["is_over"]:
            sys.exit(STOPPED_EXIT_CODE)


def main(package: str | None, create_task: Callable[[Job], Task]) -> None:
    def train(job: Job) -> None:
        if job.count > 1:
            if sharded_channels := [name for name, it in job.channels.items() if it.is_sharded]:
                raise DataError(
                    f"channel {sharded_channels[0]} is ShardedByS3Key, expected FullyReplicated"
                )
            dist.init_process_group("cpu:gloo,cuda:nccl" if torch.cuda.is_available() else "gloo")
        Trainer(job, create_task(job)).run()
        if job.count > 1:
            # The other ranks wait until rank 0 has saved the model.
            dist.barrier()
            dist.destroy_process_group()

    loop.main(package, train, is_parallel=True)
