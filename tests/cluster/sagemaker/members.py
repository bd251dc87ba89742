"""Compares the tables in `frontends/sagemaker/src/members` with botocore's service models.

Every member of an offered operation must have exactly one class, and an operation that no table
names must not be offered. A unit test compares SageMaker's own table with the model that the
program embeds.
"""

import json
import pathlib
import tomllib
from typing import Any

import boto3
from botocore import xform_name
from botocore.config import Config
from botocore.exceptions import ClientError
from support import ROLE, sagemaker

CRATE = pathlib.Path(__file__).parents[3] / "frontends/sagemaker"
CLASSES = ["applied", "nested", "maps", "harmless", "reported", "protections", "refused"]
UNAPPLIED_CLASSES = ["reported", "protections", "refused"]
EMBEDDED_OPERATIONS = json.loads((CRATE / "src/api-model.json").read_text())["operations"]
# boto3 sends two of STS's operations without a signature, and they get the last code.
NOT_OFFERED_CODES = {"UnknownOperationException", "InvalidAction", "MissingAuthenticationToken"}
EMPTY_ZIP = b"PK\x05\x06" + bytes(18)
CLIENT_CONFIG = Config(
    parameter_validation=False, inject_host_prefix=False, retries={"total_max_attempts": 1}
)


def find_structure(shape: Any) -> Any:
    """Returns the structure in a member's shape, or None."""
    if shape.type_name == "list":
        return find_structure(shape.member)
    if shape.type_name == "map":
        return find_structure(shape.value)
    return shape if shape.type_name == "structure" and shape.members else None


def compare(name: str, entry: Any, shape: Any, structures: Any, visited: set[str]) -> list[str]:
    """Returns the differences between an entry and its shape, and between those below them."""
    members = shape.members if shape else {}
    classified = [member for kind in CLASSES for member in entry.get(kind, [])]
    problems = [f"{name}.{it} needs one class" for it in members if classified.count(it) != 1]
    problems += [f"{name}.{it} does not exist" for it in classified if it not in members]

    links = entry.get("nested", {}) | entry.get("maps", {})
    for member in links.keys() & members.keys():
        structure, member_shape = links[member], find_structure(members[member])
        if (link := f"{structure} as {member_shape.name}") not in visited:
            visited.add(link)
            problems += compare(structure, structures[structure], member_shape, structures, visited)

    applied = set(entry.get("applied", [])) & members.keys()
    hidden = [member for member in applied if find_structure(members[member])]
    return problems + [f"classify the members of {name}.{member}" for member in hidden]


def compare_transport(name: str, entry: Any, operation: Any) -> list[str]:
    """Checks that the program can find the unapplied members of a REST request."""
    problems = []
    for member in (it for kind in UNAPPLIED_CLASSES for it in entry.get(kind, {})):
        serialization = operation.input_shape.members[member].serialization
        header = entry.get("headers", {}).get(member)
        if "location" in serialization and header != serialization["name"].lower():
            problems.append(f"{name}.{member} travels in the {serialization['location']}")
    return problems


def is_offered(client: Any, operation: str) -> bool:
    shape = client.meta.service_model.operation_model(operation).input_shape
    members = shape.members.items() if shape else []
    request = {name: "x" for name, it in members if it.serialization.get("location") == "uri"}
    try:
        getattr(client, xform_name(operation))(**request)
    except ClientError as error:
        return error.response["Error"]["Code"] not in NOT_OFFERED_CODES
    return True


def check_service(service: str, table: Any) -> list[str]:
    client = boto3.client(service, endpoint_url=sagemaker.meta.endpoint_url, config=CLIENT_CONFIG)
    model = client.meta.service_model

    problems: list[str] = []
    visited: set[str] = set()
    for name, entry in table["operations"].items():
        if service == "sagemaker" and name in EMBEDDED_OPERATIONS:
            continue
        operation = model.operation_model(name)
        problems += compare(name, entry, operation.input_shape, table.get("structures"), visited)
        if "route" in entry:
            problems += compare_transport(name, entry, operation)

    # S3 and SageMaker choose their handlers from lists that unit tests compare with the tables.
    if service not in {"s3", "sagemaker"}:
        others = set(model.operation_names) - table["operations"].keys()
        problems += [f"{it} is offered without classes" for it in others if is_offered(client, it)]
    return [f"{service}: {problem}" for problem in sorted(problems)]


# Lambda looks for the function in a request's path before it looks at the operation.
boto3.client("lambda").create_function(
    FunctionName="x", Role=ROLE, Runtime="python3.12", Handler="a.b", Code={"ZipFile": EMPTY_ZIP}
)

all_problems = []
for path in sorted((CRATE / "src/members").glob("*.toml")):
    if path.stem != "reasons":
        all_problems += check_service(path.stem, tomllib.loads(path.read_text()))
assert not all_problems, "\n".join(all_problems)
