"""LDA, NTM and IP Insights find what was planted, with the SDK's own estimators and formats."""

import json

import numpy
from sagemaker import LDA, NTM, IPInsights
from sagemaker.estimator import Estimator
from support import ROLE, get, put, refused, same

dice, machine = numpy.random.default_rng(0), (1, "ml.m5.large")
# Even documents have the first five words, and odd ones the others.
counts = dice.poisson(numpy.tile([[4] * 5 + [0] * 5, [0] * 5 + [4] * 5], (200, 1))).astype("f")
lda, ntm = LDA(ROLE, machine[1], 2), NTM(ROLE, *machine, 2, epochs=10)
for estimator, field, metric in (
    (lda, "topic_mixture", "pwll"),
    (ntm, "topic_weights", "total_loss"),
):
    estimator.fit([estimator.record_set(counts, channel=it) for it in ("train", "test")], 20)
    metrics = estimator.latest_training_job.describe()["FinalMetricDataList"]
    assert f"test:{metric}" in [it["MetricName"] for it in metrics], metrics
    predictor = estimator.deploy(*machine)
    found = [it.label[field].float32_tensor.values for it in predictor.predict(counts[:6])]
    assert numpy.argmax(found, 1).tolist() in ([0, 1] * 3, [1, 0] * 3), found
    refused("has 9 counts, expected 10", predictor.predict, counts[:1, 1:])
    refused("column 1 is -1", predictor.predict, counts[1:2] - 1)
    predictor.delete_endpoint()

put("logins", "".join(f"u{at % 8},10.{at % 8}.{at % 251}.7\n" for at in range(800)))
image = IPInsights(ROLE, *machine, 16, 8).training_image_uri()
estimator = Estimator(image, ROLE, *machine, hyperparameters={"vector_dim": 8, "epochs": 5})
estimator.fit(dict.fromkeys(("train", "validation"), "s3://mine/logins"))
put("asked", "u1,10.1.3.9\nu2,10.1.3.9\nnew,10.1.3.9\n")
transformer = estimator.transformer(*machine, output_path="s3://mine/scores")
transformer.transform("s3://mine/asked", content_type="text/csv", split_type="Line")
usual, unusual, new = (
    it["dot_product"] for it in json.loads(get("scores/asked.out"))["predictions"]
)
same((usual > 0, unusual < 0, new), (True, True, 0))
