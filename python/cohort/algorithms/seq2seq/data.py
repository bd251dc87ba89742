"""Reads pairs of sequences: numbers in RecordIO-protobuf, or words in JSON Lines."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

import numpy

from ...files import Refusal
from .. import recordio
from ..images.sources import is_recordio, lines, parse_json
from ..job import Job
from ..sequences import Sequences, checked, vocabulary
from .network import END, START, SYMBOLS, UNKNOWN

SIDES = {"source": "vocab.src.json", "target": "vocab.trg.json"}
WORDS_MAX = 50_000
# The place of a pair, and its source and target as texts or lists of numbers.
Row = tuple[str, list[Any]]


def read(job: Job, name: str) -> Iterator[Row]:
    for path in job.channels[name].files():
        if not is_recordio(path):
            for place, line in lines([path]):
                row = parse_json(line, place)
                if not isinstance(row, dict) or not all(type(row.get(it)) is str for it in SIDES):
                    expected = '{"source": "good day", "target": "guten Tag"}'
                    raise Refusal(f"{place}: found {line[:60]!r}, expected such as {expected}")
                yield place, [row[it] for it in SIDES]
            continue
        if "vocab" not in job.channels:
            raise Refusal(f"{path.name} is RecordIO, which needs the channel vocab")
        for number, record in enumerate(recordio.read(path.read_bytes(), path.name), 1):
            place = f"{path.name}, record {number}"
            if not record.features.keys() >= SIDES.keys():
                raise Refusal(f"{place}: expected the features source and target")
            yield place, [list(record.features[it].values) for it in SIDES]


def words_of(job: Job, side: str, rows: Iterable[Row]) -> list[str]:
    """By their numbers. Without the channel vocab, they are the most frequent of channel train."""
    if "vocab" not in job.channels:
        at = [*SIDES].index(side)
        counts = Counter(word for _, pair in rows for word in pair[at].split())
        return [*SYMBOLS, *(it for it, _ in counts.most_common(WORDS_MAX) if it not in SYMBOLS)]
    paths = [it for it in job.channels["vocab"].files() if it.name == SIDES[side]]
    found = vocabulary(paths[0]) if paths else {}
    words = sorted(found, key=found.__getitem__)
    if (*words[:4],) != SYMBOLS or sorted(found.values()) != [*range(len(words))]:
        expected = f"{SIDES[side]} with the numbers from 0 without gaps, first {' '.join(SYMBOLS)}"
        raise Refusal(f"channel vocab: expected {expected}")
    return words


def numbering(words: list[str]) -> dict[str, int]:
    """A text such as `</s>` is an unknown word."""
    return {word: at for at, word in enumerate(words) if at >= len(SYMBOLS)}


def tokens_of(found: Any, numbers: Mapping[str, int], place: str) -> list[int]:
    if isinstance(found, str):
        return [numbers.get(word, UNKNOWN) for word in found.split()]
    return checked(found, len(numbers) + len(SYMBOLS), place)


class Pairs:
    def __init__(self, job: Job, name: str, rows: Iterable[Row]) -> None:
        given, sources, targets, count = job.settings, [], [], 0
        numbers = [numbering(given[f"{side}_words"]) for side in SIDES]
        most = given["max_seq_len_source"], given["max_seq_len_target"]
        for place, pair in rows:
            source, target = map(tokens_of, pair, numbers, [place] * 2)
            count += 1
            if 0 < len(source) <= most[0] and 0 < len(target) <= most[1]:
                sources.append(source)
                targets.append([START, *target, END])
        note = f"; {count - len(sources)} are left out, as a side is empty or over its max_seq_len"
        said = f"channel {name}: {len(sources)} pairs{note * (count > len(sources))}"
        if not sources:
            raise Refusal(said)
        job.say(said)
        self.sources, self.targets = Sequences(sources), Sequences(targets)
        self.lengths = numpy.maximum(self.sources.lengths, self.targets.lengths - 1)

    def take(self, group: Any) -> tuple[Any, Any]:
        return self.sources.take(group), self.targets.take(group)
