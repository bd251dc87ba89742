"""Tests inference components with the SDK, with roles enabled.

Arguments: the `cluster` binary and the cluster folder.
"""

from multiprocessing.pool import ThreadPool

from sagemaker import Model, Predictor, Session
from sagemaker.compute_resource_requirements import ResourceRequirements
from sagemaker.enums import EndpointType
from support import ROLE, SKLEARN, cluster, pack, refused, same, until
from team import ann, bob, create_client, create_session, eve

sagemaker = create_client(ann, "sagemaker")
s3 = create_client(ann, "s3")
sdk_session = Session(ann, default_bucket="images")
runtime = create_client(ann, "sagemaker-runtime")
scaling = create_client(ann, "application-autoscaling")
FIRST, SECOND = ({"InferenceComponentName": name} for name in ("First", "second"))


def data(value):
    code = f"def model_fn(folder): return {value}\ndef predict_fn(data, model): return int(model * data)\n"
    s3.put_object(
        Bucket="images", Key=value, Body=pack({"code/inference.py": code.encode()}, "w:gz")
    )
    return f"s3://images/{value}"


def invoke(named, by=runtime, endpoint="Shared"):
    request = {"EndpointName": endpoint, "ContentType": "application/json", "Body": "2"}
    return by.invoke_endpoint(**request, **named)["Body"].read()


def wait_until_in_service(component, copies=1):
    def poll():
        description = sagemaker.describe_inference_component(**component)
        state = (
            description["InferenceComponentStatus"],
            description["RuntimeConfig"]["CurrentCopyCount"],
        )
        assert state[0] != "Failed", description
        return state == ("InService", copies) and description

    return until(poll)


def list_components(api_client=sagemaker, **filters):
    response = api_client.list_inference_components(SortBy="Name", SortOrder="Ascending", **filters)
    return [entry["InferenceComponentName"] for entry in response["InferenceComponents"]]


model = Model(SKLEARN, data("3"), ROLE, Predictor, name="thrice", sagemaker_session=sdk_session)
predictor = model.deploy(
    1,
    "ml.m5.large",
    endpoint_name="Shared",
    endpoint_type=EndpointType.INFERENCE_COMPONENT_BASED,
    inference_component_name="First",
    resources=ResourceRequirements(requests={"memory": 256, "num_cpus": 1, "copies": 1}),
)
same(predictor.predict("2", {"ContentType": "application/json"}), b"6")

create = sagemaker.create_inference_component
second_component = {**SECOND, "EndpointName": "Shared"}
oversized_spec = {
    "ModelName": "thrice",
    "ComputeResourceRequirements": {"MinMemoryRequiredInMb": 9000},
}
refused("but ml.m5.large has", create, **second_component, Specification=oversized_spec)
refused(
    "no variant `b`",
    create,
    **second_component,
    VariantName="b",
    Specification={"ModelName": "thrice"},
)
refused(
    "`cluster adapt`",
    create,
    **second_component,
    Specification={"BaseInferenceComponentName": "First"},
)
refused(
    "AccessDenied", create_client(eve, "sagemaker").create_inference_component, **second_component
)

create(
    **second_component, Specification={"Container": {"Image": SKLEARN, "ArtifactUrl": data("5")}}
)
wait_until_in_service(SECOND)
same((invoke(FIRST), invoke(SECOND)), (b"6", b"10"))
stream = runtime.invoke_endpoint_with_response_stream(
    **second_component, ContentType="application/json", Body="2"
)
same(b"".join(entry["PayloadPart"]["Bytes"] for entry in stream["Body"]), b"10")

refused("must specify an inference component: `first`, `second`", invoke, {})
refused("third of endpoint shared not found", invoke, {"InferenceComponentName": "third"})
refused("not found", invoke, FIRST, endpoint="second")
same(
    invoke(
        SECOND, create_client(create_session("ann", "--endpoint", "shared"), "sagemaker-runtime")
    ),
    b"10",
)
for unauthorized_user in (bob, eve):
    refused("AccessDenied", invoke, FIRST, create_client(unauthorized_user, "sagemaker-runtime"))

same(list_components(), ["First", "second"])
same(list_components(EndpointNameEquals="a") + list_components(create_client(eve, "sagemaker")), [])
same([entry["EndpointName"] for entry in sagemaker.list_endpoints()["Endpoints"]], ["Shared"])
same({entry["name"] for entry in cluster("endpoints")}, {"first", "second"})
refused("AccessDenied", create_client(eve, "sagemaker").describe_inference_component, **FIRST)
deploy_args = ["--project", "vision", "deploy", "thrice", "--name", "shared"]
cluster(*deploy_args, fails_with="is for inference components")

# The first component serves every request while the second is updated and deleted.
stop_flag = []
pool = ThreadPool(1)
background_requests = pool.apply_async(until, [lambda: same(invoke(FIRST), b"6") or stop_flag])
# The second model fails to load, because `unknown` is an undefined name in its script. The previous model then
# stays in service and in the description.
for value in ("7", "unknown"):
    container = {"Image": SKLEARN, "ArtifactUrl": data(value)}
    sagemaker.update_inference_component(**SECOND, Specification={"Container": container})
    description = wait_until_in_service(SECOND)
    same(invoke(SECOND), b"14")
    same(description["Specification"]["Container"]["ArtifactUrl"], "s3://images/7")
assert "unknown" in description["FailureReason"], description

sagemaker.update_inference_component_runtime_config(**SECOND, DesiredRuntimeConfig={"CopyCount": 1})
same(wait_until_in_service(SECOND)["Specification"], description["Specification"])
sagemaker.delete_inference_component(**SECOND)
refused("Could not find inference component", sagemaker.describe_inference_component, **SECOND)
same([entry["ModelName"] for entry in sagemaker.list_models()["Models"]], ["thrice"])
stop_flag.append(True)
background_requests.get()

sagemaker.update_inference_component_runtime_config(**FIRST, DesiredRuntimeConfig={"CopyCount": 2})
wait_until_in_service(FIRST, 2)

target = {"ServiceNamespace": "sagemaker", "ResourceId": "inference-component/First"}
target["ScalableDimension"] = "sagemaker:inference-component:DesiredCopyCount"
scaling.register_scalable_target(**target, MinCapacity=1, MaxCapacity=1)
metric = {"PredefinedMetricType": "SageMakerInferenceComponentInvocationsPerCopy"}
tracking = {"PredefinedMetricSpecification": metric, "TargetValue": 5}
scaling.put_scaling_policy(
    **target, PolicyName="a", TargetTrackingScalingPolicyConfiguration=tracking
)
same(len(scaling.describe_scaling_policies(**target)["ScalingPolicies"]), 1)
wait_until_in_service(FIRST)

sagemaker.delete_endpoint(EndpointName="Shared")
same(
    (list_components(), {entry["status"]["phase"] for entry in cluster("endpoints")}),
    ([], {"stopped"}),
)
