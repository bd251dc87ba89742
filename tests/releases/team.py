"""The cluster of a team across an upgrade: roles, two projects, every kind of key, and programs.

    team.py fill FORMER_CLUSTER ARCHIVE    fills a cluster with a release, and packs it
    team.py check CLUSTER ARCHIVE          starts this release on it

The same functions question both releases. It needs root and boto3: records and logins name paths
and ports, so the script has its own mounts and network, in which these are always the same.
"""

import base64
import hmac
import http.client
import http.server
import json
import os
import re
import shutil
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cache
from pathlib import Path
from typing import Any

import boto3
from botocore.config import Config
from botocore.exceptions import ClientError

MODE, CLUSTER, ARCHIVE = sys.argv[1], *map(os.path.abspath, sys.argv[2:4])
HOME = Path("/tmp/cohort-team")
HTTP, HOOK = 7080, 7090
ENV = {"PATH": "/usr/local/bin:/usr/bin:/bin", "COHORT_OFFLINE": "1"}
SECRET, HOOK_KEY = "open sesame", b"the key of the webhook.."
USERS = {
    "ada": "--administrator",
    "ann": "--role vision=member",
    "bob": "--role speech=member",
    "vic": "--role vision=viewer",
    "eva": "--role vision=approver --role speech=member",
}
CONFIG = f"""[cluster]
id = "team"
dir = "{HOME}/NAME"
token_file = "{HOME}/tls/token"
[coordinator]
node = 1
members = [{{ node = 1, address = "127.0.0.1:7070" }}]
[worker]
name = "w1"
slots = 8
[store]
uri = "file://{HOME}/store"
[tls]
ca = "{HOME}/tls/ca.pem"
certificate = "{HOME}/tls/host.pem"
key = "{HOME}/tls/host.key"
[http]
listen = "127.0.0.1:{HTTP}"
"""
ROWS = "".join(f"{i % 2 * 9 + i % 5},{i % 2 * 7 + i % 3}\n" for i in range(40))
KMEANS = """name = "groups"
algorithm = "kmeans"
channels.train.uri = "s3://images/rows.csv"
hyperparameters.k = 2
"""
WRITER = """name = "writer"
algorithm = "transformer"
channels.train.uri = "s3://images/rows.csv"
hyperparameters = { layers = 1, width = 8, heads = 1, sequence_length = 16 }
batch.global = 8
stop.max_steps = 2
"""
PROGRAM = """set -e
echo "secret: $(echo "$WORD" | rev)"
echo "rows: $(cat "$CLUSTER_DATA_BUCKET"/* "$CLUSTER_DATA_FOLDER"/* | wc -l)"
"$COHORT_PROGRAM" whoami
"$COHORT_PROGRAM" logs @talk || echo "the other project is closed"
"""
OPTIONS = f"--secret WORD --data bucket=s3://images/ --data folder={HOME}/data -- sh program.sh"
PIPELINE = """name = "report"
[steps.count.run]
command = "sh -c 'wc -l < $CLUSTER_DATA_ROWS/rows.csv > $CLUSTER_OUTPUT_DIR/n'"
data = { rows = "s3://images/" }
[steps.show.run]
command = "sh -c 'grep -x 40 $CLUSTER_DATA_COUNT/n'"
data = { count = "{steps.count.output}" }
"""
KEYS: dict[str, str] = {}
# What `cluster env` has printed for each key.
VARIABLES: dict[str, dict[str, str]] = {}
DELIVERED: list[str] = []


def write(name: str, text: str) -> None:
    (HOME / name).parent.mkdir(parents=True, exist_ok=True)
    (HOME / name).write_text(text)


def cli(who: str, line: str, *more: str, **env: str) -> subprocess.CompletedProcess[str]:
    """Runs a command with the token, or with the login in a user's home."""
    home = HOME / "home" / who
    (home / "code").mkdir(parents=True, exist_ok=True)
    config = ["--config", f"{HOME}/coordinator.toml"] if who == "token" else []
    return subprocess.run(
        [CLUSTER, *config, *line.split(), *more],
        capture_output=True,
        text=True,
        timeout=120,
        check=False,
        cwd=home / "code",
        env={**ENV, "HOME": str(home), **env},
    )


def does(who: str, line: str, *more: str, **env: str) -> str:
    done = cli(who, line, *more, **env)
    assert done.returncode == 0, f"{who}: {line}: {done.stdout}{done.stderr}"
    return done.stdout


def records(who: str, line: str) -> list[Any]:
    return [json.loads(it) for it in does(who, f"--json {line}").splitlines()]


def wait(what: str, condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + 120
    while not condition():
        assert time.monotonic() < deadline, f"waited in vain for {what}"
        time.sleep(0.2)


def request(method: str, path: str, body: str, headers: dict[str, str]) -> tuple[int, str]:
    connection = http.client.HTTPConnection("127.0.0.1", HTTP, timeout=120)
    connection.request(method, path, body, headers)
    answer = connection.getresponse()
    return answer.status, answer.read().decode()


def rounded(text: str) -> str:
    """Processors differ in the last digits."""
    return re.sub(r"(\.\d{3})\d+", r"\1", text)


def invoke(who: str, endpoint: str) -> tuple[int, str]:
    kind, body = "text/csv", "1,2\n12,8\n"
    if endpoint.startswith("copy"):
        kind, body = "application/json", '{"prompt": "1,", "max_tokens": 2}'
    headers = {"authorization": f"Bearer {KEYS[who]}", "content-type": kind}
    status, text = request("POST", f"/endpoints/{endpoint}/invocations", body, headers)
    return status, rounded(text)


@cache
def client(service: str, key: str, secret: str) -> Any:
    return boto3.client(
        service,
        "us-east-1",
        endpoint_url=f"http://127.0.0.1:{HTTP}",
        aws_access_key_id=key,
        aws_secret_access_key=secret,
        config=Config(retries={"total_max_attempts": 1}, proxies={}),
    )


def aws(who: str, service: str, operation: str, **arguments: object) -> str:
    """The object that boto3 gets, or `ok`, or the code of the error."""
    key = KEYS[who].split(".")
    if who in VARIABLES:
        key = [VARIABLES[who][f"AWS_{it}"] for it in ("ACCESS_KEY_ID", "SECRET_ACCESS_KEY")]
    try:
        answer = getattr(client(service, *key), operation)(**arguments)
    except ClientError as error:
        return str(error.response["Error"]["Code"])
    return rounded(answer["Body"].read().decode()) if "Body" in answer else "ok"


class Webhook(http.server.BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        body = self.rfile.read(int(self.headers["content-length"]))
        signed = f"{self.headers['webhook-id']}.{self.headers['webhook-timestamp']}.".encode()
        signature = base64.b64encode(hmac.digest(HOOK_KEY, signed + body, "sha256")).decode()
        if self.headers["webhook-signature"] == f"v1,{signature}":
            DELIVERED.append(json.loads(body)["data"]["id"])
        self.send_response(204)
        self.end_headers()

    def log_message(self, *_: object) -> None:
        pass


@contextmanager
def running() -> Iterator[None]:
    started = []
    try:
        for role in ("coordinator", "worker"):
            line = [CLUSTER, role, "--config", f"{HOME}/{role}.toml"]
            started.append(subprocess.Popen(line, cwd=HOME, env=ENV))
        wait("the worker", lambda: "w1" in cli("token", "workers").stdout)
        yield
    finally:
        for process in reversed(started):
            process.terminate()
            process.wait()


def rights() -> dict[str, Any]:
    """What each key is answered at each front."""
    found: dict[str, Any] = {}
    for endpoint in ("groups", "copy"):
        wait(endpoint, lambda endpoint=endpoint: invoke("ann", endpoint)[0] == 200)
    for who, key in KEYS.items():
        bearer = {"authorization": f"Bearer {key}"}
        form = {"origin": f"http://127.0.0.1:{HTTP}"}
        form["content-type"] = "application/x-www-form-urlencoded"
        experiment = "/api/2.0/mlflow/experiments/get-by-name?experiment_name=tracked"
        call = {"EndpointName": "groups", "Body": "1,2\n", "ContentType": "text/csv"}
        answers = {
            "groups": invoke(who, "groups")[0],
            "copy": invoke(who, "copy")[0],
            "MLflow": request("GET", experiment, "", bearer)[0],
            "console": request("POST", "/sign-in", f"key={key}", form)[0],
            "GetObject": aws(who, "s3", "get_object", Bucket="voices", Key="note"),
            "PutObject": aws(who, "s3", "put_object", Bucket="notes", Key="note", Body="x"),
            "Describe": aws(who, "sagemaker", "describe_endpoint", EndpointName="groups"),
            "Invoke": aws(who, "sagemaker-runtime", "invoke_endpoint", **call),
        }
        for line in ("logs first", "logs talk", "tag first a=b", "approve checked:1", "audit"):
            if who in USERS:
                answers[line] = cli(who, line).returncode
        if who not in USERS:
            answers["jobs"] = cli("bob", "jobs", COHORT_KEY=key).returncode
        found |= {f"{who}: {name}": answer for name, answer in answers.items()}
    for line in ("--ranks 7", "--priority 6"):
        found[f"quota: {line}"] = cli("ann", f"run {line} --detach -- true").returncode
    return found | {"answer": invoke("ann", "groups")[1]}


def check_output(text: str) -> None:
    for part in (f"secret: {SECRET[::-1]}", "rows: 80", "vision", "the other project is closed"):
        assert part in text, f"no `{part}` in: {text}"


def programs(name: str) -> None:
    """Runs all that the former release has stored. Ann's folder is empty by now."""
    check_output(does("ann", f"rerun first --name {name} --follow"))

    def scheduled() -> list[Any]:
        return records("ann", "jobs --tag schedule=nightly")

    count = len(scheduled())
    does("ann", "schedule trigger nightly")
    wait("the schedule", lambda: len(scheduled()) > count)
    check_output(does("ann", "logs nightly --follow"))

    does("ann", "pipeline run report --fresh")
    assert cached_steps() == 2

    does("ann", f"rerun groups --name groups-{name} --follow")
    for model in (f"groups-{name}", "checked:1"):
        does("ann", f"deploy {model} --name new-{name}")
        assert invoke("ann", f"new-{name}") == invoke("ann", "groups")
    does("ann", f"stop new-{name}")
    assert "closest_cluster" in does("ann", f"predict groups:1 --input {HOME}/data/rows.csv")
    does("ann", f"deploy copy:1 --name copy-{name}")
    assert invoke("ann", f"copy-{name}")[0] == 200
    does("ann", f"stop copy-{name}")
    does("ann", "predict copy:1 --text 1, --max-tokens 2")


def cached_steps() -> int:
    """Runs the saved pipeline."""
    steps = records("ann", "pipeline run report")[-1]["steps"]
    return sum(step["state"] == "cached" for step in steps)


def new_key(name: str, by: str, options: str) -> None:
    KEYS[name] = does(by, f"key create {name} {options}").strip()


def log_in(user: str) -> None:
    new_key(user, "token", f"--user {user} --expires never")
    does(user, f"login 127.0.0.1:7070 --ca {HOME}/tls/ca.pem", COHORT_KEY=KEYS[user])
    project = "--project vision" if user == "eva" else ""
    VARIABLES[user] = records(user, f"{project} env")[0]


def fill() -> None:
    does("ada", f"certs --output {HOME}/tls --names 127.0.0.1")
    for role in ("coordinator", "worker"):
        write(f"{role}.toml", CONFIG.replace("NAME", role))
    write("data/rows.csv", ROWS)
    write("home/ann/code/program.sh", PROGRAM)
    for name, text in {"groups": KMEANS, "writer": WRITER, "report": PIPELINE}.items():
        write(f"home/ann/code/{name}.toml", text)
    with running():
        does("token", f"project add vision --folder {HOME}/data --cpus 6 --priority-max 5")
        does("token", "project add speech --cpus 2")
        for user, roles in USERS.items():
            does("token", f"user add {user} {roles}")
        does("token", "roles on")
        for user in USERS:
            log_in(user)
        for who, bucket in [("ann", "images"), ("ann", "notes"), ("bob", "voices")]:
            assert aws(who, "s3", "create_bucket", Bucket=bucket) == "ok"
        assert aws("ann", "s3", "put_object", Bucket="images", Key="rows.csv", Body=ROWS) == "ok"
        assert aws("bob", "s3", "put_object", Bucket="voices", Key="note", Body="hello") == "ok"
        said = does("bob", "run --name talk -- printenv AWS_ACCESS_KEY_ID AWS_SECRET_ACCESS_KEY")
        KEYS["ended-job"] = ".".join(said.split())

        hook = f"--webhook http://127.0.0.1:{HOOK}/ --secret KEY --filter"
        key = "whsec_" + base64.b64encode(HOOK_KEY).decode()
        does("ann", f"trigger create tell --on command {hook}", "state = succeeded", KEY=key)
        check_output(does("ann", f"run --name first --experiment tracked {OPTIONS}", WORD=SECRET))
        never = "--cron @yearly --start 2200-01-01"
        does("ann", f"schedule run --name nightly {never} {OPTIONS}", WORD=SECRET)
        does("ann", "pipeline run report.toml")
        does("ann", "submit groups.toml --follow")
        does("ann", "deploy groups")
        does("ann", "register groups --group checked --require-approval")
        does("ann", "submit writer.toml --follow")
        does("ann", "export writer --format safetensors --output ../copy")
        does("ann", "import ../copy")
        does("ann", "deploy copy")
        # The upgrade interrupts it.
        serves = "sh program.sh; exec sleep infinity"
        long = OPTIONS.removesuffix("program.sh")
        does("ann", f"run --name long --detach {long} -c", serves, WORD=SECRET)
        wait("its output", lambda: "is closed" in does("ann", "logs long"))
        shutil.rmtree(HOME / "home/ann/code")
        shutil.rmtree(HOME / "home/ann/copy")

        new_key("shop", "ann", "--endpoint groups --rate 1000 --expires never")
        new_key("expired", "ann", "--expires 1s")
        new_key("revoked", "ann", "")
        does("ada", f"key revoke {KEYS['revoked'].split('.')[0]}")
        wait("the expiry", lambda: invoke("expired", "groups")[0] == 401)
        answers = rights()
        programs("former")
        wait("the webhook", lambda: "former" in DELIVERED)
        audit = records("ada", "audit --limit 5000")
    expected = {"keys": KEYS, "variables": VARIABLES, "rights": answers, "audit": audit}
    write("expected.json", json.dumps(expected, indent=1))
    # Workers unpack their Python modules again.
    subprocess.run(["tar", "-czf", ARCHIVE, "--exclude=modules", "-C", HOME, "."], check=True)


def check() -> None:
    subprocess.run(["tar", "-xzf", ARCHIVE, "-C", HOME], check=True)
    expected = json.loads((HOME / "expected.json").read_text())
    KEYS.update(expected["keys"])
    VARIABLES.update(expected["variables"])

    def all_works(name: str, *changes: tuple[object, object]) -> None:
        now, then = rights(), expected["rights"]
        differ = [it for it in then if now[it] != then[it] and (then[it], now[it]) not in changes]
        changed = [f"{it}: {then[it]} is now {now[it]}" for it in differ]
        assert not changed, "\n".join([name, *changed])
        programs(name)

    with running():
        wait("the interrupted command", lambda: does("ann", "logs long").count("is closed") == 2)
        assert does("ann", "logs long").count(SECRET[::-1]) == 2
        # As the guide on upgrades says.
        assert cached_steps() == 0
        all_works("upgraded")
        wait("the webhook", lambda: "upgraded" in DELIVERED)

        does("ada", "roles on --strict")
        does("ada", "signing-key renew")
        # The names of other projects are not found now.
        all_works("strict", (6, 3), (403, 404), ("AccessDeniedException", "ValidationException"))
        assert "strict" not in DELIVERED
        assert "cluster roles allow-webhooks" in does("ann", "trigger show tell")
        does("ada", f"roles allow-webhooks 127.0.0.1:{HOOK}")
        wait("the webhook", lambda: "strict" in DELIVERED)

        does("token", "token renew")
        wait("the worker's new token", lambda: cli("token", "token retire").returncode == 0)
        refusal = cli("token", "signing-key retire").stderr
        for part in ("command long", *(KEYS[it].split(".")[0] for it in ("shop", *USERS))):
            assert part in refusal, refusal
        assert invoke("shop", "groups")[0] == 200
        does("token", "signing-key retire --force")
        assert "`cluster login`" in cli("ann", "jobs").stderr
        status, refusal = invoke("shop", "groups")
        assert status == 401 and "retired" in refusal, refusal
        log_in("ann")
        programs("retired")
        wait("the webhook", lambda: "retired" in DELIVERED)

        does("token", "audit --verify")
        audit = records("token", "audit --limit 5000")
        assert audit[: len(expected["audit"])] == expected["audit"]


if sys.argv[4:] != ["inside"]:
    os.execvp("unshare", ["unshare", "--mount", "--net", sys.executable, *sys.argv, "inside"])
subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
HOME.mkdir(exist_ok=True)
subprocess.run(["mount", "-t", "tmpfs", "-o", "mode=755", "team", HOME], check=True)
server = http.server.HTTPServer(("127.0.0.1", HOOK), Webhook)
threading.Thread(target=server.serve_forever, daemon=True).start()
{"fill": fill, "check": check}[MODE]()
