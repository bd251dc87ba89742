"""Checks that fastText and gensim can load BlazingText's exported files and match Cohort's predictions.

Usage: python benches/algorithms/blazingtext_files.py CLUSTER [--data FOLDER]

Data: `examples/algorithms/fetch.py debian-sections`. Packages: `fasttext-numpy2 gensim`.
"""

import argparse
import json
import os
import subprocess
import tempfile
from pathlib import Path
from typing import Any

import fasttext
import pair
from gensim.models import KeyedVectors
from gensim.models.fasttext import load_facebook_model
from numpy.testing import assert_allclose

UNUSUAL_WORDS = ["naïve", "日本語", "xyzzyish", "a"]


def train_and_predict(cluster: str, folder: Path, settings: str, texts: list[str]) -> Any:
    """Trains a model, exports it to the `files` subfolder, and returns its predictions for `texts`."""
    job = 'name = "a"\nalgorithm = "blazingtext"\n[channels]\ntrain = { uri = "../train.txt" }\n'
    folder.mkdir()
    (folder / "job.toml").write_text(
        f"{job}[hyperparameters]\nbuckets = 50000\nvector_dim = 70\n{settings}"
    )
    # `k = -1` requests the probabilities of all labels.
    (folder / "ask.json").write_text(json.dumps({"instances": texts, "configuration": {"k": -1}}))

    def run_cli(*args: str) -> str:
        return subprocess.check_output([cluster, "--dir", "cluster", *args], cwd=folder, text=True)

    model = json.loads(run_cli("submit", "job.toml", "--local", "--json").splitlines()[-1])["model"]
    run_cli("export", model, "--format", "files", "--output", "files")
    return json.loads(run_cli("predict", model, "--input", "ask.json"))


def check_labels(export_dir: Path, texts: list[str], predictions: Any) -> None:
    model = fasttext.load_model(str(export_dir / "model.bin"))
    for text, prediction in zip(texts, predictions, strict=True):
        fasttext_probs = dict(zip(*model.predict(text, k=-1), strict=True))
        # fastText adds 0.00001 to each probability.
        assert_allclose(
            prediction["prob"], [fasttext_probs[it] - 1e-5 for it in prediction["label"]], atol=1e-5
        )


def check_vectors(export_dir: Path, words: list[str], predictions: Any) -> None:
    binary_model_path = str(export_dir / "vectors.bin")
    model = fasttext.load_model(binary_model_path)
    gensim_vectors = load_facebook_model(binary_model_path).wv
    text_vectors = KeyedVectors.load_word2vec_format(export_dir / "vectors.txt")
    for word, prediction in zip(words, predictions, strict=True):
        reference_vectors = [model[word]] + [
            it[word] for it in (gensim_vectors, text_vectors) if word in it
        ]
        # All three loaders must have a vector for each word in the vocabulary.
        assert len(reference_vectors) == 3 or word not in model.words
        for vector in reference_vectors:
            assert_allclose(prediction["vector"], vector, atol=1e-5)


def load_sample(data: Path) -> tuple[str, list[str], list[str]]:
    """Returns a training text, held-out sentences, and the words in those sentences."""
    lines = (data / "debian-sections/train.txt").read_text("utf-8").splitlines()[:3300]
    texts = [line.split(" ", 1)[1] for line in lines[3000:]] + [" ".join(UNUSUAL_WORDS), ""]
    return "\n".join(lines[:3000]), texts, sorted({word for it in texts for word in it.split()})


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("cluster", type=lambda path: str(Path(path).resolve()))
    parser.add_argument("--data", type=Path, default=pair.DATA)
    args = parser.parse_args()

    training_text, texts, words = load_sample(args.data)
    cases = [
        (check_labels, "", texts),
        (check_labels, "subwords = true\nword_ngrams = 3\nmin_count = 2", texts),
        (check_vectors, 'mode = "cbow"', words),
        (check_vectors, 'mode = "skipgram"\nsubwords = true', words),
    ]

    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "train.txt").write_text(training_text, "utf-8")
        for number, (check, settings, inputs) in enumerate(cases):
            case_dir = Path(folder, str(number))
            check(
                case_dir / "files",
                inputs,
                train_and_predict(args.cluster, case_dir, settings, inputs),
            )
            print(f"{len(inputs)} equal answers with the settings {settings!r}")


if __name__ == "__main__":
    os.environ.setdefault("COHORT_OFFLINE", "1")
    main()
