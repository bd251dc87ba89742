"""Trains."""

from __future__ import annotations

import random
from typing import Any

import torch
from torch.nn import functional

from ...files import Refusal
from .. import loop, sequences
from ..job import Job
from ..results import Measured
from .data import Pairs, pretrain
from .network import Network


def complete(job: Job) -> None:
    """Gives the second encoder what it takes from the first."""
    given = job.settings
    for key in ("max_seq_len", "vocab_size"):
        given[f"enc1_{key}"] = given[f"enc1_{key}"] or given[f"enc0_{key}"]
    if given["enc1_network"] != "enc0":
        return
    for key in ("network", "layers", "cnn_filter_width", "token_embedding_dim"):
        own, first = f"enc1_{key}", given[f"enc0_{key}"]
        if own in job.given and given[own] not in (first, "enc0"):
            job.say(f"hyperparameter `{own}` has no effect, because enc1_network is enc0")
        given[own] = first


def create(job: Job, labels: Any) -> Any:
    given = job.settings
    if labels.min() == labels.max() and not (labels[0] and given["negative_sampling_rate"]):
        advice = "add pairs with another label, or use the label 1 and negative_sampling_rate"
        raise Refusal(f"all pairs of channel train have the label {labels[0]}; {advice}")
    network = Network(given)
    for at, encoder in enumerate(network.encoders):
        if given[f"enc{at}_pretrained_embedding_file"]:
            pretrain(job, f"enc{at}", encoder.embedding.weight)
    if network.is_regression:
        network.head[-1].bias.data.fill_(float(labels.mean()))
    return network.to(loop.device())


def judge(network: Network, outputs: Any, labels: Any) -> dict[str, Any]:
    """Means over the pairs. The first is the loss."""
    if network.is_regression:
        return {"mean_squared_error": functional.mse_loss(outputs[:, 0], labels)}
    right = (outputs.argmax(1) == labels).float().mean()
    return {"cross_entropy": functional.cross_entropy(outputs, labels), "accuracy": right}


def measure(network: Network, name: str, pairs: Pairs) -> tuple[dict[str, float], Measured]:
    # Without negative pairs, a model that always says 1 would be the best.
    rows = pairs.rows(network.given["negative_sampling_rate"] * int(pairs.labels.all()), 0)
    outputs, labels = network.eval().apply_to(pairs.sides, rows), torch.from_numpy(rows[2])
    metrics = {f"{name}:{key}": it.item() for key, it in judge(network, outputs, labels).items()}
    scores = outputs[:, 0] if network.is_regression else outputs.softmax(1)
    return metrics, Measured(name, labels.numpy(), scores.numpy())


def train(job: Job) -> None:
    complete(job)
    data = {it: Pairs(job, it) for it in ("train", "validation", "test") if it in job.channels}
    given, pairs, network = job.settings, data["train"], create(job, data["train"].labels)
    run = loop.Loop(job, network, loop.optimizer(job, given["optimizer"], network))

    def of_epoch(dice: random.Random) -> list[Any]:
        rows = pairs.rows(given["negative_sampling_rate"], dice.getrandbits(64))
        lengths = sum(it.lengths[rows[at]] for at, it in pairs.sides.items())
        size, width = given["mini_batch_size"], given["bucket_width"]
        return [(rows, it) for it in sequences.groups(lengths, size, width, dice)]

    for rows, group in run.batches(of_epoch):
        outputs = network({at: it.take(rows[at][group]) for at, it in pairs.sides.items()})
        means = judge(network, outputs, torch.from_numpy(rows[2][group]).to(outputs.device))
        sums = {f"train:{key}": it.item() * len(group) / len(rows[2]) for key, it in means.items()}
        run.learn(next(iter(means.values())), sums)
        if not (state := run.state)["done"]:
            held = data.get("validation")
            found = measure(network, "validation", held)[0] if held else {}
            loss, gain = next(iter(found.values()), None), given["early_stopping_tolerance"]
            run.report(state["epochs"], state["sums"] | found, loss, gain)
            has_waited = state["waited"] >= given["early_stopping_patience"]
            state["is_over"] = has_waited or state["epochs"] == given["epochs"]

    def draw(at: int) -> list[Any]:
        name = [*data][-1]
        metrics, measured = measure(network, name, data[name])
        if name == "test":
            job.report(at, metrics)
        return measured.drawn([str(it) for it in range(given["num_classes"])])

    run.finish(lambda: loop.save(job.model, network, [given]), draw)


loop.main(__package__, train)
