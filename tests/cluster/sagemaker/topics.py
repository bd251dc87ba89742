"""Tests that LDA, NTM and IP Insights recover the structure of synthetic data through the SDK."""

import json
import re

import numpy
from sagemaker import LDA, NTM, IPInsights
from sagemaker.estimator import Estimator
from support import ROLE, cluster, get, put, refused, same

rng = numpy.random.default_rng(0)
instance_args = (1, "ml.m5.large")
# Each document mixes three topics of three words each. Twelve more words occur in every document.
word_weights = numpy.vstack([numpy.eye(3), rng.dirichlet([0.3] * 3, 800)]).repeat(3, axis=1)
word_counts = rng.poisson(numpy.hstack([1 + 24 * word_weights, numpy.full((803, 12), 2)])).astype(
    "f"
)

for estimator, field, metric in (
    (LDA(ROLE, instance_args[1], 3), "topic_mixture", "pwll"),
    (NTM(ROLE, *instance_args, 3, epochs=10), "topic_weights", "total_loss"),
):
    estimator.fit([estimator.record_set(word_counts, channel=it) for it in ("train", "test")], 20)
    job = estimator.latest_training_job
    assert f"test:{metric}" in [it["MetricName"] for it in job.describe()["FinalMetricDataList"]]

    top_words = re.findall(r"topic \d: (\d+) (\d+) (\d+)", str(cluster("logs", job.name)))
    topics = ["".join(sorted(it)) for it in top_words]
    predictor = estimator.deploy(*instance_args)
    mixtures = [it.label[field].float32_tensor.values for it in predictor.predict(word_counts[:3])]
    same([topics[index] for index in numpy.argmax(mixtures, 1)], ["012", "345", "678"])
    refused("has 20 counts, expected 21", predictor.predict, word_counts[:1, 1:])
    refused("column 1 is -1", predictor.predict, -numpy.ones((1, 21)))
    predictor.delete_endpoint()

put(
    "logins",
    "who,ip\n" + "".join(f"u{index % 8},10.{index % 8}.{index % 251}.7\n" for index in range(800)),
)
image = IPInsights(ROLE, *instance_args, 16, 8).training_image_uri()
estimator = Estimator(image, ROLE, *instance_args, hyperparameters={"vector_dim": 8, "epochs": 5})
estimator.fit(dict.fromkeys(("train", "validation"), "s3://mine/logins"))

put("asked", "u1,10.1.3.9\nu2,10.1.3.9\nnew,10.1.3.9\n")
transformer = estimator.transformer(*instance_args, output_path="s3://mine/scores")
transformer.transform("s3://mine/asked", content_type="text/csv", split_type="Line")
normal_login, anomalous_login, unknown_user = json.loads(get("scores/asked.out"))["predictions"]
same(
    (normal_login["dot_product"] > 0 > anomalous_login["dot_product"], unknown_user),
    (True, {"dot_product": 0}),
)

predictor = estimator.deploy(*instance_args)
as_csv = {"ContentType": "text/csv"}
refused("row 1: the second cell is `none`", predictor.predict, "u1,none\nu2,10.1.3.9", as_csv)
