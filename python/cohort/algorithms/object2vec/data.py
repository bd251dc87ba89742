"""Reads Object2Vec's sequence pairs and pretrained token embeddings."""

from __future__ import annotations

from typing import Any

import numpy
import torch

from ...files import InputError
from ..images.sources import parse_json, read_lines
from ..job import Job
from ..sequences import TokenSequences, read_vocabulary, validate_tokens


class PairDataset:
    def __init__(self, job: Job, name: str) -> None:
        settings = job.settings
        labels = []
        truncated_count = 0
        is_classification = settings["output_layer"] == "softmax"
        class_count = settings["num_classes"]
        sides: list[list[list[int]]] = [[], []]
        limits = [
            (settings[f"enc{side}_vocab_size"], settings[f"enc{side}_max_seq_len"])
            for side in (0, 1)
        ]

        for location, line in read_lines(job.channels[name].files()):
            row = parse_json(line, location)
            if not isinstance(row, dict) or not row.keys() >= {"in0", "in1", "label"}:
                expected = '{"in0": [3, 17], "in1": [5], "label": 1}'
                raise InputError(
                    f"{location}: found {line[:60]!r}, expected a line such as {expected}"
                )

            for side, (vocab_size, max_length) in enumerate(limits):
                tokens = validate_tokens(row[f"in{side}"], vocab_size, f"{location}: in{side}")
                sides[side].append(tokens[:max_length])
                truncated_count += len(tokens) > max_length

            label = row["label"]
            is_number = type(label) in (int, float) and abs(label) < 1e18
            if not is_number or (is_classification and label not in range(class_count)):
                hint = "for regression, set output_layer to mean_squared_error"
                expected = (
                    f"a class below num_classes, {class_count}; {hint}"
                    if is_classification
                    else "a number"
                )
                raise InputError(f"{location}: found the label {label!r:.40}, expected {expected}")
            labels.append(label)

        if not labels:
            raise InputError(f"channel {name} has no pairs, expected JSON Lines")
        note = f"; {truncated_count} sequences are truncated to their max_seq_len" * bool(
            truncated_count
        )
        job.log(f"channel {name}: {len(labels)} pairs{note}")

        self.sides = dict(enumerate(map(TokenSequences, sides)))
        self.labels = numpy.array(labels, numpy.int64 if is_classification else numpy.float32)

    def rows(self, negative_rate: int, seed: int) -> tuple[Any, Any, Any]:
        """Returns (left indices, right indices, labels), adding `negative_rate` random pairs per nonzero label."""
        pair_indices = numpy.arange(len(self.labels))
        negative_left = self.labels.nonzero()[0].repeat(negative_rate)
        negative_right = numpy.random.default_rng(seed).integers(
            len(pair_indices), size=len(negative_left)
        )
        labels = numpy.pad(self.labels, (0, len(negative_left)))
        return (
            numpy.append(pair_indices, negative_left),
            numpy.append(pair_indices, negative_right),
            labels,
        )


def load_pretrained_embeddings(job: Job, name: str, weight: torch.Tensor) -> None:
    """Copies GloVe-format embeddings from the `auxiliary` channel into `weight`."""
    channel = job.channels.get("auxiliary")
    paths = []
    for key in (f"{name}_vocab_file", f"{name}_pretrained_embedding_file"):
        paths += [it for it in channel.files() if it.name == job.settings[key]] if channel else []
        if not paths or paths[-1].name != job.settings[key]:
            raise InputError(
                f"{key} is {job.settings[key]!r}, expected a file in the `auxiliary` channel"
            )

    vocabulary, (vocab_size, embedding_dim), matched_words = (
        read_vocabulary(paths[0]),
        weight.shape,
        set(),
    )
    with paths[-1].open("rb") as file:
        for line_number, content in enumerate(file, 1):
            try:
                line = content.decode("utf-8-sig")
            except UnicodeDecodeError:
                raise InputError(
                    f"line {line_number:,} of {paths[-1].name} is not UTF-8: save the file as UTF-8"
                ) from None

            # Split from the right, because some GloVe tokens contain spaces.
            word, *cells = line.rstrip().rsplit(" ", embedding_dim)
            # Skip words outside the vocabulary, and a word2vec-style header line.
            if vocabulary.get(word, vocab_size) >= vocab_size or (
                line_number == 1 and len(cells) == 1
            ):
                continue
            try:
                weight.data[vocabulary[word]] = torch.tensor([*map(float, cells)]).reshape(
                    embedding_dim
                )
            except (ValueError, RuntimeError):
                expected = (
                    f"a word and {embedding_dim} numbers, to match {name}_token_embedding_dim"
                )
                raise InputError(
                    f"{paths[-1].name}, line {line_number}: expected {expected}"
                ) from None
            matched_words.add(word)

    summary = f"{paths[-1].name} has vectors of {embedding_dim} numbers for {len(matched_words)} of {len(vocabulary)} words"
    if not matched_words:
        raise InputError(f"{summary}; check {name}_token_embedding_dim and {name}_vocab_file")
    job.log(f"{name}: {summary}")
    weight.requires_grad_(not job.settings[f"{name}_freeze_pretrained_embedding"])
