"""Trains and serves LightGBM and CatBoost the way SageMaker JumpStart scripts do.

Requires SDK version 2 and a cluster with two slots. Run `eval "$(cluster env)"` first. Fails unless the endpoints
predict well and reproduce the jobs' validation metrics. The cluster needs
`coordinator.refuse_ignored_protections = false`.
"""

import json
import os
import random
import sys
import time

import boto3
from sagemaker import Session, hyperparameters, image_uris, model_uris, script_uris
from sagemaker.estimator import Estimator
from sagemaker.inputs import TrainingInput

INSTANCE_TYPE = "ml.m5.large"


def generate_rows(count: int, is_regression: bool) -> list[list[float]]:
    """Generates rows with a label, two numeric features and a categorical feature."""
    table = []
    for _ in range(count):
        x1 = random.random()
        x2 = random.random()
        category = random.randrange(6)
        target = x1 + x2 + (category in (1, 4))
        table.append([target if is_regression else int(target), x1, x2, category])
    return table


def as_csv(table: list[list[float]]) -> str:
    return "".join(",".join(map(str, row)) + "\n" for row in table)


def check_model(
    model_id: str, instances: int, distribution: str, hyperparameter_overrides: dict[str, str]
) -> None:
    is_regression = "regression" in model_id
    session = Session()
    name = f"{model_id}-{time.time_ns() % 10**6}"
    bucket = session.default_bucket()
    validation_rows = generate_rows(300, is_regression)
    files = {"categorical_index.json": json.dumps({"cat_index_list": [3]})}
    files |= {f"train/{part}.csv": as_csv(generate_rows(1000, is_regression)) for part in range(2)}
    files |= {
        "validation/0.csv": as_csv(validation_rows[:150]),
        "validation/1.csv": as_csv(validation_rows[150:]),
    }
    for key, text in files.items():
        boto3.client("s3").put_object(Bucket=bucket, Key=f"{name}/{key}", Body=text.encode())

    model_args = {"model_id": model_id, "model_version": "*"}
    image_args = {"region": None, "framework": None, "instance_type": INSTANCE_TYPE, **model_args}
    estimator = Estimator(
        role="arn:aws:iam::000000000000:role/cohort",
        image_uri=image_uris.retrieve(image_scope="training", **image_args),
        source_dir=script_uris.retrieve(script_scope="training", **model_args),
        model_uri=model_uris.retrieve(model_scope="training", **model_args),
        entry_point="transfer_learning.py",
        instance_count=instances,
        instance_type=INSTANCE_TYPE,
        hyperparameters=hyperparameters.retrieve_default(**model_args) | hyperparameter_overrides,
    )
    data = TrainingInput(f"s3://{bucket}/{name}/", distribution=distribution)
    estimator.fit({"training": data}, job_name=name, logs="None")
    metrics = session.describe_training_job(name)["FinalMetricDataList"]
    job_metrics = {entry["MetricName"].lower(): entry["Value"] for entry in metrics}

    predictor = estimator.deploy(
        initial_instance_count=1,
        instance_type=INSTANCE_TYPE,
        entry_point="inference.py",
        image_uri=image_uris.retrieve(image_scope="inference", **image_args),
        source_dir=script_uris.retrieve(script_scope="inference", **model_args),
    )
    try:
        body = as_csv([row[1:] for row in validation_rows])
        response = json.loads(predictor.predict(body, {"ContentType": "text/csv"}))
    finally:
        predictor.delete_endpoint()

    if is_regression:
        errors = [
            (it - row[0]) ** 2
            for it, row in zip(response["prediction"], validation_rows, strict=True)
        ]
        metric = "validation:rmse"
        endpoint_score = (sum(errors) / len(validation_rows)) ** 0.5
    else:
        pairs = zip(response["probabilities"], validation_rows, strict=True)
        correct_count = sum(it.index(max(it)) == row[0] for it, row in pairs)
        metric = "validation:accuracy"
        endpoint_score = correct_count / len(validation_rows)

    print(
        f"{model_id} on {instances}: {metric} {job_metrics[metric]:.4f}, served {endpoint_score:.4f}"
    )
    if abs(endpoint_score - job_metrics[metric]) > 1e-4 or not (
        endpoint_score < 0.1 if is_regression else endpoint_score > 0.9
    ):
        sys.exit("the endpoint does not respond as expected")


if __name__ == "__main__":
    if (
        not {"AWS_ENDPOINT_URL", "AWS_JUMPSTART_MANIFEST_LOCAL_ROOT_DIR_OVERRIDE"}
        <= os.environ.keys()
    ):
        sys.exit('run `eval "$(cluster env)"` first')
    random.seed(1)
    check_model("lightgbm-classification-model", 2, "ShardedByS3Key", {})
    check_model("lightgbm-regression-model", 2, "FullyReplicated", {})
    check_model("catboost-classification-model", 1, "FullyReplicated", {"iterations": "100"})
