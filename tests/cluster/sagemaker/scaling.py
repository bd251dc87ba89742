"""Automatic scaling on a cluster with two slots."""

import time

from support import *

scaling, runtime = boto3.client("application-autoscaling"), boto3.client("sagemaker-runtime")
put("model/inference.py", "def model_fn(folder): pass\ndef transform_fn(model, body, kind, accept): return body.split(',')[1]")
sagemaker.create_model(ModelName="m", PrimaryContainer={"Image": SKLEARN, "ModelDataUrl": "https://s3-us-east-1.amazonaws.com/mine/model"})
variant = {"VariantName": "v", "ModelName": "m", "InitialInstanceCount": 1}
configure = lambda *variants: sagemaker.create_endpoint_config(EndpointConfigName="c", ProductionVariants=variants)
refused("two variants", configure, variant, variant)
refused("weight above 0", configure, variant | {"InitialVariantWeight": 0})
configure(variant)
sagemaker.create_endpoint(EndpointName="E", EndpointConfigName="c")
sagemaker.get_waiter("endpoint_in_service").wait(EndpointName="E")


def ask_until(desired, current):
    deadline = time.monotonic() + 90
    while True:
        same(runtime.invoke_endpoint(EndpointName="E", ContentType="text/csv", Body="1,2")["Body"].read(), b"2")
        found = sagemaker.describe_endpoint(EndpointName="E")
        counts = [found["ProductionVariants"][0][f"{kind}InstanceCount"] for kind in ("Desired", "Current")]
        if counts == [desired, current] and found["EndpointStatus"] == "InService":
            return
        assert time.monotonic() < deadline, found
        time.sleep(0.1)


target = {"ServiceNamespace": "sagemaker", "ResourceId": "endpoint/E/variant/v"}
target["ScalableDimension"] = "sagemaker:variant:DesiredInstanceCount"
metric = {"PredefinedMetricType": "SageMakerVariantInvocationsPerInstance"}
policy = target | {"PolicyName": "p", "PolicyType": "TargetTrackingScaling"}
policy["TargetTrackingScalingPolicyConfiguration"] = {"TargetValue": 0.1, "PredefinedMetricSpecification": metric}
refused("ObjectNotFoundException", scaling.put_scaling_policy, **policy)
refused("at least 1", scaling.register_scalable_target, MinCapacity=0, MaxCapacity=3, **target)
scaling.register_scalable_target(MinCapacity=1, MaxCapacity=3, **target)
refused("only TargetTrackingScaling", scaling.put_scaling_policy, **policy | {"PolicyType": "StepScaling"})
refused("PutScheduledAction", scaling.put_scheduled_action, ScheduledActionName="s", **target)
scaling.put_scaling_policy(**policy)
same([one["PolicyName"] for one in scaling.describe_scaling_policies(**target)["ScalingPolicies"]], ["p"])
ask_until(3, 2)
# An update does not wait for the replica that has no slot.
sagemaker.create_endpoint_config(EndpointConfigName="d", ProductionVariants=[variant])
sagemaker.update_endpoint(EndpointName="E", EndpointConfigName="d", RetainAllVariantProperties=True)
ask_until(3, 2)
scaling.register_scalable_target(MaxCapacity=1, **target)
ask_until(1, 1)
more = [{"VariantName": "v", "DesiredInstanceCount": 2}]
refused("must be 1 to 1", sagemaker.update_endpoint_weights_and_capacities, EndpointName="E", DesiredWeightsAndCapacities=more)
scaling.delete_scaling_policy(PolicyName="p", **target)
same(scaling.describe_scaling_policies(**target)["ScalingPolicies"], [])
targets = lambda: scaling.describe_scalable_targets(ServiceNamespace="sagemaker")["ScalableTargets"]
same([one["MaxCapacity"] for one in targets()], [1])
scaling.deregister_scalable_target(**target)
same(targets(), [])
