"""Tests that two projects can each use the name `digits`, in every frontend.

The project `vision` uses the name first, so the records of `speech` get the ID `digits--in-speech`. Expects a small
job.toml in the parent of the cluster directory.
"""

import json
import os
import pathlib
import subprocess
import sys
import time
import urllib.error
import urllib.request
from typing import Any

import boto3
from support import cluster, refused, same

WORK_DIR = pathlib.Path(sys.argv[-1]).parent
URL = os.environ["AWS_ENDPOINT_URL"]
PROMPT = {"prompt": "a", "max_tokens": 12, "temperature": 0}
AMBIGUOUS_NAME_ERROR = "exists in several projects"
PIPELINE = """name = "digits"
[steps.deploy]
deploy = { model = "digits", name = "piped" }
[steps.register]
register = { model = "digits", group = "best" }
"""


class User:
    def __init__(self, name: str, *options: str) -> None:
        self.key = cluster("key", "create", "--user", name, *options)[-1]["key"]
        key_id, secret = self.key.split(".")
        credentials = {"aws_access_key_id": key_id, "aws_secret_access_key": secret}
        self.sagemaker = boto3.client("sagemaker", endpoint_url=URL, **credentials)
        self.features = boto3.client(
            "sagemaker-featurestore-runtime", endpoint_url=URL, **credentials
        )
        self.runtime = boto3.client("sagemaker-runtime", endpoint_url=URL, **credentials)

    def run(self, line: str, code: int = 0) -> str:
        result = subprocess.run(
            [sys.argv[1], "--dir", sys.argv[-1], *line.split()],
            cwd=WORK_DIR / "code",
            env=os.environ | {"COHORT_KEY": self.key},
            capture_output=True,
            text=True,
            check=False,
        )
        assert result.returncode == code, result
        return result.stdout + result.stderr * bool(code)

    def does(self, line: str) -> list[Any]:
        return [json.loads(it) for it in self.run(f"--json {line}").splitlines() if it[:1] == "{"]

    def ask(self, path: str, body: object = None) -> tuple[int, str]:
        headers = {"Content-Type": "application/json", "Authorization": f"Bearer {self.key}"}
        data = json.dumps(body).encode() if body else None
        request = urllib.request.Request(URL + path, data, headers)
        try:
            with urllib.request.urlopen(request) as response:
                return response.status, response.read().decode()
        except urllib.error.HTTPError as error:
            return error.code, error.read().decode()

    def got(self, path: str, body: object = None) -> Any:
        status, text = self.ask(path, body)
        assert status == 200, (path, text)
        return json.loads(text)

    def complete_prompt(self, endpoint: str = "digits") -> Any:
        return self.got(f"/endpoints/{endpoint}/invocations", PROMPT)["text"]

    def invoke(self) -> Any:
        request = {"EndpointName": "digits", "ContentType": "application/json"}
        return json.load(self.runtime.invoke_endpoint(**request, Body=json.dumps(PROMPT))["Body"])

    def page(self, path: str) -> str:
        form = urllib.request.Request(f"{URL}/sign-in", f"key={self.key}".encode(), {"Origin": URL})
        opener = urllib.request.build_opener(urllib.request.HTTPCookieProcessor())
        opener.open(form).close()
        with opener.open(URL + path) as response:
            return str(response.read().decode())


def listed_projects(line: str) -> set[str]:
    header, *rows = (it.split() for it in ada.run(line).splitlines())
    same(header[1], "PROJECT")
    return {row[1] for row in rows} & {"speech", "vision"}


def check_cli() -> None:
    for seed, user in enumerate((ann, eve)):
        # Exit code 3 means not found, and 6 means denied. Ann's job exists by the time of Eve's turn.
        user.run("job digits", 6 if user is eve else 3)
        overrides = f"--set name=digits --set seed={seed} --set stop.max_steps=1"
        user.does(f"submit {WORK_DIR}/job.toml --follow {overrides}")
        user.does("deploy digits")

    for kind, suffix in [("job", ""), ("endpoint", ""), ("model", ":1")]:
        records = [user.does(f"get {kind} digits")[0] for user in (ann, eve)]
        same([it["id"] for it in records], [f"digits{suffix}", f"digits--in-speech{suffix}"])
        same([it["name"] for it in records], ["digits"] * 2)
        same(ada.does(f"get {kind} digits")[0]["project"], "vision")
        same(ada.does(f"--project speech get {kind} digits")[0]["project"], "speech")

    for line in ("logs", "metrics", "checkpoints", "job", "models", "lineage"):
        eve.run(f"{line} digits")
    for line in ("jobs", "endpoints", "models", "runs"):
        assert "digits--in-speech" in ada.run(line), line
        assert listed_projects(line) == {"speech", "vision"} and "PROJECT" not in eve.run(line), (
            line
        )

    eve.does("tag digits whose=eve")
    same([it.does("get job digits")[0].get("tags") for it in (ann, eve)], [None, {"whose": "eve"}])


def check_gateway() -> None:
    vision_text = ann.complete_prompt()
    speech_text = eve.complete_prompt()
    assert vision_text != speech_text

    # For users who can access the first endpoint, the plain name still resolves to it.
    same([ada.complete_prompt(), bob.complete_prompt()], [vision_text] * 2)
    same([it.complete_prompt("digits--in-speech") for it in (ada, bob, eve)], [speech_text] * 3)
    same(ann.ask("/endpoints/digits--in-speech/invocations", PROMPT)[0], 403)

    endpoint_only_user = User("eve", "--endpoint", "digits", "--project", "speech")
    same(
        [endpoint_only_user.complete_prompt(), endpoint_only_user.invoke()["text"]],
        [speech_text] * 2,
    )
    same([it.invoke()["text"] for it in (ann, eve)], [vision_text, speech_text])
    same(ada.invoke()["text"], vision_text)

    line = "predict digits --text a --max-tokens 12 --temperature 0"
    same(cluster("--project", "speech", *line.split())[0]["text"], speech_text)


def check_sagemaker() -> None:
    endpoints = [it.sagemaker.describe_endpoint(EndpointName="digits") for it in (ann, eve)]
    same([it["EndpointName"] for it in endpoints], ["digits"] * 2)
    eve.sagemaker.add_tags(
        ResourceArn=endpoints[1]["EndpointArn"], Tags=[{"Key": "a", "Value": "b"}]
    )
    same(ann.sagemaker.list_tags(ResourceArn=endpoints[0]["EndpointArn"])["Tags"], [])
    same(ada.sagemaker.list_tags(ResourceArn=endpoints[0]["EndpointArn"])["Tags"], [])

    variant = {"VariantName": "all", "ModelName": "digits", "InitialInstanceCount": 1}
    for user in (ann, eve):
        api = user.sagemaker
        variants = [variant | {"InstanceType": "ml.m5.large"}]
        api.create_endpoint_config(EndpointConfigName="web", ProductionVariants=variants)
        api.create_endpoint(EndpointName="Web", EndpointConfigName="web")
        api.get_waiter("endpoint_in_service").wait(EndpointName="Web", WaiterConfig={"Delay": 1})
        same(user.complete_prompt("web"), user.complete_prompt())
        api.delete_endpoint(EndpointName="Web")

        api.create_experiment(ExperimentName="study")
        api.create_trial(TrialName="one", ExperimentName="study")
        api.create_trial_component(TrialComponentName="part")
        api.associate_trial_component(TrialComponentName="part", TrialName="one")
        same(api.describe_trial(TrialName="one")["TrialName"], "one")
        components = api.list_trial_components(TrialName="one")["TrialComponentSummaries"]
        same([it["TrialComponentName"] for it in components], ["part"])


def check_mlflow() -> None:
    root = "/api/2.0/mlflow"
    experiment_ids = []
    for user in (ann, eve):
        lookup_path = f"{root}/experiments/get-by-name?experiment_name=digits"
        same(user.ask(lookup_path)[0], 404)
        experiment_ids.append(
            user.got(f"{root}/experiments/create", {"name": "digits"})["experiment_id"]
        )
        same(user.got(lookup_path)["experiment"]["experiment_id"], experiment_ids[-1])
        same(user.ask(f"{root}/experiments/create", {"name": "digits"})[0], 400)

        user.got(f"{root}/registered-models/create", {"name": "Shown"})
        created_version = user.got(
            f"{root}/model-versions/create", {"name": "Shown", "source": "none:/a"}
        )
        same([created_version["model_version"][it] for it in ("name", "version")], ["Shown", "1"])
        user.got(f"{root}/registered-models/alias", {"name": "Shown", "alias": "a", "version": "1"})
        same(
            user.got(f"{root}/registered-models/alias?name=Shown&alias=a")["model_version"]["name"],
            "Shown",
        )

    same(ada.got(lookup_path)["experiment"]["experiment_id"], experiment_ids[0])


def check_console() -> None:
    for path in ("/runs", "/records/endpoint/digits", "/records/model/digits:1"):
        assert "digits--in-speech" in eve.page(path), path
        assert "digits--in-speech" not in ann.page(path), path
    assert "digits--in-speech" not in ada.page("/records/endpoint/digits")
    assert "digits--in-speech" in ada.page("/runs/digits--in-speech")


def check_feature_store() -> None:
    for value, user in enumerate((ann, eve)):
        columns = "--feature id:integer --feature at:float --feature value:integer"
        user.does(f"features create digits --id id --time at {columns}")
        values = {"id": "1", "at": "1", "value": str(value)}
        record = [{"FeatureName": name, "ValueAsString": it} for name, it in values.items()]
        user.features.put_record(FeatureGroupName="digits", Record=record)

    for value, user in enumerate((ann, eve)):
        for response in (
            user.does("features get digits 1"),
            user.got("/features/digits/records?id=1"),
        ):
            assert f'"value": {value}' in json.dumps(response), response


def check_automation() -> None:
    for user in (ann, eve):
        user.does("trigger create seen --on model --filter name=best -- true")
        user.does("schedule run --name nightly --every 365d -- true")
        user.does("schedule trigger nightly")
        user.does("pipeline run")
        same(user.complete_prompt("piped"), user.complete_prompt())
        same([it["name"] for it in user.does("get model best")], ["best"])
        for name in ("nightly", "seen"):
            while not any(it["name"] == name for it in user.does("get command")):
                time.sleep(0.1)

    for kind in ("pipeline", "schedule", "trigger", "features"):
        same(len(ada.does(f"{kind} list")), 2)
        same(listed_projects(f"{kind} list"), {"speech", "vision"})
    same(len(ada.sagemaker.list_pipelines()["PipelineSummaries"]), 2)


def check_deletion() -> None:
    ada.does("--project speech stop digits --endpoint")
    ada.does("--project speech delete digits --kind job")
    same(ada.does("get job digits")[0]["project"], "vision")
    ann.complete_prompt()


def check_strict_roles() -> None:
    ann.does("model-group hers")
    eve.run("get model-group hers", 6)
    ada.does("roles on --strict")
    eve.run("get model-group hers", 3)
    assert "project `vision` has one" in ada.run("--project speech delete digits --kind job", 3)

    for line in ("stop piped", "deploy digits --name piped", "get pipeline digits"):
        assert AMBIGUOUS_NAME_ERROR in ada.run(line, 4), line
    refused(AMBIGUOUS_NAME_ERROR, ada.sagemaker.describe_endpoint, EndpointName="piped")
    assert AMBIGUOUS_NAME_ERROR in ada.ask("/api/2.0/mlflow/registered-models/get?name=Shown")[1]


(WORK_DIR / "code").mkdir()
(WORK_DIR / "code/pipeline.toml").write_text(PIPELINE)
for setup_command in [
    f"project add vision --folder {WORK_DIR}",
    f"project add speech --folder {WORK_DIR}",
    "user add ada --administrator",
    "user add ann --role vision=member --without-roles",
    "user add bob --role vision=member --role speech=member",
    "user add eve --role speech=member",
    "roles on --strict=false",
]:
    cluster(*setup_command.split())

ada, ann, bob, eve = map(User, ("ada", "ann", "bob", "eve"))
for check in (
    check_cli,
    check_gateway,
    check_sagemaker,
    check_mlflow,
    check_console,
    check_feature_store,
    check_automation,
    check_deletion,
):
    check()
check_strict_roles()
