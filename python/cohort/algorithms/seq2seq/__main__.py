"""Trains."""

from __future__ import annotations

import math
import random
from collections import Counter
from typing import Any

import numpy
import torch
from torch.nn import functional

from ...files import Refusal
from .. import loop, pictures, sequences
from ..job import Job
from .data import SIDES, Pairs, read, words_of
from .network import UNKNOWN, Network


def judge(network: Network, pairs: Pairs, group: Any) -> tuple[Any, Any, Any]:
    """The sum of the losses, the right tokens, and the guesses after the right beginning."""
    logits, tokens = network(*pairs.take(group))
    return functional.cross_entropy(logits, tokens, reduction="sum"), tokens, logits.argmax(1)


def metrics_of(name: str, loss: float, right: float, count: float) -> dict[str, float]:
    perplexity = math.exp(min(loss / count, 80))
    return {f"{name}:perplexity": perplexity, f"{name}:accuracy": right / count}


def guess(network: Network, pairs: Pairs) -> tuple[dict[str, float], Any, Any]:
    network.eval()
    with torch.no_grad():
        groups = sequences.groups(pairs.lengths, network.given["batch_size"])
        losses, *parts = zip(*(judge(network, pairs, it) for it in groups), strict=True)
    tokens, guesses = (torch.cat(it).cpu().numpy() for it in parts)
    right = int((tokens == guesses).sum())
    return metrics_of("validation", float(sum(losses)), right, len(tokens)), tokens, guesses


def bleu(network: Network, pairs: Pairs, count: int) -> float:
    """Of `count` pairs, or all if it is negative. From 0 to 1, and without smoothing."""
    rows = numpy.random.default_rng(0).permutation(len(pairs.lengths))
    rows, counts = rows if count < 0 else rows[:count], numpy.zeros((4, 3))
    for group in sequences.groups(pairs.lengths[rows], network.given["batch_size"]):
        source, (targets, mask) = pairs.take(rows[group])
        for (said, _), target, real in zip(network.search(*source), targets, mask, strict=True):
            # To say <unk> is never right.
            right = [-1 if it == UNKNOWN else it for it in target[real].tolist()[1:-1]]
            for size in range(4):
                own, true = (
                    Counter(tuple(it[at : at + size + 1]) for at in range(len(it) - size))
                    for it in (said, right)
                )
                counts[size] += (own & true).total(), own.total(), true.total()
    precision = (counts[:, 0] / counts[:, 1].clip(1)).prod() ** 0.25
    return float(precision * min(1, math.exp(1 - counts[0, 2] / counts[0, 1])))


def train(job: Job) -> None:
    if "validation" not in job.channels:
        raise Refusal("the channel validation is missing; its pairs decide when training ends")
    given, rows = job.settings, [*read(job, "train")]
    given |= {f"{side}_words": words_of(job, side, rows) for side in SIDES}
    pairs, held = Pairs(job, "train", rows), Pairs(job, "validation", read(job, "validation"))
    del rows
    network = Network(given).to(loop.device())
    run = loop.Loop(job, network, loop.optimizer(job, given["optimizer_type"], network))
    objective, state = given["optimized_metric"], run.state
    sample = given["bleu_sample_size"] or -(objective == "bleu")

    def of_epoch(dice: random.Random) -> list[Any]:
        width = given["bucket_width"] * given["bucketing_enabled"]
        return sequences.groups(pairs.lengths, given["batch_size"], width, dice)

    def review(is_last: bool) -> None:
        metrics = metrics_of("train", **state["sums"]) | guess(network, held)[0]
        metrics |= {"validation:bleu": bleu(network, held, sample)} if sample else {}
        loss = metrics[f"validation:{objective}"] * (1 if objective == "perplexity" else -1)
        # BLEU is 0 for a while, in which the model does learn.
        run.report(state["step"], metrics, loss or metrics["validation:perplexity"], 0)
        if state["waited"] and not state["waited"] % given["plateau_reduce_lr_threshold"]:
            run.optimizer.param_groups[0]["lr"] *= given["plateau_reduce_lr_factor"]
        has_waited = 0 < given["checkpoint_threshold"] <= state["waited"]
        state["is_over"] = is_last or (has_waited and state["epochs"] >= given["min_num_epochs"])

    for group in run.batches(of_epoch):
        loss, tokens, guesses = judge(network, pairs, group)
        sums = {"loss": loss.item(), "right": int((tokens == guesses).sum()), "count": len(tokens)}
        run.learn(loss / len(group), sums, given["clip_gradient"])
        is_last = 0 < given["max_num_batches"] <= state["step"]
        is_last |= state["epochs"] == given["max_num_epochs"]
        if is_last or not state["step"] % given["checkpoint_frequency_num_batches"]:
            review(is_last)

    def draw(_: int) -> list[Any]:
        tokens, words = guess(network, held)[1:], given["target_words"]
        return [pictures.confusion("next token, validation", *tokens, words)]

    run.finish(lambda: loop.save(job.model, network, [given]), draw)


loop.main(__package__, train)
