"""Lambda's functions and steps with the SDK, while roles are on. Arguments: the program, and the cluster's folder."""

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
from team import ada, ann, bob, client, eve

CODE = """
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
SCRIPT.write_text(CODE + "2")
session, own, iam = Session(ann, default_bucket="images"), client(ann, "lambda"), client(ann, "iam")
role = iam.create_role(RoleName="works", AssumeRolePolicyDocument="{}")["Role"]["Arn"]
iam.attach_role_policy(RoleName="works", PolicyArn="arn:aws:iam::aws:policy/AdministratorAccess")
function = Lambda(
    None, "My_work", role, script=str(SCRIPT), handler="work.handler", session=session
)
NAMED = {"FunctionName": function.create()["FunctionArn"]}


def call(event, by=own, **named):
    answer = by.invoke(**(named or NAMED), Payload=json.dumps(event))
    return answer.get("FunctionError"), json.load(answer["Payload"])


def fails(code, kind, words):
    error, answer = call({"code": code})
    assert error and answer["errorType"] == kind and words in answer["errorMessage"], answer


own.update_function_configuration(**NAMED, Environment={"Variables": {"COLOUR": "red"}})
same(call({"a": "$é"}), (None, [{"a": "$é"}, "ann", "My_work", "red", 2]))
fails("1 / 0", "ZeroDivisionError", "by zero")
fails("os._exit(7)", "Runtime.ExitError", "exited with 7")
fails("{'a': {1}}", "TypeError", "has a set, expected only what JSON can hold")
fails("float('nan')", "ValueError", "not JSON compliant")
client(ann, "sagemaker").create_experiment(ExperimentName="seen")
listing = "boto3.client('sagemaker').describe_experiment(ExperimentName='seen')['ExperimentName']"
same(call({"code": listing}), (None, "seen"))
# The code of a member does not get the rights of an administrator who calls it.
for by in (own, client(ada, "lambda")):
    answer = call({"code": "boto3.client('s3').list_objects_v2(Bucket='mine')"}, by)[1]
    assert "AccessDenied" in answer["errorMessage"], answer
own.update_function_configuration(**NAMED, Timeout=1)
fails("time.sleep(600)", "Sandbox.Timedout", "after 1.00 seconds")
own.update_function_configuration(**NAMED, Timeout=120)
refused("expected 1 to 900", own.update_function_configuration, **NAMED, Timeout=901)
refused("expected Python", own.update_function_configuration, **NAMED, Runtime="nodejs20.x")
refused("no zip archive", own.update_function_code, **NAMED, ZipFile=b"print()")
# A client that repeats its request gets the answer of the first run.
again = client(ann, "lambda")
again.meta.events.register(
    "before-send", lambda request, **_: request.headers.update({"amz-sdk-invocation-id": "ab-12"})
)
same(*(call({"code": "context.aws_request_id, time.time()"}, again) for _ in range(2)))
refused("is no JSON", own.invoke, **NAMED, Payload=b"{")
refused("ResourceNotFoundException", own.get_function, FunctionName="my-work")

# Another project has its own function of this name, from a bucket that it may read.
viewer, other, packed = client(bob, "lambda"), client(eve, "lambda"), io.BytesIO()
same(viewer.get_function(**NAMED)["Configuration"]["Handler"], "work.handler")
refused("AccessDenied", viewer.invoke, **NAMED)
refused("AccessDenied", other.invoke, **NAMED)
refused("AccessDenied", other.get_function, **NAMED)
same(other.list_functions()["Functions"], [])
with zipfile.ZipFile(packed, "w") as archive:
    archive.writestr("work.py", CODE + "5")
place = {"Bucket": "cohort", "Key": "projects/speech/code.zip"}
client(eve, "s3").put_object(**place, Body=packed.getvalue())
new = {"Runtime": "python3.12", "Role": role, "Handler": "work.handler", "Timeout": 120}
new["Code"] = {"S3Bucket": place["Bucket"], "S3Key": place["Key"]}
refused("AccessDenied", own.create_function, FunctionName="taken", **new)
other.create_function(FunctionName="My_work", **new)
same(call({}, other), (None, [{}, "eve", "My_work", None, 5]))
same(len(cluster("get", "function")), 2)


def run(number=3):
    outputs = [LambdaOutput("number", LambdaOutputTypeEnum.Integer), LambdaOutput("status")]
    cache = CacheConfig(enable_caching=True, expire_after="P1D")
    first = LambdaStep(
        "A", function, inputs={"number": number}, outputs=outputs, cache_config=cache
    )
    inputs = {"number": first.properties.Outputs["number"]}
    second = LambdaStep("B", function, inputs=inputs, outputs=outputs)
    pipeline = Pipeline("calls", steps=[first, second], sagemaker_session=session)
    pipeline.upsert(role)
    execution = pipeline.start()
    until(lambda: execution.describe()["PipelineExecutionStatus"] != "Executing")
    return {it["StepName"]: it for it in execution.list_steps()}


def result(steps):
    outputs = steps["B"]["Metadata"]["Lambda"]["OutputParameters"]
    return "CacheHitResult" in steps["A"], [it["Value"] for it in outputs]


same(result(run()), (False, ["12", "200"]))
same(result(run()), (True, ["12", "200"]))
SCRIPT.write_text(CODE + "3")
same(result(run()), (False, ["27", "200"]))
failure = run(0.5)["A"]["FailureReason"]
assert "the output `number` is '1.5', expected the type Integer" in failure, failure
function.delete()
same(own.list_functions()["Functions"], [])
