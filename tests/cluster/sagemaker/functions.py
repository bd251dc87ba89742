"""Tests Lambda functions and pipeline steps with the SDK, with roles enabled.

Arguments: the `cluster` binary and the cluster folder.
"""

import io
import json
import pathlib
import sys
import zipfile

from sagemaker import Session
from sagemaker.lambda_helper import Lambda
from sagemaker.workflow.lambda_step import LambdaOutput, LambdaOutputTypeEnum, LambdaStep
from sagemaker.workflow.pipeline import Pipeline
from sagemaker.workflow.steps import CacheConfig
from support import cluster, refused, same, until
from team import ada, ann, bob, create_client, eve

HANDLER_CODE = """
import boto3, os, time
def handler(event, context):
    if "code" in event:
        return eval(event["code"])
    if "number" in event:
        return {"number": str(event["number"] * FACTOR), "status": 200}
    caller = boto3.client("sts").get_caller_identity()["Arn"].split("/")[-1]
    return [event, caller, context.function_name, os.environ.get("COLOUR"), FACTOR]
FACTOR = """
SCRIPT = pathlib.Path(sys.argv[-1]).with_name("work.py")
SCRIPT.write_text(HANDLER_CODE + "2")

session = Session(ann, default_bucket="images")
lambda_client = create_client(ann, "lambda")
iam = create_client(ann, "iam")
role = iam.create_role(RoleName="works", AssumeRolePolicyDocument="{}")["Role"]["Arn"]
iam.attach_role_policy(RoleName="works", PolicyArn="arn:aws:iam::aws:policy/AdministratorAccess")
function = Lambda(
    None, "My_work", role, script=str(SCRIPT), handler="work.handler", session=session
)
FUNCTION_ARGS = {"FunctionName": function.create()["FunctionArn"]}


def invoke(event, by=lambda_client, **target):
    response = by.invoke(**(target or FUNCTION_ARGS), Payload=json.dumps(event))
    return response.get("FunctionError"), json.load(response["Payload"])


def assert_invocation_fails(code, kind, message):
    error, response = invoke({"code": code})
    assert error and response["errorType"] == kind and message in response["errorMessage"], response


lambda_client.update_function_configuration(
    **FUNCTION_ARGS, Environment={"Variables": {"COLOUR": "red"}}
)
same(invoke({"a": "$é"}), (None, [{"a": "$é"}, "ann", "My_work", "red", 2]))
assert_invocation_fails("1 / 0", "ZeroDivisionError", "by zero")
assert_invocation_fails("os._exit(7)", "Runtime.ExitError", "exited with 7")
assert_invocation_fails(
    "{'a': {1}}", "TypeError", "has a set, expected only JSON-serialisable values"
)
assert_invocation_fails("float('nan')", "ValueError", "not JSON compliant")

create_client(ann, "sagemaker").create_experiment(ExperimentName="seen")
describe_code = (
    "boto3.client('sagemaker').describe_experiment(ExperimentName='seen')['ExperimentName']"
)
same(invoke({"code": describe_code}), (None, "seen"))

# A member's code does not gain the permissions of an administrator who invokes it.
for caller in (lambda_client, create_client(ada, "lambda")):
    response = invoke({"code": "boto3.client('s3').list_objects_v2(Bucket='mine')"}, caller)[1]
    assert "AccessDenied" in response["errorMessage"], response

lambda_client.update_function_configuration(**FUNCTION_ARGS, Timeout=1)
assert_invocation_fails("time.sleep(600)", "Sandbox.Timedout", "after 1.00 seconds")
lambda_client.update_function_configuration(**FUNCTION_ARGS, Timeout=120)
refused(
    "expected 1 to 900", lambda_client.update_function_configuration, **FUNCTION_ARGS, Timeout=901
)
refused(
    "expected Python",
    lambda_client.update_function_configuration,
    **FUNCTION_ARGS,
    Runtime="nodejs20.x",
)
refused(
    "not a zip archive", lambda_client.update_function_code, **FUNCTION_ARGS, ZipFile=b"print()"
)

# A retried request gets the response of the first invocation.
retrying_client = create_client(ann, "lambda")
retrying_client.meta.events.register(
    "before-send", lambda request, **_: request.headers.update({"amz-sdk-invocation-id": "ab-12"})
)
same(*(invoke({"code": "context.aws_request_id, time.time()"}, retrying_client) for _ in range(2)))
refused("is not valid JSON", lambda_client.invoke, **FUNCTION_ARGS, Payload=b"{")
refused("ResourceNotFoundException", lambda_client.get_function, FunctionName="my-work")

# Another project can create its own function with the same name. A function's code must come from an S3 location
# that its project may read.
viewer = create_client(bob, "lambda")
other_project_client = create_client(eve, "lambda")
zip_buffer = io.BytesIO()
same(viewer.get_function(**FUNCTION_ARGS)["Configuration"]["Handler"], "work.handler")
refused("AccessDenied", viewer.invoke, **FUNCTION_ARGS)
refused("AccessDenied", other_project_client.invoke, **FUNCTION_ARGS)
refused("AccessDenied", other_project_client.get_function, **FUNCTION_ARGS)
same(other_project_client.list_functions()["Functions"], [])

with zipfile.ZipFile(zip_buffer, "w") as archive:
    archive.writestr("work.py", HANDLER_CODE + "5")
code_location = {"Bucket": "cohort", "Key": "projects/speech/code.zip"}
create_client(eve, "s3").put_object(**code_location, Body=zip_buffer.getvalue())
function_config = {"Runtime": "python3.12", "Role": role, "Handler": "work.handler", "Timeout": 120}
function_config["Code"] = {"S3Bucket": code_location["Bucket"], "S3Key": code_location["Key"]}
refused("AccessDenied", lambda_client.create_function, FunctionName="taken", **function_config)
other_project_client.create_function(FunctionName="My_work", **function_config)
same(invoke({}, other_project_client), (None, [{}, "eve", "My_work", None, 5]))
same(len(cluster("get", "function")), 2)


def run(number=3):
    outputs = [LambdaOutput("number", LambdaOutputTypeEnum.Integer), LambdaOutput("status")]
    cache = CacheConfig(enable_caching=True, expire_after="P1D")
    first_step = LambdaStep(
        "A", function, inputs={"number": number}, outputs=outputs, cache_config=cache
    )
    inputs = {"number": first_step.properties.Outputs["number"]}
    second_step = LambdaStep("B", function, inputs=inputs, outputs=outputs)

    pipeline = Pipeline("calls", steps=[first_step, second_step], sagemaker_session=session)
    pipeline.upsert(role)
    execution = pipeline.start()
    until(lambda: execution.describe()["PipelineExecutionStatus"] != "Executing")
    return {entry["StepName"]: entry for entry in execution.list_steps()}


def result(steps):
    outputs = steps["B"]["Metadata"]["Lambda"]["OutputParameters"]
    return "CacheHitResult" in steps["A"], [entry["Value"] for entry in outputs]


same(result(run()), (False, ["12", "200"]))
same(result(run()), (True, ["12", "200"]))
SCRIPT.write_text(HANDLER_CODE + "3")
same(result(run()), (False, ["27", "200"]))
failure = run(0.5)["A"]["FailureReason"]
assert "the output `number` is '1.5', expected the type Integer" in failure, failure

function.delete()
same(lambda_client.list_functions()["Functions"], [])
