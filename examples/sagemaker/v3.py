"""Trains and serves a scikit-learn model with version 3 of the SageMaker SDK:

    echo 'coordinator.refuse_ignored_protections = false' > sdk.toml
    cluster up --config sdk.toml &
    eval "$(cluster env)"
    pip install 'sagemaker>=3'
    python v3.py
"""

import json
import pathlib
import time

from sagemaker.core.helper.session_helper import Session, get_execution_role
from sagemaker.core.resources import Endpoint, EndpointConfig, Model
from sagemaker.core.shapes import ContainerDefinition, ProductionVariant
from sagemaker.core.training.configs import InputData, SourceCode
from sagemaker.train.model_trainer import ModelTrainer

iris = pathlib.Path(__file__).parents[1] / "sklearn"
image = "683313688378.dkr.ecr.us-east-1.amazonaws.com/sagemaker-scikit-learn:1.2-1-cpu-py3"
trainer = ModelTrainer(
    sagemaker_session=Session(),
    training_image=image,
    source_code=SourceCode(source_dir=str(iris), entry_script="train.py", requirements="requirements.txt"),
    hyperparameters={"max-depth": 3},
    base_job_name="iris",
)
trainer.train(input_data_config=[InputData(channel_name="train", data_source=str(iris / "iris.csv"))])
job = trainer._latest_training_job
print("model", job.model_artifacts.s3_model_artifacts)

name, role = f"iris-{int(time.time())}", get_execution_role()
container = ContainerDefinition(image=image, model_data_url=job.model_artifacts.s3_model_artifacts)
model = Model.create(model_name=name, primary_container=container, execution_role_arn=role)
# An endpoint, which is then updated to two instances.
configs = []
for count in (1, 2):
    variant = ProductionVariant(
        variant_name="all", model_name=name, initial_instance_count=count, instance_type="ml.m5.large"
    )
    configs.append(EndpointConfig.create(endpoint_config_name=f"{name}-{count}", production_variants=[variant]))
    if count == 1:
        endpoint = Endpoint.create(endpoint_name=name, endpoint_config_name=configs[0])
    else:
        endpoint.endpoint_config_name = f"{name}-{count}"
        endpoint.update()
    endpoint.wait_for_status("InService")
    answer = endpoint.invoke(body="5.1,3.5,1.4,0.2", content_type="text/csv")
    print("prediction", json.loads(answer.body.read()))
for resource in (endpoint, *configs, model):
    resource.delete()
