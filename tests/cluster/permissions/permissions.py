"""Sends each request in permissions.txt as each caller, and checks that every denial is in the audit log.

Arguments: the `cluster` binary, a folder with a small job.toml and a running cluster in `cluster`, and the names of
all record kinds (types of record, such as `job`).

The records under test belong to the project `vision`. Their names start with `zz-`, so leaks are easy to find.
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
import tomllib
import uuid
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from pathlib import Path
from urllib.parse import urlencode

import grpc
from botocore.auth import S3SigV4Auth, SigV4Auth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials

BINARY, FOLDER, *KINDS = sys.argv[1:]
SOURCE_DIR = Path(FOLDER, "source")
HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[2]
SAGEMAKER_API_MODEL = json.loads((ROOT / "frontends/sagemaker/src/api-model.json").read_text())
CLIENT_CONFIG = json.loads(Path(FOLDER, "cluster/client.json").read_text())
TIMEOUT_SECONDS = 60
ROLES = ["viewer", "member", "approver", "administrator"]
# `other` belongs to another project, `shop` has a key for a single endpoint, and `none` has no valid key.
CALLERS = [*ROLES, "other", "shop", "expired", "none"]
# The callers that each permission level in permissions.txt allows.
ALLOWED_CALLERS = {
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
# Batch operations succeed as a whole, and report denials in the response body.
BATCH_OPERATIONS = re.compile("Batch|LogPoints")
# These requests are sent last, because they destroy records that other rows need.
DESTRUCTIVE_REQUESTS = re.compile(
    "(?!GET ).*(delete|remove|revoke|stop|/rename|apply|roles off)", re.IGNORECASE
)
# The record that each row marked with `+` creates.
CREATED_RECORDS = {
    "apply": "alarm zz-alarm",
    "model-group": "model-group zz-group",
    "notebook": "notebook zz-notebook",
    "pipeline save": "pipeline zz-pipeline",
}
# The tables in frontends/sagemaker/src/members of the services whose rows are named after operations.
AWS_SERVICE_OF_TABLE = {
    "application-autoscaling": "application-autoscaling",
    "athena": "athena",
    "cloudwatch": "monitoring",
    "codebuild": "codebuild",
    "ecr": "ecr",
    "iam": "iam",
    "logs": "logs",
    "sagemaker": "sagemaker",
    "sagemaker-metrics": "sagemaker",
    "sagemaker-runtime": "sagemaker",
    "sns": "sns",
    "sts": "sts",
}
BROKEN_ROW_PREFIX = "the row is wrong, or its answer does not come: "
FLOW = "[source]\nuri = 's3://zz-bucket/KEY'"
KEYS = {}
COOKIES = {}
PLACEHOLDERS = {}
# Threads can share a counter, but not a generator.
REQUEST_COUNTER = itertools.count()


@dataclass(frozen=True)
class PermissionRow:
    front: str
    # A key of ALLOWED_CALLERS, with optional suffixes. `?`: the caller `other` may get an empty result or an error
    # instead of a denial. `!`: only denied callers send the request. `+`: `other` creates a record in its own
    # project.
    level: str
    name: str
    detail: str = ""
    # Whether `rows_of_kind` generated this row.
    is_of_kind: bool = False


@dataclass
class Response:
    is_refused: bool
    is_done: bool
    text: str
    request: str = ""
    # The client IP address, which identifies the request in the audit log.
    source: str = ""


def cluster(line, caller=None):
    variables = {"COHORT_KEY": KEYS[caller] if caller else ""}
    # An administrator has no project of its own.
    variables |= {"COHORT_PROJECT": "vision"} if caller == "administrator" else {}
    return subprocess.run(
        [BINARY, "--dir", "../login" if caller else "../cluster", "--json", *shlex.split(line)],
        cwd=SOURCE_DIR,
        env=os.environ | variables,
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=TIMEOUT_SECONDS,
        check=False,
    )


def run_ok(line):
    result = cluster(line)
    assert result.returncode == 0, (line, result.stdout, result.stderr)
    return [json.loads(line) for line in result.stdout.splitlines()]


def send_cli(row, caller):
    try:
        result = cluster(f"{row.name} {row.detail}", caller)
    except subprocess.TimeoutExpired:
        return Response(False, False, BROKEN_ROW_PREFIX)

    # clap rejected the row's arguments.
    if "Usage:" in result.stderr:
        return Response(False, False, BROKEN_ROW_PREFIX + result.stderr)
    request = row.detail.replace("flow.toml", FLOW)
    # Exit code 6 means that the request was denied.
    return Response(
        result.returncode == 6, result.returncode == 0, result.stdout + result.stderr, request
    )


def message(fields):
    """Encodes numbered fields as a Protocol Buffers message. An object with non-numeric keys becomes a JSON field."""

    def varint(value):
        return bytes([value]) if value < 128 else bytes([value % 128 + 128]) + varint(value // 128)

    encoded = b""
    for tag, value in fields.items():
        if isinstance(value, int):
            encoded += varint(int(tag) * 8) + varint(value)
            continue
        if isinstance(value, str):
            data = value.encode()
        else:
            data = message(value) if all(map(str.isdigit, value)) else json.dumps(value).encode()
        encoded += varint(int(tag) * 8 + 2) + varint(len(data)) + data
    return encoded


CHANNEL = grpc.secure_channel(
    CLIENT_CONFIG["coordinators"][0],
    grpc.ssl_channel_credentials(Path(CLIENT_CONFIG["tls"]["ca"]).read_bytes()),
    [("grpc.ssl_target_name_override", "cohort"), ("grpc.enable_http_proxy", 0)],
)


def send_grpc(row, caller):
    method = CHANNEL.unary_stream("/cohort.v1." + row.name.replace(".", "/"))
    metadata = [] if caller == "none" else [("cohort-token", KEYS[caller])]
    call = method(
        message(json.loads(row.detail or "{}")), metadata=metadata, timeout=TIMEOUT_SECONDS
    )

    try:
        text = next(call, b"").decode(errors="replace")
        call.cancel()
        return Response(False, True, text, row.detail)
    except grpc.RpcError as error:
        codes = grpc.StatusCode
        if error.code() in (codes.UNIMPLEMENTED, codes.DEADLINE_EXCEEDED):
            return Response(False, False, BROKEN_ROW_PREFIX + error.details())
        is_denied = error.code() in (codes.UNAUTHENTICATED, codes.PERMISSION_DENIED)
        return Response(is_denied, False, error.details(), row.detail)


def send_command(row, caller):
    command = {"command": row.name, **json.loads(row.detail or "{}")}
    request = json.dumps({"1": uuid.uuid4().hex, "2": command})
    return send_grpc(replace(row, name="Cluster.Execute", detail=request), caller)


def http_request(method, path, headers, body):
    number = next(REQUEST_COUNTER)
    source = f"127.1.{number // 250}.{number % 250 + 1}"
    connection = http.client.HTTPConnection(
        PLACEHOLDERS["http"], None, TIMEOUT_SECONDS, (source, 0)
    )
    connection.request(method, path, body.encode(), headers)
    response = connection.getresponse()
    text = f"{response.status} {response.getheader('set-cookie', '')}\n{response.read().decode(errors='replace')}"
    connection.close()
    return Response(
        response.status in (401, 403), response.status < 400, text, f"{path} {body}", source
    )


def parse_route(row, body=""):
    """Returns the method, path and body. A row's detail is `PATH`, `BODY` or both; the path defaults to the one in
    its name.
    """
    method, path = row.name.split(" ")
    if row.detail.startswith("/"):
        path, _, explicit_body = row.detail.partition(" ")
        return method, path, explicit_body or body

    for word, value in [("NAME", "zz-endpoint"), ("GROUP", "zz-features"), ("BUCKET", "zz-bucket")]:
        path = path.replace(word, value)
    return method, path, row.detail or body


def send_http(row, caller):
    method, path, body = parse_route(row)
    headers = {} if caller == "none" else {"authorization": f"Bearer {KEYS[caller]}"}
    return http_request(method, path, headers | {"content-type": "application/json"}, body)


def send_mlflow(row, caller):
    """Sends an MLflow request with the fields of all operations, since the API ignores those that it does not need."""
    method, path, row_fields = parse_route(row, "{}")
    fields = PLACEHOLDERS["mlflow"] | json.loads(row_fields)
    path = path.replace("/ID", "/" + PLACEHOLDERS["logged"])
    path = path.replace("PATH", f"{PLACEHOLDERS['artifacts']}/file")
    path = path if path.startswith("/") else f"/api/2.0/{path}"

    query = urlencode(
        {name: value for name, value in fields.items() if not isinstance(value, dict)}, True
    )
    # The name of an artifact may contain a question mark.
    has_query = method == "GET" and not row.name.endswith("PATH")
    detail = f"{path}?{query}" if has_query else f"{path} {json.dumps(fields)}"
    return send_http(replace(row, detail=detail), caller)


def send_console(row, caller):
    method, path, body = parse_route(row)
    headers = {"origin": f"http://{PLACEHOLDERS['http']}", "cookie": COOKIES.get(caller, "")}
    return http_request(method, path, headers, body)


def send_aws(row, caller):
    service = row.front.split(" ")[1]
    headers = {"amz-sdk-invocation-id": uuid.uuid4().hex}
    if " " in row.name or row.detail.startswith("/"):
        method, path, body = parse_route(row if " " in row.name else replace(row, name="POST /"))
    elif service in ("sns", "sts", "iam"):
        method = "POST"
        path = "/"
        body = f"Action={row.name}&{row.detail}"
    else:
        fields = PLACEHOLDERS["aws"]
        if service == "sagemaker":
            shape = SAGEMAKER_API_MODEL["shapes"][
                SAGEMAKER_API_MODEL["operations"][row.name]["input"]["shape"]
            ]
            # Create requests are authorized before they are validated, so they need no fields.
            required_fields = [] if row.level == "writer" else shape.get("required", [])
            fields = {name: fields[name] for name in required_fields if name in fields}
        method = "POST"
        path = "/"
        body = json.dumps(fields | json.loads(row.detail or "{}"))
        headers["x-amz-target"] = f"Api.{row.name}"

    if service == "s3" and body.startswith("s3://"):
        headers["x-amz-copy-source"], body = body.removeprefix("s3://"), ""
    request = AWSRequest(method, f"http://{PLACEHOLDERS['http']}{path}", headers, body.encode())
    # Without a signature or a target, the request would be routed to S3.
    if caller != "none" or not (service == "s3" or "x-amz-target" in headers):
        signer = S3SigV4Auth if service == "s3" else SigV4Auth
        signer(Credentials(*KEYS[caller].split(".")), service, "us-east-1").add_auth(request)
    return http_request(method, path, dict(request.headers), body)


def fill_placeholders(text, caller):
    values = PLACEHOLDERS | {"me": f"new-{caller}", "key": KEYS[caller], "unique": uuid.uuid4().hex}
    values["model"] = "own:1" if caller == "other" else "zz-job:1"
    return re.sub(r"\$([a-z]+)", lambda placeholder: values[placeholder[1]], text)


def send(row, caller):
    senders = {
        "aws": send_aws,
        "cli": send_cli,
        "command": send_command,
        "console": send_console,
        "grpc": send_grpc,
        "http": send_http,
        "mlflow": send_mlflow,
    }
    sender = senders[row.front.split(" ")[0]]
    response = sender(replace(row, detail=fill_placeholders(row.detail, caller)), caller)
    if BATCH_OPERATIONS.search(row.name) and "this needs the role" in response.text:
        return replace(response, is_refused=True, is_done=False)
    return response


def read_table():
    rows = []
    frontend = ""
    for line in (HERE / "permissions.txt").read_text().replace("\n    ", " ").splitlines():
        if line.startswith("["):
            frontend = line.strip("[]")
        elif line and not line.startswith("#"):
            level, rest = line.split(maxsplit=1)
            names, _, detail = rest.partition(" | ")
            rows += [
                PermissionRow(frontend, level, name.strip(), detail.strip())
                for name in names.split(",")
            ]
    return rows


def check_table_is_complete(rows):
    """Asserts that every command, gRPC method, AWS operation, console route and record kind has a row."""

    def read_source(path):
        return (ROOT / path).read_text()

    required_rows = {f"kind {kind}" for kind in KINDS}
    commands = re.findall(
        r"^## `cluster (.+)`$", read_source("docs/reference/commands.md"), re.MULTILINE
    )
    groups = {command.rpartition(" ")[0] for command in commands}
    required_rows |= {f"cli {command}" for command in commands if command not in groups}

    for proto in (ROOT / "api/proto").glob("*.proto"):
        for service, body in re.findall(r"(?ms)^service (\w+) \{(.*?)^\}", proto.read_text()):
            methods = re.findall(r"(?m)^ *rpc (\w+)", body)
            required_rows |= {f"grpc {service}.{method}" for method in methods}

    for table, service in AWS_SERVICE_OF_TABLE.items():
        members = tomllib.loads(read_source(f"frontends/sagemaker/src/members/{table}.toml"))
        required_rows |= {
            f"aws {service} {operation}"
            for operation in members["operations"]
            if table != "sagemaker" or operation in SAGEMAKER_API_MODEL["operations"]
        }

    names = re.findall(
        r'Self::\w+[^=\n]* => "([a-z-]+)"', read_source("api/src/protocol/command.rs")
    )
    required_rows |= {f"command {name}" for name in names}
    for path, handlers in re.findall(
        r'\.route\(\s*"(.*?)",\s*(.*)', read_source("frontends/console/src/lib.rs")
    ):
        methods = re.findall(r"\b(get|post|put|patch|delete)\(", handlers)
        required_rows |= {f"console {method.upper()} {path}" for method in methods}

    assert (
        len(names) > 20 and "console GET /runs" in required_rows and "cli jobs" in required_rows
    ), required_rows
    missing = sorted(required_rows - {f"{row.front} {row.name}" for row in rows})
    assert not missing, f"permissions.txt needs a row for each of these: {missing}"


def send_ok(frontend, name, detail, caller):
    response = send(PermissionRow(frontend, "writer", name, detail), caller)
    assert response.is_done and not response.is_refused, (name, response.text)
    return response.text[response.text.find("{") :]


def create_callers():
    run_ok(f"project set default --folder {FOLDER}")
    run_ok(f"project add vision --folder {FOLDER} --folder {ROOT}")
    run_ok(f"project add speech --folder {FOLDER} --folder {ROOT}")

    users = {role: f"--role vision={role}" for role in ROLES[:3]}
    users |= {"administrator": "--administrator", "other": "--role speech=approver"}
    for user, roles in users.items():
        run_ok(f"user add {user} {roles} --without-roles")
        KEYS[user] = run_ok(f"key create --user {user}")[-1]["key"]

    # Select the viewer's project in its key. Otherwise it would be denied access to the default project.
    KEYS["viewer"] = KEYS["viewer"].replace(".", "_vision.")
    KEYS["shop"] = run_ok("key create --user member --endpoint zz-endpoint")[-1]["key"]
    KEYS["expired"] = run_ok("key create --user administrator --expires 4s")[-1]["key"]
    # The CLI always sends some credential, so the anonymous caller gets an invalid key.
    KEYS["none"] = KEYS["administrator"][:-64] + "0" * 64
    PLACEHOLDERS["ownkey"] = KEYS["administrator"].split(".")[0]

    run_ok("roles on --strict=false")
    PLACEHOLDERS.update(grpc=CLIENT_CONFIG["coordinators"][0], ca=CLIENT_CONFIG["tls"]["ca"])
    send_ok("cli", "login", "$grpc --ca $ca", "approver")
    PLACEHOLDERS["http"] = run_ok("console")[-1]["url"].split("/")[2]


def sign_in():
    for caller in [*ROLES, "other"]:
        response = send(PermissionRow("console", "user", "POST /sign-in", "key=$key"), caller)
        COOKIES[caller] = re.search(r"^303 (\S+);", response.text)[1]

    # Use a revoked key for the `expired` session, because a real expiry would make the test depend on timing.
    temporary_key = run_ok("key create --user administrator")[-1]
    response = send(
        PermissionRow("console", "user", "POST /sign-in", f"key={temporary_key['key']}"), "expired"
    )
    COOKIES["expired"] = re.search(r"^303 (\S+);", response.text)[1]
    run_ok(f"key revoke {temporary_key['id']}")


def create_records(rows):
    """Creates the records of the project `vision`. No worker accepts a job after the first."""
    PLACEHOLDERS.update(
        root=str(ROOT), folder=str(SOURCE_DIR), aws={}, mlflow={}, logged="", artifacts=""
    )
    (SOURCE_DIR / "labels.csv").write_text("id,label\na,1\n")
    (SOURCE_DIR / "rows.csv").write_text("id,at\n1,1\n")
    (SOURCE_DIR.parent / "backup.key").write_text("a" * 64)
    (SOURCE_DIR / "flow.toml").write_text(FLOW)
    (SOURCE_DIR / "pipeline.toml").write_text("name = 'zz-pipeline'\n[steps.a]\ncallback = '?'")

    for row in rows:
        frontend = row.front.removeprefix("given ")
        if frontend == "values":
            value = fill_placeholders(row.detail, "approver")
            PLACEHOLDERS[row.name] = json.loads(value)
        elif frontend == "token":
            text = json.dumps(
                run_ok(f"--project vision {row.name} {fill_placeholders(row.detail, 'approver')}")
            )
        else:
            frontend, _, caller = frontend.partition(" as ")
            text = send_ok(frontend, row.name, row.detail, caller or "approver")
        if "=" in row.level:
            name, field = row.level.split("=")
            PLACEHOLDERS[name] = re.search(f'"{field}": ?"(.*?)"', text)[1]


def rows_of_kind(row):
    """Yields the generic requests for a record kind, and for its record in the project."""
    read_level, write_level = row.level.split("/")
    kind = row.name
    record = fill_placeholders(row.detail, "approver")
    yield PermissionRow("command", "user", "query", json.dumps({"kinds": [kind]}))
    yield PermissionRow("command", "user", "list", json.dumps({"kind": kind, "id_prefix": ""}))
    yield PermissionRow("console", "user", "GET /records/{kind}", f"/records/{kind}")
    if record:
        target = {"kind": kind, "name": record}
        yield PermissionRow("command", read_level, "get", json.dumps({"kind": kind, "id": record}))
        yield PermissionRow(
            "command", write_level, "tag", json.dumps(target | {"set": {"a": "b"}, "remove": []})
        )
        yield PermissionRow("command", write_level, "delete", json.dumps(target))
        yield PermissionRow(
            "console", write_level, "GET /delete", f"/records/{kind}/{record}/delete"
        )
        if kind not in ("job", "command", "run", "flow"):
            yield PermissionRow("console", read_level, "GET /record", f"/records/{kind}/{record}")


def find_violation(row, caller, response):
    level = row.level.rstrip("?!+")
    if response.text.startswith(BROKEN_ROW_PREFIX):
        return "has no answer"

    if caller in ALLOWED_CALLERS[level]:
        if response.is_refused:
            return "was refused"
        # The request must succeed here, or hiding its result from `other` would prove nothing.
        if row.level in ("user", "viewer?") and not response.is_done:
            return "failed"
    elif not response.is_refused and not ("?" in row.level and caller == "other"):
        return "was not refused"
    elif not response.is_refused and response.is_done and level != "viewer":
        return "succeeded"
    elif not response.is_refused and response.is_done and "zz-" in response.text:
        return "was shown a record"

    if caller not in ROLES:
        # An error may echo the fields that are shared by all requests.
        request_text = row.name + row.detail if response.is_done else response.request
        request_text += " zz-endpoint" if caller == "shop" else ""
        if leaked_names := set(re.findall("zz-[a-z]+", response.text)) - set(
            re.findall("zz-[a-z]+", request_text)
        ):
            return f"was told of {leaked_names}"
    return None


def select_callers(row):
    """Returns the callers that send a row.

    CLI and record-kind rows repeat the checks of other rows, so by default only the callers at the permission
    boundary send them.
    """
    if os.environ.get("COHORT_TEST_ALL_CALLERS") or not (row.front == "cli" or row.is_of_kind):
        return CALLERS
    denied_roles = [role for role in ROLES if role not in ALLOWED_CALLERS[row.level.rstrip("?!+")]]
    return [*(denied_roles[-1:] or ["expired"]), *ROLES[len(denied_roles) :][:1], "other"]


def check_creates_in_own_project(row):
    def read(project):
        record = run_ok(f"--project {project} get {CREATED_RECORDS[row.name]}")[0]
        return [record[key] for key in ("project", "id", "revision", "spec")]

    original = read("vision")
    response = send(row, "other")
    assert response.is_done, (row, response.text)
    assert read("speech")[:2] == ["speech", f"{original[1]}--in-speech"], (row, read("speech"))
    assert read("vision") == original and original[0] == "vision", (row, original)


def audit_entries(outcome):
    return run_ok(f"audit --outcome {outcome} --limit 100000")


def count(entries):
    return sum(entry.get("count", 1) for entry in entries)


def main():
    rows = read_table()
    setup_rows = [row for row in rows if row.front.startswith("given")]
    rows = [row for row in rows if row not in setup_rows]
    check_table_is_complete(rows)

    SOURCE_DIR.mkdir()
    create_callers()
    create_records(setup_rows)
    sign_in()
    while not send(PermissionRow("command", "user", "whoami"), "expired").is_refused:
        time.sleep(0.1)

    kinds = [row for row in rows if row.front == "kind"]
    rows += [replace(kind_row, is_of_kind=True) for row in kinds for kind_row in rows_of_kind(row)]
    rows = [row for row in rows if row.front != "kind" and row.level != "local"]
    rows.sort(key=lambda row: bool(DESTRUCTIVE_REQUESTS.match(row.name + " " + row.detail)))

    cases = [(row, caller) for row in rows for caller in select_callers(row)]
    cases = [(row, caller) for row, caller in cases if not (caller == "other" and "+" in row.level)]
    allowed_cases = [
        (row, caller) for row, caller in cases if caller in ALLOWED_CALLERS[row.level.rstrip("?!+")]
    ]
    denied_cases = [
        (row, caller)
        for row, caller in cases
        if caller not in ALLOWED_CALLERS[row.level.rstrip("?!+")]
    ]
    violations = []
    denial_count = 0

    def send_all(cases, threads):
        with ThreadPoolExecutor(threads) as pool:
            responses = list(pool.map(lambda case: send(*case), cases))
        for (row, caller), response in zip(cases, responses, strict=True):
            if violation := find_violation(row, caller, response):
                text = re.sub(r"(?s)<!DOCTYPE.*<main|<[^>]*>|\s+", " ", response.text)
                violations.append(
                    f"{caller} {violation}: {row.front} {row.name} {row.detail:.60}: {text:.240}"
                )
        return [
            (*case, response)
            for case, response in zip(cases, responses, strict=True)
            if response.is_refused
        ]

    initial_changes = audit_entries("changed")
    entries = audit_entries("refused")
    for frontends in (["grpc"], ["command"], ["cli"], ["http", "mlflow", "console", "aws"]):
        previous_count = count(entries)
        denials = send_all(
            [case for case in denied_cases if case[0].front.split(" ")[0] in frontends], 2
        )
        entries = audit_entries("refused")
        addresses = {entry.get("address") for entry in entries}
        # The CLI rejects commands that need the cluster token locally, so they are not audited.
        denials = [
            denial for denial in denials if (denial[0].front, denial[0].level) != ("cli", "token")
        ]
        denial_count += len(denials)

        reasons = {entry["detail"] for entry in entries}
        for row, caller, response in denials:
            has_logged_address = response.source in addresses
            if not (
                has_logged_address
                if response.source
                else any(reason in response.text for reason in reasons)
            ):
                violations.append(f"{caller} is not in the audit log: {row.front} {row.name}")

        # A CLI command or a page can be denied several times, but a single call only once.
        extra_entries = count(entries) - previous_count - len(denials)
        if extra_entries < 0 or (extra_entries and frontends in (["grpc"], ["command"])):
            violations.append(
                f"{frontends}: {len(denials)} refusals, {len(denials) + extra_entries} audited"
            )

    known_numbers = {entry["number"] for entry in initial_changes}
    for entry in audit_entries("changed"):
        if entry["number"] not in known_numbers:
            violations.append(f"a refused request has changed something: {entry}")

    allowed_cases = [(row, caller) for row, caller in allowed_cases if "!" not in row.level]
    # `other` goes first, before its project has records with these names and before those of `vision` are deleted.
    send_all([case for case in allowed_cases if case[1] == "other"], 1)
    for row in rows:
        if "+" in row.level:
            check_creates_in_own_project(row)
    send_all([case for case in allowed_cases if case[1] != "other"], 1)

    entries = run_ok("audit --limit 100000")
    for entry in entries:
        if [entry.get(key) for key in ("user", "project", "outcome")] == [
            "other",
            "vision",
            "changed",
        ]:
            violations.append(f"another project was changed: {entry}")

    log = json.dumps(entries)
    violations += [
        f"the audit log has a secret of {caller}" for caller in KEYS if KEYS[caller][-64:] in log
    ]
    run_ok("audit --verify")
    print(json.dumps({"rows": len(rows), "requests": len(cases), "refusals": denial_count}))
    assert not violations, "\n".join(["", *violations])


main()
