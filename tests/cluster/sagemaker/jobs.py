"""Settings of jobs on a cluster with two slots."""

from support import *

for name in "abc":
    put(f"data/{name}", name)
SHARDED = "ShardedByS3Key"
channels = [channel("pipe", "data", SHARDED, InputMode="Pipe"), channel("one", "data/b", SHARDED)]
script = "cd /opt/ml/input/data; cat pipe_0 one/* > /opt/ml/model/$SM_CURRENT_HOST; true"
start(
    "shares",
    2,
    script=script,
    InputDataConfig=channels,
    OutputDataConfig={"S3OutputPath": "s3://mine", "CompressionType": "NONE"},
)
same(end("shares")["ModelArtifacts"]["S3ModelArtifacts"], "s3://mine/shares/output/model")
same([get(f"shares/output/model/algo-{number}") for number in (1, 2)], [b"acb", b"b"])

delete = sagemaker.delete_training_job
start("brief", script="echo 1 > /opt/ml/model/a")
saved = end("brief")["ModelArtifacts"]["S3ModelArtifacts"].removeprefix("s3://mine/")
delete(TrainingJobName="brief")
refused("ResourceNotFound", delete, TrainingJobName="brief")
assert get(saved)
start("brief", script="exec sleep 1000")
refused("ResourceInUse", delete, TrainingJobName="brief")
sagemaker.stop_training_job(TrainingJobName="brief")
end("brief")
delete(TrainingJobName="brief")

put("result/0", "an object with a checksum")
source = channels[0]["DataSource"]["S3DataSource"] | {"LocalPath": "/opt/ml/processing/in"}
output = {
    "S3Uri": "s3://mine/result",
    "LocalPath": "/opt/ml/processing/out",
    "S3UploadMode": "EndOfJob",
}
script = "cd /opt/ml/processing; cat in/* > out/$RANK; echo changed > in/a; true"
sagemaker.create_processing_job(
    ProcessingJobName="process",
    RoleArn=ROLE,
    ProcessingResources={"ClusterConfig": instances(2)},
    AppSpecification={"ImageUri": SKLEARN, "ContainerEntrypoint": ["sh", "-c", script]},
    ProcessingInputs=[{"InputName": "in", "S3Input": source}],
    ProcessingOutputConfig={"Outputs": [{"OutputName": "out", "S3Output": output}]},
)
sagemaker.get_waiter("processing_job_completed_or_stopped").wait(ProcessingJobName="process")
same([get("result/0"), get("result/1"), get("data/a")], [b"ac", b"b", b"a"])

put("data/b", "new")
[rerun] = cluster("rerun", "process", "--name", "again")
assert "`input-0` have changed" in rerun["warnings"][0], rerun
sagemaker.get_waiter("processing_job_completed_or_stopped").wait(ProcessingJobName="again")
same([get("result/1"), get("again/result/1")], [b"b", b"new"])

start(
    "waits",
    3,
    script="true",
    EnableManagedSpotTraining=True,
    StoppingCondition={"MaxWaitTimeInSeconds": 1},
)
same(end("waits")["SecondaryStatusTransitions"][-1]["Status"], "MaxWaitTimeExceeded")
start("killed", script="cd /opt/ml/checkpoints; test -e seen || { mkdir seen; kill -9 $$; }")
states = [one["Status"] for one in end("killed")["SecondaryStatusTransitions"]]
same(
    states, ["Pending", "Starting", "Training", "Interrupted", "Starting", "Training", "Completed"]
)

refused(
    "`mpi` without `entry_point`",
    start,
    "no",
    script="true",
    HyperParameters={"sagemaker_mpi_enabled": "true"},
)
