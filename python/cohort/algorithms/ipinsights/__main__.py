"""Trains to tell the rows from wrong examples, which have other addresses."""

from __future__ import annotations

import math
import random
from typing import Any

import numpy
import torch
from torch.nn import functional

from ... import table
from ...files import Refusal, counted
from .. import loop, pictures, results
from ..job import Job
from . import pairs
from .network import Network, prefixes_of

LOSS, AUC = "train:binary_classification_cross_entropy", "validation:discriminator_auc"
SAMPLE = 20_000


def optimizer_of(network: Network, given: dict[str, Any]) -> Any:
    """It touches only the vectors that a step has used, so large tables cost no time."""

    def decay(*_: Any) -> None:
        for it in network.parameters():
            it.grad = it.grad.coalesce() if it.grad.is_sparse else it.grad.to_sparse(1)
            own = it.data.index_select(0, it.grad.indices()[0])
            it.grad.values().add_(own, alpha=given["weight_decay"])

    optimizer = torch.optim.SparseAdam(network.parameters(), given["learning_rate"])
    optimizer.register_step_pre_hook(decay)
    return optimizer


def used(layer: Any, rows: Any) -> tuple[Any, Any]:
    """The place of each row among the different ones, and their vectors with a sparse gradient."""
    different, places = rows.unique(return_inverse=True)
    return places, functional.embedding(different, layer.weight, padding_idx=0, sparse=True)


def read(job: Job, name: str) -> Any:
    parts = []
    try:
        for path in job.channels[name].files():
            found = table.read([path], None, **pairs.OPTIONS)
            for note in found.notes:
                job.say(f"channel {name}: {note}")
            parts.append(pairs.encode(found.cells, found.place, True))
        if not sum(map(len, parts)):
            raise Refusal("there are no rows, expected an entity and an address in each")
    except Refusal as refusal:
        raise Refusal(f"channel {name}: {refusal}") from None
    return torch.from_numpy(numpy.concatenate(parts)).to(loop.device())


def curves(network: Network, rows: Any) -> list[Any]:
    """Against both kinds of wrong examples, and against each. They are the same every time."""
    dice, true = numpy.random.default_rng(0), rows.cpu().numpy()
    addresses = [true[:, 1], dice.integers(0, 1 << 32, len(true)), dice.permutation(true[:, 1])]
    right, *wrong = (network.scores(numpy.column_stack([true[:, 0], it])) for it in addresses)
    kinds = {"all": wrong, "random addresses": wrong[:1], "shuffled addresses": wrong[1:]}
    found = []
    for name, own in kinds.items():
        scores = numpy.concatenate([right, *own])
        found.append((name, *(results.roc(numpy.arange(len(scores)) < len(true), scores) or ())))
    return found


def train(job: Job) -> None:
    given, rows = job.settings, read(job, "train")
    held = read(job, "validation") if "validation" in job.channels else None
    randoms, shuffles = (given[f"{it}_negative_sampling_rate"] for it in ("random", "shuffled"))
    if not randoms + shuffles:
        raise Refusal("both negative sampling rates are 0, so nothing can be learned; raise one")
    entities = rows[:, 0].unique()
    prefixes, times = prefixes_of(rows[:, 1]).unique(return_counts=True)
    # Those that come once show the model what to make of an unknown one.
    prefixes = prefixes[times >= min(2, int(times.max()))]
    vectors = min(len(entities), given["num_entity_vectors"] or len(entities))
    job.say(f"{counted(len(rows), 'row')}; entities: {len(entities):,}, with {vectors:,} vectors")
    shape = [entities, prefixes, vectors, given["vector_dim"], given["num_ip_encoder_layers"]]
    network = Network(*shape).to(loop.device())
    if held is not None and (unknown := int((network.rows_of(held[:, 0]) == 0).sum())):
        job.say(f"channel validation: {counted(unknown, 'row')} with an entity that train lacks")
    training = loop.Loop(job, network, optimizer_of(network, given))
    size = given["mini_batch_size"] or min(10_000, max(32, len(rows) // 50))
    state, owners, parts = training.state, network.rows_of(rows[:, 0]), network.parts_of(rows[:, 1])

    def batches(dice: random.Random) -> Any:
        order = numpy.random.default_rng(dice.getrandbits(64)).permutation(len(rows))
        return torch.from_numpy(order).to(rows.device).tensor_split(math.ceil(len(rows) / size))

    for batch in training.batches(batches):
        drawn = torch.randint(1 << 32, (randoms * len(batch),), device=rows.device)
        places = torch.cat([parts[batch], network.parts_of(drawn)])
        addresses = network.encode(*used(network.parts, places)).unflatten(0, (-1, len(batch)))
        own = functional.embedding(*used(network.owners, owners[batch]))
        others = [(own * addresses[0].roll(at + 1, 0)).sum(1) for at in range(shuffles)]
        right, *wrong = (own * addresses).sum(2).unbind()
        loss = functional.softplus(torch.cat([-right, *wrong, *others])).mean()
        training.learn(loss, {LOSS: loss.item() * len(batch) / len(rows)})
        if not state["done"]:
            tested = {} if held is None else {AUC: curves(network, held)[0][1]}
            watched = -tested[AUC] if tested else None
            training.report(state["epochs"], state["sums"] | tested, watched, 0)
            state["is_over"] = state["epochs"] == given["epochs"]

    def draw(_: int) -> list[Any]:
        own = rows[:: len(rows) // SAMPLE + 1] if held is None else held
        return [pictures.roc("train" if held is None else "validation", curves(network, own))]

    training.finish(lambda: loop.save(job.model, network, shape), draw)


loop.main(__package__, train)
