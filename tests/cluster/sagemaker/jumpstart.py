"""JumpStart's classes, as a member of a project, with the entries of `hub.rs`."""

import io
import json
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

ROLE, TINY, session = "arn:aws:iam::000000000000:role/cohort", "our-llm-tiny", Session()
COMMON = {"role": ROLE, "sagemaker_session": session}
REQUEST = {"inputs": "Q:", "parameters": {"max_new_tokens": 4, "return_full_text": False}}

assert list_jumpstart_models("framework == our") == ["our-llm-closed", TINY]
JumpStartEstimator("lightgbm-regression-model", **COMMON)
manifest = boto3.client("s3").get_object(
    Bucket="jumpstart-cache-prod-us-east-1", Key="models_manifest.json"
)
assert TINY in {it["model_id"] for it in json.load(manifest["Body"])}
tunable = list_jumpstart_models("training_supported == true")
assert TINY in tunable and "our-llm-closed" not in tunable, tunable
named = {"model_id": TINY, "model_version": "1.*"}
usual = hyperparameters.retrieve_default(**named)
assert usual["lora_r"] == "8" and "enable_fsdp" not in usual, usual
hyperparameters.validate(hyperparameters=usual | {"enable_fsdp": "True"}, **named)

for entry, words in [
    ("our-llm-closed", "is gated"),
    ("huggingface-tc-bert-base-cased", "fine-tune it"),
]:
    try:
        JumpStartModel(entry, **COMMON).deploy()
    except UnexpectedStatusException as error:
        assert words in str(error), error
    else:
        raise AssertionError(f"{entry} is deployed")

# The older way, in which the SDK packs the script with the model.
model = Model(
    image_uris.retrieve(None, None, image_scope="inference", instance_type="ml.m5.large", **named),
    model_uris.retrieve(model_scope="inference", **named),
    source_dir=script_uris.retrieve(script_scope="inference", **named),
    entry_point="inference.py",
    **COMMON,
)
model.deploy(1, "ml.m5.large", endpoint_name="before")
before = boto3.client("sagemaker-runtime").invoke_endpoint(
    EndpointName="before", ContentType="application/json", Body=json.dumps(REQUEST)
)
assert json.load(before["Body"])[0]["generated_text"] != "zzzz"

with tempfile.TemporaryDirectory() as folder:
    Path(folder, "template.json").write_text('{"prompt": "{question}", "completion": "{answer}"}')
    row = '{"question": "Q:", "answer": "zzzzzzzz"}\n'
    Path(folder, "train.jsonl").write_text(row.replace("Q", "Q" * 5000) + row * 100)
    data = session.upload_data(folder)
estimator = JumpStartEstimator(TINY, enable_network_isolation=True, **COMMON)
estimator.set_hyperparameters(
    epoch="10", learning_rate="0.01", add_input_output_demarcation_key="False"
)
with redirect_stdout(io.StringIO()) as log:
    estimator.fit({"training": data})
assert "train.jsonl line 1 has" in log.getvalue(), log.getvalue()
assert estimator.deploy().predict(REQUEST) == [{"generated_text": "zzzz"}]
