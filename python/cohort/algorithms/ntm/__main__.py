"""The Neural Topic Model training entry point."""

from __future__ import annotations

import math
import random
from typing import Any

import numpy
import torch

from ...files import InputError
from .. import loop
from ..job import Job
from ..topics import summary
from ..topics.counts import Corpus
from .network import NeuralTopicModel, dense_blocks, to_dense_tensor

MIN_LAYER_SIZE = 64
# Delays early stopping, because the loss can plateau until the encoder and the decoder align.
MIN_STEPS = 200


def parse_layer_sizes(text: str, topic_count: int) -> list[int]:
    if text.lower() in ("auto", ""):
        return [max(MIN_LAYER_SIZE, multiplier * topic_count) for multiplier in (3, 2)]

    sizes = text.strip("[] ").replace(",", " ").split()
    if not all(size.isdecimal() and int(size) for size in sizes):
        raise InputError(f"encoder_layers is {text!r}, expected auto or sizes such as 100,50")
    return list(map(int, sizes))


def train(job: Job) -> None:
    corpus = Corpus(job)
    settings = job.settings
    counts = corpus.counts["train"]
    topic_count = settings["num_topics"]
    sizes = [corpus.width, *parse_layer_sizes(settings["encoder_layers"], topic_count)]
    network_args = (
        sizes,
        topic_count,
        settings["encoder_layers_activation"],
        settings["batch_norm"],
    )
    network = NeuralTopicModel(*network_args)

    # Start from the corpus word frequencies, so that topics only have to learn deviations from them.
    network.decoder.weight.data *= 0.1
    network.decoder.bias.data.copy_(torch.from_numpy(numpy.log1p(counts.sum(axis=0).A1)))

    documents_per_epoch = math.ceil(counts.shape[0] * settings["sub_sample"])
    steps_per_epoch = math.ceil(documents_per_epoch / settings["mini_batch_size"])
    if settings["batch_norm"] and documents_per_epoch // steps_per_epoch < 2:
        raise InputError("a batch has 1 document, but batch_norm needs 2; raise mini_batch_size")

    optimizer = loop.build_optimizer(job, settings["optimizer"], network.to(loop.device()))
    training = loop.TrainingLoop(job, network, optimizer)
    state = training.state

    def batches(rng: random.Random) -> Any:
        order = numpy.random.default_rng(rng.getrandbits(64)).permutation(counts.shape[0])
        return numpy.array_split(order[:documents_per_epoch], steps_per_epoch)

    def evaluate(name: str) -> dict[str, float]:
        if (channel_counts := corpus.counts.get(name)) is None:
            return {}
        # Use fixed noise, so that epochs are comparable.
        rng = torch.Generator().manual_seed(0)
        with torch.no_grad():
            total = sum(network.eval().loss(it, rng).item() for it in dense_blocks(channel_counts))
        return {f"{name}:total_loss": total / channel_counts.shape[0]}

    for rows in training.batches(batches):
        loss = network.loss(to_dense_tensor(counts[rows]))
        scaled_loss = loss * (settings["rescale_gradient"] / len(rows))
        training.optimizer_step(scaled_loss, {"loss": loss.item()}, settings["clip_gradient"] or 0)

        # The batch counter `done` returns to 0 at the end of an epoch.
        if not state["done"]:
            metrics = {
                "train:total_loss": state["sums"]["loss"] / documents_per_epoch,
                **evaluate("validation"),
            }
            # The last metric is the validation loss if available, and otherwise the training loss.
            *_, stopping_loss = metrics.values()
            training.report(
                state["epochs"], metrics, stopping_loss, stopping_loss * settings["tolerance"]
            )
            has_plateaued = (
                state["waited"] >= settings["num_patience_epochs"] and state["step"] >= MIN_STEPS
            )
            state["is_over"] = has_plateaued or state["epochs"] == settings["epochs"]

    def build_charts(report_step: int) -> list[Any]:
        if test_metrics := evaluate("test"):
            job.report(report_step, test_metrics)
        topic_words = (network.loads() @ network.axes).T.cpu().numpy()
        # Center across topics, because a topic's weight is only meaningful relative to the other topics. This holds
        # even for a topic whose latent axis is unused.
        topic_words -= topic_words.mean(axis=0)
        return summary.summarize_topics(
            corpus, topic_words, network.mixtures(summary.sample_documents(counts))
        )

    def save() -> None:
        network.find_topics()
        corpus.save()
        loop.save(job.model, network, network_args)

    training.finish(save, build_charts)


loop.main(__package__, train)
