"""Checks that fastText and gensim load BlazingText's files, and answer as Cohort does.

    python benches/algorithms/blazingtext_files.py CLUSTER [--data FOLDER]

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

UNUSUAL = ["naïve", "日本語", "xyzzyish", "a"]


def run(cluster: str, folder: Path, settings: str, texts: list[str]) -> Any:
    """Trains, exports to the folder `files`, and returns the answers for some texts."""
    job = 'name = "a"\nalgorithm = "blazingtext"\n[channels]\ntrain = { uri = "../train.txt" }\n'
    folder.mkdir()
    (folder / "job.toml").write_text(
        f"{job}[hyperparameters]\nbuckets = 50000\nvector_dim = 70\n{settings}"
    )
    (folder / "ask.json").write_text(json.dumps({"instances": texts, "configuration": {"k": -1}}))

    def command(*words: str) -> str:
        return subprocess.check_output([cluster, "--dir", "cluster", *words], cwd=folder, text=True)

    model = json.loads(command("submit", "job.toml", "--local", "--json").splitlines()[-1])["model"]
    command("export", model, "--format", "files", "--output", "files")
    return json.loads(command("predict", model, "--input", "ask.json"))


def check_labels(files: Path, texts: list[str], answers: Any) -> None:
    model = fasttext.load_model(str(files / "model.bin"))
    for text, answer in zip(texts, answers, strict=True):
        theirs = dict(zip(*model.predict(text, k=-1), strict=True))
        # fastText adds 0.00001 to each probability.
        assert_allclose(answer["prob"], [theirs[it] - 1e-5 for it in answer["label"]], atol=1e-5)


def check_vectors(files: Path, words: list[str], answers: Any) -> None:
    binary = str(files / "vectors.bin")
    model, other = fasttext.load_model(binary), load_facebook_model(binary).wv
    listed = KeyedVectors.load_word2vec_format(files / "vectors.txt")
    for word, answer in zip(words, answers, strict=True):
        found = [model[word]] + [it[word] for it in (other, listed) if word in it]
        assert len(found) == 3 or word not in model.words
        for vector in found:
            assert_allclose(answer["vector"], vector, atol=1e-5)


def sample(data: Path) -> tuple[str, list[str], list[str]]:
    """A text to train on, other sentences, and their words."""
    lines = (data / "debian-sections/train.txt").read_text("utf-8").splitlines()[:3300]
    texts = [line.split(" ", 1)[1] for line in lines[3000:]] + [" ".join(UNUSUAL), ""]
    return "\n".join(lines[:3000]), texts, sorted({word for it in texts for word in it.split()})


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("cluster", type=lambda path: str(Path(path).resolve()))
    parser.add_argument("--data", type=Path, default=pair.DATA)
    args = parser.parse_args()
    train, texts, words = sample(args.data)
    cases = [
        (check_labels, "", texts),
        (check_labels, "subwords = true\nword_ngrams = 3\nmin_count = 2", texts),
        (check_vectors, 'mode = "cbow"', words),
        (check_vectors, 'mode = "skipgram"\nsubwords = true', words),
    ]
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "train.txt").write_text(train, "utf-8")
        for number, (check, settings, asked) in enumerate(cases):
            own = Path(folder, str(number))
            check(own / "files", asked, run(args.cluster, own, settings, asked))
            print(f"{len(asked)} equal answers with the settings {settings!r}")


if __name__ == "__main__":
    os.environ.setdefault("COHORT_OFFLINE", "1")
    main()
