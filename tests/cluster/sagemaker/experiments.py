"""Tests that the SDK's experiments, `Search` and SageMaker Metrics all reflect the cluster's runs."""

import pathlib
import statistics

from sagemaker import Session
from sagemaker.analytics import ExperimentAnalytics
from sagemaker.experiments import Experiment, Run, list_runs
from support import *

EXPERIMENT_FILTER = {"Name": "Parents.ExperimentName", "Value": "tuning"}
LOSSES = [0.9, 0.5, 0.25]
SESSION_OPTIONS = {"sagemaker_session": Session()}


def search(*filters, resource="ExperimentTrialComponent", **options):
    """Returns the names of all search results, fetched two per page."""
    result_key = resource.replace("ExperimentTrial", "Trial")
    request = {"SearchExpression": {"Filters": list(filters)}} if filters else {}
    pages = sagemaker.get_paginator("search").paginate(
        Resource=resource, MaxResults=2, **request, **options
    )
    return [result[result_key][f"{result_key}Name"] for page in pages for result in page["Results"]]


def describe_component(name):
    return sagemaker.describe_trial_component(TrialComponentName=name)


for number, name in enumerate("abc", 1):
    with Run("tuning", name, **SESSION_OPTIONS) as run:
        run.log_parameters({"depth": number, "code": "12"})
        for loss in LOSSES:
            run.log_metric("loss", loss / number)
        run.log_file(__file__, "script", is_output=False)
        run._log_graph_artifact({"auc": 1}, "ROCCurve", True, "roc")
same([result.run_name for result in list_runs("tuning", **SESSION_OPTIONS)], ["c", "b", "a"])

first_component = describe_component("Tuning-A")
same(first_component["Status"], {"PrimaryStatus": "Completed"})
same(first_component["Parameters"], {"depth": {"NumberValue": 1}, "code": {"StringValue": "12"}})
script = first_component["InputArtifacts"]["script"]["Value"].removeprefix("s3://").split("/", 1)
same(
    s3.get_object(Bucket=script[0], Key=script[1])["Body"].read(),
    pathlib.Path(__file__).read_bytes(),
)

(loss,) = first_component["Metrics"]
same([loss[name] for name in ("Count", "Min", "Max", "Last")], [3, 0.25, 0.9, 0.25])
assert abs(loss["Avg"] - 0.55) + abs(loss["StdDev"] - statistics.stdev(LOSSES)) < 1e-12, loss
(chart,) = sagemaker.list_associations(SourceArn=first_component["TrialComponentArn"])[
    "AssociationSummaries"
]
same([chart["DestinationName"], chart["DestinationType"]], ["roc", "ROCCurve"])
assert chart in sagemaker.list_associations(DestinationType="ROCCurve")["AssociationSummaries"]

query = {
    "MetricName": "loss",
    "MetricStat": "Last",
    "Period": "IterationNumber",
    "XAxisType": "IterationNumber",
}
curve = boto3.client("sagemaker-metrics").batch_get_metrics(
    MetricQueries=[query | {"ResourceArn": first_component["TrialComponentArn"]}]
)
same(
    curve["MetricQueryResults"],
    [{"Status": "Complete", "XAxisValues": [0, 1, 2], "MetricValues": LOSSES}],
)

# A job is its own trial component, and the CLI sees the same runs.
start("Fit", script="true", ExperimentConfig=run.experiment_config, HyperParameters={"depth": "10"})
same(end("Fit")["ExperimentConfig"], run.experiment_config)
cluster("run", "--name", "plain", "--experiment", "tuning", "--", "true")
cluster("run", "--name", "other", "--experiment", "My <b> trials", "--", "true")
runs_json = json.dumps(cluster("runs", "--experiment", "tuning"))
assert all(f'"{name}"' in runs_json for name in ("tuning-a", "fit", "plain")), runs_json

jobs = ["Fit-aws-training-job", "plain-aws-training-job"]
same(
    search(EXPERIMENT_FILTER, SortBy="CreationTime", SortOrder="Ascending"),
    ["tuning-a", "tuning-b", "tuning-c", *jobs],
)
same(
    search(EXPERIMENT_FILTER, SortBy="Parameters.depth"),
    [jobs[0], "tuning-c", "tuning-b", "tuning-a", jobs[1]],
)
same(
    search(
        {"Name": "Metrics.loss.Max", "Operator": "LessThan", "Value": "0.5"},
        SortBy="Metrics.loss.Avg",
    ),
    ["tuning-b", "tuning-c"],
)
same(
    search(
        {"Name": "HyperParameters.depth", "Operator": "GreaterThan", "Value": "9"},
        resource="TrainingJob",
    ),
    ["Fit"],
)

(other_experiment,) = search({"Name": "DisplayName", "Value": "My-b-trials"}, resource="Experiment")
assert other_experiment.removeprefix("My-b-trials-").isdigit(), other_experiment
groups = [f"Default-Run-Group-{name}" for name in ("tuning", other_experiment)]
same(search(resource="ExperimentTrial", SortBy="TrialName"), groups)
refused("did you mean `Metrics`", search, {"Name": "Metric.loss", "Operator": "Exists"})

table = ExperimentAnalytics(
    "tuning", sort_by="Parameters.depth", sort_order="Ascending", **SESSION_OPTIONS
).dataframe()
same(list(table["loss - Last"][:3]), [0.25, 0.125, 0.25 / 3])
same(table["SageMaker.ModelArtifact - Value"][3], "s3://mine/out/Fit/output/model.tar.gz")

# A component can be in trials of several experiments.
sagemaker.create_experiment(ExperimentName="best")
sagemaker.create_trial(TrialName="winners", ExperimentName="best")
sagemaker.associate_trial_component(TrialName="winners", TrialComponentName="tuning-c")
same(search({"Name": "Parents.ExperimentName", "Value": "best"}), ["tuning-c"])
refused("already exists", sagemaker.create_trial_component, TrialComponentName="TUNING-c")
refused("still has trials", sagemaker.delete_experiment, ExperimentName="best")
refused("still has trial components", sagemaker.delete_trial, TrialName="winners")
refused("is linked to", sagemaker.delete_trial_component, TrialComponentName="tuning-c")

Experiment.load("tuning", **SESSION_OPTIONS)._delete_all("--force")
refused("ResourceNotFound", sagemaker.describe_experiment, ExperimentName="tuning")
same(search(), ["other-aws-training-job"])
same(end("Fit")["TrainingJobStatus"], "Completed")
sagemaker.create_trial_component(TrialComponentName="tuning-a")
same(describe_component("tuning-a")["Metrics"], [])
