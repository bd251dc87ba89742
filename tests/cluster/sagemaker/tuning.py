"""Tuning jobs through boto3."""

import io
import tarfile
import time

from support import *

# Fails for x = 3, and if it finds the checkpoint of another trial.
SCRIPT = b"""
[ "$2" != 3 ] && [ ! -e /opt/ml/checkpoints/x ] || exit 1
[ "$2" != 9 ] || { echo score=-1000; exec sleep 1000; }
echo "$2" > /opt/ml/checkpoints/x
echo "score=$(( $2 * -5 ))"
"""
source = io.BytesIO()
with tarfile.open(fileobj=source, mode="w:gz") as archive:
    entry = tarfile.TarInfo("run.sh")
    entry.size = len(SCRIPT)
    archive.addfile(entry, io.BytesIO(SCRIPT))
put("source", source.getvalue())

FIXED = {"sagemaker_program": "run.sh", "sagemaker_submit_directory": "s3://mine/source"}
OBJECTIVE = {"Type": "Minimize", "MetricName": "score"}
DEFINITION = {
    "AlgorithmSpecification": {
        "TrainingImage": SKLEARN,
        "TrainingInputMode": "File",
        "MetricDefinitions": [{"Name": "score", "Regex": "score=(.*)"}],
    },
    "StaticHyperParameters": FIXED,
    "RoleArn": ROLE,
    "OutputDataConfig": {"S3OutputPath": "s3://mine/out"},
    "CheckpointConfig": {"S3Uri": "s3://mine/checkpoints"},
    "ResourceConfig": instances(1),
    "StoppingCondition": {},
}


def between(low, high, **more):
    return {
        "IntegerParameterRanges": [
            {"Name": "x", "MinValue": str(low), "MaxValue": str(high), **more}
        ]
    }


def create(name, ranges, objective=OBJECTIVE, **more):
    config = {"Strategy": "Grid", "ResourceLimits": {"MaxParallelTrainingJobs": 2}}
    config |= (
        {"ParameterRanges": ranges, "HyperParameterTuningJobObjective": objective} if ranges else {}
    )
    request = ({"TrainingJobDefinition": DEFINITION} if ranges else {}) | more
    created = sagemaker.create_hyper_parameter_tuning_job(
        HyperParameterTuningJobName=name, HyperParameterTuningJobConfig=config, **request
    )
    return created["HyperParameterTuningJobArn"]


def ended(name):
    while True:
        found = sagemaker.describe_hyper_parameter_tuning_job(HyperParameterTuningJobName=name)
        if "HyperParameterTuningEndTime" in found:
            return found
        time.sleep(0.1)


def trials(name, **more):
    pages = sagemaker.get_paginator("list_training_jobs_for_hyper_parameter_tuning_job")
    found = pages.paginate(
        HyperParameterTuningJobName=name, PaginationConfig={"PageSize": 2}, **more
    )
    return list(found.search("TrainingJobSummaries[].TunedHyperParameters.x"))


def names(**more):
    found = sagemaker.list_hyper_parameter_tuning_jobs(**more)["HyperParameterTuningJobSummaries"]
    return [one["HyperParameterTuningJobName"] for one in found]


refused("`x`: the range is empty", create, "bad", between(2, 1))
refused("`x`: a logarithmic range", create, "bad", between(0, 1, ScalingType="Logarithmic"))
refused(
    "`loss` is not in MetricDefinitions",
    create,
    "bad",
    between(0, 1),
    OBJECTIVE | {"MetricName": "loss"},
)
for words, fixed in (
    ("`x` has a range", {"x": "1"}),
    ("s3://mine/none", {"sagemaker_submit_directory": "s3://mine/none"}),
):
    refused(
        words,
        create,
        "bad",
        between(0, 1),
        TrainingJobDefinition=DEFINITION | {"StaticHyperParameters": FIXED | fixed},
    )

tags = [{"Key": "team", "Value": "a"}]
arn = create("First", between(1, 4), Tags=tags)
refused("ResourceInUse", create, "first", between(1, 4))
first = ended("First")
same(first["HyperParameterTuningJobStatus"], "Completed")
same(first["ObjectiveStatusCounters"], {"Succeeded": 3, "Pending": 0, "Failed": 1})
same(first["TrainingJobDefinition"]["StaticHyperParameters"]["_tuning_objective_metric"], "score")
best = first["BestTrainingJob"]
same(best["FinalHyperParameterTuningJobObjectiveMetric"], OBJECTIVE | {"Value": -20})
job = sagemaker.describe_training_job(TrainingJobName=best["TrainingJobName"])
same((job["TuningJobArn"], job["HyperParameters"]["x"]), (arn, "4"))
same(get(f"checkpoints/{best['TrainingJobName']}/checkpoints/x"), b"4\n")
assert all(
    tags[0] in sagemaker.list_tags(ResourceArn=one)["Tags"] for one in (arn, job["TrainingJobArn"])
)
same(trials("First"), list("1234"))
same(trials("First", SortBy="FinalObjectiveMetricValue"), list("421"))
same(trials("First", StatusEquals="Failed"), ["3"])

# A warm start repeats no point, and the best trial can be that of a parent.
parents = [{"HyperParameterTuningJobName": "First"}]
warm = {"ParentHyperParameterTuningJobs": parents, "WarmStartType": "IdenticalDataAndAlgorithm"}
create("second", between(0, 2), WarmStartConfig=warm)
same((ended("second")["OverallBestTrainingJob"], trials("second")), (best, ["0"]))

both = [
    DEFINITION
    | {"DefinitionName": name, "TuningObjective": OBJECTIVE, "HyperParameterRanges": between(x, x)}
    for name, x in (("a", 1), ("b", 2))
]
both[0]["HyperParameterTuningResourceConfig"] = both[0].pop("ResourceConfig")
create("both", None, TrainingJobDefinitions=both)
same(ended("both")["BestTrainingJob"]["TrainingJobDefinitionName"], "b")
same(ended("both")["TrainingJobDefinitions"][0]["ResourceConfig"], instances(1))


def has_values(name):
    listed = sagemaker.list_training_jobs_for_hyper_parameter_tuning_job(
        HyperParameterTuningJobName=name, StatusEquals="InProgress"
    )["TrainingJobSummaries"]
    jobs = [sagemaker.describe_training_job(TrainingJobName=it["TrainingJobName"]) for it in listed]
    has_ended = trials(name, StatusEquals="Completed")
    return has_ended and jobs and all(job.get("FinalMetricDataList") for job in jobs)


# A trial that was cut short comes after the best one, whatever its value is.
create("long", between(8, 9))
while not has_values("long"):
    time.sleep(0.1)
sagemaker.stop_hyper_parameter_tuning_job(HyperParameterTuningJobName="long")
same(ended("long")["HyperParameterTuningJobStatus"], "Stopped")
same(ended("long")["BestTrainingJob"]["TunedHyperParameters"], {"x": "8"})
same(trials("long", SortBy="FinalObjectiveMetricValue"), ["8", "9"])
same(trials("long", SortBy="FinalObjectiveMetricValue", SortOrder="Descending"), ["9", "8"])
refused(
    "in status Stopped",
    sagemaker.stop_hyper_parameter_tuning_job,
    HyperParameterTuningJobName="long",
)

cluster(
    "tune",
    "--name",
    "own",
    "--param",
    "x=int:1..1",
    "--minimize",
    "y",
    "--metric",
    "y=y (.*)",
    "--",
    "echo",
    "y",
    "{x}",
)
same(
    ended("own")["HyperParameterTuningJobConfig"]["ParameterRanges"]["IntegerParameterRanges"][0][
        "MaxValue"
    ],
    "1",
)
same(names(StatusEquals="Completed"), ["both", "First", "own", "second"])
found = sagemaker.search(
    Resource="HyperParameterTuningJob",
    SearchExpression={"Filters": [{"Name": "Tags.team", "Value": "a"}]},
)
same([one["HyperParameterTuningJob"]["BestTrainingJob"] for one in found["Results"]], [best])

sagemaker.delete_hyper_parameter_tuning_job(HyperParameterTuningJobName="First")
refused("ResourceNotFound", ended, "First")
same(names(), ["both", "long", "own", "second"])
same(end(best["TrainingJobName"])["TrainingJobStatus"], "Completed")
