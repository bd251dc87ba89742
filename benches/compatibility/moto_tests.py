#!/usr/bin/env python3
"""Runs moto's SageMaker tests against real clusters, with a new cluster for each test.

Usage: benches/compatibility/moto_tests.py CLUSTER ARCHIVE [RESOURCE]... [-k EXPRESSION] [--verbose]
ARCHIVE is moto's source archive: pip download --no-deps --no-binary :all: moto==5.1.22

Needs that version of moto, pytest and freezegun. The tests are unchanged except for the account id. Exits with 1
unless each test passes, or fails as listed in KNOWN_DIFFERENCES.
"""

import argparse
import collections
import contextlib
import json
import os
import pathlib
import re
import subprocess
import sys
import tarfile
import tempfile
from collections.abc import Iterator
from typing import Any

import boto3
import moto
import moto.core
import moto.settings
import pytest

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parents[1]))

from harness.cluster import Cluster

RESOURCES = [
    "hyper_parameter_tuning_job",
    "transform",
    "model_package_groups",
    "model_packages",
    "pipeline",
]
MOTO_ACCOUNT = "123456789012"
ACCOUNT = "000000000000"

# Tests whose expectations differ from AWS's documentation. Each entry has a pattern for "RESOURCE::TEST", a pattern
# for its error, and the documented behaviour.
KNOWN_DIFFERENCES = [
    # Tuning
    (
        "hyper.*::test_(delete_hyper_parameter_tuning_job|list_hyper_parameter_tuning_jobs.*)",
        "assert '(InProgress|Failed)' == 'Completed'|assert 0 == 2",
        "a job is InProgress until it has run",
    ),
    (
        "hyper.*::test_describe_hyper_parameter_tuning_job_defaults",
        "ParameterRanges",
        "a job needs ranges and an objective, which the test expects to be absent",
    ),
    (
        "hyper.*::test_describe_hyper_parameter_tuning_job",
        "ValidationException",
        "the request has the text `string` as numbers and addresses",
    ),
    # Transform
    (
        "transform::test_describe_unknown_transform_job",
        "Could not find requested job",
        "the text of a ValidationException is not specified",
    ),
    (
        "transform::test_create_transform_job",
        "assert '(InProgress|Failed)' == 'Completed'",
        "a job is InProgress until it has run",
    ),
    (
        "transform::test_list_transform_jobs_should_validate_input",
        "1 validation error",
        "the text of a ValidationException is not specified",
    ),
    (
        "transform::test_list_transform_jobs_paginated_with_.*",
        r"assert [12] == 0|assert None is not None",
        "MaxResults limits the jobs that are returned, not those that are looked at",
    ),
    # Registry
    (
        "model_package_groups::test_(list|delete)_tags.*",
        "AddTags",
        "a resource has at most 50 tags",
    ),
    (
        "model_package_groups::test_search.*",
        "group-2' == ",
        "Search sorts in descending order by default",
    ),
    (
        "model_packages::test_list_model_packages",
        "already exists",
        "a package without a group has no versions",
    ),
    (
        "model_packages::test_update_model_package_given_additional.*",
        "validation errors",
        "the request breaks patterns of the service model",
    ),
    # Pipelines
    (
        "pipeline::test_list_pipelines_next_token",
        "token is not valid",
        "NextToken is one that an earlier answer has given",
    ),
    (
        "pipeline::test_list_pipelines_pipeline_name_prefix",
        "assert 0 == 3",
        "PipelineNamePrefix is a prefix, not any part of the name",
    ),
    (
        "pipeline::test_describe_pipeline_definition_for_execution",
        "some-pipeline-definition",
        "a definition is JSON",
    ),
]


# The docstring of each `repair_*` function is printed in the report, after "passes, with".
def repair_pipeline(request: dict[str, Any], session: boto3.Session) -> None:
    """a definition that is JSON and declares the parameters"""
    if "PipelineDefinition" in request and not request["PipelineDefinition"].startswith("{"):
        step = {
            "Name": "End",
            "Type": "Condition",
            "Arguments": {"Conditions": [], "IfSteps": [], "ElseSteps": []},
        }
        parameter = {"Name": "foo", "Type": "String", "DefaultValue": ""}
        request["PipelineDefinition"] = json.dumps(
            {"Version": "2020-12-01", "Parameters": [parameter], "Steps": [step]}
        )


def repair_tuning(request: dict[str, Any], session: boto3.Session) -> None:
    """a job definition, a range and an objective"""
    if "TrainingJobDefinition" not in request:
        session.client("s3").create_bucket(Bucket="tuning")
        request["HyperParameterTuningJobConfig"] |= {
            "HyperParameterTuningJobObjective": {"Type": "Minimize", "MetricName": "loss"},
            "ParameterRanges": {"CategoricalParameterRanges": [{"Name": "x", "Values": ["1"]}]},
        }

        # No test waits for the job, so the image need not exist.
        algorithm = {
            "TrainingImage": "/no/image",
            "TrainingInputMode": "File",
            "MetricDefinitions": [{"Name": "loss", "Regex": "(.*)"}],
        }
        request["TrainingJobDefinition"] = {
            "AlgorithmSpecification": algorithm,
            "RoleArn": f"arn:aws:iam::{ACCOUNT}:role/cohort",
            "OutputDataConfig": {"S3OutputPath": "s3://tuning"},
            "StoppingCondition": {},
        }


def repair_transform(request: dict[str, Any], session: boto3.Session) -> None:
    """a model and data that exist, addresses with s3://, and no data capture (which is not available)"""
    s3 = session.client("s3")
    sagemaker = session.client("sagemaker")
    s3.create_bucket(Bucket="transform")
    s3.put_object(Bucket="transform", Key="input", Body=b"{}")

    request["TransformInput"]["DataSource"]["S3DataSource"]["S3Uri"] = "s3://transform/input"
    request["TransformOutput"]["S3OutputPath"] = "s3://transform/output"
    request["ModelName"] = request["ModelName"].replace("_", "-")
    request.pop("DataCaptureConfig")

    # No test waits for the job, so the image need not exist.
    with contextlib.suppress(sagemaker.exceptions.ClientError):
        sagemaker.create_model(
            ModelName=request["ModelName"], PrimaryContainer={"Image": "/no/image"}
        )


# moto accepts requests that AWS rejects. These functions make them valid, so that the rest of each test still runs.
REPAIRS = {
    "CreateHyperParameterTuningJob": repair_tuning,
    "CreateTransformJob": repair_transform,
    "CreatePipeline": repair_pipeline,
}


def no_mock(decorated_function: Any = None) -> Any:
    """Replaces `mock_aws` with a no-op, both as a decorator and as a context manager."""
    return decorated_function or contextlib.nullcontext()


class ClusterPlugin:
    def __init__(self, program: str) -> None:
        self.program = program
        self.outcomes: dict[str, list[str]] = collections.defaultdict(list)
        self.has_called_sagemaker = False
        self.repairs: set[str] = set()

    @pytest.fixture(autouse=True)
    def cluster(self, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
        self.has_called_sagemaker, self.repairs = False, set()
        with tempfile.TemporaryDirectory() as folder:
            cluster = Cluster(self.program, pathlib.Path(folder))
            # The tests ask for KMS keys and VPCs.
            settings = "coordinator.refuse_ignored_protections = false\n"
            (cluster.folder / "cluster.toml").write_text(settings)
            with cluster.up(stderr=subprocess.DEVNULL):
                variables = cluster.run_json("env")
                assert variables["AWS_ENDPOINT_URL"]
                for name, value in variables.items():
                    monkeypatch.setenv(name, value)

                boto3.setup_default_session()
                boto3.DEFAULT_SESSION.events.register(
                    "provide-client-params.sagemaker", self.on_request
                )
                yield

    def on_request(self, params: dict[str, Any], model: Any, **_: Any) -> None:
        self.has_called_sagemaker = True
        if repair := REPAIRS.get(model.name):
            original_params = repr(params)
            # Create the request's prerequisites in a new session, which does not have this handler.
            repair(params, boto3.Session())
            if repr(params) != original_params:
                self.repairs.add(str(repair.__doc__))

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if report.when == "call" or not report.passed:
            test = re.sub(r".*test_sagemaker_(\w+)\.py", r"\1", report.nodeid)
            self.outcomes[self.classify_outcome(test, report)].append(test)

    def classify_outcome(self, test: str, report: pytest.TestReport) -> str:
        if report.skipped:
            return "skipped by moto for a server"

        known_differences = [
            (error, reason) for name, error, reason in KNOWN_DIFFERENCES if re.fullmatch(name, test)
        ]
        if report.failed:
            error_lines = [
                line[1:].strip()
                for line in report.longreprtext.splitlines()
                if line.startswith("E ")
            ]
            reasons = (
                f"differs: {reason}"
                for error, reason in known_differences
                if re.search(error, "\n".join(error_lines))
            )
            return next(reasons, f"WRONG: {' '.join(error_lines)[:400]}")

        if known_differences:
            return "WRONG: passes, but is listed as different"
        if not self.has_called_sagemaker:
            return "tests only moto's own code"
        return "passes" + "".join(f", with {repair}" for repair in sorted(self.repairs))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("cluster", type=os.path.abspath)
    parser.add_argument("archive")
    parser.add_argument("resources", nargs="*", default=RESOURCES)
    parser.add_argument("-k", default="", help="selects tests, as for pytest")
    parser.add_argument("--verbose", action="store_true", help="shows where tests fail")
    args = parser.parse_args()

    moto.mock_aws = no_mock
    moto.core.DEFAULT_ACCOUNT_ID = ACCOUNT
    moto.settings.TEST_SERVER_MODE = True
    plugin = ClusterPlugin(args.cluster)
    with tempfile.TemporaryDirectory() as folder, tarfile.open(args.archive) as archive:
        for resource in args.resources:
            name = f"test_sagemaker_{resource}.py"
            file = archive.extractfile(f"moto-{moto.__version__}/tests/test_sagemaker/{name}")
            assert file
            source = file.read().decode()
            pathlib.Path(folder, name).write_text(source.replace(MOTO_ACCOUNT, ACCOUNT))

        summary_flags = [] if args.verbose else ["--no-summary"]
        code = pytest.main(
            [folder, "--rootdir", folder, "-q", "--tb=short", "-k", args.k, *summary_flags],
            plugins=[plugin],
        )

    for outcome, tests in sorted(plugin.outcomes.items()):
        print(f"{len(tests):3} {outcome}")
        if not outcome.startswith("passes"):
            print("".join(f"      {test}\n" for test in tests), end="")

    has_run = code in (pytest.ExitCode.OK, pytest.ExitCode.TESTS_FAILED)
    sys.exit(not has_run or any(outcome.startswith("WRONG") for outcome in plugin.outcomes))


if __name__ == "__main__":
    main()
