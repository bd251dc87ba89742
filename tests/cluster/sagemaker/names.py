"""Two projects each have a `digits`, in every front. The folder above the cluster's has the file of a small job."""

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

FOLDER = pathlib.Path(sys.argv[-1]).parent
URL = os.environ["AWS_ENDPOINT_URL"]
PROMPT = {"prompt": "a", "max_tokens": 12, "temperature": 0}
SEVERAL = "exists in several projects"
PIPELINE = """name = "digits"
[steps.deploy]
deploy = { model = "digits", name = "piped" }
[steps.register]
register = { model = "digits", group = "best" }
"""


class User:
    def __init__(self, name: str, *options: str) -> None:
        self.key = cluster("key", "create", "--user", name, *options)[-1]["key"]
        key, secret = self.key.split(".")
        keys = {"aws_access_key_id": key, "aws_secret_access_key": secret}
        self.sagemaker = boto3.client("sagemaker", endpoint_url=URL, **keys)
        self.features = boto3.client("sagemaker-featurestore-runtime", endpoint_url=URL, **keys)
        self.runtime = boto3.client("sagemaker-runtime", endpoint_url=URL, **keys)

    def run(self, line: str, code: int = 0) -> str:
        ended = subprocess.run(
            [sys.argv[1], "--dir", sys.argv[-1], *line.split()],
            cwd=FOLDER / "code",
            env=os.environ | {"COHORT_KEY": self.key},
            capture_output=True,
            text=True,
            check=False,
        )
        assert ended.returncode == code, ended
        return ended.stdout + ended.stderr * bool(code)

    def does(self, line: str) -> list[Any]:
        return [json.loads(it) for it in self.run(f"--json {line}").splitlines() if it[:1] == "{"]

    def ask(self, path: str, body: object = None) -> tuple[int, str]:
        headers = {"Content-Type": "application/json", "Authorization": f"Bearer {self.key}"}
        data = json.dumps(body).encode() if body else None
        request = urllib.request.Request(URL + path, data, headers)
        try:
            with urllib.request.urlopen(request) as answer:
                return answer.status, answer.read().decode()
        except urllib.error.HTTPError as error:
            return error.code, error.read().decode()

    def got(self, path: str, body: object = None) -> Any:
        status, text = self.ask(path, body)
        assert status == 200, (path, text)
        return json.loads(text)

    def completes(self, endpoint: str = "digits") -> Any:
        return self.got(f"/endpoints/{endpoint}/invocations", PROMPT)["text"]

    def invoke(self) -> Any:
        call = {"EndpointName": "digits", "ContentType": "application/json"}
        return json.load(self.runtime.invoke_endpoint(**call, Body=json.dumps(PROMPT))["Body"])

    def page(self, path: str) -> str:
        form = urllib.request.Request(f"{URL}/sign-in", f"key={self.key}".encode(), {"Origin": URL})
        opener = urllib.request.build_opener(urllib.request.HTTPCookieProcessor())
        opener.open(form).close()
        with opener.open(URL + path) as answer:
            return str(answer.read().decode())


def shown_projects(line: str) -> set[str]:
    header, *rows = (it.split() for it in ada.run(line).splitlines())
    same(header[1], "PROJECT")
    return {row[1] for row in rows} & {"speech", "vision"}


def command_line() -> None:
    for seed, user in enumerate((ann, eve)):
        user.run("job digits", 6 if user is eve else 3)
        sets = f"--set name=digits --set seed={seed} --set stop.max_steps=1"
        user.does(f"submit {FOLDER}/job.toml --follow {sets}")
        user.does("deploy digits")
    for kind, ending in [("job", ""), ("endpoint", ""), ("model", ":1")]:
        found = [user.does(f"get {kind} digits")[0] for user in (ann, eve)]
        same([it["id"] for it in found], [f"digits{ending}", f"digits--in-speech{ending}"])
        same([it["name"] for it in found], ["digits"] * 2)
        same(ada.does(f"get {kind} digits")[0]["project"], "vision")
        same(ada.does(f"--project speech get {kind} digits")[0]["project"], "speech")
    for line in ("logs", "metrics", "checkpoints", "job", "models", "lineage"):
        eve.run(f"{line} digits")
    for line in ("jobs", "endpoints", "models", "runs"):
        assert "digits--in-speech" in ada.run(line), line
        assert shown_projects(line) == {"speech", "vision"} and "PROJECT" not in eve.run(line), line
    eve.does("tag digits whose=eve")
    same([it.does("get job digits")[0].get("tags") for it in (ann, eve)], [None, {"whose": "eve"}])


def gateway() -> None:
    first, second = ann.completes(), eve.completes()
    assert first != second
    # The address of the first one keeps its meaning for whoever could use it.
    same([ada.completes(), bob.completes()], [first] * 2)
    same([it.completes("digits--in-speech") for it in (ada, bob, eve)], [second] * 3)
    same(ann.ask("/endpoints/digits--in-speech/invocations", PROMPT)[0], 403)
    shop = User("eve", "--endpoint", "digits", "--project", "speech")
    same([shop.completes(), shop.invoke()["text"]], [second] * 2)
    same([it.invoke()["text"] for it in (ann, eve)], [first, second])
    same(ada.invoke()["text"], first)
    line = "predict digits --text a --max-tokens 12 --temperature 0"
    same(cluster("--project", "speech", *line.split())[0]["text"], second)


def sagemaker() -> None:
    found = [it.sagemaker.describe_endpoint(EndpointName="digits") for it in (ann, eve)]
    same([it["EndpointName"] for it in found], ["digits"] * 2)
    eve.sagemaker.add_tags(ResourceArn=found[1]["EndpointArn"], Tags=[{"Key": "a", "Value": "b"}])
    same(ann.sagemaker.list_tags(ResourceArn=found[0]["EndpointArn"])["Tags"], [])
    same(ada.sagemaker.list_tags(ResourceArn=found[0]["EndpointArn"])["Tags"], [])
    variant = {"VariantName": "all", "ModelName": "digits", "InitialInstanceCount": 1}
    for user in (ann, eve):
        api = user.sagemaker
        variants = [variant | {"InstanceType": "ml.m5.large"}]
        api.create_endpoint_config(EndpointConfigName="web", ProductionVariants=variants)
        api.create_endpoint(EndpointName="Web", EndpointConfigName="web")
        api.get_waiter("endpoint_in_service").wait(EndpointName="Web", WaiterConfig={"Delay": 1})
        same(user.completes("web"), user.completes())
        api.delete_endpoint(EndpointName="Web")
        api.create_experiment(ExperimentName="study")
        api.create_trial(TrialName="one", ExperimentName="study")
        api.create_trial_component(TrialComponentName="part")
        api.associate_trial_component(TrialComponentName="part", TrialName="one")
        same(api.describe_trial(TrialName="one")["TrialName"], "one")
        parts = api.list_trial_components(TrialName="one")["TrialComponentSummaries"]
        same([it["TrialComponentName"] for it in parts], ["part"])


def mlflow() -> None:
    root, ids = "/api/2.0/mlflow", []
    for user in (ann, eve):
        by_name = f"{root}/experiments/get-by-name?experiment_name=digits"
        same(user.ask(by_name)[0], 404)
        ids.append(user.got(f"{root}/experiments/create", {"name": "digits"})["experiment_id"])
        same(user.got(by_name)["experiment"]["experiment_id"], ids[-1])
        same(user.ask(f"{root}/experiments/create", {"name": "digits"})[0], 400)
        user.got(f"{root}/registered-models/create", {"name": "Shown"})
        made = user.got(f"{root}/model-versions/create", {"name": "Shown", "source": "none:/a"})
        same([made["model_version"][it] for it in ("name", "version")], ["Shown", "1"])
        user.got(f"{root}/registered-models/alias", {"name": "Shown", "alias": "a", "version": "1"})
        same(
            user.got(f"{root}/registered-models/alias?name=Shown&alias=a")["model_version"]["name"],
            "Shown",
        )
    same(ada.got(by_name)["experiment"]["experiment_id"], ids[0])


def console() -> None:
    for path in ("/runs", "/records/endpoint/digits", "/records/model/digits:1"):
        assert "digits--in-speech" in eve.page(path), path
        assert "digits--in-speech" not in ann.page(path), path
    assert "digits--in-speech" not in ada.page("/records/endpoint/digits")
    assert "digits--in-speech" in ada.page("/runs/digits--in-speech")


def features() -> None:
    for value, user in enumerate((ann, eve)):
        columns = "--feature id:integer --feature at:float --feature value:integer"
        user.does(f"features create digits --id id --time at {columns}")
        values = {"id": "1", "at": "1", "value": str(value)}
        record = [{"FeatureName": name, "ValueAsString": it} for name, it in values.items()]
        user.features.put_record(FeatureGroupName="digits", Record=record)
    for value, user in enumerate((ann, eve)):
        for found in (
            user.does("features get digits 1"),
            user.got("/features/digits/records?id=1"),
        ):
            assert f'"value": {value}' in json.dumps(found), found


def automation() -> None:
    for user in (ann, eve):
        user.does("trigger create seen --on model --filter name=best -- true")
        user.does("schedule run --name nightly --every 365d -- true")
        user.does("schedule trigger nightly")
        user.does("pipeline run")
        same(user.completes("piped"), user.completes())
        same([it["name"] for it in user.does("get model best")], ["best"])
        for name in ("nightly", "seen"):
            while not any(it["name"] == name for it in user.does("get command")):
                time.sleep(0.1)
    for kind in ("pipeline", "schedule", "trigger", "features"):
        same(len(ada.does(f"{kind} list")), 2)
        same(shown_projects(f"{kind} list"), {"speech", "vision"})
    same(len(ada.sagemaker.list_pipelines()["PipelineSummaries"]), 2)


def deletion() -> None:
    ada.does("--project speech stop digits --endpoint")
    ada.does("--project speech delete digits --kind job")
    same(ada.does("get job digits")[0]["project"], "vision")
    ann.completes()


def strict() -> None:
    ann.does("model-group hers")
    eve.run("get model-group hers", 6)
    ada.does("roles on --strict")
    eve.run("get model-group hers", 3)
    assert "project `vision` has one" in ada.run("--project speech delete digits --kind job", 3)
    for line in ("stop piped", "deploy digits --name piped", "get pipeline digits"):
        assert SEVERAL in ada.run(line, 4), line
    refused(SEVERAL, ada.sagemaker.describe_endpoint, EndpointName="piped")
    assert SEVERAL in ada.ask("/api/2.0/mlflow/registered-models/get?name=Shown")[1]


(FOLDER / "code").mkdir()
(FOLDER / "code/pipeline.toml").write_text(PIPELINE)
for setup in [
    f"project add vision --folder {FOLDER}",
    f"project add speech --folder {FOLDER}",
    "user add ada --administrator",
    "user add ann --role vision=member",
    "user add bob --role vision=member --role speech=member",
    "user add eve --role speech=member",
    "roles on",
]:
    cluster(*setup.split())
ada, ann, bob, eve = map(User, ("ada", "ann", "bob", "eve"))
for part in (command_line, gateway, sagemaker, mlflow, console, features, automation, deletion):
    part()
strict()
