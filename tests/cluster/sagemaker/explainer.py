"""Tests `ExplainerConfig` with models whose exact Shapley values are known."""

import json
import math

import boto3
from support import ROLE, SKLEARN, get, pack, put, refused, s3, sagemaker, same, until

runtime = boto3.client("sagemaker-runtime")
WEIGHTS = [2.0, -3.0, 0.5]
# A linear model for CSV, which takes only a few rows at once, and a logistic model of a text for JSON Lines.
SCRIPT = f"""
import csv, json, math

def model_fn(folder):
    return {WEIGHTS}

def transform_fn(weights, body, content_type, accept):
    if content_type == "text/csv":
        rows = list(csv.reader(body.splitlines()))
        if len(rows) > 4:
            raise ValueError("too many rows")
        scores = [1 + sum(w * float(x) for w, x in zip(weights, row)) for row in rows]
        return "".join(f"label,{{score}}\\n" for score in scores), "text/csv"

    lines = []
    for line in body.splitlines():
        text, size = json.loads(line)["row"]
        probability = 1 / (1 + math.exp(-2 * text.count("good") - size))
        lines.append(json.dumps({{"names": ["no", "yes"], "p": [1 - probability, probability]}}))
    return "\\n".join(lines), "application/jsonlines"
"""


def start_endpoint(name: str, clarify: dict, **more) -> None:
    variant = {"VariantName": "all", "ModelName": "explained", "InstanceType": "ml.m5.large"}
    sagemaker.create_endpoint_config(
        EndpointConfigName=name,
        ProductionVariants=[variant | {"InitialInstanceCount": 1}],
        ExplainerConfig={"ClarifyExplainerConfig": clarify},
        **more,
    )
    sagemaker.create_endpoint(EndpointName=name, EndpointConfigName=name)


def wait_for_endpoint(name: str) -> dict:
    until(lambda: sagemaker.describe_endpoint(EndpointName=name)["EndpointStatus"] != "Creating")
    return sagemaker.describe_endpoint(EndpointName=name)


def invoke(name: str, body: str, content_type: str = "text/csv", **more) -> dict:
    response = runtime.invoke_endpoint(
        EndpointName=name, Body=body, ContentType=content_type, **more
    )
    same(response["ContentType"], "application/json")
    return json.load(response["Body"])


def assert_close(found: list[float], expected: list[float]) -> None:
    pairs = zip(found, expected, strict=True)
    assert all(math.isclose(*pair, abs_tol=1e-6) for pair in pairs), (found, expected)


def check_linear_model() -> None:
    put("baseline.csv", b"0,0,4\n2,0,0\n")
    clarify = {
        "EnableExplanations": "[1] > `0`",
        "InferenceConfig": {
            "ProbabilityIndex": 1,
            "FeatureHeaders": ["a", "b", "c"],
            "LabelHeaders": ["y"],
        },
        "ShapConfig": {"ShapBaselineConfig": {"ShapBaselineUri": "s3://mine/baseline.csv"}},
    }
    capture = {
        "InitialSamplingPercentage": 100,
        "DestinationS3Uri": "s3://mine/explained",
        "CaptureOptions": [{"CaptureMode": "Output"}],
    }
    start_endpoint("linear", clarify, DataCaptureConfig=capture)
    same(wait_for_endpoint("linear")["ExplainerConfig"], {"ClarifyExplainerConfig": clarify})

    response = invoke("linear", "5,1,6\n0,9,0")
    same(response["predictions"], {"content_type": "text/csv", "data": "label,11.0\nlabel,-26.0\n"})
    same((response["version"], response["label_headers"]), ("1.0", ["y"]))

    # Each value is the weight times the distance from the baseline's mean.
    features, unexplained = response["explanations"]["kernel_shap"]
    values = [feature["attributions"][0]["attribution"][0] for feature in features]
    assert_close(values, [2 * (5 - 1), -3 * (1 - 0), 0.5 * (6 - 2)])
    assert_close(response["explanations"]["expected_values"][0], [11 - sum(values)])
    same(
        ([feature["feature_header"] for feature in features], unexplained), (["a", "b", "c"], None)
    )

    assert invoke("linear", "0,9,0", EnableExplanations="`true`")["explanations"]["kernel_shap"][0]
    same(invoke("linear", "5,1,6", EnableExplanations="`false`")["explanations"], {})
    refused("record 1 has 2 features, but the baseline has 3", invoke, "linear", "5,1")
    refused("expected true or false", invoke, "linear", "5,1,6", EnableExplanations="[0]")
    refused("not valid JMESPath", invoke, "linear", "5,1,6", EnableExplanations="[1] > 0.5")

    # Monitors get the model's own responses, and no synthetic records.
    sagemaker.delete_endpoint(EndpointName="linear")
    files = until(lambda: s3.list_objects_v2(Bucket="mine", Prefix="explained/").get("Contents"))
    lines = [line for file in files for line in get(file["Key"]).splitlines()]
    outputs = [json.loads(line)["captureData"]["endpointOutput"] for line in lines]
    assert len(outputs) <= 3 and {it["observedContentType"] for it in outputs} == {"text/csv"}, (
        outputs
    )


def check_text_and_log_odds() -> None:
    baseline = {"MimeType": "application/jsonlines", "ShapBaseline": '{"row": ["<unk>", 0]}'}
    text = {"Language": "en", "Granularity": "token"}
    inference = {
        "FeaturesAttribute": "row",
        "ContentTemplate": '{"row": $features}',
        "ProbabilityAttribute": "p",
        "LabelAttribute": "names",
    }
    shap = {
        "ShapBaselineConfig": baseline,
        "UseLogit": True,
        "TextConfig": text,
        "NumberOfSamples": 8,
    }
    start_endpoint("text", {"InferenceConfig": inference, "ShapConfig": shap})
    wait_for_endpoint("text")

    response = invoke("text", '{"row": ["Café good, very good", -1]}', "application/jsonlines")
    [[words, size]] = response["explanations"]["kernel_shap"]
    same(
        (response["label_headers"], words["feature_type"], size["feature_type"]),
        (["no", "yes"], "text", "numerical"),
    )
    assert_close([word["attribution"][1] for word in words["attributions"]], [0, 2, 0, 0, 2])
    same(words["attributions"][1]["description"], {"partial_text": "good", "start_idx": 5})
    assert_close(size["attributions"][0]["attribution"], [1, -1])
    sagemaker.delete_endpoint(EndpointName="text")


def check_invalid_settings() -> None:
    missing = {"ShapConfig": {"ShapBaselineConfig": {"ShapBaselineUri": "s3://mine/none.csv"}}}
    refused("could not find a baseline", start_endpoint, "missing", missing)

    start_endpoint("ragged", {"ShapConfig": {"ShapBaselineConfig": {"ShapBaseline": "1,2\n3"}}})
    assert "same number of features" in wait_for_endpoint("ragged")["FailureReason"]


put("explained.tar.gz", pack({"code/inference.py": SCRIPT.encode()}, "w:gz"))
container = {"Image": SKLEARN, "ModelDataUrl": "s3://mine/explained.tar.gz"}
sagemaker.create_model(ModelName="explained", ExecutionRoleArn=ROLE, PrimaryContainer=container)
check_linear_model()
check_text_and_log_odds()
check_invalid_settings()
