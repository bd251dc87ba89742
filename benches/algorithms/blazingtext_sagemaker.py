"""Checks BlazingText's file compatibility in both directions, through the SageMaker SDK.

fastText and gensim must load a job's `model.tar.gz`, and an endpoint must serve a model trained by fastText. Run
`eval "$(cluster env)"` first.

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
from blazingtext_files import check_labels, check_vectors, load_sample
from numpy.testing import assert_allclose
from sagemaker import Model, Predictor, Session, image_uris
from sagemaker.deserializers import JSONDeserializer
from sagemaker.estimator import Estimator
from sagemaker.inputs import TrainingInput
from sagemaker.s3 import S3Downloader
from sagemaker.serializers import JSONSerializer

ROLE = "arn:aws:iam::000000000000:role/cohort"
INSTANCE_TYPE = "ml.m5.large"
IMAGE = image_uris.retrieve("blazingtext", "us-east-1")
VECTOR_FILES = {"vectors.bin", "vectors.txt", "eval.json"}


def deploy_and_predict(archive: str, texts: list[str]) -> Any:
    """Deploys the model archive to a temporary endpoint and returns its predictions."""
    model = Model(IMAGE, archive, ROLE, predictor_cls=Predictor)
    predictor = model.deploy(1, INSTANCE_TYPE, JSONSerializer(), JSONDeserializer())
    try:
        return predictor.predict({"instances": texts, "configuration": {"k": -1}})
    finally:
        predictor.delete_endpoint()


def check_job(train_file: Path, inputs: list[str], **settings: Any) -> None:
    estimator = Estimator(IMAGE, ROLE, 1, INSTANCE_TYPE, hyperparameters=settings)
    channel = TrainingInput(Session().upload_data(str(train_file)), content_type="text/plain")
    estimator.fit({"train": channel}, logs="None")

    is_classifier = settings["mode"] == "supervised"
    with tempfile.TemporaryDirectory() as folder:
        S3Downloader.download(estimator.model_data, folder)
        with tarfile.open(Path(folder, "model.tar.gz")) as archive:
            names = set(archive.getnames())
            archive.extractall(folder, filter="data")
        assert names >= ({"model.bin"} if is_classifier else VECTOR_FILES), names
        check = check_labels if is_classifier else check_vectors
        check(Path(folder), inputs, deploy_and_predict(estimator.model_data, inputs))
    print(f"\n{len(inputs)} equal answers from {sorted(names)} with {settings}")


def check_hosting(train_file: Path, inputs: list[str], **settings: Any) -> None:
    # Only fastText's word vector training has a `model` setting.
    is_classifier = "model" not in settings
    train_fasttext = fasttext.train_supervised if is_classifier else fasttext.train_unsupervised
    model = train_fasttext(str(train_file), bucket=50000, dim=30, thread=1, verbose=0, **settings)

    binary = train_file.with_name("model.bin")
    archive_path = train_file.with_name("fasttext.tar.gz")
    model.save_model(str(binary))
    with tarfile.open(archive_path, "w:gz", compresslevel=1) as archive:
        archive.add(binary, "any.name.bin")

    predictions = deploy_and_predict(Session().upload_data(str(archive_path)), inputs)
    for text, prediction in zip(inputs, predictions, strict=True):
        if is_classifier:
            fasttext_probs = dict(zip(*model.predict(text, k=-1), strict=True))
            # With hierarchical softmax (`hs`), fastText omits unlikely labels. It also approximates the sigmoid
            # with a lookup table.
            tolerance = {"hs": 2e-4, "ova": 1e-2}.get(settings.get("loss", ""), 2e-5)
            assert_allclose(
                prediction["prob"],
                [fasttext_probs.get(it, 0) for it in prediction["label"]],
                atol=tolerance,
            )
        else:
            assert_allclose(prediction["vector"], model[text], atol=1e-5)
    print(f"\n{len(inputs)} equal answers from fastText's model with {settings}")


def main() -> None:
    if "AWS_ENDPOINT_URL" not in os.environ:
        sys.exit('run `eval "$(cluster env)"` first')

    # Work around fastText's partly uninitialised matrix, as explained in blazingtext.py.
    ctypes.CDLL(None).mallopt(M_MMAP_THRESHOLD, 1 << 17)
    training_text, texts, words = load_sample(pair.DATA)
    with tempfile.TemporaryDirectory() as folder:
        train_file = Path(folder, "train.txt")
        train_file.write_text(training_text, "utf-8")
        check_job(train_file, texts, mode="supervised", vector_dim=10, min_count=2)
        check_job(train_file, words, mode="batch_skipgram", evaluation=True, subwords=False)
        check_job(train_file, words, mode="cbow", subwords=True, buckets=50000)

        check_hosting(train_file, texts, lr=1, wordNgrams=2)
        # These settings match fastText's language identification model.
        check_hosting(train_file, texts, lr=1, loss="hs", minn=2, maxn=4)
        check_hosting(train_file, texts, lr=1, loss="ova")
        check_hosting(train_file, words, model="skipgram")


if __name__ == "__main__":
    main()
