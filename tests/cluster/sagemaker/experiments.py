"""The SDK's experiments, `Search` and SageMaker Metrics are views of the cluster's runs."""

import pathlib
import statistics

from sagemaker import Session
from sagemaker.analytics import ExperimentAnalytics
from sagemaker.experiments import Experiment, Run, list_runs
from support import *

EXPERIMENT = {"Name": "Parents.ExperimentName", "Value": "tuning"}
LOSSES = [0.9, 0.5, 0.25]
SDK = {"sagemaker_session": Session()}


def search(*filters, resource="ExperimentTrialComponent", **more):
    """The names of all results, from pages of two."""
    noun = resource.replace("ExperimentTrial", "Trial")
    request = {"SearchExpression": {"Filters": list(filters)}} if filters else {}
    pages = sagemaker.get_paginator("search").paginate(
        Resource=resource, MaxResults=2, **request, **more
    )
    return [found[noun][f"{noun}Name"] for page in pages for found in page["Results"]]


def describe(name):
    return sagemaker.describe_trial_component(TrialComponentName=name)


for number, name in enumerate("abc", 1):
    with Run("tuning", name, **SDK) as run:
        run.log_parameters({"depth": number, "code": "12"})
        for loss in LOSSES:
            run.log_metric("loss", loss / number)
        run.log_file(__file__, "script", is_output=False)
        run._log_graph_artifact({"auc": 1}, "ROCCurve", True, "roc")
same([found.run_name for found in list_runs("tuning", **SDK)], ["c", "b", "a"])

first = describe("Tuning-A")
same(first["Status"], {"PrimaryStatus": "Completed"})
same(first["Parameters"], {"depth": {"NumberValue": 1}, "code": {"StringValue": "12"}})
script = first["InputArtifacts"]["script"]["Value"].removeprefix("s3://").split("/", 1)
same(
    s3.get_object(Bucket=script[0], Key=script[1])["Body"].read(),
    pathlib.Path(__file__).read_bytes(),
)
(loss,) = first["Metrics"]
same([loss[name] for name in ("Count", "Min", "Max", "Last")], [3, 0.25, 0.9, 0.25])
assert abs(loss["Avg"] - 0.55) + abs(loss["StdDev"] - statistics.stdev(LOSSES)) < 1e-12, loss
(chart,) = sagemaker.list_associations(SourceArn=first["TrialComponentArn"])["AssociationSummaries"]
same([chart["DestinationName"], chart["DestinationType"]], ["roc", "ROCCurve"])
assert chart in sagemaker.list_associations(DestinationType="ROCCurve")["AssociationSummaries"]
query = {
    "MetricName": "loss",
    "MetricStat": "Last",
    "Period": "IterationNumber",
    "XAxisType": "IterationNumber",
}
curve = boto3.client("sagemaker-metrics").batch_get_metrics(
    MetricQueries=[query | {"ResourceArn": first["TrialComponentArn"]}]
)
same(
    curve["MetricQueryResults"],
    [{"Status": "Complete", "XAxisValues": [0, 1, 2], "MetricValues": LOSSES}],
)

# A job is a component of its own, and `cluster` sees the same runs.
start("Fit", script="true", ExperimentConfig=run.experiment_config, HyperParameters={"depth": "10"})
same(end("Fit")["ExperimentConfig"], run.experiment_config)
cluster("run", "--name", "plain", "--experiment", "tuning", "--", "true")
cluster("run", "--name", "other", "--experiment", "My <b> trials", "--", "true")
listed = json.dumps(cluster("runs", "--experiment", "tuning"))
assert all(f'"{name}"' in listed for name in ("tuning-a", "fit", "plain")), listed
jobs = ["Fit-aws-training-job", "plain-aws-training-job"]
same(
    search(EXPERIMENT, SortBy="CreationTime", SortOrder="Ascending"),
    ["tuning-a", "tuning-b", "tuning-c", *jobs],
)
same(
    search(EXPERIMENT, SortBy="Parameters.depth"),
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
(other,) = search({"Name": "DisplayName", "Value": "My-b-trials"}, resource="Experiment")
assert other.removeprefix("My-b-trials-").isdigit(), other
groups = [f"Default-Run-Group-{name}" for name in ("tuning", other)]
same(search(resource="ExperimentTrial", SortBy="TrialName"), groups)
refused("did you mean `Metrics`", search, {"Name": "Metric.loss", "Operator": "Exists"})
table = ExperimentAnalytics(
    "tuning", sort_by="Parameters.depth", sort_order="Ascending", **SDK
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

Experiment.load("tuning", **SDK)._delete_all("--force")
refused("ResourceNotFound", sagemaker.describe_experiment, ExperimentName="tuning")
same(search(), ["other-aws-training-job"])
same(end("Fit")["TrainingJobStatus"], "Completed")
sagemaker.create_trial_component(TrialComponentName="tuning-a")
same(describe("tuning-a")["Metrics"], [])
