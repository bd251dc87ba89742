"""Runs jobs of several instance types on a host with two GPUs. Each job prints its resources."""

from support import ROLE, SKLEARN, end, instances, refused, sagemaker, start

PRINT_RESOURCES = 'echo "[$CUDA_VISIBLE_DEVICES] $SM_NUM_GPUS of $SM_CURRENT_INSTANCE_TYPE, $SM_NUM_CPUS $OMP_NUM_THREADS"'


def resource_config(kind, count=1):
    return instances(count) | {"InstanceType": kind}


for name, kind, count in [
    ("large", "ml.g5.12xlarge", 1),
    ("own", "ml.lab.small", 2),
    ("many", "ml.lab.small", 3),
]:
    start(name, script=PRINT_RESOURCES, ResourceConfig=resource_config(kind, count))
    end(name)
refused(
    "enum value set",
    start,
    "unknown",
    script=PRINT_RESOURCES,
    ResourceConfig=resource_config("ml.lab.huge"),
)

sagemaker.create_processing_job(
    ProcessingJobName="processing",
    RoleArn=ROLE,
    AppSpecification={"ImageUri": SKLEARN, "ContainerEntrypoint": ["sh", "-c", PRINT_RESOURCES]},
    ProcessingResources={"ClusterConfig": resource_config("ml.lab.small")},
)
sagemaker.get_waiter("processing_job_completed_or_stopped").wait(ProcessingJobName="processing")
