"""Tests that models and inference components lose the network wherever a request asks for it."""

import socket

import boto3
from support import ROLE, SKLEARN, pack, put, sagemaker, same, until

runtime = boto3.client("sagemaker-runtime")
listener = socket.create_server(("127.0.0.1", 0))
PROBE = f"""
import socket

def probe():
    return "cut off" if socket.socket().connect_ex({listener.getsockname()}) else "connected"

def model_fn(folder):
    return 1

def transform_fn(model, body, content_type, accept):
    return probe(), "text/plain"
"""
NEEDS_NETWORK = PROBE + "\nassert probe() == 'connected', 'this model needs the network'\n"


def upload(name: str, script: str) -> str:
    put(name, pack({"code/inference.py": script.encode()}, "w:gz"))
    return f"s3://mine/{name}"


def create_config(name: str, model: str | None, is_isolated: bool) -> str:
    variant = {"VariantName": "all", "InstanceType": "ml.m5.large", "InitialInstanceCount": 1}
    sagemaker.create_endpoint_config(
        EndpointConfigName=name,
        ProductionVariants=[variant | ({"ModelName": model} if model else {})],
        EnableNetworkIsolation=is_isolated,
    )
    return name


def wait_for_endpoint(name: str) -> str:
    """Waits until no change is in progress, and returns why the last one failed, if it did."""

    def poll() -> dict[str, str] | None:
        description: dict[str, str] = sagemaker.describe_endpoint(EndpointName=name)
        assert description["EndpointStatus"] != "Failed", description
        return description if description["EndpointStatus"] == "InService" else None

    return str(until(poll).get("FailureReason", ""))


def update(endpoint: str, config: str) -> str:
    sagemaker.update_endpoint(EndpointName=endpoint, EndpointConfigName=config)
    return wait_for_endpoint(endpoint)


def wait_for_component() -> None:
    def poll() -> bool:
        description = sagemaker.describe_inference_component(InferenceComponentName="part")
        assert "FailureReason" not in description, description
        return bool(description["InferenceComponentStatus"] == "InService")

    until(poll)


def ask(endpoint: str, **component: str) -> str:
    response = runtime.invoke_endpoint(EndpointName=endpoint, Body="1", **component)
    return str(response["Body"].read().decode())


container = {"Image": SKLEARN, "ModelDataUrl": upload("probe", PROBE)}
sagemaker.create_model(ModelName="probe", ExecutionRoleArn=ROLE, PrimaryContainer=container)

# A variant follows its configuration, although the model stays the same.
sagemaker.create_endpoint(
    EndpointName="plain", EndpointConfigName=create_config("open", "probe", False)
)
wait_for_endpoint("plain")
same(ask("plain"), "connected")
same(update("plain", create_config("closed", "probe", True)), "")
same(ask("plain"), "cut off")

# A model that is made from a package asks for isolation itself.
sagemaker.create_model_package_group(ModelPackageGroupName="probes")
package = sagemaker.create_model_package(
    ModelPackageGroupName="probes",
    InferenceSpecification={"Containers": [container]},
    ModelApprovalStatus="Approved",
)
sagemaker.create_model(
    ModelName="packaged",
    ExecutionRoleArn=ROLE,
    PrimaryContainer={"ModelPackageName": package["ModelPackageArn"]},
    EnableNetworkIsolation=True,
)
same(update("plain", create_config("packaged", "packaged", False)), "")
same(ask("plain"), "cut off")
sagemaker.delete_endpoint(EndpointName="plain")

# A component follows its endpoint, which is updating until the component has new replicas.
sagemaker.create_endpoint(
    EndpointName="host", EndpointConfigName=create_config("closed-pool", None, True)
)
wait_for_endpoint("host")
sagemaker.create_inference_component(
    InferenceComponentName="part",
    EndpointName="host",
    Specification={"Container": {"Image": SKLEARN, "ArtifactUrl": container["ModelDataUrl"]}},
)
wait_for_component()
same(ask("host", InferenceComponentName="part"), "cut off")

for config, expected in [
    (create_config("open-pool", None, False), "connected"),
    ("closed-pool", "cut off"),
    ("open-pool", "connected"),
]:
    same(update("host", config), "")
    same(ask("host", InferenceComponentName="part"), expected)

# The endpoint names a component that cannot start without the network.
online_container = {"Image": SKLEARN, "ArtifactUrl": upload("online", NEEDS_NETWORK)}
sagemaker.update_inference_component(
    InferenceComponentName="part", Specification={"Container": online_container}
)
wait_for_component()
failure = update("host", "closed-pool")
assert "`part` still has its previous network isolation" in failure, failure
assert "this model needs the network" in failure, failure

# An update of that component isolates it.
sagemaker.update_inference_component(
    InferenceComponentName="part", Specification={"ModelName": "probe"}
)
wait_for_component()
same(ask("host", InferenceComponentName="part"), "cut off")
same(wait_for_endpoint("host"), "")
