"""A pytest plugin for sdk_tests.py. It runs in the SDK's environment, and records each test's result at once."""

import collections
import contextlib
import importlib
import json
import os
import re

import boto3
import pytest

# The SDK's README asks for a role with this name.
ROLE = "SageMakerRole"
ASSUME_ROLE = {
    "Effect": "Allow",
    "Principal": {"Service": "sagemaker.amazonaws.com"},
    "Action": "sts:AssumeRole",
}

# For each test function: how many of its parameter sets have yet to run, and the reports of those that have.
remaining_cases = collections.Counter[str]()
reports = collections.defaultdict[str, list[pytest.TestReport]](list)


def function_name(node_id: str) -> str:
    return node_id.partition("::")[2].partition("[")[0]


def pytest_sessionstart() -> None:
    iam = boto3.client("iam")
    try:
        iam.get_role(RoleName=ROLE)
    except iam.exceptions.NoSuchEntityException:
        policy = json.dumps({"Version": "2012-10-17", "Statement": [ASSUME_ROLE]})
        iam.create_role(RoleName=ROLE, AssumeRolePolicyDocument=policy)


def pytest_collection_finish(session: pytest.Session) -> None:
    remaining_cases.update(function_name(item.nodeid) for item in session.items)

    # Some files of version 2 rely on another file to import this module, but here each file runs alone.
    with contextlib.suppress(ImportError):
        importlib.import_module("tests.integ.timeout")


def pytest_runtest_logreport(report: pytest.TestReport) -> None:
    name = function_name(report.nodeid)
    reports[name].append(report)
    remaining_cases[name] -= report.when == "teardown"
    if remaining_cases[name]:
        return

    outcome, error = summarize(reports[name])
    result = {
        "test": f"{os.environ['SDK_TESTS_FILE']}::{name}",
        "outcome": outcome,
        "error": error,
        "seconds": round(sum(it.duration for it in reports[name])),
    }
    with open(os.environ["SDK_TESTS_RESULTS"], "a") as results:
        results.write(json.dumps(result) + "\n")


def summarize(function_reports: list[pytest.TestReport]) -> tuple[str, str]:
    """Returns a function's outcome and error. It passes only if all its parameter sets that run do."""
    if failure := next((it for it in function_reports if it.failed), None):
        # The last block of lines that start with `E` is the exception that ended the test.
        blocks = re.findall(r"(?:^E .*\n?)+", failure.longreprtext, re.MULTILINE)
        error = re.sub(r"(?m)^E ", "", blocks[-1]) if blocks else failure.longreprtext[-600:]
        return "failed", " ".join(error.split())[:600]

    if any(it.passed and it.when == "call" for it in function_reports):
        return "passed", ""
    return "skipped", next((it.longreprtext[-200:] for it in function_reports if it.skipped), "")
