"""Trains."""

from __future__ import annotations

import math
import random
from typing import Any

import numpy
import torch

from ...files import Refusal
from .. import loop
from ..job import Job
from ..topics import summary
from ..topics.counts import Corpus
from .network import Network, blocks, dense

LAYER_MIN = 64
# The loss can stand still at first, until the encoder and the topics have found each other.
STEPS_MIN = 200


def layers_of(text: str, topics: int) -> list[int]:
    if text.lower() in ("auto", ""):
        return [max(LAYER_MIN, times * topics) for times in (3, 2)]
    cells = text.strip("[] ").replace(",", " ").split()
    if not all(cell.isdecimal() and int(cell) for cell in cells):
        raise Refusal(f"encoder_layers is {text!r}, expected auto or sizes such as 100,50")
    return list(map(int, cells))


def train(job: Job) -> None:
    corpus, given = Corpus(job), job.settings
    counts, topics = corpus.counts["train"], given["num_topics"]
    sizes = [corpus.width, *layers_of(given["encoder_layers"], topics)]
    shape = (sizes, topics, given["encoder_layers_activation"], given["batch_norm"])
    network = Network(*shape)
    # The topics need only learn how documents differ from the frequencies of the words.
    network.decoder.weight.data *= 0.1
    network.decoder.bias.data.copy_(torch.from_numpy(numpy.log1p(counts.sum(axis=0).A1)))
    drawn = math.ceil(counts.shape[0] * given["sub_sample"])
    steps = math.ceil(drawn / given["mini_batch_size"])
    if given["batch_norm"] and drawn // steps < 2:
        raise Refusal("a batch has 1 document, but batch_norm needs 2; raise mini_batch_size")
    optimizer = loop.optimizer(job, given["optimizer"], network.to(loop.device()))
    training = loop.Loop(job, network, optimizer)
    state = training.state

    def batches(dice: random.Random) -> Any:
        order = numpy.random.default_rng(dice.getrandbits(64)).permutation(counts.shape[0])
        return numpy.array_split(order[:drawn], steps)

    def measure(name: str) -> dict[str, float]:
        if (own := corpus.counts.get(name)) is None:
            return {}
        # The same noise each time, so that epochs can be compared.
        dice = torch.Generator().manual_seed(0)
        with torch.no_grad():
            total = sum(network.eval().loss(it, dice).item() for it in blocks(own))
        return {f"{name}:total_loss": total / own.shape[0]}

    for rows in training.batches(batches):
        loss = network.loss(dense(counts[rows]))
        scaled = loss * (given["rescale_gradient"] / len(rows))
        training.learn(scaled, {"loss": loss.item()}, given["clip_gradient"] or 0)
        if not state["done"]:
            metrics = {"train:total_loss": state["sums"]["loss"] / drawn, **measure("validation")}
            *_, watched = metrics.values()
            training.report(state["epochs"], metrics, watched, watched * given["tolerance"])
            is_stuck = (
                state["waited"] >= given["num_patience_epochs"] and state["step"] >= STEPS_MIN
            )
            state["is_over"] = is_stuck or state["epochs"] == given["epochs"]

    def draw(at: int) -> list[Any]:
        if tested := measure("test"):
            job.report(at, tested)
        words = (network.loads() @ network.axes).T.cpu().numpy()
        # A topic gains weight only against the others, even one whose own axis is unused.
        words -= words.mean(axis=0)
        return summary.describe(corpus, words, network.mixtures(summary.sample(counts)))

    def save() -> None:
        network.find_topics()
        corpus.save()
        loop.save(job.model, network, shape)

    training.finish(save, draw)


loop.main(__package__, train)
