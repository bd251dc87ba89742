"""Summarizes a topic model by each topic's top words and its share of the corpus."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import numpy

from .. import pictures
from .counts import Corpus

if TYPE_CHECKING:
    from scipy import sparse

TOP_WORD_COUNT = 10
MAX_TOPIC_CHARTS = 5
# Topic shares are estimated from this many documents.
SAMPLE_DOCUMENTS = 2000


def sample_documents(counts: sparse.csr_matrix, size: int = SAMPLE_DOCUMENTS) -> Any:
    return counts[numpy.random.default_rng(0).permutation(counts.shape[0])[:size]]


def summarize_topics(
    corpus: Corpus, topics: numpy.ndarray, mixtures: numpy.ndarray
) -> list[dict[str, Any]]:
    """Logs and saves the top words, and returns charts.

    `topics` holds each topic's word weights, and `mixtures` the topic proportions of sample documents.
    """
    shares = mixtures.mean(axis=0)
    words = corpus.words
    top_words = (-topics).argsort(axis=1)[:, :TOP_WORD_COUNT]
    lines = [
        f"topic {topic}: {' '.join(words[word_id] for word_id in top)}"
        for topic, top in enumerate(top_words)
    ]
    corpus.job.log("\n".join(lines))
    (corpus.job.model / "topics.txt").write_text("".join(it + "\n" for it in lines), "utf-8")

    if len(shares) > 1 and (mixtures.std(axis=0) < 0.1 * shares).all():
        corpus.job.log("warning: all documents have nearly the same topics; add data or epochs")

    order = (-shares).argsort()
    labeled_shares = [
        (lines[topic].removeprefix("topic "), float(shares[topic])) for topic in order
    ]
    charts = [pictures.bar_chart("Topics, by their share of the documents", labeled_shares)]
    for topic in order[:MAX_TOPIC_CHARTS]:
        bars = [(words[word_id], float(topics[topic, word_id])) for word_id in top_words[topic]]
        charts.append(pictures.bar_chart(f"The leading words of topic {topic}", bars))
    return charts
