"""Seq2Seq learns with the SDK, and answers in SageMaker's forms."""

import io
import itertools
import re

import numpy
from networks import ask, deployed
from sagemaker import image_uris
from sagemaker.amazon.record_pb2 import Record
from sagemaker.serializer_utils import _write_recordio, read_records
from support import channel, cluster, end, sagemaker, same, start, until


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
