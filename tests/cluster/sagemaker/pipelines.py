"""A pipeline in SageMaker's format runs, and is the same for boto3 and `cluster`. Arguments: the program, and its folder."""

import json
import sys
import time
from pathlib import Path

import boto3
from botocore.waiter import WaiterModel, create_waiter_with_client
from support import ROLE, SKLEARN, cluster, instances, put, refused, sagemaker, same

ENDS = [
    {"matcher": "path", "argument": "PipelineExecutionStatus", "expected": end, "state": "success"}
    for end in ("Succeeded", "Failed", "Stopped")
]
WAIT = {"delay": 1, "maxAttempts": 9, "operation": "DescribePipelineExecution", "acceptors": ENDS}
CODE = "model_fn = lambda _: 1; transform_fn = lambda m, b, c, a: '$SCORE'"
ID = {"Get": "Execution.PipelineExecutionId"}


def get(path):
    return {"Get": path}


def join(*values):
    return {"Std:Join": {"On": "", "Values": values}}


def step(name, kind, arguments, **more):
    return {"Name": name, "Type": kind, "Arguments": arguments, **more}


def definition(*steps):
    parameters = [{"Name": "Score", "Type": "Float", "DefaultValue": 0.5}]
    config = {"ExperimentName": get("Execution.PipelineName"), "TrialName": ID}
    parts = {"Parameters": parameters, "PipelineExperimentConfig": config, "Steps": steps}
    return json.dumps({"Version": "2020-12-01", **parts})


def start(score=None, **more):
    given = [{"Name": "Score", "Value": score}] if score else []
    started = sagemaker.start_pipeline_execution(
        PipelineName="Ship", PipelineParameters=given, **more
    )
    return {"PipelineExecutionArn": started["PipelineExecutionArn"]}


def steps(run):
    listed = sagemaker.list_pipeline_execution_steps(**run)["PipelineExecutionSteps"]
    return {one["StepName"]: one for one in listed}


def end(run, status):
    model = WaiterModel({"version": 2, "waiters": {"End": WAIT}})
    create_waiter_with_client("End", model, sagemaker).wait(**run)
    found = sagemaker.describe_pipeline_execution(**run)
    assert found["PipelineExecutionStatus"] == status, found
    return steps(run)


def token(run):
    while (asked := steps(run).get("Ask", {})).get("StepStatus") != "Executing":
        found = sagemaker.describe_pipeline_execution(**run)
        assert found["PipelineExecutionStatus"] == "Executing", found
        time.sleep(0.05)
    return asked["Metadata"]["Callback"]["CallbackToken"]


def approve(run):
    outputs = [{"Name": "status", "Value": "Approved"}]
    sagemaker.send_pipeline_execution_step_success(
        CallbackToken=token(run), OutputParameters=outputs
    )


def answer():
    runtime = boto3.client("sagemaker-runtime")
    return runtime.invoke_endpoint(EndpointName="live", Body=b"1")["Body"].read()


result = {"LocalPath": "/opt/ml/processing/out", "S3UploadMode": "EndOfJob"}
result["S3Uri"] = join("s3://mine/", ID, "/")
write = 'echo "{\\"score\\": $SCORE}" > /opt/ml/processing/out/report.json'
measure = step(
    "Measure",
    "Processing",
    {
        "AppSpecification": {"ImageUri": SKLEARN, "ContainerEntrypoint": ["sh", "-c", write]},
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
script = ["sh", "-c", f'cd /opt/ml/model; mkdir code; echo "{CODE}" > code/inference.py']
algorithm = {"TrainingImage": SKLEARN, "TrainingInputMode": "File", "ContainerEntrypoint": script}
train = {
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
ship = [
    step("Train", "Training", train),
    step(
        "Ask", "Callback", {}, OutputParameters=[{"OutputName": "status", "OutputType": "String"}]
    ),
    step("Register", "RegisterModel", package),
    step("Model", "Model", model | {"ExecutionRoleArn": ROLE}),
    step("Config", "EndpointConfig", {"ProductionVariants": [variant]}),
    step("Deploy", "Endpoint", endpoint),
]
gate = {
    "Conditions": [{"Type": "GreaterThan", "LeftValue": score, "RightValue": 0.25}],
    "IfSteps": ship,
    "ElseSteps": [step("Refuse", "Fail", {"ErrorMessage": join("only ", score)})],
}
whole = definition(measure, step("Gate", "Condition", gate))

create, named = sagemaker.create_pipeline, {"PipelineName": "Ship", "RoleArn": ROLE}
for words, wrong in {
    "Step `Call`: steps of the type `EMR`": [step("Call", "EMR", {})],
    "`Nothing`": [measure, step("No", "Fail", {"ErrorMessage": get("Steps.Measure.Nothing")})],
    "cycle": [measure | {"DependsOn": ["Gate"]}, step("Gate", "Condition", gate)],
}.items():
    refused(words, create, PipelineDefinition=definition(*wrong), **named)
# Longer than any other text of a request.
arn = create(PipelineDefinition=definition(measure) + " " * 500_000, **named)["PipelineArn"]
refused("already exists", create, PipelineDefinition=whole, **named)
put("definition", whole)
place = {"Bucket": "mine", "ObjectKey": "definition"}
sagemaker.update_pipeline(PipelineName="Ship", PipelineDefinitionS3Location=place)
same(sagemaker.describe_pipeline(PipelineName=arn)["PipelineDefinition"], whole)
sagemaker.add_tags(ResourceArn=arn, Tags=[{"Key": "team", "Value": "a"}])
refused("Score", start, "much")

first = start(ClientRequestToken="t" * 32)
same(start(ClientRequestToken="t" * 32), first)
approve(first)
done = end(first, "Succeeded")
same(done["Gate"]["Metadata"], {"Condition": {"Outcome": "True"}})
assert "Refuse" not in done and "/mine-" in done["Train"]["Metadata"]["TrainingJob"]["Arn"], done
sagemaker.describe_model_package(
    ModelPackageName=done["Register"]["Metadata"]["RegisterModel"]["Arn"]
)
same(answer(), b"0.5")
trial = sagemaker.describe_pipeline_execution(**first)["PipelineExperimentConfig"]["TrialName"]
same(len(sagemaker.list_trial_components(TrialName=trial)["TrialComponentSummaries"]), 2)
same(cluster("get", "pipeline-run", trial)[0]["tags"]["team"], "a")

# The cache has the first step, although its output has the id of the execution.
second = start()
sagemaker.send_pipeline_execution_step_failure(CallbackToken=token(second), FailureReason="no")
done, source = end(second, "Failed"), {"SourcePipelineExecutionArn": first["PipelineExecutionArn"]}
same(done["Measure"]["CacheHitResult"], source)

only = source | {"SelectedSteps": [{"StepName": "Gate"}]}
same(
    end(start(SelectiveExecutionConfig=only), "Succeeded")["Measure"]["SelectiveExecutionResult"],
    source,
)
same(end(start("0.125"), "Failed")["Refuse"]["Metadata"], {"Fail": {"ErrorMessage": "only 0.125"}})

last = start("0.75")
token(last)
refused("running executions", sagemaker.delete_pipeline, PipelineName="Ship")
sagemaker.stop_pipeline_execution(**last)
measured = end(last, "Stopped")["Measure"]
sagemaker.retry_pipeline_execution(**last)
sagemaker.update_pipeline_execution(PipelineExecutionDisplayName="again", **last)
approve(last)
same(end(last, "Succeeded")["Measure"], measured)
same(answer(), b"0.75")
parameters = sagemaker.list_pipeline_parameters_for_execution(**last)["PipelineParameters"]
same(parameters, [{"Name": "Score", "Value": "0.75"}])
runs = sagemaker.list_pipeline_executions(PipelineName="Ship")["PipelineExecutionSummaries"]
same((len(runs), runs[0]["PipelineExecutionDisplayName"]), (5, "again"))
runs = sagemaker.list_pipeline_executions(PipelineName="Ship", SortBy="PipelineExecutionArn")
arns = [one["PipelineExecutionArn"] for one in runs["PipelineExecutionSummaries"]]
same(arns, sorted(arns, reverse=True))
[hit] = sagemaker.search(Resource="Pipeline")["Results"]
same(hit["Pipeline"]["PipelineName"], "Ship")
where = {"Filters": [{"Name": "PipelineExecutionDisplayName", "Value": "again"}]}
[hit] = sagemaker.search(Resource="PipelineExecution", SearchExpression=where)["Results"]
same(hit["PipelineExecution"]["PipelineParameters"], parameters)
sagemaker.delete_pipeline(PipelineName="Ship")
same(sagemaker.list_pipelines()["PipelineSummaries"], [])
same(sagemaker.describe_pipeline_definition_for_execution(**last)["PipelineDefinition"], whole)

# One from a file starts here, too.
file = Path(sys.argv[2]).parent / "plain/pipeline.toml"
file.parent.mkdir()
file.write_text('name = "ship"\n[parameters]\nScore = 1\n[steps.no]\nfail = "{parameters.Score}!"')
cluster("pipeline", "save", str(file))
same(sagemaker.list_pipeline_executions(PipelineName="ship")["PipelineExecutionSummaries"], [])
same(end(start("7"), "Failed")["no"]["FailureReason"], "7!")
