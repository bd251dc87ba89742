"""Reads sequence pairs: token IDs from RecordIO-protobuf, or text from JSON Lines."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

import numpy

from ...files import InputError
from .. import recordio
from ..images.sources import is_recordio, parse_json, read_lines
from ..job import Job
from ..sequences import TokenSequences, read_vocabulary, validate_tokens
from .network import END, SPECIAL_TOKENS, START, UNKNOWN

# The two sides of a pair, with their vocabulary files.
SIDES = {"source": "vocab.src.json", "target": "vocab.trg.json"}
MAX_VOCABULARY_SIZE = 50_000
# A pair's location for error messages, and its source and target as strings or token ID lists.
RawPair = tuple[str, list[Any]]


def read(job: Job, channel_name: str) -> Iterator[RawPair]:
    for path in job.channels[channel_name].files():
        if not is_recordio(path):
            for location, line in read_lines([path]):
                row = parse_json(line, location)
                if not isinstance(row, dict) or not all(type(row.get(it)) is str for it in SIDES):
                    expected = '{"source": "good day", "target": "guten Tag"}'
                    raise InputError(
                        f"{location}: found {line[:60]!r}, expected a line such as {expected}"
                    )
                yield location, [row[it] for it in SIDES]
            continue

        if "vocab" not in job.channels:
            raise InputError(f"{path.name} is RecordIO, which needs the `vocab` channel")
        for number, record in enumerate(recordio.read(path.read_bytes(), path.name), 1):
            location = f"{path.name}, record {number}"
            if not record.features.keys() >= SIDES.keys():
                raise InputError(f"{location}: expected the features source and target")
            yield location, [list(record.features[it].values) for it in SIDES]


def build_vocabulary(job: Job, side: str, rows: Iterable[RawPair]) -> list[str]:
    """Returns the words ordered by ID. Without a `vocab` channel, uses the most frequent training words."""
    if "vocab" not in job.channels:
        side_index = [*SIDES].index(side)
        counts = Counter(word for _, pair in rows for word in pair[side_index].split())
        return [
            *SPECIAL_TOKENS,
            *(it for it, _ in counts.most_common(MAX_VOCABULARY_SIZE) if it not in SPECIAL_TOKENS),
        ]

    paths = [it for it in job.channels["vocab"].files() if it.name == SIDES[side]]
    id_by_word = read_vocabulary(paths[0]) if paths else {}
    words = sorted(id_by_word, key=id_by_word.__getitem__)
    if (*words[:4],) != SPECIAL_TOKENS or sorted(id_by_word.values()) != [*range(len(words))]:
        expected = (
            f"{SIDES[side]} with consecutive ids from 0, starting with {' '.join(SPECIAL_TOKENS)}"
        )
        raise InputError(f"channel vocab: expected {expected}")
    return words


def word_to_id(words: list[str]) -> dict[str, int]:
    """Maps words to IDs. Special tokens are left out, so a literal `</s>` in the input is an unknown word."""
    return {
        word: token_id for token_id, word in enumerate(words) if token_id >= len(SPECIAL_TOKENS)
    }


def to_token_ids(sequence: object, word_ids: Mapping[str, int], location: str) -> list[int]:
    if isinstance(sequence, str):
        return [word_ids.get(word, UNKNOWN) for word in sequence.split()]
    return validate_tokens(sequence, len(word_ids) + len(SPECIAL_TOKENS), location)


class PairDataset:
    def __init__(self, job: Job, name: str, rows: Iterable[RawPair]) -> None:
        settings = job.settings
        sources = []
        targets = []
        total_count = 0
        word_ids = [word_to_id(settings[f"{side}_words"]) for side in SIDES]
        max_lengths = settings["max_seq_len_source"], settings["max_seq_len_target"]

        for location, pair in rows:
            source, target = map(to_token_ids, pair, word_ids, [location] * 2)
            total_count += 1
            if 0 < len(source) <= max_lengths[0] and 0 < len(target) <= max_lengths[1]:
                sources.append(source)
                targets.append([START, *target, END])

        note = f"; {total_count - len(sources)} are left out, because the source or target is empty or exceeds its max_seq_len"
        summary = f"channel {name}: {len(sources)} pairs{note * (total_count > len(sources))}"
        if not sources:
            raise InputError(summary)
        job.log(summary)

        self.sources = TokenSequences(sources)
        self.targets = TokenSequences(targets)
        self.lengths = numpy.maximum(self.sources.lengths, self.targets.lengths - 1)

    def take(self, group: numpy.ndarray) -> tuple[Any, Any]:
        """Returns the sources and targets of a batch. `group` holds its row indices."""
        return self.sources.take(group), self.targets.take(group)
