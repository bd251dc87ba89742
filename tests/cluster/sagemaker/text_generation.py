"""Tests the TGI and DJL serving images through the SDK.

Arguments: a model directory, and the model's greedy completion as JSON.
"""

import json
import sys
from pathlib import Path
from typing import Any

import boto3
from sagemaker import Session
from sagemaker.djl_inference.model import DJLModel
from sagemaker.exceptions import UnexpectedStatusException
from sagemaker.huggingface import HuggingFaceModel, get_huggingface_llm_image_uri
from support import ROLE, pack, put, refused, sagemaker, same

MODEL_FILES = {path.name: path.read_bytes() for path in Path(sys.argv[1]).iterdir()}
EXPECTED_TEXT = json.loads(sys.argv[2])
REQUEST = {"inputs": "fn step_", "parameters": {"max_new_tokens": 8, "return_full_text": False}}
# Share one session, because each takes a second to create.
COMMON_ARGS = {"role": ROLE, "sagemaker_session": Session()}
IMAGE = get_huggingface_llm_image_uri("huggingface", session=COMMON_ARGS["sagemaker_session"])


def tgi_model(env_vars: dict[str, str], **kwargs: str) -> Any:
    return HuggingFaceModel(image_uri=IMAGE, env=env_vars, **COMMON_ARGS, **kwargs)


def deploy(model: Any) -> Any:
    return model.deploy(initial_instance_count=1, instance_type="ml.m5.large")


def stream_events(predictor: Any) -> list[Any]:
    """Returns the JSON events of a streamed response, removing any SSE `data:` prefix."""
    response = boto3.client("sagemaker-runtime").invoke_endpoint_with_response_stream(
        EndpointName=predictor.endpoint_name,
        ContentType="application/json",
        Body=json.dumps(REQUEST | {"stream": True}),
    )
    body = b"".join(event["PayloadPart"]["Bytes"] for event in response["Body"])
    return [json.loads(line.removeprefix(b"data:")) for line in body.splitlines() if line]


def check_generation(model: Any, is_list: bool) -> None:
    predictor = deploy(model)
    expected = {"generated_text": EXPECTED_TEXT}
    same(predictor.predict(REQUEST), [expected] if is_list else expected)
    same(stream_events(predictor)[-1]["generated_text"], EXPECTED_TEXT)
    predictor.delete_endpoint()


def assert_deploy_fails(model: Any, expected_error: str) -> None:
    try:
        deploy(model)
    except UnexpectedStatusException as error:
        assert expected_error in str(error), error
    else:
        raise AssertionError(f"deployed, expected {expected_error}")


for name, content in MODEL_FILES.items():
    put(f"llm/{name}", content)
put("llm.tar.gz", pack(MODEL_FILES, "w:gz"))

check_generation(
    tgi_model({"HF_MODEL_ID": "gated/tiny", "HF_TOKEN": "hf_secret", "SM_NUM_GPUS": "1"}), True
)
check_generation(
    tgi_model({"HF_MODEL_ID": "/opt/ml/model"}, model_data="s3://mine/llm.tar.gz"), True
)
check_generation(DJLModel(model_id="s3://mine/llm/", dtype="fp32", **COMMON_ARGS), False)

# A gated model needs a token even though the coordinator has it cached.
assert_deploy_fails(tgi_model({"HF_MODEL_ID": "gated/tiny"}), "is gated")
assert_deploy_fails(
    tgi_model({"HF_MODEL_ID": "org/Tiny", "QUANTIZE": "gptq"}), "quantization_config"
)
put("elsewhere.tar.gz", pack({"serving.properties": b"option.model_id=\fs3://mine/llm/"}, "w:gz"))
assert_deploy_fails(
    DJLModel(model_data="s3://mine/elsewhere.tar.gz", **COMMON_ARGS), "set HF_MODEL_ID"
)
container = tgi_model({"HF_MODEL_ID": "org/Tiny", "ROPE_FACTOR": "2"}).prepare_container_def(
    "ml.m5.large"
)
refused("ROPE_FACTOR", sagemaker.create_model, ModelName="long", PrimaryContainer=container)
