"""Object2Vec, Seq2Seq and Semantic Segmentation learn with the SDK, and answer in SageMaker's forms."""

import io
import itertools
import json
import random
import re
from contextlib import contextmanager

import numpy
from sagemaker import image_uris
from sagemaker.amazon.record_pb2 import Record
from sagemaker.estimator import Estimator
from sagemaker.serializer_utils import _write_recordio, read_records
from support import ROLE, channel, cluster, end, put, refused, sagemaker, same, square, start, until


@contextmanager
def deployed(name, metric, least, files, **hyperparameters):
    for path, body in files.items():
        put(f"{name}/{path}", body if isinstance(body, bytes) else "\n".join(map(json.dumps, body)))
    image = image_uris.retrieve(name, "us-east-1")
    estimator = Estimator(image, ROLE, 1, "ml.m5.large", hyperparameters=hyperparameters)
    estimator.fit({it: f"s3://mine/{name}/{it}" for it in {it.split("/")[0] for it in files}})
    metrics = estimator.latest_training_job.describe()["FinalMetricDataList"]
    assert {it["MetricName"]: it["Value"] for it in metrics}[metric] > least, metrics
    predictor = estimator.deploy(1, "ml.m5.large")
    yield lambda body, kind, accept="*/*": predictor.predict(
        body, {"ContentType": kind, "Accept": accept}
    )
    predictor.delete_endpoint()


def ask(send, *rows):
    return json.loads(send(json.dumps({"instances": rows}), "application/json"))["predictions"]


def packed(*pairs):
    file = io.BytesIO()
    for pair in pairs:
        record = Record()
        for side, tokens in zip(("source", "target"), pair, strict=True):
            record.features[side].int32_tensor.values.extend(tokens)
        _write_recordio(file, record.SerializeToString())
    return file.getvalue()


def logged(pattern):
    def find():
        job = sagemaker.describe_training_job(TrainingJobName="endless")
        assert job["TrainingJobStatus"] != "Failed", job
        return re.search(pattern, str(cluster("logs", "endless")))

    return until(find)[1]


random.seed(1)
rows = [{"in0": [a, 0], "in1": [b], "label": int(a == b)} for a in range(4) for b in range(4)] * 20
files, sizes = {"train/a": rows, "test/a": rows}, {"enc0_vocab_size": 4, "enc_dim": 32}
with deployed("object2vec", "test:accuracy", 0.99, files, **sizes) as send:
    found = ask(send, {"in0": [2, 0], "in1": [2]}, {"in0": [2, 0], "in1": [3]})
    same([it["scores"][1] > 0.5 for it in found], [True, False])
    # The padding for a longer neighbour changes nothing.
    alone, padded = ask(send, {"in1": [1]}), ask(send, {"in1": [1]}, {"in1": [0, 3, 2]})
    assert numpy.allclose(alone[0]["embeddings"], padded[0]["embeddings"], atol=1e-5)
    refused("instance 1: in0 has the token 4", ask, send, {"in0": [4]})

words = [it for count in (2, 4) for it in itertools.product(range(4, 8), repeat=count)]
vocabulary = {it: at for at, it in enumerate(["<pad>", "<unk>", "<s>", "</s>", *"abcd"])}
files = {f"vocab/vocab.{it}.json": [vocabulary] for it in ("src", "trg")}
files["train/a"] = packed(*((it, it[::-1]) for it in words))
files["validation/a"] = [{"source": "b a d c", "target": "c d a b"}]
sizes = {"rnn_num_hidden": 64, "num_embed_source": 16, "num_embed_target": 16}
sizes |= {"learning_rate": 0.01, "max_num_batches": 200, "optimized_metric": "bleu"}
with deployed("seq2seq", "validation:bleu", 0.99, files, **sizes) as send:
    wish = {"attention_matrix": "true"}
    found = ask(send, {"data": "a b c c"}, {"data": "d a", "configuration": wish})
    same((found[0], found[1]["target"]), ({"target": "c c b a"}, "a d"))
    same(numpy.sum(found[1]["matrix"], 1).round(3).tolist(), [1, 1])
    found = send(packed([[4, 7], []]), "application/x-recordio-protobuf")
    same(read_records(io.BytesIO(found))[0].features["target"].int32_tensor.values, [7, 4])

data = [channel(it, f"seq2seq/{it}/") for it in ("train", "validation", "vocab")]
settings = {"checkpoint_threshold": "0", "checkpoint_frequency_num_batches": "9"}
settings |= {"rnn_num_hidden": "8"}
image = image_uris.retrieve("seq2seq", "us-east-1")
start("endless", image=image, InputDataConfig=data, HyperParameters=settings)
logged("(validation-perplexity)")
cluster("stop", "endless")
same(end("endless")["TrainingJobStatus"], "Stopped")
step = logged(r"stopped at step (\d+)")
cluster("resume", "endless")
same(logged(r"continuing from the checkpoint of step (\d+)"), step)
cluster("stop", "endless")

files, places = {}, [random.sample(range(40), 2) for _ in range(20)]
for at, (left, top) in enumerate(places):
    files[f"train/{at}.png"] = square(b"\xf0\x10\x10", b"\x80" * 3, left, top)
    files[f"train_annotation/{at}.png"] = square(b"\0" * 3, b"\x09" * 3, left, top)
files["label_map/train_label_map.json"] = [{"map": {"0": 9, "1": 0}}]
sizes = {"backbone": "resnet-18", "use_pretrained_model": False, "mini_batch_size": 6}
sizes |= {"base_size": 48, "crop_size": 48}
with deployed("semantic-segmentation", "validation:mIOU", 0.6, files, **sizes) as send:
    image = square(b"\xf0\x10\x10", b"\x80" * 3, 4, 36)
    same(send(image, "image/png")[:4], b"\x89PNG")
    found = read_records(io.BytesIO(send(image, "image/png", "application/x-protobuf")))[0].features
    shape = found["shape"].int32_tensor.values
    red = numpy.reshape(found["target"].float32_tensor.values, shape)[0, 1]
    assert red[48, 16] > 0.5 > red[16, 48], red
