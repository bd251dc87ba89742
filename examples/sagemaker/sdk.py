"""Trains and serves a scikit-learn model with the SageMaker SDK:

    echo 'coordinator.refuse_ignored_protections = false' > sdk.toml
    cluster up --config sdk.toml &
    eval "$(cluster env)"
    python sdk.py
"""

import pathlib

import sagemaker
from sagemaker.sklearn import SKLearn

iris = pathlib.Path(__file__).parents[1] / "sklearn"
session = sagemaker.Session()
data = session.upload_data(str(iris / "iris.csv"), key_prefix="iris")
estimator = SKLearn(
    entry_point="train.py",
    source_dir=str(iris),
    framework_version="1.2-1",
    instance_type="ml.m5.large",
    role="arn:aws:iam::000000000000:role/cohort",
    hyperparameters={"max-depth": 3},
    metric_definitions=[{"Name": "accuracy", "Regex": "accuracy: ([0-9.]+)"}],
)
estimator.fit({"train": data})
job = session.describe_training_job(estimator.latest_training_job.name)
print("accuracy", job["FinalMetricDataList"][0]["Value"])
print("model", estimator.model_data)

predictor = estimator.deploy(initial_instance_count=1, instance_type="ml.m5.large")
print("prediction", predictor.predict([[5.1, 3.5, 1.4, 0.2], [6.7, 3.0, 5.2, 2.3]]))
# Now with two instances.
predictor.update_endpoint(initial_instance_count=2, instance_type="ml.m5.large")
print("prediction", predictor.predict([[5.1, 3.5, 1.4, 0.2]]))
predictor.delete_model()
predictor.delete_endpoint()
