"""The Object2Vec training entry point."""

from __future__ import annotations

import random
from typing import TYPE_CHECKING, Any

import torch
from torch.nn import functional

from ...files import InputError
from .. import loop, sequences
from ..job import Job
from ..results import Evaluation
from .data import PairDataset, load_pretrained_embeddings
from .network import Object2VecNetwork

if TYPE_CHECKING:
    import numpy

# Updating a weight takes about as long as this many multiply-adds in a matrix product.
MULTIPLY_ADDS_PER_UPDATE = 20


def inherit_encoder_settings(job: Job) -> None:
    """Fills in the settings that the second encoder inherits from the first."""
    settings = job.settings
    for key in ("max_seq_len", "vocab_size"):
        settings[f"enc1_{key}"] = settings[f"enc1_{key}"] or settings[f"enc0_{key}"]
    if settings["enc1_network"] != "enc0":
        return

    for key in ("network", "layers", "cnn_filter_width", "token_embedding_dim"):
        enc1_key = f"enc1_{key}"
        enc0_value = settings[f"enc0_{key}"]
        if enc1_key in job.user_set_names and settings[enc1_key] not in (enc0_value, "enc0"):
            job.log(
                f"warning: hyperparameter `{enc1_key}` has no effect, because enc1_network is enc0"
            )
        settings[enc1_key] = enc0_value


def create_network(job: Job, labels: numpy.ndarray) -> Any:
    settings = job.settings
    if labels.min() == labels.max() and not (labels[0] and settings["negative_sampling_rate"]):
        advice = "add pairs with another label, or use the label 1 and negative_sampling_rate"
        raise InputError(f"all pairs of channel train have the label {labels[0]}; {advice}")

    network = Object2VecNetwork(settings)
    for side, encoder in enumerate(network.encoders):
        if settings[f"enc{side}_pretrained_embedding_file"]:
            load_pretrained_embeddings(job, f"enc{side}", encoder.embedding.weight)
    if network.is_regression:
        network.head[-1].bias.data.fill_(float(labels.mean()))
    return network.to(loop.device())


def estimate_multiply_adds(network: Object2VecNetwork, pairs: PairDataset) -> float:
    """Estimates the work of a step, as if every token passed through every layer."""
    tokens_per_pair = max(float(side.lengths.mean()) for side in pairs.sides.values())
    layers = [network.head, *(encoder.layers for encoder in network.encoders)]
    layer_weights = sum(it.numel() for layer in layers for it in layer.parameters())
    forward_pass = network.settings["mini_batch_size"] * tokens_per_pair * layer_weights

    # The optimizer also updates every row of the embedding tables.
    all_weights = sum(it.numel() for it in network.parameters())
    return float(forward_pass + MULTIPLY_ADDS_PER_UPDATE * all_weights)


def compute_metrics(
    network: Object2VecNetwork, outputs: torch.Tensor, labels: torch.Tensor
) -> dict[str, Any]:
    """Returns metrics averaged over the pairs. The first entry is the loss."""
    if network.is_regression:
        return {"mean_squared_error": functional.mse_loss(outputs[:, 0], labels)}
    accuracy = (outputs.argmax(1) == labels).float().mean()
    return {"cross_entropy": functional.cross_entropy(outputs, labels), "accuracy": accuracy}


def measure(
    network: Object2VecNetwork, name: str, pairs: PairDataset
) -> tuple[dict[str, float], Evaluation]:
    # If all pairs are positive, sample negatives with seed 0. Without them, a model that always
    # predicts 1 would score best. `rows` is (left indices, right indices, labels).
    rows = pairs.rows(network.settings["negative_sampling_rate"] * int(pairs.labels.all()), 0)
    outputs = network.eval().apply_to(pairs.sides, rows)
    labels = torch.from_numpy(rows[2])
    metrics = {
        f"{name}:{key}": it.item() for key, it in compute_metrics(network, outputs, labels).items()
    }
    scores = outputs[:, 0] if network.is_regression else outputs.softmax(1)
    return metrics, Evaluation(name, labels.numpy(), scores.numpy())


def train(job: Job) -> None:
    inherit_encoder_settings(job)
    datasets = {
        it: PairDataset(job, it) for it in ("train", "validation", "test") if it in job.channels
    }
    settings = job.settings
    pairs = datasets["train"]
    network = create_network(job, datasets["train"].labels)
    loop.use_one_thread_if_small(estimate_multiply_adds(network, pairs))
    training = loop.TrainingLoop(
        job, network, loop.build_optimizer(job, settings["optimizer"], network)
    )

    def batches_for_epoch(rng: random.Random) -> list[Any]:
        rows = pairs.rows(settings["negative_sampling_rate"], rng.getrandbits(64))
        lengths = sum(it.lengths[rows[side]] for side, it in pairs.sides.items())
        batch_size = settings["mini_batch_size"]
        bucket_width = settings["bucket_width"]
        return [(rows, it) for it in sequences.groups(lengths, batch_size, bucket_width, rng)]

    # `rows` is (left indices, right indices, labels), and `group` selects one batch from it.
    for rows, group in training.batches(batches_for_epoch):
        outputs = network({side: it.take(rows[side][group]) for side, it in pairs.sides.items()})
        means = compute_metrics(
            network, outputs, torch.from_numpy(rows[2][group]).to(outputs.device)
        )
        sums = {f"train:{key}": it.item() * len(group) / len(rows[2]) for key, it in means.items()}
        training.optimizer_step(next(iter(means.values())), sums)

        # `done` counts the batches of the current epoch, so 0 means that an epoch has just ended.
        if not (state := training.state)["done"]:
            validation = datasets.get("validation")
            validation_metrics = measure(network, "validation", validation)[0] if validation else {}
            loss = next(iter(validation_metrics.values()), None)
            min_delta = settings["early_stopping_tolerance"]
            training.report(state["epochs"], state["sums"] | validation_metrics, loss, min_delta)
            is_out_of_patience = state["waited"] >= settings["early_stopping_patience"]
            state["is_over"] = is_out_of_patience or state["epochs"] == settings["epochs"]

    def build_charts(report_step: int) -> list[Any]:
        # Use the test channel if there is one, then validation, then train.
        name = [*datasets][-1]
        metrics, evaluation = measure(network, name, datasets[name])
        if name == "test":
            job.report(report_step, metrics)
        return evaluation.build_charts([str(it) for it in range(settings["num_classes"])])

    training.finish(lambda: loop.save(job.model, network, [settings]), build_charts)


loop.main(__package__, train)
