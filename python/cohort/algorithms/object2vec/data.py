"""Reads pairs, and pretrained vectors of tokens."""

from __future__ import annotations

from typing import Any

import numpy
import torch

from ...files import Refusal
from ..images.sources import lines, parse_json
from ..job import Job
from ..sequences import Sequences, checked, vocabulary


class Pairs:
    def __init__(self, job: Job, name: str) -> None:
        given, labels, cut = job.settings, [], 0
        is_class, count = given["output_layer"] == "softmax", given["num_classes"]
        sides: list[list[list[int]]] = [[], []]
        limits = [(given[f"enc{at}_vocab_size"], given[f"enc{at}_max_seq_len"]) for at in (0, 1)]
        for place, line in lines(job.channels[name].files()):
            row = parse_json(line, place)
            if not isinstance(row, dict) or not row.keys() >= {"in0", "in1", "label"}:
                expected = '{"in0": [3, 17], "in1": [5], "label": 1}'
                raise Refusal(f"{place}: found {line[:60]!r}, expected such as {expected}")
            for at, (size, length) in enumerate(limits):
                tokens = checked(row[f"in{at}"], size, f"{place}: in{at}")
                sides[at].append(tokens[:length])
                cut += len(tokens) > length
            label = row["label"]
            is_number = type(label) in (int, float) and abs(label) < 1e18
            if not is_number or (is_class and label not in range(count)):
                other = "for amounts, set output_layer to mean_squared_error"
                expected = (
                    f"a class below num_classes, {count}; {other}" if is_class else "a number"
                )
                raise Refusal(f"{place}: found the label {label!r:.40}, expected {expected}")
            labels.append(label)
        if not labels:
            raise Refusal(f"channel {name} has no pairs, expected JSON Lines")
        note = f"; {cut} sequences are cut to their max_seq_len" * bool(cut)
        job.say(f"channel {name}: {len(labels)} pairs{note}")
        self.sides = dict(enumerate(map(Sequences, sides)))
        self.labels = numpy.array(labels, numpy.int64 if is_class else numpy.float32)

    def rows(self, rate: int, seed: int) -> tuple[Any, Any, Any]:
        """Left rows, right rows and labels, with `rate` random pairs for each whose label is not 0."""
        own, extra = numpy.arange(len(self.labels)), self.labels.nonzero()[0].repeat(rate)
        others = numpy.random.default_rng(seed).integers(len(own), size=len(extra))
        labels = numpy.pad(self.labels, (0, len(extra)))
        return numpy.append(own, extra), numpy.append(own, others), labels


def pretrain(job: Job, name: str, weight: Any) -> None:
    """Copies vectors in GloVe's format from the channel auxiliary."""
    channel, paths = job.channels.get("auxiliary"), []
    for key in (f"{name}_vocab_file", f"{name}_pretrained_embedding_file"):
        paths += [it for it in channel.files() if it.name == job.settings[key]] if channel else []
        if not paths or paths[-1].name != job.settings[key]:
            raise Refusal(f"{key} is {job.settings[key]!r}, expected a file of channel auxiliary")
    words, (size, width), found = vocabulary(paths[0]), weight.shape, set()
    with paths[-1].open(encoding="utf-8-sig", errors="replace") as file:
        for number, line in enumerate(file, 1):
            # Some words of GloVe have spaces.
            word, *cells = line.rstrip().rsplit(" ", width)
            if words.get(word, size) >= size or (number == 1 and len(cells) == 1):
                continue
            try:
                weight.data[words[word]] = torch.tensor([*map(float, cells)]).reshape(width)
            except (ValueError, RuntimeError):
                expected = f"a word and {width} numbers, as {name}_token_embedding_dim says"
                raise Refusal(f"{paths[-1].name}, line {number}: expected {expected}") from None
            found.add(word)
    said = f"{paths[-1].name} has vectors of {width} numbers for {len(found)} of {len(words)} words"
    if not found:
        raise Refusal(f"{said}; check {name}_token_embedding_dim and {name}_vocab_file")
    job.say(f"{name}: {said}")
    weight.requires_grad_(not job.settings[f"{name}_freeze_pretrained_embedding"])
