"""Says what the topics of a model are about."""

from __future__ import annotations

from typing import Any

import numpy

from .. import pictures
from .counts import Corpus

WORDS, PICTURES = 10, 5
# Shares are measured on so many documents.
SAMPLE = 2000


def sample(counts: Any, size: int = SAMPLE) -> Any:
    return counts[numpy.random.default_rng(0).permutation(counts.shape[0])[:size]]


def describe(corpus: Corpus, topics: Any, mixtures: Any) -> list[dict[str, Any]]:
    """Returns pictures. `topics`: the weights of the words. `mixtures`: of some documents."""
    shares, words = mixtures.mean(axis=0), corpus.words
    tops = (-topics).argsort(axis=1)[:, :WORDS]
    lines = [f"topic {at}: {' '.join(words[it] for it in top)}" for at, top in enumerate(tops)]
    corpus.job.say("\n".join(lines))
    (corpus.job.model / "topics.txt").write_text("".join(it + "\n" for it in lines), "utf-8")
    if len(shares) > 1 and (mixtures.std(axis=0) < 0.1 * shares).all():
        corpus.job.say("warning: all documents have nearly the same topics; add data or epochs")
    order = (-shares).argsort()
    named = [(lines[at].removeprefix("topic "), float(shares[at])) for at in order]
    drawn = [pictures.bars("Topics, by their share of the documents", named)]
    for at in order[:PICTURES]:
        bars = [(words[it], float(topics[at, it])) for it in tops[at]]
        drawn.append(pictures.bars(f"The leading words of topic {at}", bars))
    return drawn
