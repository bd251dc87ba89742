"""Tests that a SageMaker pipeline runs and looks the same through boto3 and the CLI.

Arguments: the `cluster` binary and the cluster directory.
"""

import json
import sys
import time
from pathlib import Path

import boto3
from botocore.waiter import WaiterModel, create_waiter_with_client
from support import ROLE, SKLEARN, cluster, instances, put, refused, sagemaker, same

TERMINAL_ACCEPTORS = [
    {
        "matcher": "path",
        "argument": "PipelineExecutionStatus",
        "expected": status,
        "state": "success",
    }
    for status in ("Succeeded", "Failed", "Stopped")
]
WAITER_CONFIG = {
    "delay": 1,
    "maxAttempts": 9,
    "operation": "DescribePipelineExecution",
    "acceptors": TERMINAL_ACCEPTORS,
}
INFERENCE_CODE = "model_fn = lambda _: 1; transform_fn = lambda m, b, c, a: '$SCORE'"
EXECUTION_ID = {"Get": "Execution.PipelineExecutionId"}


def get(path):
    return {"Get": path}


def join(*values):
    return {"Std:Join": {"On": "", "Values": values}}


def build_step(name, kind, arguments, **extra_fields):
    return {"Name": name, "Type": kind, "Arguments": arguments, **extra_fields}


def build_definition(*steps):
    parameters = [{"Name": "Score", "Type": "Float", "DefaultValue": 0.5}]
    config = {"ExperimentName": get("Execution.PipelineName"), "TrialName": EXECUTION_ID}
    parts = {"Parameters": parameters, "PipelineExperimentConfig": config, "Steps": steps}
    return json.dumps({"Version": "2020-12-01", **parts})


def start(score=None, **extra_fields):
    parameters = [{"Name": "Score", "Value": score}] if score else []
    response = sagemaker.start_pipeline_execution(
        PipelineName="Ship", PipelineParameters=parameters, **extra_fields
    )
    return {"PipelineExecutionArn": response["PipelineExecutionArn"]}


def list_steps(run):
    step_list = sagemaker.list_pipeline_execution_steps(**run)["PipelineExecutionSteps"]
    return {entry["StepName"]: entry for entry in step_list}


def wait_for_execution(run, status):
    model = WaiterModel({"version": 2, "waiters": {"End": WAITER_CONFIG}})
    create_waiter_with_client("End", model, sagemaker).wait(**run)
    description = sagemaker.describe_pipeline_execution(**run)
    assert description["PipelineExecutionStatus"] == status, description
    return list_steps(run)


def wait_for_callback_token(run):
    while (callback_step := list_steps(run).get("Ask", {})).get("StepStatus") != "Executing":
        description = sagemaker.describe_pipeline_execution(**run)
        assert description["PipelineExecutionStatus"] == "Executing", description
        time.sleep(0.05)
    return callback_step["Metadata"]["Callback"]["CallbackToken"]


def approve(run):
    outputs = [{"Name": "status", "Value": "Approved"}]
    sagemaker.send_pipeline_execution_step_success(
        CallbackToken=wait_for_callback_token(run), OutputParameters=outputs
    )


def invoke_endpoint():
    runtime = boto3.client("sagemaker-runtime")
    return runtime.invoke_endpoint(EndpointName="live", Body=b"1")["Body"].read()


result = {"LocalPath": "/opt/ml/processing/out", "S3UploadMode": "EndOfJob"}
result["S3Uri"] = join("s3://mine/", EXECUTION_ID, "/")
write_report = 'echo "{\\"score\\": $SCORE}" > /opt/ml/processing/out/report.json'
measure_step = build_step(
    "Measure",
    "Processing",
    {
        "AppSpecification": {
            "ImageUri": SKLEARN,
            "ContainerEntrypoint": ["sh", "-c", write_report],
        },
        "Environment": {"SCORE": get("Parameters.Score")},
        "ProcessingOutputConfig": {"Outputs": [{"OutputName": "out", "S3Output": result}]},
        "ProcessingResources": {"ClusterConfig": instances(1)},
        "RoleArn": ROLE,
    },
    PropertyFiles=[{"PropertyFileName": "Report", "OutputName": "out", "FilePath": "report.json"}],
    CacheConfig={"Enabled": True, "ExpireAfter": "PT1H"},
)

report = get("Steps.Measure.PropertyFiles.Report")
score = {"Std:JsonGet": {"PropertyFile": report, "Path": "score"}}
script = ["sh", "-c", f'cd /opt/ml/model; mkdir code; echo "{INFERENCE_CODE}" > code/inference.py']
algorithm = {"TrainingImage": SKLEARN, "TrainingInputMode": "File", "ContainerEntrypoint": script}
training_args = {
    "TrainingJobName": "mine",
    "AlgorithmSpecification": algorithm,
    "Environment": {"SCORE": score},
    "OutputDataConfig": {"S3OutputPath": "s3://mine/out"},
    "ResourceConfig": instances(1),
    "RoleArn": ROLE,
}

container = {"Image": SKLEARN, "ModelDataUrl": get("Steps.Train.ModelArtifacts.S3ModelArtifacts")}
package = {
    "ModelPackageGroupName": "Shipped",
    "InferenceSpecification": {"Containers": [container]},
    "ModelApprovalStatus": get("Steps.Ask.OutputParameters['status']"),
}
model = {"Containers": [{"ModelPackageName": get("Steps.Register.ModelPackageArn")}]}
variant = {"VariantName": "all", "ModelName": get("Steps.Model.ModelName")}
endpoint = {"EndpointName": "live", "EndpointConfigName": get("Steps.Config.EndpointConfigName")}
release_steps = [
    build_step("Train", "Training", training_args),
    build_step(
        "Ask", "Callback", {}, OutputParameters=[{"OutputName": "status", "OutputType": "String"}]
    ),
    build_step("Register", "RegisterModel", package),
    build_step("Model", "Model", model | {"ExecutionRoleArn": ROLE}),
    build_step("Config", "EndpointConfig", {"ProductionVariants": [variant]}),
    build_step("Deploy", "Endpoint", endpoint),
]

condition_args = {
    "Conditions": [{"Type": "GreaterThan", "LeftValue": score, "RightValue": 0.25}],
    "IfSteps": release_steps,
    "ElseSteps": [build_step("Refuse", "Fail", {"ErrorMessage": join("only ", score)})],
}
full_definition = build_definition(measure_step, build_step("Gate", "Condition", condition_args))

create = sagemaker.create_pipeline
pipeline_args = {"PipelineName": "Ship", "RoleArn": ROLE}
for expected_error, invalid_steps in {
    "Step `Call`: steps of the type `EMR`": [build_step("Call", "EMR", {})],
    "`Nothing`": [
        measure_step,
        build_step("No", "Fail", {"ErrorMessage": get("Steps.Measure.Nothing")}),
    ],
    "cycle": [
        measure_step | {"DependsOn": ["Gate"]},
        build_step("Gate", "Condition", condition_args),
    ],
}.items():
    refused(
        expected_error, create, PipelineDefinition=build_definition(*invalid_steps), **pipeline_args
    )

# A definition may be longer than any other string in a request.
arn = create(PipelineDefinition=build_definition(measure_step) + " " * 500_000, **pipeline_args)[
    "PipelineArn"
]
refused("already exists", create, PipelineDefinition=full_definition, **pipeline_args)
put("definition", full_definition)
s3_location = {"Bucket": "mine", "ObjectKey": "definition"}
sagemaker.update_pipeline(PipelineName="Ship", PipelineDefinitionS3Location=s3_location)
same(sagemaker.describe_pipeline(PipelineName=arn)["PipelineDefinition"], full_definition)
sagemaker.add_tags(ResourceArn=arn, Tags=[{"Key": "team", "Value": "a"}])
refused("Score", start, "much")

first_run = start(ClientRequestToken="t" * 32)
same(start(ClientRequestToken="t" * 32), first_run)
approve(first_run)
done = wait_for_execution(first_run, "Succeeded")
same(done["Gate"]["Metadata"], {"Condition": {"Outcome": "True"}})
assert "Refuse" not in done and "/mine-" in done["Train"]["Metadata"]["TrainingJob"]["Arn"], done
sagemaker.describe_model_package(
    ModelPackageName=done["Register"]["Metadata"]["RegisterModel"]["Arn"]
)
same(invoke_endpoint(), b"0.5")
trial = sagemaker.describe_pipeline_execution(**first_run)["PipelineExperimentConfig"]["TrialName"]
same(len(sagemaker.list_trial_components(TrialName=trial)["TrialComponentSummaries"]), 2)
same(cluster("get", "pipeline-run", trial)[0]["tags"]["team"], "a")

# The first step is a cache hit, even though its output URI contains the execution ID.
second_run = start()
sagemaker.send_pipeline_execution_step_failure(
    CallbackToken=wait_for_callback_token(second_run), FailureReason="no"
)
done = wait_for_execution(second_run, "Failed")
source = {"SourcePipelineExecutionArn": first_run["PipelineExecutionArn"]}
same(done["Measure"]["CacheHitResult"], source)

selective_config = source | {"SelectedSteps": [{"StepName": "Gate"}]}
same(
    wait_for_execution(start(SelectiveExecutionConfig=selective_config), "Succeeded")["Measure"][
        "SelectiveExecutionResult"
    ],
    source,
)
same(
    wait_for_execution(start("0.125"), "Failed")["Refuse"]["Metadata"],
    {"Fail": {"ErrorMessage": "only 0.125"}},
)

executions = sagemaker.list_pipeline_executions(PipelineName="Ship")["PipelineExecutionSummaries"]
reason = executions[0]["PipelineExecutionFailureReason"]
assert reason.startswith("Step failure: One or multiple steps") and "only 0.125" in reason, reason

last_run = start("0.75")
wait_for_callback_token(last_run)
refused("running executions", sagemaker.delete_pipeline, PipelineName="Ship")
sagemaker.stop_pipeline_execution(**last_run)
measure_result = wait_for_execution(last_run, "Stopped")["Measure"]
sagemaker.retry_pipeline_execution(**last_run)
sagemaker.update_pipeline_execution(PipelineExecutionDisplayName="again", **last_run)
approve(last_run)
same(wait_for_execution(last_run, "Succeeded")["Measure"], measure_result)
same(invoke_endpoint(), b"0.75")

parameters = sagemaker.list_pipeline_parameters_for_execution(**last_run)["PipelineParameters"]
same(parameters, [{"Name": "Score", "Value": "0.75"}])
runs = sagemaker.list_pipeline_executions(PipelineName="Ship")["PipelineExecutionSummaries"]
same((len(runs), runs[0]["PipelineExecutionDisplayName"]), (5, "again"))
runs = sagemaker.list_pipeline_executions(PipelineName="Ship", SortBy="PipelineExecutionArn")
arns = [entry["PipelineExecutionArn"] for entry in runs["PipelineExecutionSummaries"]]
same(arns, sorted(arns, reverse=True))

[hit] = sagemaker.search(Resource="Pipeline")["Results"]
same(hit["Pipeline"]["PipelineName"], "Ship")
where = {"Filters": [{"Name": "PipelineExecutionDisplayName", "Value": "again"}]}
[hit] = sagemaker.search(Resource="PipelineExecution", SearchExpression=where)["Results"]
same(hit["PipelineExecution"]["PipelineParameters"], parameters)

sagemaker.delete_pipeline(PipelineName="Ship")
same(sagemaker.list_pipelines()["PipelineSummaries"], [])
same(
    sagemaker.describe_pipeline_definition_for_execution(**last_run)["PipelineDefinition"],
    full_definition,
)

# A pipeline saved from a TOML file can also be started through this API.
file = Path(sys.argv[2]).parent / "plain/pipeline.toml"
file.parent.mkdir()
file.write_text('name = "ship"\n[parameters]\nScore = 1\n[steps.no]\nfail = "{parameters.Score}!"')
cluster("pipeline", "save", str(file))
same(sagemaker.list_pipeline_executions(PipelineName="ship")["PipelineExecutionSummaries"], [])
same(wait_for_execution(start("7"), "Failed")["no"]["FailureReason"], "7!")
