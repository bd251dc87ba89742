"""The images TGI and DJL with the SDK. Arguments: a model's folder, and its greedy answer as JSON."""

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

FILES = {path.name: path.read_bytes() for path in Path(sys.argv[1]).iterdir()}
EXPECTED = json.loads(sys.argv[2])
REQUEST = {"inputs": "fn step_", "parameters": {"max_new_tokens": 8, "return_full_text": False}}
# One session, because each takes a second to make.
COMMON = {"role": ROLE, "sagemaker_session": Session()}
IMAGE = get_huggingface_llm_image_uri("huggingface", session=COMMON["sagemaker_session"])


def tgi(variables: dict[str, str], **more: str) -> Any:
    return HuggingFaceModel(image_uri=IMAGE, env=variables, **COMMON, **more)


def deploy(model: Any) -> Any:
    return model.deploy(initial_instance_count=1, instance_type="ml.m5.large")


def stream(predictor: Any) -> list[Any]:
    """The documents of a streamed answer, with or without the prefix of server-sent events."""
    answer = boto3.client("sagemaker-runtime").invoke_endpoint_with_response_stream(
        EndpointName=predictor.endpoint_name,
        ContentType="application/json",
        Body=json.dumps(REQUEST | {"stream": True}),
    )
    body = b"".join(event["PayloadPart"]["Bytes"] for event in answer["Body"])
    return [json.loads(line.removeprefix(b"data:")) for line in body.splitlines() if line]


def check(model: Any, is_list: bool) -> None:
    predictor = deploy(model)
    answer = {"generated_text": EXPECTED}
    same(predictor.predict(REQUEST), [answer] if is_list else answer)
    same(stream(predictor)[-1]["generated_text"], EXPECTED)
    predictor.delete_endpoint()


def fails(model: Any, words: str) -> None:
    try:
        deploy(model)
    except UnexpectedStatusException as error:
        assert words in str(error), error
    else:
        raise AssertionError(f"deployed, expected {words}")


for name, content in FILES.items():
    put(f"llm/{name}", content)
put("llm.tar.gz", pack(FILES, "w:gz"))
check(tgi({"HF_MODEL_ID": "gated/tiny", "HF_TOKEN": "hf_secret", "SM_NUM_GPUS": "1"}), True)
check(tgi({"HF_MODEL_ID": "/opt/ml/model"}, model_data="s3://mine/llm.tar.gz"), True)
check(DJLModel(model_id="s3://mine/llm/", dtype="fp32", **COMMON), False)
# The coordinator's own cache has this model.
fails(tgi({"HF_MODEL_ID": "gated/tiny"}), "is gated")
fails(tgi({"HF_MODEL_ID": "org/Tiny", "QUANTIZE": "gptq"}), "quantization_config")
put("elsewhere.tar.gz", pack({"serving.properties": b"option.model_id=\fs3://mine/llm/"}, "w:gz"))
fails(DJLModel(model_data="s3://mine/elsewhere.tar.gz", **COMMON), "set HF_MODEL_ID")
container = tgi({"HF_MODEL_ID": "org/Tiny", "ROPE_FACTOR": "2"}).prepare_container_def(
    "ml.m5.large"
)
refused("ROPE_FACTOR", sagemaker.create_model, ModelName="long", PrimaryContainer=container)
