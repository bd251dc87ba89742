"""Compares BlazingText with fastText on two classification tasks, and on word vectors with and without subwords.

Data: `examples/algorithms/fetch.py debian-sections reviews wordnet`. Baseline: `pip install fasttext-numpy2 scipy`.

Cohort uses its defaults. The fastText classifier gets the same epochs, dimensions and n-grams, and a learning rate
of 1, the top of its usual range. For word vectors, fastText uses its defaults, which match SageMaker's.
"""

import ctypes
import os
from functools import partial
from pathlib import Path

import pair

# The number of this `mallopt` parameter in glibc.
M_MMAP_THRESHOLD = -3
JOB = """
algorithm = "blazingtext"
[channels]
train = {{ uri = "{{data}}/{name}/train.txt" }}
validation = {{ uri = "{{data}}/{name}/test.txt" }}
[hyperparameters]
"""


def run_fasttext_classifier(
    name: str, epochs: int, learning_rate: float, data: Path, clock: pair.Clock
) -> float:
    import fasttext

    clock.start()
    model = fasttext.train_supervised(
        str(data / name / "train.txt"),
        epoch=epochs,
        lr=learning_rate,
        wordNgrams=2,
        thread=pair.THREADS,
        verbose=0,
    )
    tested_count, precision, _ = model.test(str(data / name / "test.txt"))
    clock.stop()

    # fastText skips lines with an unknown label, while Cohort counts them as wrong.
    return float(
        precision * tested_count / len((data / name / "test.txt").read_bytes().splitlines())
    )


def run_fasttext_embeddings(mode: str, subwords: bool, data: Path, clock: pair.Clock) -> float:
    import fasttext
    import numpy
    from scipy.stats import spearmanr

    # With fewer than 10 threads, fastText initialises only part of its matrix, and reused memory then causes NaNs.
    # Make glibc allocate large blocks with mmap, which zeroes them.
    ctypes.CDLL(None).mallopt(M_MMAP_THRESHOLD, 1 << 17)

    clock.start()
    model = fasttext.train_unsupervised(
        str(data / "wordnet/train.txt"),
        model=mode,
        # A maximum character n-gram length of 0 disables subwords.
        maxn=6 * subwords,
        thread=pair.THREADS,
        verbose=0,
    )
    clock.stop()

    lines = (data / "wordnet/test.txt").read_text().lower().splitlines()
    # Each line has two words and their similarity. Only pairs of words in the vocabulary are scored.
    pairs = [line.split() for line in lines if not line.startswith("#")]
    pairs = [it for it in pairs if min(map(model.get_word_id, it[:2])) >= 0]
    unit_vectors = {
        word: model[word] / numpy.linalg.norm(model[word]) for it in pairs for word in it[:2]
    }
    cosines = [unit_vectors[first] @ unit_vectors[second] for first, second, _ in pairs]
    return float(spearmanr(cosines, [float(it[2]) for it in pairs]).statistic)


def classifier_case(name: str, epochs: int, learning_rate: float) -> pair.Case:
    peers = {"fastText": partial(run_fasttext_classifier, name, epochs, learning_rate)}
    # Higher accuracy is better, and Cohort must be at least 1.2 times as fast.
    return pair.Case(name, JOB.format(name=name), peers, "validation:accuracy", True, 1.2)


def word_vector_case(name: str, mode: str, subwords: bool) -> pair.Case:
    job = JOB.format(name="wordnet") + f'mode = "{mode}"\nsubwords = {str(subwords).lower()}'
    peers = {"fastText": partial(run_fasttext_embeddings, mode, subwords)}
    # A higher Spearman correlation (rho) is better, and Cohort must be at least as fast.
    return pair.Case(name, job, peers, "train:mean_rho", True, 1.0)


if __name__ == "__main__":
    os.environ.setdefault("COHORT_OFFLINE", "1")
    pair.main(
        classifier_case("debian-sections", 5, 1.0),
        classifier_case("reviews", 5, 1.0),
        word_vector_case("skipgram", "skipgram", False),
        word_vector_case("subwords", "skipgram", True),
        word_vector_case("cbow", "cbow", False),
        word_vector_case("cbow-subwords", "cbow", True),
    )
