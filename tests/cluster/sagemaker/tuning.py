"""Tests hyperparameter tuning jobs through boto3."""

import io
import tarfile
import time

from support import *

# The trial fails for x = 3 or if it sees another trial's checkpoint, and hangs for x = 9.
TRIAL_SCRIPT = b"""
[ "$2" != 3 ] && [ ! -e /opt/ml/checkpoints/x ] || exit 1
[ "$2" != 9 ] || { echo score=-1000; exec sleep 1000; }
echo "$2" > /opt/ml/checkpoints/x
echo "score=$(( $2 * -5 ))"
"""
source = io.BytesIO()
with tarfile.open(fileobj=source, mode="w:gz") as archive:
    entry = tarfile.TarInfo("run.sh")
    entry.size = len(TRIAL_SCRIPT)
    archive.addfile(entry, io.BytesIO(TRIAL_SCRIPT))
put("source", source.getvalue())

STATIC_HYPERPARAMETERS = {
    "sagemaker_program": "run.sh",
    "sagemaker_submit_directory": "s3://mine/source",
}
OBJECTIVE = {"Type": "Minimize", "MetricName": "score"}
DEFINITION = {
    "AlgorithmSpecification": {
        "TrainingImage": SKLEARN,
        "TrainingInputMode": "File",
        "MetricDefinitions": [{"Name": "score", "Regex": "score=(.*)"}],
    },
    "StaticHyperParameters": STATIC_HYPERPARAMETERS,
    "RoleArn": ROLE,
    "OutputDataConfig": {"S3OutputPath": "s3://mine/out"},
    "CheckpointConfig": {"S3Uri": "s3://mine/checkpoints"},
    "ResourceConfig": instances(1),
    "StoppingCondition": {},
}


def integer_range(low, high, **extra_fields):
    return {
        "IntegerParameterRanges": [
            {"Name": "x", "MinValue": str(low), "MaxValue": str(high), **extra_fields}
        ]
    }


def create(name, ranges, objective=OBJECTIVE, **extra_fields):
    config = {"Strategy": "Grid", "ResourceLimits": {"MaxParallelTrainingJobs": 2}}
    config |= (
        {"ParameterRanges": ranges, "HyperParameterTuningJobObjective": objective} if ranges else {}
    )
    request = ({"TrainingJobDefinition": DEFINITION} if ranges else {}) | extra_fields
    response = sagemaker.create_hyper_parameter_tuning_job(
        HyperParameterTuningJobName=name, HyperParameterTuningJobConfig=config, **request
    )
    return response["HyperParameterTuningJobArn"]


def wait_for_tuning_job(name):
    while True:
        description = sagemaker.describe_hyper_parameter_tuning_job(
            HyperParameterTuningJobName=name
        )
        if "HyperParameterTuningEndTime" in description:
            return description
        time.sleep(0.1)


def list_trial_values(name, **extra_fields):
    paginator = sagemaker.get_paginator("list_training_jobs_for_hyper_parameter_tuning_job")
    result_pages = paginator.paginate(
        HyperParameterTuningJobName=name, PaginationConfig={"PageSize": 2}, **extra_fields
    )
    return list(result_pages.search("TrainingJobSummaries[].TunedHyperParameters.x"))


def list_job_names(**extra_fields):
    summaries = sagemaker.list_hyper_parameter_tuning_jobs(**extra_fields)[
        "HyperParameterTuningJobSummaries"
    ]
    return [entry["HyperParameterTuningJobName"] for entry in summaries]


refused("`x`: the range is empty", create, "bad", integer_range(2, 1))
refused("`x`: a logarithmic range", create, "bad", integer_range(0, 1, ScalingType="Logarithmic"))
refused(
    "`loss` is not in MetricDefinitions",
    create,
    "bad",
    integer_range(0, 1),
    OBJECTIVE | {"MetricName": "loss"},
)
for expected_error, static_values in (
    ("`x` has a range", {"x": "1"}),
    ("s3://mine/none", {"sagemaker_submit_directory": "s3://mine/none"}),
):
    refused(
        expected_error,
        create,
        "bad",
        integer_range(0, 1),
        TrainingJobDefinition=DEFINITION
        | {"StaticHyperParameters": STATIC_HYPERPARAMETERS | static_values},
    )

tags = [{"Key": "team", "Value": "a"}]
arn = create("First", integer_range(1, 4), Tags=tags)
refused("ResourceInUse", create, "first", integer_range(1, 4))
first_job = wait_for_tuning_job("First")
same(first_job["HyperParameterTuningJobStatus"], "Completed")
same(first_job["ObjectiveStatusCounters"], {"Succeeded": 3, "Pending": 0, "Failed": 1})
same(
    first_job["TrainingJobDefinition"]["StaticHyperParameters"]["_tuning_objective_metric"], "score"
)

best_trial = first_job["BestTrainingJob"]
same(best_trial["FinalHyperParameterTuningJobObjectiveMetric"], OBJECTIVE | {"Value": -20})
job = sagemaker.describe_training_job(TrainingJobName=best_trial["TrainingJobName"])
same((job["TuningJobArn"], job["HyperParameters"]["x"]), (arn, "4"))
same(get(f"checkpoints/{best_trial['TrainingJobName']}/checkpoints/x"), b"4\n")
assert all(
    tags[0] in sagemaker.list_tags(ResourceArn=resource_arn)["Tags"]
    for resource_arn in (arn, job["TrainingJobArn"])
)

same(list_trial_values("First"), list("1234"))
same(list_trial_values("First", SortBy="FinalObjectiveMetricValue"), list("421"))
same(list_trial_values("First", StatusEquals="Failed"), ["3"])

# A warm start repeats no trial, and the overall best trial may come from a parent job.
parents = [{"HyperParameterTuningJobName": "First"}]
warm_start_config = {
    "ParentHyperParameterTuningJobs": parents,
    "WarmStartType": "IdenticalDataAndAlgorithm",
}
create("second", integer_range(0, 2), WarmStartConfig=warm_start_config)
same(
    (wait_for_tuning_job("second")["OverallBestTrainingJob"], list_trial_values("second")),
    (best_trial, ["0"]),
)

definitions = [
    DEFINITION
    | {
        "DefinitionName": name,
        "TuningObjective": OBJECTIVE,
        "HyperParameterRanges": integer_range(x, x),
    }
    for name, x in (("a", 1), ("b", 2))
]
definitions[0]["HyperParameterTuningResourceConfig"] = definitions[0].pop("ResourceConfig")
create("both", None, TrainingJobDefinitions=definitions)
same(wait_for_tuning_job("both")["BestTrainingJob"]["TrainingJobDefinitionName"], "b")
same(wait_for_tuning_job("both")["TrainingJobDefinitions"][0]["ResourceConfig"], instances(1))


def have_trials_reported(name):
    running_trials = sagemaker.list_training_jobs_for_hyper_parameter_tuning_job(
        HyperParameterTuningJobName=name, StatusEquals="InProgress"
    )["TrainingJobSummaries"]
    jobs = [
        sagemaker.describe_training_job(TrainingJobName=it["TrainingJobName"])
        for it in running_trials
    ]
    completed_trials = list_trial_values(name, StatusEquals="Completed")
    return completed_trials and jobs and all(job.get("FinalMetricDataList") for job in jobs)


# A stopped trial ranks behind the best completed one, whatever its objective value.
create("long", integer_range(8, 9))
while not have_trials_reported("long"):
    time.sleep(0.1)
sagemaker.stop_hyper_parameter_tuning_job(HyperParameterTuningJobName="long")
same(wait_for_tuning_job("long")["HyperParameterTuningJobStatus"], "Stopped")
same(wait_for_tuning_job("long")["BestTrainingJob"]["TunedHyperParameters"], {"x": "8"})
same(list_trial_values("long", SortBy="FinalObjectiveMetricValue"), ["8", "9"])
same(
    list_trial_values("long", SortBy="FinalObjectiveMetricValue", SortOrder="Descending"),
    ["9", "8"],
)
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
    wait_for_tuning_job("own")["HyperParameterTuningJobConfig"]["ParameterRanges"][
        "IntegerParameterRanges"
    ][0]["MaxValue"],
    "1",
)
same(list_job_names(StatusEquals="Completed"), ["both", "First", "own", "second"])

search_response = sagemaker.search(
    Resource="HyperParameterTuningJob",
    SearchExpression={"Filters": [{"Name": "Tags.team", "Value": "a"}]},
)
same(
    [entry["HyperParameterTuningJob"]["BestTrainingJob"] for entry in search_response["Results"]],
    [best_trial],
)

sagemaker.delete_hyper_parameter_tuning_job(HyperParameterTuningJobName="First")
refused("ResourceNotFound", wait_for_tuning_job, "First")
same(list_job_names(), ["both", "long", "own", "second"])
same(end(best_trial["TrainingJobName"])["TrainingJobStatus"], "Completed")
