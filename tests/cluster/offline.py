"""Tests Cohort's warnings and errors about external hosts. Everything runs in a loopback-only network.

Usage: offline.py CLUSTER FOLDER CASE [PYTHON]
"""

import json
import re
import runpy
import sys
from pathlib import Path
from typing import Any

bench = runpy.run_path(str(Path(__file__).parents[2] / "benches/compatibility/offline.py"))
bench["isolate_network"](sys.argv[1:])
binary = sys.argv[1]
folder = Path(sys.argv[2])
case = sys.argv[3]
LONG_LEASE = (Path(__file__).parent / "common/long_lease.toml").read_text()
OFFLINE_SETTINGS = LONG_LEASE + "[cluster]\noffline = true\n"
ROLE = "arn:aws:iam::000000000000:role/cohort"
GET_ROLE_SCRIPT = """
try:
    from sagemaker import Session, get_execution_role
    from sagemaker.telemetry import telemetry_logging
except ImportError:
    from sagemaker.core.helper.session_helper import Session, get_execution_role
    from sagemaker.core.telemetry import telemetry_logging
import os, pickle
assert pickle.loads(pickle.dumps(get_execution_role)) is get_execution_role
thread = telemetry_logging._send_telemetry_request(1, [1], None)
thread and thread.join()
print("role:", get_execution_role())
if "AWS_ENDPOINT_URL" in os.environ:
    print("caller:", Session().get_caller_identity_arn())
"""


def assert_contains(output: str, *parts: str) -> None:
    assert all(part in output for part in parts), f"expected {parts} in: {output}"


def check_offline_rejections() -> None:
    cluster = bench["OfflineCluster"](binary, folder / "up", OFFLINE_SETTINGS)
    # With credentials set, only the offline guard prevents a request.
    cluster.env |= {"AWS_ACCESS_KEY_ID": "a", "AWS_SECRET_ACCESS_KEY": "b"}
    with cluster.up():
        (cluster.folder / ".cohort/store/buckets/training-data").mkdir(parents=True)
        for args, parts in [
            ("run --data=a=s3://trainig-data/a true", ["did you mean `s3://training-data`?"]),
            ("data check s3://elsewhere/a.csv", ["`s3://elsewhere` at AWS", "store.cloud_buckets"]),
            ("import hf://org/model", ["the hub is not contacted", "HF_ENDPOINT"]),
            ("run --image=cohort-none:1 true", ["Docker Hub is not contacted"]),
        ]:
            assert_contains(cluster.ask(*args.split(), succeeds=False), "Cohort is offline", *parts)

        names = ("COHORT_OFFLINE", "ORT_DISABLE_TELEMETRY", "HF_HUB_OFFLINE")
        assert_contains(
            cluster.ask("run", "--env=COHORT_OFFLINE=0", "printenv", *names), "1\n1\n1\n"
        )

    # Without --config, the cluster.toml in the current folder applies.
    implicit_cluster = bench["OfflineCluster"](binary, folder / "implicit", OFFLINE_SETTINGS)
    assert_contains(implicit_cluster.ask("run", "--local", "printenv", "COHORT_OFFLINE"), "1\n")

    for name, settings in [
        ("notices", '[worker.notices]\nsources = ["aws"]\n'),
        ("role", '[store]\nuri = "s3://named/store"\n'),
    ]:
        cluster = bench["OfflineCluster"](binary, folder / name, OFFLINE_SETTINGS + settings)
        output = cluster.ask("up", "--config=cluster.toml", "--port=0", succeeds=False)
        assert_contains(output, "metadata se", "Cohort is offline")


def check_bucket_notices() -> None:
    settings = LONG_LEASE + '[store]\ncloud_buckets = ["s3://listed"]\n'
    cluster = bench["OfflineCluster"](binary, folder, settings)
    # Without credentials, no request follows the notice.
    cluster.env |= {"AWS_EC2_METADATA_DISABLED": "true", "HOME": str(folder)}
    with cluster.up():
        local_bucket = folder / ".cohort/store/buckets/training-data"
        local_bucket.mkdir(parents=True)
        (local_bucket / "a").write_text("1")

        def submit(bucket: str, client: Any = cluster, succeeds: bool = True) -> str:
            args = ("run", "--detach", f"--name={bucket}", f"--data=a=s3://{bucket}/a", "true")
            return str(client.ask(*args, succeeds=succeeds))

        assert_contains(
            submit("trainig-data", succeeds=False),
            "is not looked up",
            "did you mean `s3://training-data`?",
        )
        assert_contains(submit("elsewhere"), "note: no setting lists the bucket `s3://elsewhere`")
        for known_bucket in ("training-data", "listed"):
            assert "no setting" not in submit(known_bucket), known_bucket

        # The notice is also in the job log, for users who did not submit through the CLI.
        cluster.ask("follow", "elsewhere", succeeds=False)
        assert_contains(
            cluster.ask("logs", "elsewhere"), "no setting lists the bucket `s3://elsewhere`"
        )

        # A remote client knows neither the settings nor the buckets, and must not learn the buckets of other
        # projects.
        (local_bucket.parent / "salaries").mkdir()
        cluster.ask("project", "add", "staff", "--bucket=salaries")
        cluster.ask("user", "add", "ada", "--administrator")
        cluster.ask("user", "add", "ann", "--role=default=member", "--without-roles")
        key = re.search(r"key-\w+\.\S+", cluster.ask("key", "create", "--user=ann"))
        assert key
        cluster.ask("roles", "on", "--strict=false")

        client_config = json.loads((folder / ".cohort/client.json").read_text())
        laptop = bench["OfflineCluster"](binary, folder / "laptop", "")
        laptop.env |= {"COHORT_KEY": key[0], "COHORT_DIR": "login"}
        laptop.ask("login", client_config["coordinators"][0], f"--ca={client_config['tls']['ca']}")
        output = submit("training-dta", laptop, succeeds=False)
        assert_contains(output, "did you mean `s3://training-data`?")
        output = submit("salarie", laptop)
        assert "note: no setting" in output and "salaries" not in output, output


def check_sdk_stays_local() -> None:
    # The SDK must not contact AWS even if the cluster is not in offline mode.
    cluster = bench["OfflineCluster"](binary, folder, LONG_LEASE)
    script_args = ("--", sys.argv[4], "-c", GET_ROLE_SCRIPT)
    with cluster.up():
        user_credentials = ("--env=AWS_ACCESS_KEY_ID=a", "--env=AWS_SECRET_ACCESS_KEY=b")
        assert_contains(
            cluster.ask("run", *user_credentials, *script_args), f"role: {ROLE}", "asks nobody"
        )

        cluster_env = json.loads(cluster.ask("--json", "env"))
        aws_variables = {
            name: value for name, value in cluster_env.items() if name.startswith("AWS_")
        }
        cluster.env |= aws_variables
        output = cluster.ask(
            "run", "--ranks=2", *(f"--secret={name}" for name in aws_variables), *script_args
        )
        assert output.count(f"role: {ROLE}") == output.count(f"caller: {ROLE}") == 2, output
        assert "asks nobody" not in output, output


initial_attempts = bench["count_outbound_attempts"]()
{
    "refusals": check_offline_rejections,
    "notices": check_bucket_notices,
    "sdk": check_sdk_stays_local,
}[case]()
assert bench["count_outbound_attempts"]() == initial_attempts, "a process has tried another address"
