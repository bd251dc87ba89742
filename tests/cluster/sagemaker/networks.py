"""Trains and deploys a built-in neural network with the SDK."""

import json
from contextlib import contextmanager

from sagemaker import image_uris
from sagemaker.estimator import Estimator
from support import ROLE, put


@contextmanager
def train_and_deploy(name, metric, least, files, **hyperparameters):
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


def predict_json(send, *rows):
    return json.loads(send(json.dumps({"instances": rows}), "application/json"))["predictions"]
