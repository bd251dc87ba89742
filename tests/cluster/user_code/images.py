"""Tests that custom images are started the way SageMaker starts them.

Arguments: the compiled images.c, and a working folder.
"""

import socket
import sys
import threading
import time
from pathlib import Path

sys.path.append(str(Path(__file__).parents[1] / "sagemaker"))
from support import ROLE, boto3, instances, pack, put, refused, sagemaker, same, write_image

BINARY = Path(sys.argv[1]).read_bytes()
FOLDER = Path(sys.argv[2])


def build_image(name, files=None, **config):
    files = {"bin/python3": BINARY, "app/main.py": b"", **(files or {})}
    return write_image(FOLDER / name, files, **config)


def wait_until_settled(describe, status, **request):
    while (description := describe(**request))[status] in ("InProgress", "Creating", "Updating"):
        time.sleep(0.2)
    return description


STANDARD_CONFIG = {"Entrypoint": ["python3", "main.py"], "Cmd": ["own"], "WorkingDir": "/app"}
standard_image = build_image("usual", **STANDARD_CONFIG)
no_entrypoint_image = build_image("bare", Cmd=["python3", "app/main.py"])
toolkit_files = {"bin/train": b"import sagemaker_training", "opt/ml/code/baked.py": b""}
toolkit_image = build_image(
    "toolkit",
    toolkit_files,
    Entrypoint=["python3", "/opt/ml/code/t.py", "baked.py"],
    WorkingDir="/opt/ml/code",
)

put("source", pack({"t.py": b""}, "w:gz"))
script = {"sagemaker_program": "t.py", "sagemaker_submit_directory": "s3://mine/source", "n": "1"}
entrypoint = {"ContainerEntrypoint": ["python3", "-u"]}
arguments = {"ContainerArguments": ["a"]}

# In the expected output, "!" marks each argument that names an existing file.
training_cases = [
    (standard_image, {}, {}, "/app: python3 main.py! train"),
    (standard_image, arguments, {}, "/app: python3 main.py! a"),
    (standard_image, entrypoint | arguments, {}, "/app: python3 -u a"),
    (standard_image, {}, script, "/opt/ml/code: python3 t.py! -n 1"),
    (toolkit_image, {}, script, "/opt/ml/code: python3 /opt/ml/code/t.py! baked.py! train"),
]
processing_cases = [
    (standard_image, {}, "/app: python3 main.py! own"),
    (standard_image, entrypoint, "/app: python3 -u"),
    (no_entrypoint_image, {}, "/: python3 app/main.py!"),
]

for number, (name, overrides, parameters, _) in enumerate(training_cases):
    sagemaker.create_training_job(
        TrainingJobName=f"t{number}",
        AlgorithmSpecification={"TrainingImage": name, "TrainingInputMode": "File", **overrides},
        HyperParameters=parameters,
        OutputDataConfig={"S3OutputPath": "s3://mine/out"},
        ResourceConfig=instances(1),
        RoleArn=ROLE,
    )

for number, (name, overrides, _) in enumerate(processing_cases):
    sagemaker.create_processing_job(
        ProcessingJobName=f"p{number}",
        AppSpecification={"ImageUri": name, **overrides},
        ProcessingResources={"ClusterConfig": instances(1)},
        RoleArn=ROLE,
    )

for job_kind, cases in (("Training", training_cases), ("Processing", processing_cases)):
    describe = getattr(sagemaker, f"describe_{job_kind.lower()}_job")
    for number, (*_, expected) in enumerate(cases):
        name = {f"{job_kind}JobName": f"{job_kind[0].lower()}{number}"}
        reason = wait_until_settled(describe, f"{job_kind}JobStatus", **name)["FailureReason"]
        assert f"<{expected}>" in reason, (expected, reason)

host_server = socket.create_server(("127.0.0.1", 0))


def serve_greetings():
    while True:
        with host_server.accept()[0] as caller:
            caller.sendall(b"outside")


threading.Thread(target=serve_greetings, daemon=True).start()


def create_endpoint_config(name, model):
    variant = {"VariantName": "v", "InitialInstanceCount": 2, "InstanceType": "ml.m5.large"}
    variants = [{**variant, "ModelName": model}]
    sagemaker.create_endpoint_config(EndpointConfigName=name, ProductionVariants=variants)


def deploy(create_or_update, name, image, **variables):
    port = str(host_server.getsockname()[1])
    variables = {"VERSION": name, "STATUS": "200 OK", "OUTSIDE": port, **variables}
    container = {"Image": image, "Environment": variables}
    sagemaker.create_model(ModelName=name, PrimaryContainer=container, ExecutionRoleArn=ROLE)
    create_endpoint_config(name, name)
    create_or_update(EndpointName="e", EndpointConfigName=name)
    return wait_until_settled(sagemaker.describe_endpoint, "EndpointStatus", EndpointName="e")


def check_replicas(version):
    runtime = boto3.client("sagemaker-runtime")
    ports = set()
    while len(ports) < 2:
        response = runtime.invoke_endpoint(EndpointName="e", Body=b"1")["Body"].read().decode()
        replica_info, _, port = response.rpartition(" ")
        same(replica_info, f"{version} /app own=1 outside 127.0.0.1")
        ports.add(port)
    assert "8080" not in ports


refused('Could not find model "arn:aws:sagemaker:', create_endpoint_config, "none", "missing")
same(deploy(sagemaker.create_endpoint, "first", standard_image).get("FailureReason"), None)
check_replicas("first")

# Running as a different user from the worker requires a user namespace.
other_user_image = build_image("other", User="7:8", **STANDARD_CONFIG)
same(deploy(sagemaker.update_endpoint, "second", other_user_image).get("FailureReason"), None)

unhealthy_endpoint = deploy(
    sagemaker.update_endpoint, "sick", standard_image, STATUS="503 No", COHORT_PING_SECONDS="2"
)
assert "did not pass the ping health check within 2 s: " in unhealthy_endpoint["FailureReason"], (
    unhealthy_endpoint
)
same(
    (unhealthy_endpoint["EndpointStatus"], unhealthy_endpoint["EndpointConfigName"]),
    ("InService", "second"),
)
check_replicas("second")
sagemaker.delete_endpoint(EndpointName="e")
