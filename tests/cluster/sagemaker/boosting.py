"""SageMaker's own metrics, libsvm files and a warm start of the built-in XGBoost."""

import io
import json
import random
import tarfile

from support import *

random.seed(1)
rows = [(random.random(), random.random()) for _ in range(300)]
lines = "".join(f"{int(1.5 * (a + b))}:2 0:{a} 1:{b}\n" for a, b in rows)
put("train", lines + "0 5:1")
put("validation", lines)


def train(name, count, *more, watched="validation"):
    given = {"objective": "multi:softmax", "num_class": "3", "max_depth": "2", "num_round": "8"}
    given |= {"eval_metric": "merror,accuracy", "early_stopping_rounds": "4"}
    channels = [channel("train", "train"), channel(watched, "validation"), *more]
    start(name, count, "x/sagemaker-xgboost:1.7-1", HyperParameters=given, InputDataConfig=channels)
    metrics = {one["MetricName"]: one["Value"] for one in end(name)["FinalMetricDataList"]}
    assert abs(metrics[f"{watched}:accuracy"] + metrics[f"{watched}:merror"] - 1) < 1e-5, metrics
    model = tarfile.open(fileobj=io.BytesIO(get(f"out/{name}/output/model.tar.gz"))).extractfile("xgboost-model")
    return json.load(model)["learner"]["gradient_booster"]["model"]["trees"]


first = train("first", 1)
# The accuracy is best after 5 of the 8 rounds.
same(len(first), 3 * 5)
# Without validation, another channel stops it.
same(train("tested", 1, watched="test"), first)
second = train("second", 2, channel("model", "out/first/output/model.tar.gz"))
assert len(second) > len(first) and second[: len(first)] == first
