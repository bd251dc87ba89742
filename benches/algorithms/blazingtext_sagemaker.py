"""Checks BlazingText's files through SageMaker's SDK, in both directions.

fastText and gensim must load the `model.tar.gz` of a job, and an endpoint must serve a model that
fastText has trained. Run it after `eval "$(cluster env)"`.

Data: `examples/algorithms/fetch.py debian-sections`. Packages: `sagemaker<3 fasttext-numpy2 gensim`.
"""

import ctypes
import os
import sys
import tarfile
import tempfile
from pathlib import Path
from typing import Any

import fasttext
import pair
from blazingtext import M_MMAP_THRESHOLD
from blazingtext_files import check_labels, check_vectors, sample
from numpy.testing import assert_allclose
from sagemaker import Model, Predictor, Session, image_uris
from sagemaker.deserializers import JSONDeserializer
from sagemaker.estimator import Estimator
from sagemaker.inputs import TrainingInput
from sagemaker.s3 import S3Downloader
from sagemaker.serializers import JSONSerializer

ROLE, TYPE = "arn:aws:iam::000000000000:role/cohort", "ml.m5.large"
IMAGE = image_uris.retrieve("blazingtext", "us-east-1")
VECTORS = {"vectors.bin", "vectors.txt", "eval.json"}


def ask(archive: str, texts: list[str]) -> Any:
    """The answers of an endpoint."""
    model = Model(IMAGE, archive, ROLE, predictor_cls=Predictor)
    predictor = model.deploy(1, TYPE, JSONSerializer(), JSONDeserializer())
    try:
        return predictor.predict({"instances": texts, "configuration": {"k": -1}})
    finally:
        predictor.delete_endpoint()


def check_job(train: Path, asked: list[str], **settings: Any) -> None:
    estimator = Estimator(IMAGE, ROLE, 1, TYPE, hyperparameters=settings)
    channel = TrainingInput(Session().upload_data(str(train)), content_type="text/plain")
    estimator.fit({"train": channel}, logs="None")
    is_classifier = settings["mode"] == "supervised"
    with tempfile.TemporaryDirectory() as folder:
        S3Downloader.download(estimator.model_data, folder)
        with tarfile.open(Path(folder, "model.tar.gz")) as archive:
            names = set(archive.getnames())
            archive.extractall(folder, filter="data")
        assert names >= ({"model.bin"} if is_classifier else VECTORS), names
        check = check_labels if is_classifier else check_vectors
        check(Path(folder), asked, ask(estimator.model_data, asked))
    print(f"\n{len(asked)} equal answers from {sorted(names)} with {settings}")


def check_hosting(train: Path, asked: list[str], **settings: Any) -> None:
    is_classifier = "model" not in settings
    learn = fasttext.train_supervised if is_classifier else fasttext.train_unsupervised
    model = learn(str(train), bucket=50000, dim=30, thread=1, verbose=0, **settings)
    binary, packed = train.with_name("model.bin"), train.with_name("fasttext.tar.gz")
    model.save_model(str(binary))
    with tarfile.open(packed, "w:gz", compresslevel=1) as archive:
        archive.add(binary, "any.name.bin")
    answers = ask(Session().upload_data(str(packed)), asked)
    for text, answer in zip(asked, answers, strict=True):
        if is_classifier:
            theirs = dict(zip(*model.predict(text, k=-1), strict=True))
            # fastText leaves out unlikely labels with `hs`, and reads its sigmoid from a table.
            most = {"hs": 2e-4, "ova": 1e-2}.get(settings.get("loss", ""), 2e-5)
            assert_allclose(
                answer["prob"], [theirs.get(it, 0) for it in answer["label"]], atol=most
            )
        else:
            assert_allclose(answer["vector"], model[text], atol=1e-5)
    print(f"\n{len(asked)} equal answers from fastText's model with {settings}")


def main() -> None:
    if "AWS_ENDPOINT_URL" not in os.environ:
        sys.exit('run `eval "$(cluster env)"` first')
    # See `embed` in blazingtext.py.
    ctypes.CDLL(None).mallopt(M_MMAP_THRESHOLD, 1 << 17)
    text, texts, words = sample(pair.DATA)
    with tempfile.TemporaryDirectory() as folder:
        train = Path(folder, "train.txt")
        train.write_text(text, "utf-8")
        check_job(train, texts, mode="supervised", vector_dim=10, min_count=2)
        check_job(train, words, mode="batch_skipgram", evaluation=True, subwords=False)
        check_job(train, words, mode="cbow", subwords=True, buckets=50000)
        check_hosting(train, texts, lr=1, wordNgrams=2)
        # The settings of fastText's model that identifies languages.
        check_hosting(train, texts, lr=1, loss="hs", minn=2, maxn=4)
        check_hosting(train, texts, lr=1, loss="ova")
        check_hosting(train, words, model="skipgram")


if __name__ == "__main__":
    main()
