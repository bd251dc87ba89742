"""The Seq2Seq training entry point."""

from __future__ import annotations

import math
import random
from collections import Counter
from typing import Any

import numpy
import torch
from torch.nn import functional

from ...files import InputError
from .. import loop, pictures, sequences
from ..job import Job
from .data import SIDES, PairDataset, build_vocabulary, read
from .network import UNKNOWN, Seq2SeqNetwork


def teacher_forced_loss(
    network: Seq2SeqNetwork, pairs: PairDataset, group: numpy.ndarray
) -> tuple[Any, Any, Any]:
    """Returns the summed loss, the target tokens and the predicted tokens, under teacher forcing."""
    logits, tokens = network(*pairs.take(group))
    return functional.cross_entropy(logits, tokens, reduction="sum"), tokens, logits.argmax(1)


def metrics_of(name: str, loss: float, right: float, count: float) -> dict[str, float]:
    # `loss` is summed over `count` tokens, of which `right` were predicted correctly. The cap prevents overflow.
    perplexity = math.exp(min(loss / count, 80))
    return {f"{name}:perplexity": perplexity, f"{name}:accuracy": right / count}


def evaluate(network: Seq2SeqNetwork, pairs: PairDataset) -> tuple[dict[str, float], Any, Any]:
    network.eval()
    with torch.no_grad():
        groups = sequences.groups(pairs.lengths, network.settings["batch_size"])
        losses, *parts = zip(
            *(teacher_forced_loss(network, pairs, it) for it in groups), strict=True
        )

    tokens, predictions = (torch.cat(it).cpu().numpy() for it in parts)
    correct_count = int((tokens == predictions).sum())
    return (
        metrics_of("validation", float(sum(losses)), correct_count, len(tokens)),
        tokens,
        predictions,
    )


def corpus_bleu(network: Seq2SeqNetwork, pairs: PairDataset, count: int) -> float:
    """Returns unsmoothed BLEU in [0, 1] over `count` pairs, or over all pairs if `count` is negative."""
    rows = numpy.random.default_rng(0).permutation(len(pairs.lengths))
    rows = rows if count < 0 else rows[:count]
    # One row per n-gram order. The columns count matching, hypothesis and reference n-grams.
    counts = numpy.zeros((4, 3))

    for group in sequences.groups(pairs.lengths[rows], network.settings["batch_size"]):
        source, (targets, mask) = pairs.take(rows[group])
        for (hypothesis, _), target, token_mask in zip(
            network.search(*source), targets, mask, strict=True
        ):
            # A predicted <unk> never counts as a match.
            reference = [-1 if it == UNKNOWN else it for it in target[token_mask].tolist()[1:-1]]
            for order in range(4):
                hypothesis_ngrams, reference_ngrams = (
                    Counter(
                        tuple(sequence[start : start + order + 1])
                        for start in range(len(sequence) - order)
                    )
                    for sequence in (hypothesis, reference)
                )
                counts[order] += (
                    (hypothesis_ngrams & reference_ngrams).total(),
                    hypothesis_ngrams.total(),
                    reference_ngrams.total(),
                )

    precision = (counts[:, 0] / counts[:, 1].clip(1)).prod() ** 0.25
    return float(precision * min(1, math.exp(1 - counts[0, 2] / counts[0, 1])))


def train(job: Job) -> None:
    if "validation" not in job.channels:
        raise InputError("the `validation` channel is missing; its pairs decide when training ends")

    settings = job.settings
    rows = [*read(job, "train")]
    settings |= {f"{side}_words": build_vocabulary(job, side, rows) for side in SIDES}
    pairs = PairDataset(job, "train", rows)
    validation = PairDataset(job, "validation", read(job, "validation"))
    del rows

    network = Seq2SeqNetwork(settings).to(loop.device())
    training = loop.TrainingLoop(
        job, network, loop.build_optimizer(job, settings["optimizer_type"], network)
    )
    objective = settings["optimized_metric"]
    state = training.state
    # If no size is set, use all pairs (-1) when BLEU is the objective, and otherwise skip BLEU (0).
    bleu_sample_size = settings["bleu_sample_size"] or -(objective == "bleu")

    def batches_for_epoch(rng: random.Random) -> list[Any]:
        width = settings["bucket_width"] * settings["bucketing_enabled"]
        return sequences.groups(pairs.lengths, settings["batch_size"], width, rng)

    def validate_and_report(is_last: bool) -> None:
        metrics = metrics_of("train", **state["sums"]) | evaluate(network, validation)[0]
        metrics |= (
            {"validation:bleu": corpus_bleu(network, validation, bleu_sample_size)}
            if bleu_sample_size
            else {}
        )
        loss = metrics[f"validation:{objective}"] * (1 if objective == "perplexity" else -1)
        # BLEU stays at 0 early on, even though the model is learning, so fall back to perplexity.
        training.report(state["step"], metrics, loss or metrics["validation:perplexity"], 0)

        # `waited` counts the validations since the last improvement.
        if state["waited"] and not state["waited"] % settings["plateau_reduce_lr_threshold"]:
            training.optimizer.param_groups[0]["lr"] *= settings["plateau_reduce_lr_factor"]
        is_out_of_patience = 0 < settings["checkpoint_threshold"] <= state["waited"]
        state["is_over"] = is_last or (
            is_out_of_patience and state["epochs"] >= settings["min_num_epochs"]
        )

    for group in training.batches(batches_for_epoch):
        loss, tokens, predictions = teacher_forced_loss(network, pairs, group)
        sums = {
            "loss": loss.item(),
            "right": int((tokens == predictions).sum()),
            "count": len(tokens),
        }
        training.optimizer_step(loss / len(group), sums, settings["clip_gradient"])

        is_last = 0 < settings["max_num_batches"] <= state["step"]
        is_last |= state["epochs"] == settings["max_num_epochs"]
        if is_last or not state["step"] % settings["checkpoint_frequency_num_batches"]:
            validate_and_report(is_last)

    def build_charts(_: int) -> list[Any]:
        tokens = evaluate(network, validation)[1:]
        words = settings["target_words"]
        return [pictures.confusion_matrix_chart("next token, validation", *tokens, words)]

    training.finish(lambda: loop.save(job.model, network, [settings]), build_charts)


loop.main(__package__, train)
