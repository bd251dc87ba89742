"""Trains IP Insights to distinguish observed pairs from negative samples with different addresses."""

from __future__ import annotations

import math
import random
from typing import Any

import numpy
import torch
from torch.nn import functional

from ... import table
from ...files import InputError, format_count
from .. import loop, pictures, results
from ..job import Job
from . import pairs
from .network import IpInsightsNetwork, prefix_keys

LOSS_METRIC = "train:binary_classification_cross_entropy"
AUC_METRIC = "validation:discriminator_auc"
ROC_SAMPLE_ROWS = 20_000


def build_optimizer(network: IpInsightsNetwork, settings: dict[str, Any]) -> Any:
    """Builds a sparse Adam that only updates the embeddings used in a step, so table size does not affect speed."""

    def apply_weight_decay(*_: Any) -> None:
        for parameter in network.parameters():
            parameter.grad = (
                parameter.grad.coalesce()
                if parameter.grad.is_sparse
                else parameter.grad.to_sparse(1)
            )
            touched_rows = parameter.data.index_select(0, parameter.grad.indices()[0])
            parameter.grad.values().add_(touched_rows, alpha=settings["weight_decay"])

    optimizer = torch.optim.SparseAdam(network.parameters(), settings["learning_rate"])
    optimizer.register_step_pre_hook(apply_weight_decay)
    return optimizer


def sparse_lookup(layer: torch.nn.Embedding, rows: torch.Tensor) -> tuple[Any, Any]:
    """Returns each row's index among the unique rows, and those rows' embeddings with a sparse gradient."""
    unique_rows, indices = rows.unique(return_inverse=True)
    return indices, functional.embedding(unique_rows, layer.weight, padding_idx=0, sparse=True)


def read(job: Job, name: str) -> Any:
    parts = []
    try:
        for path in job.channels[name].files():
            parsed_table = table.read([path], None, **pairs.READER_OPTIONS)
            for note in parsed_table.notes:
                job.log(f"channel {name}: {note}")
            parts.append(pairs.encode(parsed_table.cells, parsed_table.place, True))
        if not sum(map(len, parts)):
            raise InputError("there are no rows, expected an entity and an IP address in each")
    except InputError as error:
        raise InputError(f"channel {name}: {error}") from None

    return torch.from_numpy(numpy.concatenate(parts)).to(loop.device())


def roc_curves(network: IpInsightsNetwork, rows: torch.Tensor) -> list[Any]:
    """Returns (name, AUC, points) for three sets of negatives: all, random addresses and shuffled addresses.

    The negatives are drawn with a fixed seed.
    """
    rng = numpy.random.default_rng(0)
    real_pairs = rows.cpu().numpy()
    addresses = [
        real_pairs[:, 1],
        rng.integers(0, 1 << 32, len(real_pairs)),
        rng.permutation(real_pairs[:, 1]),
    ]
    positive_scores, *negative_scores = (
        network.scores(numpy.column_stack([real_pairs[:, 0], it])) for it in addresses
    )

    negatives_by_kind = {
        "all": negative_scores,
        "random addresses": negative_scores[:1],
        "shuffled addresses": negative_scores[1:],
    }
    named_curves = []
    for name, negatives in negatives_by_kind.items():
        scores = numpy.concatenate([positive_scores, *negatives])
        named_curves.append(
            (name, *(results.roc_curve(numpy.arange(len(scores)) < len(real_pairs), scores) or ()))
        )
    return named_curves


def train(job: Job) -> None:
    settings = job.settings
    rows = read(job, "train")
    validation = read(job, "validation") if "validation" in job.channels else None
    random_negatives, shuffled_negatives = (
        settings[f"{it}_negative_sampling_rate"] for it in ("random", "shuffled")
    )
    if not random_negatives + shuffled_negatives:
        raise InputError("both negative sampling rates are 0, so nothing can be learned; raise one")

    entities = rows[:, 0].unique()
    prefixes, prefix_counts = prefix_keys(rows[:, 1]).unique(return_counts=True)
    # Drop prefixes that occur only once, so that the model learns to handle unknown ones.
    prefixes = prefixes[prefix_counts >= min(2, int(prefix_counts.max()))]
    vector_count = min(len(entities), settings["num_entity_vectors"] or len(entities))
    job.log(
        f"{format_count(len(rows), 'row')}; entities: {len(entities):,}, with {vector_count:,} vectors"
    )

    network_args = [
        entities,
        prefixes,
        vector_count,
        settings["vector_dim"],
        settings["num_ip_encoder_layers"],
    ]
    network = IpInsightsNetwork(*network_args).to(loop.device())
    if validation is not None and (
        unknown_count := int((network.rows_of(validation[:, 0]) == 0).sum())
    ):
        job.log(
            f"channel validation: {format_count(unknown_count, 'row')} with an entity not seen in training"
        )

    training = loop.TrainingLoop(job, network, build_optimizer(network, settings))
    batch_size = settings["mini_batch_size"] or min(10_000, max(32, len(rows) // 50))
    state = training.state
    entity_indices = network.rows_of(rows[:, 0])
    prefix_indices = network.parts_of(rows[:, 1])

    def batches(rng: random.Random) -> Any:
        order = numpy.random.default_rng(rng.getrandbits(64)).permutation(len(rows))
        return (
            torch.from_numpy(order).to(rows.device).tensor_split(math.ceil(len(rows) / batch_size))
        )

    for batch in training.batches(batches):
        random_addresses = torch.randint(
            1 << 32, (random_negatives * len(batch),), device=rows.device
        )
        indices = torch.cat([prefix_indices[batch], network.parts_of(random_addresses)])
        addresses = network.encode(*sparse_lookup(network.parts, indices)).unflatten(
            0, (-1, len(batch))
        )
        entity_vectors = functional.embedding(*sparse_lookup(network.owners, entity_indices[batch]))

        shuffled_scores = [
            (entity_vectors * addresses[0].roll(shift + 1, 0)).sum(1)
            for shift in range(shuffled_negatives)
        ]
        positive_scores, *negative_scores = (entity_vectors * addresses).sum(2).unbind()
        loss = functional.softplus(
            torch.cat([-positive_scores, *negative_scores, *shuffled_scores])
        ).mean()
        training.optimizer_step(loss, {LOSS_METRIC: loss.item() * len(batch) / len(rows)})

        # The batch counter `done` returns to 0 at the end of an epoch.
        if not state["done"]:
            validation_metrics = (
                {} if validation is None else {AUC_METRIC: roc_curves(network, validation)[0][1]}
            )
            validation_loss = -validation_metrics[AUC_METRIC] if validation_metrics else None
            training.report(state["epochs"], state["sums"] | validation_metrics, validation_loss, 0)
            state["is_over"] = state["epochs"] == settings["epochs"]

    def build_charts(_: int) -> list[Any]:
        chart_rows = rows[:: len(rows) // ROC_SAMPLE_ROWS + 1] if validation is None else validation
        return [
            pictures.roc_chart(
                "train" if validation is None else "validation", roc_curves(network, chart_rows)
            )
        ]

    training.finish(lambda: loop.save(job.model, network, network_args), build_charts)


loop.main(__package__, train)
