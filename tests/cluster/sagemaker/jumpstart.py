"""Tests the SDK's JumpStart classes as a project member, using the catalogue entries from `hub.rs`."""

import io
import json
import logging
import tempfile
from contextlib import redirect_stdout
from pathlib import Path

import boto3
from sagemaker import Session, hyperparameters, image_uris, model_uris, script_uris
from sagemaker.exceptions import UnexpectedStatusException
from sagemaker.jumpstart.estimator import JumpStartEstimator
from sagemaker.jumpstart.model import JumpStartModel
from sagemaker.jumpstart.notebook_utils import list_jumpstart_models
from sagemaker.model import Model

ROLE = "arn:aws:iam::000000000000:role/cohort"
TINY_MODEL_ID = "our-llm-tiny"
session = Session()
COMMON_OPTIONS = {"role": ROLE, "sagemaker_session": session}
REQUEST = {"inputs": "Q:", "parameters": {"max_new_tokens": 4, "return_full_text": False}}

assert list_jumpstart_models("framework == our") == ["our-llm-closed", TINY_MODEL_ID]
JumpStartEstimator("lightgbm-regression-model", **COMMON_OPTIONS)
manifest = boto3.client("s3").get_object(
    Bucket="jumpstart-cache-prod-us-east-1", Key="models_manifest.json"
)
assert TINY_MODEL_ID in {listing["model_id"] for listing in json.load(manifest["Body"])}
tunable_models = list_jumpstart_models("training_supported == true")
assert TINY_MODEL_ID in tunable_models and "our-llm-closed" not in tunable_models, tunable_models

# As on AWS, Llama 2 responds in TGI's format and Llama 3 in DJL's. The SDK warns that both are untested.
sdk_log = io.StringIO()
logging.getLogger("sagemaker.jumpstart").addHandler(logging.StreamHandler(sdk_log))
for model_id, image, text_path in [
    ("meta-textgeneration-llama-2-7b-f", "tgi-inference", "[0].generated_text"),
    ("meta-textgeneration-llama-3-8b", "djl-inference", "generated_text"),
]:
    llama = JumpStartModel(model_id, **COMMON_OPTIONS)
    assert image in llama.image_uri, llama.image_uri
    example = llama.retrieve_example_payload().raw_payload
    assert example["output_keys"] == {"generated_text": text_path}, example
    assert f"`{model_id}` is untested" in sdk_log.getvalue(), sdk_log.getvalue()

model_args = {"model_id": TINY_MODEL_ID, "model_version": "1.*"}
defaults = hyperparameters.retrieve_default(**model_args)
assert defaults["lora_r"] == "8" and "enable_fsdp" not in defaults, defaults
hyperparameters.validate(hyperparameters=defaults | {"enable_fsdp": "True"}, **model_args)

for model_id, message in [
    ("our-llm-closed", "is gated"),
    ("huggingface-tc-bert-base-cased", "fine-tune it"),
]:
    try:
        JumpStartModel(model_id, **COMMON_OPTIONS).deploy()
    except UnexpectedStatusException as error:
        assert message in str(error), error
    else:
        raise AssertionError(f"{model_id} is deployed")

# The older JumpStart API, in which the SDK packs the script with the model.
model = Model(
    image_uris.retrieve(
        None, None, image_scope="inference", instance_type="ml.m5.large", **model_args
    ),
    model_uris.retrieve(model_scope="inference", **model_args),
    source_dir=script_uris.retrieve(script_scope="inference", **model_args),
    entry_point="inference.py",
    **COMMON_OPTIONS,
)
model.deploy(1, "ml.m5.large", endpoint_name="before")
untuned_response = boto3.client("sagemaker-runtime").invoke_endpoint(
    EndpointName="before", ContentType="application/json", Body=json.dumps(REQUEST)
)
assert json.load(untuned_response["Body"])[0]["generated_text"] != "zzzz"

with tempfile.TemporaryDirectory() as folder:
    Path(folder, "template.json").write_text('{"prompt": "{question}", "completion": "{answer}"}')
    row = '{"question": "Q:", "answer": "zzzzzzzz"}\n'
    Path(folder, "train.jsonl").write_text(row.replace("Q", "Q" * 5000) + row * 100)
    data = session.upload_data(folder)

estimator = JumpStartEstimator(TINY_MODEL_ID, enable_network_isolation=True, **COMMON_OPTIONS)
estimator.set_hyperparameters(
    epoch="10", learning_rate="0.01", add_input_output_demarcation_key="False"
)
with redirect_stdout(io.StringIO()) as log:
    estimator.fit({"training": data})
assert "train.jsonl line 1 has" in log.getvalue(), log.getvalue()
assert estimator.deploy().predict(REQUEST) == [{"generated_text": "zzzz"}]
