"""LDA, NTM and IP Insights find what was planted, with the SDK's own estimators and formats."""

import json
import re

import numpy
from sagemaker import LDA, NTM, IPInsights
from sagemaker.estimator import Estimator
from support import ROLE, cluster, get, put, refused, same

dice, machine = numpy.random.default_rng(0), (1, "ml.m5.large")
# A document is a mixture of three topics, with three words each. Twelve more words are in all.
present = numpy.vstack([numpy.eye(3), dice.dirichlet([0.3] * 3, 800)]).repeat(3, axis=1)
counts = dice.poisson(numpy.hstack([1 + 24 * present, numpy.full((803, 12), 2)])).astype("f")
for estimator, field, metric in (
    (LDA(ROLE, machine[1], 3), "topic_mixture", "pwll"),
    (NTM(ROLE, *machine, 3, epochs=10), "topic_weights", "total_loss"),
):
    estimator.fit([estimator.record_set(counts, channel=it) for it in ("train", "test")], 20)
    job = estimator.latest_training_job
    assert f"test:{metric}" in [it["MetricName"] for it in job.describe()["FinalMetricDataList"]]
    leading = re.findall(r"topic \d: (\d+) (\d+) (\d+)", str(cluster("logs", job.name)))
    topics = ["".join(sorted(it)) for it in leading]
    predictor = estimator.deploy(*machine)
    found = [it.label[field].float32_tensor.values for it in predictor.predict(counts[:3])]
    same([topics[at] for at in numpy.argmax(found, 1)], ["012", "345", "678"])
    refused("has 20 counts, expected 21", predictor.predict, counts[:1, 1:])
    refused("column 1 is -1", predictor.predict, -numpy.ones((1, 21)))
    predictor.delete_endpoint()

put("logins", "who,ip\n" + "".join(f"u{at % 8},10.{at % 8}.{at % 251}.7\n" for at in range(800)))
image = IPInsights(ROLE, *machine, 16, 8).training_image_uri()
estimator = Estimator(image, ROLE, *machine, hyperparameters={"vector_dim": 8, "epochs": 5})
estimator.fit(dict.fromkeys(("train", "validation"), "s3://mine/logins"))
put("asked", "u1,10.1.3.9\nu2,10.1.3.9\nnew,10.1.3.9\n")
transformer = estimator.transformer(*machine, output_path="s3://mine/scores")
transformer.transform("s3://mine/asked", content_type="text/csv", split_type="Line")
usual, unusual, new = json.loads(get("scores/asked.out"))["predictions"]
same((usual["dot_product"] > 0 > unusual["dot_product"], new), (True, {"dot_product": 0}))
predictor, as_csv = estimator.deploy(*machine), {"ContentType": "text/csv"}
refused("row 1: the second cell is `none`", predictor.predict, "u1,none\nu2,10.1.3.9", as_csv)
