"""Inference components with the SDK, while roles are on. Arguments: the program, and the cluster's folder."""

from multiprocessing.pool import ThreadPool

from sagemaker import Model, Predictor, Session
from sagemaker.compute_resource_requirements import ResourceRequirements
from sagemaker.enums import EndpointType
from support import ROLE, SKLEARN, cluster, pack, refused, same, until
from team import ann, bob, client, eve, session

own, s3, sdk = client(ann, "sagemaker"), client(ann, "s3"), Session(ann, default_bucket="images")
runtime, scaling = client(ann, "sagemaker-runtime"), client(ann, "application-autoscaling")
FIRST, SECOND = ({"InferenceComponentName": name} for name in ("First", "second"))


def data(value):
    code = f"def model_fn(folder): return {value}\ndef predict_fn(data, model): return int(model * data)\n"
    s3.put_object(
        Bucket="images", Key=value, Body=pack({"code/inference.py": code.encode()}, "w:gz")
    )
    return f"s3://images/{value}"


def ask(named, by=runtime, endpoint="Shared"):
    request = {"EndpointName": endpoint, "ContentType": "application/json", "Body": "2"}
    return by.invoke_endpoint(**request, **named)["Body"].read()


def settled(named, copies=1):
    def find():
        found = own.describe_inference_component(**named)
        state = (found["InferenceComponentStatus"], found["RuntimeConfig"]["CurrentCopyCount"])
        assert state[0] != "Failed", found
        return state == ("InService", copies) and found

    return until(find)


def listed(by=own, **more):
    found = by.list_inference_components(SortBy="Name", SortOrder="Ascending", **more)
    return [it["InferenceComponentName"] for it in found["InferenceComponents"]]


model = Model(SKLEARN, data("3"), ROLE, Predictor, name="thrice", sagemaker_session=sdk)
predictor = model.deploy(
    1,
    "ml.m5.large",
    endpoint_name="Shared",
    endpoint_type=EndpointType.INFERENCE_COMPONENT_BASED,
    inference_component_name="First",
    resources=ResourceRequirements(requests={"memory": 256, "num_cpus": 1, "copies": 1}),
)
same(predictor.predict("2", {"ContentType": "application/json"}), b"6")
create, place = own.create_inference_component, {**SECOND, "EndpointName": "Shared"}
large = {"ModelName": "thrice", "ComputeResourceRequirements": {"MinMemoryRequiredInMb": 9000}}
refused("but ml.m5.large has", create, **place, Specification=large)
refused("no variant `b`", create, **place, VariantName="b", Specification={"ModelName": "thrice"})
refused("`cluster adapt`", create, **place, Specification={"BaseInferenceComponentName": "First"})
refused("AccessDenied", client(eve, "sagemaker").create_inference_component, **place)
create(**place, Specification={"Container": {"Image": SKLEARN, "ArtifactUrl": data("5")}})
settled(SECOND)
same((ask(FIRST), ask(SECOND)), (b"6", b"10"))
parts = runtime.invoke_endpoint_with_response_stream(
    **place, ContentType="application/json", Body="2"
)
same(b"".join(it["PayloadPart"]["Bytes"] for it in parts["Body"]), b"10")
refused("must name an inference component: `first`, `second`", ask, {})
refused("third of endpoint shared not found", ask, {"InferenceComponentName": "third"})
refused("not found", ask, FIRST, endpoint="second")
same(ask(SECOND, client(session("ann", "--endpoint", "shared"), "sagemaker-runtime")), b"10")
for stranger in (bob, eve):
    refused("AccessDenied", ask, FIRST, client(stranger, "sagemaker-runtime"))
same(listed(), ["First", "second"])
same(listed(EndpointNameEquals="a") + listed(client(eve, "sagemaker")), [])
same([it["EndpointName"] for it in own.list_endpoints()["Endpoints"]], ["Shared"])
same({it["name"] for it in cluster("endpoints")}, {"first", "second"})
refused("AccessDenied", client(eve, "sagemaker").describe_inference_component, **FIRST)
words = ["--project", "vision", "deploy", "thrice", "--name", "shared"]
cluster(*words, fails_with="is for inference components")

# The first one answers each request while the second is changed and deleted.
is_over, pool = [], ThreadPool(1)
asking = pool.apply_async(until, [lambda: same(ask(FIRST), b"6") or is_over])
# A model that cannot be loaded leaves the former one, also in the description.
for value in ("7", "unknown"):
    container = {"Image": SKLEARN, "ArtifactUrl": data(value)}
    own.update_inference_component(**SECOND, Specification={"Container": container})
    found = settled(SECOND)
    same(ask(SECOND), b"14")
    same(found["Specification"]["Container"]["ArtifactUrl"], "s3://images/7")
assert "unknown" in found["FailureReason"], found
own.update_inference_component_runtime_config(**SECOND, DesiredRuntimeConfig={"CopyCount": 1})
same(settled(SECOND)["Specification"], found["Specification"])
own.delete_inference_component(**SECOND)
refused("Could not find inference component", own.describe_inference_component, **SECOND)
same([it["ModelName"] for it in own.list_models()["Models"]], ["thrice"])
is_over.append(True)
asking.get()

own.update_inference_component_runtime_config(**FIRST, DesiredRuntimeConfig={"CopyCount": 2})
settled(FIRST, 2)
target = {"ServiceNamespace": "sagemaker", "ResourceId": "inference-component/First"}
target["ScalableDimension"] = "sagemaker:inference-component:DesiredCopyCount"
scaling.register_scalable_target(**target, MinCapacity=1, MaxCapacity=1)
metric = {"PredefinedMetricType": "SageMakerInferenceComponentInvocationsPerCopy"}
tracking = {"PredefinedMetricSpecification": metric, "TargetValue": 5}
scaling.put_scaling_policy(
    **target, PolicyName="a", TargetTrackingScalingPolicyConfiguration=tracking
)
same(len(scaling.describe_scaling_policies(**target)["ScalingPolicies"]), 1)
settled(FIRST)

own.delete_endpoint(EndpointName="Shared")
same((listed(), {it["status"]["phase"] for it in cluster("endpoints")}), ([], {"stopped"}))
