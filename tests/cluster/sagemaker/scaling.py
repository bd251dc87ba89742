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
refused("at least MinCapacity", scaling.register_scalable_target, MinCapacity=4, MaxCapacity=3, **target)
scaling.register_scalable_target(MinCapacity=1, MaxCapacity=3, **target)
tagged = {"ResourceARN": scaling.register_scalable_target(Tags={"a": "1", "b": "2"}, **target)["ScalableTargetARN"]}
scaling.tag_resource(**tagged, Tags={"c": "3"})
scaling.untag_resource(**tagged, TagKeys=["a"])
same(scaling.list_tags_for_resource(**tagged)["Tags"], {"b": "2", "c": "3"})
refused("ResourceNotFoundException", scaling.list_tags_for_resource, ResourceARN=tagged["ResourceARN"] + "x")
refused("only TargetTrackingScaling and StepScaling", scaling.put_scaling_policy, **policy | {"PolicyType": "PredictiveScaling"})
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

# An alarm of CloudWatch starts a step policy, and a scheduled action takes the replica away again.
watch = boto3.client("cloudwatch")
scaling.register_scalable_target(MinCapacity=0, MaxCapacity=2, **target)
steps = {"AdjustmentType": "ChangeInCapacity", "Cooldown": 300, "StepAdjustments": [{"MetricIntervalLowerBound": 0, "ScalingAdjustment": 1}]}
arn = scaling.put_scaling_policy(PolicyName="up", PolicyType="StepScaling", StepScalingPolicyConfiguration=steps, **target)["PolicyARN"]
rule = {"Statistic": "Average", "Period": 60, "EvaluationPeriods": 1, "Threshold": 5, "ComparisonOperator": "GreaterThanThreshold"}
watch.put_metric_alarm(AlarmName="Many Orders", Namespace="shop", MetricName="orders", AlarmActions=[arn], **rule)
watch.set_alarm_state(AlarmName="Many Orders", StateValue="ALARM", StateReason="a test")
ask_until(2, 2)
[found] = scaling.describe_scaling_policies(**target)["ScalingPolicies"]
same((found["StepScalingPolicyConfiguration"], found["Alarms"][0]["AlarmName"]), (steps, "Many Orders"))
action = target | {"ScheduledActionName": "night", "ScalableTargetAction": {"MaxCapacity": 1}}
refused("expected at(", scaling.put_scheduled_action, Schedule="nightly", **action)
scaling.put_scheduled_action(Schedule="cron(0 22 ? * MON-FRI *)", Timezone="Europe/Berlin", **action)
scaling.put_scheduled_action(Schedule="rate(1 hour)", StartTime=int(time.time()) + 2, **action)
[found] = scaling.describe_scheduled_actions(**target)["ScheduledActions"]
same((found["Schedule"], found["Timezone"], found["ScalableTargetAction"]), ("rate(1 hour)", "Europe/Berlin", {"MaxCapacity": 1}))
ask_until(1, 1)
same([one["MaxCapacity"] for one in targets()], [1])
causes = [one["Cause"] for one in scaling.describe_scaling_activities(**target)["ScalingActivities"]]
assert "night" in causes[0] and "Many Orders" in causes[1], causes
scaling.delete_scheduled_action(ScheduledActionName="night", **target)
refused("ObjectNotFoundException", scaling.delete_scheduled_action, ScheduledActionName="night", **target)
scaling.deregister_scalable_target(**target)
same(targets(), [])


def update(name, variant):
    sagemaker.create_endpoint_config(EndpointConfigName=name, ProductionVariants=[variant])
    sagemaker.update_endpoint(EndpointName="E", EndpointConfigName=name)
    return described()


def described():
    sagemaker.get_waiter("endpoint_in_service").wait(EndpointName="E")
    return sagemaker.describe_endpoint(EndpointName="E")["ProductionVariants"][0]


managed = {"Status": "ENABLED", "MinInstanceCount": 0, "MaxInstanceCount": 2}
same(update("managed", variant | {"ManagedInstanceScaling": managed})["ManagedInstanceScaling"], managed)
scaling.deregister_scalable_target(**target)

config = {"MemorySizeInMB": 1024, "MaxConcurrency": 2}
refused("both ServerlessConfig and InitialInstanceCount", configure, variant | {"ServerlessConfig": config})
serverless = {"VariantName": "v", "ModelName": "m", "ServerlessConfig": config}
refused("multiple of 1024", configure, serverless | {"ServerlessConfig": config | {"MemorySizeInMB": 1500}})
same(update("serverless", serverless)["CurrentServerlessConfig"], config)
more = [{"VariantName": "v", "ServerlessUpdateConfig": {"ProvisionedConcurrency": 1}}]
sagemaker.update_endpoint_weights_and_capacities(EndpointName="E", DesiredWeightsAndCapacities=more)
same(described()["CurrentServerlessConfig"], config | {"ProvisionedConcurrency": 1})
refused("DesiredProvisionedConcurrency", scaling.register_scalable_target, MinCapacity=2, MaxCapacity=2, **target)
target["ScalableDimension"] = "sagemaker:variant:DesiredProvisionedConcurrency"
scaling.register_scalable_target(MinCapacity=2, MaxCapacity=2, **target)
same(described()["CurrentServerlessConfig"]["ProvisionedConcurrency"], 2)
same(runtime.invoke_endpoint(EndpointName="E", ContentType="text/csv", Body="1,2")["Body"].read(), b"2")
