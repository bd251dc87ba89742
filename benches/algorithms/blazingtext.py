"""BlazingText beside fastText: two classifiers, and word vectors without and with subwords.

Data: `examples/algorithms/fetch.py debian-sections reviews wordnet`. Peer: `pip install fasttext-numpy2 scipy`.
Cohort's jobs have the default settings. fastText's classifier gets the same epochs, dimensions and
n-grams, and a learning rate of 1, the top of its usual range. Its word vectors have its defaults,
which are SageMaker's.
"""

import ctypes
import os
from functools import partial
from pathlib import Path

import pair

M_MMAP_THRESHOLD = -3
JOB = """
algorithm = "blazingtext"
[channels]
train = {{ uri = "{{data}}/{name}/train.txt" }}
validation = {{ uri = "{{data}}/{name}/test.txt" }}
[hyperparameters]
"""


def classify(name: str, epochs: int, rate: float, data: Path, clock: pair.Clock) -> float:
    import fasttext

    clock.start()
    model = fasttext.train_supervised(
        str(data / name / "train.txt"),
        epoch=epochs,
        lr=rate,
        wordNgrams=2,
        thread=pair.THREADS,
        verbose=0,
    )
    tested, precision, _ = model.test(str(data / name / "test.txt"))
    clock.stop()
    # fastText leaves out the lines whose label it does not know. Cohort counts them as wrong.
    return float(precision * tested / len((data / name / "test.txt").read_bytes().splitlines()))


def embed(mode: str, subwords: bool, data: Path, clock: pair.Clock) -> float:
    import fasttext
    import numpy
    from scipy.stats import spearmanr

    # With fewer than 10 threads, fastText initialises only a part of its matrix. Used memory there
    # leads to NaN, so let glibc take large blocks from the kernel, which clears them.
    ctypes.CDLL(None).mallopt(M_MMAP_THRESHOLD, 1 << 17)
    clock.start()
    model = fasttext.train_unsupervised(
        str(data / "wordnet/train.txt"),
        model=mode,
        maxn=6 * subwords,
        thread=pair.THREADS,
        verbose=0,
    )
    clock.stop()
    lines = (data / "wordnet/test.txt").read_text().lower().splitlines()
    pairs = [line.split() for line in lines if not line.startswith("#")]
    pairs = [it for it in pairs if min(map(model.get_word_id, it[:2])) >= 0]
    unit = {word: model[word] / numpy.linalg.norm(model[word]) for it in pairs for word in it[:2]}
    cosines = [unit[first] @ unit[second] for first, second, _ in pairs]
    return float(spearmanr(cosines, [float(it[2]) for it in pairs]).statistic)


def classifier(name: str, epochs: int, rate: float) -> pair.Case:
    peers = {"fastText": partial(classify, name, epochs, rate)}
    return pair.Case(name, JOB.format(name=name), peers, "validation:accuracy", True, 1.2)


def vectors(name: str, mode: str, subwords: bool) -> pair.Case:
    job = JOB.format(name="wordnet") + f'mode = "{mode}"\nsubwords = {str(subwords).lower()}'
    peers = {"fastText": partial(embed, mode, subwords)}
    return pair.Case(name, job, peers, "train:mean_rho", True, 1.0)


if __name__ == "__main__":
    os.environ.setdefault("COHORT_OFFLINE", "1")
    pair.main(
        classifier("debian-sections", 5, 1.0),
        classifier("reviews", 5, 1.0),
        vectors("skipgram", "skipgram", False),
        vectors("subwords", "skipgram", True),
        vectors("cbow", "cbow", False),
        vectors("cbow-subwords", "cbow", True),
    )
