"""What Cohort says and refuses before it calls an outside host. All runs in a network that has only loopback.

Usage: offline.py CLUSTER FOLDER CASE [PYTHON]
"""

import json
import re
import runpy
import sys
from pathlib import Path
from typing import Any

bench = runpy.run_path(str(Path(__file__).parents[2] / "benches/offline.py"))
bench["isolate"](sys.argv[1:])
program, folder, case = sys.argv[1], Path(sys.argv[2]), sys.argv[3]
OFFLINE = "[cluster]\noffline = true\n"
ROLE = "arn:aws:iam::000000000000:role/cohort"
ASKS_ROLE = """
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


def has(said: str, *parts: str) -> None:
    assert all(part in said for part in parts), f"expected {parts} in: {said}"


def refusals() -> None:
    cluster = bench["Cluster"](program, folder / "up", OFFLINE)
    # With keys, only the guard keeps a request from being sent.
    cluster.variables |= {"AWS_ACCESS_KEY_ID": "a", "AWS_SECRET_ACCESS_KEY": "b"}
    with cluster.up():
        (cluster.folder / ".cohort/store/buckets/training-data").mkdir(parents=True)
        for words, parts in [
            ("run --data=a=s3://trainig-data/a true", ["did you mean `s3://training-data`?"]),
            ("data check s3://elsewhere/a.csv", ["`s3://elsewhere` at AWS", "store.cloud_buckets"]),
            ("import hf://org/model", ["the hub is not contacted", "HF_ENDPOINT"]),
            ("run --image=cohort-none:1 true", ["Docker Hub is not contacted"]),
        ]:
            has(cluster.ask(*words.split(), succeeds=False), "Cohort is offline", *parts)
        names = ("COHORT_OFFLINE", "ORT_DISABLE_TELEMETRY", "HF_HUB_OFFLINE")
        has(cluster.ask("run", "--env=COHORT_OFFLINE=0", "printenv", *names), "1\n1\n1\n")
    forgotten = bench["Cluster"](program, folder / "forgotten", OFFLINE)
    has(forgotten.ask("run", "--local", "true"), "is not offline", "--config cluster.toml")
    for name, settings in [
        ("notices", '[worker.notices]\nsources = ["aws"]\n'),
        ("role", '[store]\nuri = "s3://named/store"\n'),
    ]:
        cluster = bench["Cluster"](program, folder / name, OFFLINE + settings)
        said = cluster.ask("up", "--config=cluster.toml", "--port=0", succeeds=False)
        has(said, "metadata se", "Cohort is offline")


def notices() -> None:
    cluster = bench["Cluster"](program, folder, '[store]\ncloud_buckets = ["s3://listed"]\n')
    # Without any keys, no request follows the notice.
    cluster.variables |= {"AWS_EC2_METADATA_DISABLED": "true", "HOME": str(folder)}
    with cluster.up():
        own = folder / ".cohort/store/buckets/training-data"
        own.mkdir(parents=True)
        (own / "a").write_text("1")

        def submit(bucket: str, client: Any = cluster) -> str:
            words = ("run", "--detach", f"--name={bucket}", f"--data=a=s3://{bucket}/a", "true")
            return str(client.ask(*words))

        has(submit("trainig-data"), "warning: no setting", "did you mean `s3://training-data`?")
        has(submit("elsewhere"), "note: no setting names the bucket `s3://elsewhere`")
        for known in ("training-data", "listed"):
            assert "no setting" not in submit(known), known
        # The log of a job tells those who have not used the command line.
        cluster.ask("follow", "elsewhere", succeeds=False)
        has(cluster.ask("logs", "elsewhere"), "no setting names the bucket `s3://elsewhere`")

        # A login knows neither the settings nor the buckets, and must not learn those of other projects.
        (own.parent / "salaries").mkdir()
        cluster.ask("project", "add", "staff", "--bucket=salaries")
        cluster.ask("user", "add", "ada", "--administrator")
        cluster.ask("user", "add", "ann", "--role=default=member")
        key = re.search(r"key-\w+\.\S+", cluster.ask("key", "create", "--user=ann"))
        assert key
        cluster.ask("roles", "on")
        access = json.loads((folder / ".cohort/client.json").read_text())
        laptop = bench["Cluster"](program, folder / "laptop", "")
        laptop.variables |= {"COHORT_KEY": key[0], "COHORT_DIR": "login"}
        laptop.ask("login", access["coordinators"][0], f"--ca={access['tls']['ca']}")
        has(submit("training-dta", laptop), "did you mean `s3://training-data`?")
        said = submit("salarie", laptop)
        assert "note: no setting" in said and "salaries" not in said, said


def sdk() -> None:
    # This also holds for a cluster that is not offline.
    cluster = bench["Cluster"](program, folder, "")
    asks = ("--", sys.argv[4], "-c", ASKS_ROLE)
    with cluster.up():
        own = ("--env=AWS_ACCESS_KEY_ID=a", "--env=AWS_SECRET_ACCESS_KEY=b")
        has(cluster.ask("run", *own, *asks), f"role: {ROLE}", "asks nobody")
        given = json.loads(cluster.ask("--json", "env"))
        keys = {name: value for name, value in given.items() if name.startswith("AWS_")}
        cluster.variables |= keys
        said = cluster.ask("run", "--ranks=2", *(f"--secret={name}" for name in keys), *asks)
        assert said.count(f"role: {ROLE}") == said.count(f"caller: {ROLE}") == 2, said
        assert "asks nobody" not in said, said


before = bench["attempts"]()
{"refusals": refusals, "notices": notices, "sdk": sdk}[case]()
assert bench["attempts"]() == before, "a process has tried another address"
