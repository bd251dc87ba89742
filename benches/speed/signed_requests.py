#!/usr/bin/env python3
"""Compares SageMaker's `GetRecord` and `InvokeEndpoint` with the native routes that do the same work.

boto3 builds and signs the requests, and wrk replays them, alternating between the routes. The server verifies every
signature. The native requests carry a bearer token. The model is linear, so that the coordinator does much of the work.

Requires boto3 and wrk.
"""

import argparse
import json
import os
import sys
import tempfile
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import boto3
from botocore.config import Config

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import results
from harness.cluster import Cluster
from harness.endpoint_load import JOB_TOML
from harness.http_load import Request, replay, sign

FEATURES = [f"f{number}" for number in range(10)]
EVENT_TIME = 1_700_000_000
RECORDS_PER_WRITE = 5_000
# The number of different requests that each route gets.
DISTINCT_REQUESTS = 500


@dataclass
class Caller:
    """One user's credentials for both kinds of route."""

    url: str
    access_key: str
    secret_key: str
    bearer_token: str

    def aws_client(self, service: str) -> Any:
        session = boto3.Session(self.access_key, self.secret_key, region_name="us-east-1")
        return session.client(service, endpoint_url=self.url, config=Config(proxies={}))

    def native_request(
        self, method: str, path: str, body: bytes = b"", content_type: str = ""
    ) -> Request:
        headers = {"Authorization": f"Bearer {self.bearer_token}"}
        if content_type:
            headers["Content-Type"] = content_type
        return Request(urlsplit(self.url).port or 0, method, path, headers, body)


@dataclass
class Comparison:
    operation: str
    target: float
    signed: list[Request]
    native: list[Request]
    # Takes the bodies of the responses to a signed request and to its native counterpart.
    responses_agree: Callable[[bytes, bytes], bool]


def create_caller(cluster: Cluster, has_roles: bool) -> Caller:
    env = cluster.run_json("env")
    url = env["AWS_ENDPOINT_URL"]
    if not has_roles:
        token = (cluster.folder / "cluster/token").read_text().strip()
        return Caller(url, env["AWS_ACCESS_KEY_ID"], env["AWS_SECRET_ACCESS_KEY"], token)

    cluster.run_json("user", "add", "ada", "--administrator")
    cluster.run_json("user", "add", "ann", "--role", "default=member", "--without-roles")
    key = cluster.run_json("key", "create", "--user", "ann")["key"]
    cluster.run_json("roles", "on", "--strict=false")

    access_key, secret_key = key.split(".")
    return Caller(url, access_key, secret_key, key)


def records_agree(signed_response: bytes, native_response: bytes) -> bool:
    record = json.loads(signed_response)["Record"]
    values = {feature["FeatureName"]: float(feature["ValueAsString"]) for feature in record}
    return bool(values == json.loads(native_response)["values"])


def prepare_get_record(cluster: Cluster, caller: Caller, record_count: int) -> Comparison:
    definitions = ["id:integer", "time:float", *(f"{name}:float" for name in FEATURES)]
    flags = [f"--feature={definition}" for definition in definitions]
    cluster.run_json("features", "create", "users", "--id", "id", "--time", "time", *flags)

    for first in range(0, record_count, RECORDS_PER_WRITE):
        rows = [
            {"id": number, "time": EVENT_TIME}
            | {name: number / 7 + index for index, name in enumerate(FEATURES)}
            for number in range(first, min(first + RECORDS_PER_WRITE, record_count))
        ]
        body = json.dumps({"put": rows}).encode()
        caller.native_request("PUT", "/features/users/records", body).send()
    caller.native_request("POST", "/features/users/flush").send()

    client = caller.aws_client("sagemaker-featurestore-runtime")
    ids = [str(it) for it in range(0, record_count, max(record_count // DISTINCT_REQUESTS, 1))]
    signed = [
        sign(client, "get_record", FeatureGroupName="users", RecordIdentifierValueAsString=it)
        for it in ids
    ]
    native = [caller.native_request("GET", f"/features/users/records?id={it}") for it in ids]
    return Comparison("GetRecord", 0.7, signed, native, records_agree)


def deploy_model(cluster: Cluster) -> None:
    rows = "".join(f"{row + row % 7},{row},{row % 7}\n" for row in range(200))
    (cluster.folder / "train.csv").write_text(rows)
    (cluster.folder / "job.toml").write_text(JOB_TOML)
    cluster.run_json("submit", "job.toml", "--follow")
    cluster.run_json("deploy", "line")


def prepare_invoke_endpoint(caller: Caller) -> Comparison:
    client = caller.aws_client("sagemaker-runtime")
    bodies = [b"%d,%d" % (number, number % 7) for number in range(DISTINCT_REQUESTS)]
    signed = [
        sign(client, "invoke_endpoint", EndpointName="line", ContentType="text/csv", Body=body)
        for body in bodies
    ]
    native = [
        caller.native_request("POST", "/endpoints/line/invocations", body, "text/csv")
        for body in bodies
    ]
    return Comparison("InvokeEndpoint", 0.9, signed, native, bytes.__eq__)


def compare(comparison: Comparison, args: argparse.Namespace) -> None:
    # This also warms up both routes. During the rounds, wrk checks only the statuses.
    pairs = zip(comparison.signed, comparison.native, strict=True)
    results.check(
        f"{comparison.operation} gives the native route's responses",
        all(comparison.responses_agree(signed.send(), native.send()) for signed, native in pairs),
    )

    signed_rates: list[float] = []
    native_rates: list[float] = []
    turns = [(comparison.signed, signed_rates), (comparison.native, native_rates)]
    for _ in range(args.rounds):
        for requests, rates in turns:
            rates.append(replay(requests, args.connections, args.seconds).requests_per_second)
        # Alternate the order, in case running second affects the result.
        turns.reverse()

    results.ratio(
        f"signed `{comparison.operation}`",
        signed_rates,
        native_rates,
        "requests/s",
        peer="the native route",
        target=comparison.target,
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("cluster", type=Path, help="the path of the program")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=int, default=3, help="of each turn")
    parser.add_argument("--connections", type=int, default=8)
    parser.add_argument("--records", type=int, default=100_000, help="in the feature group")
    parser.add_argument("--roles", action="store_true", help="call with a member's key")
    args = parser.parse_args()

    with tempfile.TemporaryDirectory(prefix="cohort-signed.") as folder:
        cluster = Cluster(args.cluster, Path(folder), "--dir", "cluster")
        with cluster.up():
            # With roles, a job could not read its local file.
            deploy_model(cluster)
            caller = create_caller(cluster, args.roles)
            compare(prepare_get_record(cluster, caller, args.records), args)
            compare(prepare_invoke_endpoint(caller), args)
    results.finish()


if __name__ == "__main__":
    os.environ.setdefault("COHORT_OFFLINE", "1")
    main()
