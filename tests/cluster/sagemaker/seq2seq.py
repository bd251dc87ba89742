"""Tests that Seq2Seq trains through the SDK and responds in SageMaker's formats."""

import io
import itertools
import re

import numpy
from networks import predict_json, train_and_deploy
from sagemaker import image_uris
from sagemaker.amazon.record_pb2 import Record
from sagemaker.serializer_utils import _write_recordio, read_records
from support import channel, cluster, end, sagemaker, same, start, until


def encode_recordio(*pairs):
    file = io.BytesIO()
    for pair in pairs:
        record = Record()
        for side, tokens in zip(("source", "target"), pair, strict=True):
            record.features[side].int32_tensor.values.extend(tokens)
        _write_recordio(file, record.SerializeToString())
    return file.getvalue()


def wait_for_log_match(pattern):
    def search_log():
        job = sagemaker.describe_training_job(TrainingJobName="endless")
        assert job["TrainingJobStatus"] != "Failed", job
        return re.search(pattern, str(cluster("logs", "endless")))

    return until(search_log)[1]


sequences = [it for count in (2, 4) for it in itertools.product(range(4, 8), repeat=count)]
vocabulary = {
    token: index for index, token in enumerate(["<pad>", "<unk>", "<s>", "</s>", *"abcd"])
}
files = {f"vocab/vocab.{it}.json": [vocabulary] for it in ("src", "trg")}
files["train/a"] = encode_recordio(*((sequence, sequence[::-1]) for sequence in sequences))
files["validation/a"] = [{"source": "b a d c", "target": "c d a b"}]

hyperparameters = {"rnn_num_hidden": 64, "num_embed_source": 16, "num_embed_target": 16}
hyperparameters |= {"learning_rate": 0.01, "max_num_batches": 200, "optimized_metric": "bleu"}
with train_and_deploy("seq2seq", "validation:bleu", 0.99, files, **hyperparameters) as invoke:
    configuration = {"attention_matrix": "true"}
    response = predict_json(
        invoke, {"data": "a b c c"}, {"data": "d a", "configuration": configuration}
    )
    same((response[0], response[1]["target"]), ({"target": "c c b a"}, "a d"))
    same(numpy.sum(response[1]["matrix"], 1).round(3).tolist(), [1, 1])

    response = invoke(encode_recordio([[4, 7], []]), "application/x-recordio-protobuf")
    same(read_records(io.BytesIO(response))[0].features["target"].int32_tensor.values, [7, 4])

# A stopped job resumes from the step at which it stopped.
data = [channel(it, f"seq2seq/{it}/") for it in ("train", "validation", "vocab")]
settings = {"checkpoint_threshold": "0", "checkpoint_frequency_num_batches": "9"}
settings |= {"rnn_num_hidden": "8"}
image = image_uris.retrieve("seq2seq", "us-east-1")
start("endless", image=image, InputDataConfig=data, HyperParameters=settings)
wait_for_log_match("(validation-perplexity)")

cluster("stop", "endless")
same(end("endless")["TrainingJobStatus"], "Stopped")
stopped_step = wait_for_log_match(r"stopped at step (\d+)")
cluster("resume", "endless")
same(wait_for_log_match(r"continuing from the checkpoint of step (\d+)"), stopped_step)
cluster("stop", "endless")
