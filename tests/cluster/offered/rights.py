"""Sends every row of rights.txt as every caller, and looks for each refusal in the audit log.

Arguments: the program, a folder with a small job.toml and a running cluster in `cluster`, and the names of all kinds.
"""

import http.client
import itertools
import json
import os
import re
import shlex
import subprocess
import sys
import time
import uuid
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from pathlib import Path
from urllib.parse import urlencode

import grpc
from botocore.auth import S3SigV4Auth, SigV4Auth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials

PROGRAM, FOLDER, *KINDS = sys.argv[1:]
SOURCE = Path(FOLDER, "source")
HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[2]
MODEL = json.loads((ROOT / "frontends/sagemaker/src/api-model.json").read_text())
ACCESS = json.loads(Path(FOLDER, "cluster/client.json").read_text())
GUARD_SECONDS = 60
ROLES = ["viewer", "member", "approver", "administrator"]
CALLERS = [*ROLES, "other", "shop", "expired", "none"]
ALLOWED = {
    "anyone": CALLERS,
    "probe": [*ROLES, "other", "shop", "none"],
    "user": [*ROLES, "other"],
    "writer": [*ROLES[1:], "other"],
    "viewer": ROLES,
    "watcher": [*ROLES, "shop"],
    "caller": [*ROLES[1:], "shop"],
    "member": ROLES[1:],
    "approver": ROLES[2:],
    "administrator": ROLES[3:],
    "token": [],
}
# These operations succeed, and name their refusals in the answer.
BATCHES = re.compile("Batch|LogPoints")
# What is sent last, because later rows would not find their records.
DESTROYS = re.compile(
    "(?!GET ).*(delete|remove|revoke|stop|/rename|apply|roles off)", re.IGNORECASE
)
# The records of the rows with `+`.
CREATED = {
    "apply": "alarm zz-alarm",
    "Cluster.Deploy": "endpoint zz-endpoint",
    "model-group": "model-group zz-group",
    "notebook": "notebook zz-notebook",
    "pipeline save": "pipeline zz-pipeline",
}
BROKEN = "the row is wrong, or its answer does not come: "
FLOW = "[source]\nuri = 's3://zz-bucket/KEY'"
KEYS, COOKIES, VALUES = {}, {}, {}
# Threads can share a counter, but not a generator.
EXCHANGES = itertools.count()


@dataclass(frozen=True)
class Row:
    front: str
    level: str
    name: str
    detail: str = ""
    is_of_kind: bool = False


@dataclass
class Answer:
    is_refused: bool
    is_done: bool
    text: str
    request: str = ""
    # The address from which it was asked. The audit log has it.
    source: str = ""


def cluster(line, caller=None):
    variables = {"COHORT_KEY": KEYS[caller] if caller else ""}
    # An administrator has no project of its own.
    variables |= {"COHORT_PROJECT": "vision"} if caller == "administrator" else {}
    return subprocess.run(
        [PROGRAM, "--dir", "../login" if caller else "../cluster", "--json", *shlex.split(line)],
        cwd=SOURCE,
        env=os.environ | variables,
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=GUARD_SECONDS,
        check=False,
    )


def done(line):
    ended = cluster(line)
    assert ended.returncode == 0, (line, ended.stdout, ended.stderr)
    return [json.loads(line) for line in ended.stdout.splitlines()]


def send_cli(row, caller):
    try:
        ended = cluster(f"{row.name} {row.detail}", caller)
    except subprocess.TimeoutExpired:
        return Answer(False, False, BROKEN)
    # clap has refused the row itself.
    if "Usage:" in ended.stderr:
        return Answer(False, False, BROKEN + ended.stderr)
    request = row.detail.replace("flow.toml", FLOW)
    return Answer(
        ended.returncode == 6, ended.returncode == 0, ended.stdout + ended.stderr, request
    )


def message(fields):
    """Protocol Buffers from numbered fields. An object with other keys is a field with JSON."""

    def number(value):
        return bytes([value]) if value < 128 else bytes([value % 128 + 128]) + number(value // 128)

    encoded = b""
    for tag, value in fields.items():
        if isinstance(value, int):
            encoded += number(int(tag) * 8) + number(value)
            continue
        if isinstance(value, str):
            data = value.encode()
        else:
            data = message(value) if all(map(str.isdigit, value)) else json.dumps(value).encode()
        encoded += number(int(tag) * 8 + 2) + number(len(data)) + data
    return encoded


CHANNEL = grpc.secure_channel(
    ACCESS["coordinators"][0],
    grpc.ssl_channel_credentials(Path(ACCESS["tls"]["ca"]).read_bytes()),
    [("grpc.ssl_target_name_override", "cohort"), ("grpc.enable_http_proxy", 0)],
)


def send_grpc(row, caller):
    method = CHANNEL.unary_stream("/cohort.v1." + row.name.replace(".", "/"))
    shown = [] if caller == "none" else [("cohort-token", KEYS[caller])]
    call = method(message(json.loads(row.detail or "{}")), metadata=shown, timeout=GUARD_SECONDS)
    try:
        text = next(call, b"").decode(errors="replace")
        call.cancel()
        return Answer(False, True, text, row.detail)
    except grpc.RpcError as error:
        codes = grpc.StatusCode
        if error.code() in (codes.UNIMPLEMENTED, codes.DEADLINE_EXCEEDED):
            return Answer(False, False, BROKEN + error.details())
        is_refused = error.code() in (codes.UNAUTHENTICATED, codes.PERMISSION_DENIED)
        return Answer(is_refused, False, error.details(), row.detail)


def send_command(row, caller):
    command = {"command": row.name, **json.loads(row.detail or "{}")}
    request = json.dumps({"1": uuid.uuid4().hex, "2": command})
    return send_grpc(replace(row, name="Cluster.Execute", detail=request), caller)


def exchange(method, path, headers, body):
    number = next(EXCHANGES)
    source = f"127.1.{number // 250}.{number % 250 + 1}"
    link = http.client.HTTPConnection(VALUES["http"], None, GUARD_SECONDS, (source, 0))
    link.request(method, path, body.encode(), headers)
    got = link.getresponse()
    text = f"{got.status} {got.getheader('set-cookie', '')}\n{got.read().decode(errors='replace')}"
    link.close()
    return Answer(got.status in (401, 403), got.status < 400, text, f"{path} {body}", source)


def route(row, body=""):
    """A detail is `PATH`, `BODY` or both. Without a path, the row's name has it."""
    method, path = row.name.split(" ")
    if row.detail.startswith("/"):
        path, _, given = row.detail.partition(" ")
        return method, path, given or body
    for word, value in [("NAME", "zz-endpoint"), ("GROUP", "zz-features"), ("BUCKET", "zz-bucket")]:
        path = path.replace(word, value)
    return method, path, row.detail or body


def send_http(row, caller):
    method, path, body = route(row)
    headers = {} if caller == "none" else {"authorization": f"Bearer {KEYS[caller]}"}
    return exchange(method, path, headers | {"content-type": "application/json"}, body)


def send_mlflow(row, caller):
    """Each request gets the fields of all; MLflow's API ignores those that it does not need."""
    method, path, own = route(row, "{}")
    fields = VALUES["mlflow"] | json.loads(own)
    path = path.replace("/ID", "/" + VALUES["logged"])
    path = path.replace("PATH", f"{VALUES['artifacts']}/file")
    path = path if path.startswith("/") else f"/api/2.0/{path}"
    query = urlencode({name: it for name, it in fields.items() if not isinstance(it, dict)}, True)
    # The name of an artifact may contain a question mark.
    has_query = method == "GET" and not row.name.endswith("PATH")
    detail = f"{path}?{query}" if has_query else f"{path} {json.dumps(fields)}"
    return send_http(replace(row, detail=detail), caller)


def send_console(row, caller):
    method, path, body = route(row)
    headers = {"origin": f"http://{VALUES['http']}", "cookie": COOKIES.get(caller, "")}
    return exchange(method, path, headers, body)


def send_aws(row, caller):
    service, headers = row.front.split(" ")[1], {"amz-sdk-invocation-id": uuid.uuid4().hex}
    if " " in row.name or row.detail.startswith("/"):
        method, path, body = route(row if " " in row.name else replace(row, name="POST /"))
    elif service in ("sns", "sts", "iam"):
        method, path, body = "POST", "/", f"Action={row.name}&{row.detail}"
    else:
        fields = VALUES["aws"]
        if service == "sagemaker":
            shape = MODEL["shapes"][MODEL["operations"][row.name]["input"]["shape"]]
            # What is created is refused before it is validated.
            wanted = [] if row.level == "writer" else shape.get("required", [])
            fields = {name: fields[name] for name in wanted if name in fields}
        method, path, body = "POST", "/", json.dumps(fields | json.loads(row.detail or "{}"))
        headers["x-amz-target"] = f"Api.{row.name}"
    if service == "s3" and body.startswith("s3://"):
        headers["x-amz-copy-source"], body = body.removeprefix("s3://"), ""
    request = AWSRequest(method, f"http://{VALUES['http']}{path}", headers, body.encode())
    # Without a signature or a target, a request would be one for S3.
    if caller != "none" or not (service == "s3" or "x-amz-target" in headers):
        signer = S3SigV4Auth if service == "s3" else SigV4Auth
        signer(Credentials(*KEYS[caller].split(".")), service, "us-east-1").add_auth(request)
    return exchange(method, path, dict(request.headers), body)


def fill(text, caller):
    values = VALUES | {"me": f"new-{caller}", "key": KEYS[caller], "unique": uuid.uuid4().hex}
    values["model"] = "own:1" if caller == "other" else "zz-job:1"
    return re.sub(r"\$([a-z]+)", lambda found: values[found[1]], text)


def send(row, caller):
    sender = globals()["send_" + row.front.split(" ")[0]]
    answer = sender(replace(row, detail=fill(row.detail, caller)), caller)
    if BATCHES.search(row.name) and "this needs the role" in answer.text:
        return replace(answer, is_refused=True, is_done=False)
    return answer


def read_table():
    rows, front = [], ""
    for line in (HERE / "rights.txt").read_text().replace("\n    ", " ").splitlines():
        if line.startswith("["):
            front = line.strip("[]")
        elif line and not line.startswith("#"):
            level, rest = line.split(maxsplit=1)
            names, _, detail = rest.partition(" | ")
            rows += [Row(front, level, name.strip(), detail.strip()) for name in names.split(",")]
    return rows


def check_complete(rows):
    """Every item that the program offers needs a row."""

    def source(path):
        return (ROOT / path).read_text()

    wanted = {f"kind {kind}" for kind in KINDS}
    offered = source("tests/releases/offered.txt")
    commands = re.findall(
        r"^command cluster ([a-z][a-z0-9-]*(?: [a-z][a-z0-9-]*)*)$", offered, re.MULTILINE
    )
    groups = {command.rpartition(" ")[0] for command in commands}
    wanted |= {f"cli {command}" for command in commands if command not in groups}
    wanted |= set(re.findall(r"^route (aws .*|grpc [\w.]+)", offered, re.MULTILINE))
    for method, path in re.findall(r"^route http coordinator (\w+) (\S+)$", offered, re.MULTILINE):
        is_mlflow = path.startswith("/api/2.0/")
        front = "mlflow" if is_mlflow else "http"
        wanted.add(f"{front} {method} {path.removeprefix('/api/2.0/')}")
    names = re.findall(r'Self::\w+[^=\n]* => "([a-z-]+)"', source("api/src/protocol/command.rs"))
    wanted |= {f"command {name}" for name in names}
    for path, handlers in re.findall(
        r'\.route\(\s*"(.*?)",(.*)', source("frontends/console/src/lib.rs")
    ):
        methods = re.findall(r"\b(get|post|put|patch|delete)\(", handlers)
        wanted |= {f"console {method.upper()} {path}" for method in methods}
    assert len(names) > 20 and "console GET /runs" in wanted and "cli jobs" in wanted, wanted
    missing = sorted(wanted - {f"{row.front} {row.name}" for row in rows})
    assert not missing, f"rights.txt needs a row for each of these: {missing}"


def made(front, name, detail, caller):
    answer = send(Row(front, "writer", name, detail), caller)
    assert answer.is_done and not answer.is_refused, (name, answer.text)
    return answer.text[answer.text.find("{") :]


def create_callers():
    done(f"project set default --folder {FOLDER}")
    done(f"project add vision --folder {FOLDER} --folder {ROOT}")
    done(f"project add speech --folder {FOLDER} --folder {ROOT}")
    users = {role: f"--role vision={role}" for role in ROLES[:3]}
    users |= {"administrator": "--administrator", "other": "--role speech=approver"}
    for user, roles in users.items():
        done(f"user add {user} {roles}")
        KEYS[user] = done(f"key create --user {user}")[-1]["key"]
    # It has chosen its project. Otherwise it would be refused for the default one.
    KEYS["viewer"] = KEYS["viewer"].replace(".", "_vision.")
    KEYS["shop"] = done("key create --user member --endpoint zz-endpoint")[-1]["key"]
    KEYS["expired"] = done("key create --user administrator --expires 4s")[-1]["key"]
    # The command line always shows something.
    KEYS["none"] = KEYS["administrator"][:-64] + "0" * 64
    VALUES["ownkey"] = KEYS["administrator"].split(".")[0]
    done("roles on")
    VALUES.update(grpc=ACCESS["coordinators"][0], ca=ACCESS["tls"]["ca"])
    made("cli", "login", "$grpc --ca $ca", "approver")
    VALUES["http"] = done("console")[-1]["url"].split("/")[2]


def sign_in():
    for caller in [*ROLES, "other"]:
        answer = send(Row("console", "user", "POST /sign-in", "key=$key"), caller)
        COOKIES[caller] = re.search(r"^303 (\S+);", answer.text)[1]
    # A session whose key is revoked, because one that expires would make the test depend on time.
    short = done("key create --user administrator")[-1]
    answer = send(Row("console", "user", "POST /sign-in", f"key={short['key']}"), "expired")
    COOKIES["expired"] = re.search(r"^303 (\S+);", answer.text)[1]
    done(f"key revoke {short['id']}")


def create_records(rows):
    """The records of project `vision`. After its first job, no worker takes any."""
    VALUES.update(root=str(ROOT), folder=str(SOURCE), aws={}, mlflow={}, logged="", artifacts="")
    (SOURCE / "labels.csv").write_text("id,label\na,1\n")
    (SOURCE / "rows.csv").write_text("id,at\n1,1\n")
    (SOURCE.parent / "backup.key").write_text("a" * 64)
    (SOURCE / "flow.toml").write_text(FLOW)
    (SOURCE / "pipeline.toml").write_text("name = 'zz-pipeline'\n[steps.a]\ncallback = '?'")
    for row in rows:
        front = row.front.removeprefix("given ")
        if front == "values":
            value = fill(row.detail, "approver")
            VALUES[row.name] = json.loads(value)
        elif front == "token":
            text = json.dumps(done(f"--project vision {row.name} {fill(row.detail, 'approver')}"))
        else:
            front, _, caller = front.partition(" as ")
            text = made(front, row.name, row.detail, caller or "approver")
        if "=" in row.level:
            name, field = row.level.split("=")
            VALUES[name] = re.search(f'"{field}": ?"(.*?)"', text)[1]


def rows_of_kind(row):
    """The commands for the kind, and for its record in the project."""
    reads, changes = row.level.split("/")
    kind, record = row.name, fill(row.detail, "approver")
    yield Row("command", "user", "query", json.dumps({"kinds": [kind]}))
    yield Row("command", "user", "list", json.dumps({"kind": kind, "id_prefix": ""}))
    yield Row("console", "user", "GET /records/{kind}", f"/records/{kind}")
    if record:
        named = {"kind": kind, "name": record}
        yield Row("command", reads, "get", json.dumps({"kind": kind, "id": record}))
        yield Row("command", changes, "tag", json.dumps(named | {"set": {"a": "b"}, "remove": []}))
        yield Row("command", changes, "delete", json.dumps(named))
        yield Row("console", changes, "GET /delete", f"/records/{kind}/{record}/delete")
        if kind not in ("job", "command", "run", "flow"):
            yield Row("console", reads, "GET /record", f"/records/{kind}/{record}")


def mistake(row, caller, answer):
    level = row.level.rstrip("?!+")
    if answer.text.startswith(BROKEN):
        return "has no answer"
    if caller in ALLOWED[level]:
        if answer.is_refused:
            return "was refused"
        # Otherwise `other` would miss only what nobody is shown.
        if row.level in ("user", "viewer?") and not answer.is_done:
            return "failed"
    elif not answer.is_refused and not ("?" in row.level and caller == "other"):
        return "was not refused"
    elif not answer.is_refused and answer.is_done and level != "viewer":
        return "succeeded"
    elif not answer.is_refused and answer.is_done and "zz-" in answer.text:
        return "was shown a record"
    if caller not in ROLES:
        # An error may repeat the fields that all requests have.
        known = row.name + row.detail if answer.is_done else answer.request
        known += " zz-endpoint" if caller == "shop" else ""
        if told := set(re.findall("zz-[a-z]+", answer.text)) - set(re.findall("zz-[a-z]+", known)):
            return f"was told of {told}"
    return None


def callers(row):
    """The command line and the kinds repeat the checks of other rows, so by default only the callers at the limit send them."""
    if os.environ.get("COHORT_TEST_ALL_CALLERS") or not (row.front == "cli" or row.is_of_kind):
        return CALLERS
    refused = [role for role in ROLES if role not in ALLOWED[row.level.rstrip("?!+")]]
    return [*(refused[-1:] or ["expired"]), *ROLES[len(refused) :][:1], "other"]


def check_creates_own(row):
    def read(project):
        record = done(f"--project {project} get {CREATED[row.name]}")[0]
        return [record[it] for it in ("project", "id", "revision", "spec")]

    first, answer = read("vision"), send(row, "other")
    assert answer.is_done, (row, answer.text)
    assert read("speech")[:2] == ["speech", f"{first[1]}--in-speech"], (row, read("speech"))
    assert read("vision") == first and first[0] == "vision", (row, first)


def audited(outcome):
    return done(f"audit --outcome {outcome} --limit 100000")


def count(entries):
    return sum(entry.get("count", 1) for entry in entries)


def main():
    rows = read_table()
    given = [row for row in rows if row.front.startswith("given")]
    rows = [row for row in rows if row not in given]
    check_complete(rows)
    SOURCE.mkdir()
    create_callers()
    create_records(given)
    sign_in()
    while not send(Row("command", "user", "whoami"), "expired").is_refused:
        time.sleep(0.1)
    kinds = [row for row in rows if row.front == "kind"]
    rows += [replace(one, is_of_kind=True) for row in kinds for one in rows_of_kind(row)]
    rows = [row for row in rows if row.front != "kind" and row.level != "local"]
    rows.sort(key=lambda row: bool(DESTROYS.match(row.name + " " + row.detail)))
    cases = [(row, caller) for row in rows for caller in callers(row)]
    cases = [(row, it) for row, it in cases if not (it == "other" and "+" in row.level)]
    allowed = [(row, it) for row, it in cases if it in ALLOWED[row.level.rstrip("?!+")]]
    refused = [(row, it) for row, it in cases if it not in ALLOWED[row.level.rstrip("?!+")]]
    mistakes, refusals = [], 0

    def send_all(cases, threads):
        with ThreadPoolExecutor(threads) as pool:
            answers = list(pool.map(lambda case: send(*case), cases))
        for (row, caller), answer in zip(cases, answers, strict=True):
            if why := mistake(row, caller, answer):
                text = re.sub(r"(?s)<!DOCTYPE.*<main|<[^>]*>|\s+", " ", answer.text)
                mistakes.append(
                    f"{caller} {why}: {row.front} {row.name} {row.detail:.60}: {text:.240}"
                )
        return [(*case, it) for case, it in zip(cases, answers, strict=True) if it.is_refused]

    changes, entries = audited("changed"), audited("refused")
    for fronts in (["grpc"], ["command"], ["cli"], ["http", "mlflow", "console", "aws"]):
        before = count(entries)
        found = send_all([case for case in refused if case[0].front.split(" ")[0] in fronts], 2)
        entries = audited("refused")
        addresses = {entry.get("address") for entry in entries}
        # The command line itself refuses what needs the token.
        found = [it for it in found if (it[0].front, it[0].level) != ("cli", "token")]
        refusals += len(found)
        reasons = {entry["detail"] for entry in entries}
        for row, caller, answer in found:
            is_named = answer.source in addresses
            if not (is_named if answer.source else any(it in answer.text for it in reasons)):
                mistakes.append(f"{caller} is not in the audit log: {row.front} {row.name}")
        # A command line or a page can be refused several times, a single call only once.
        spare = count(entries) - before - len(found)
        if spare < 0 or (spare and fronts in (["grpc"], ["command"])):
            mistakes.append(f"{fronts}: {len(found)} refusals, {len(found) + spare} audited")
    known = {entry["number"] for entry in changes}
    for entry in audited("changed"):
        if entry["number"] not in known:
            mistakes.append(f"a refused request has changed something: {entry}")
    allowed = [(row, caller) for row, caller in allowed if "!" not in row.level]
    # Before it has such names itself, and before the records of `vision` are deleted.
    send_all([case for case in allowed if case[1] == "other"], 1)
    for row in rows:
        if "+" in row.level:
            check_creates_own(row)
    send_all([case for case in allowed if case[1] != "other"], 1)
    entries = done("audit --limit 100000")
    for entry in entries:
        if [entry.get(it) for it in ("user", "project", "outcome")] == [
            "other",
            "vision",
            "changed",
        ]:
            mistakes.append(f"another project was changed: {entry}")
    log = json.dumps(entries)
    mistakes += [f"the audit log has a secret of {it}" for it in KEYS if KEYS[it][-64:] in log]
    done("audit --verify")
    print(json.dumps({"rows": len(rows), "requests": len(cases), "refusals": refusals}))
    assert not mistakes, "\n".join(["", *mistakes])


main()
