"""Creates the models whose imports `leader_tasks.rs` monitors."""

import io
import sys
import tarfile

import boto3

AWS_REGISTRY = "763104351884.dkr.ecr.us-east-1.amazonaws.com"


def upload_model(name: str, files: dict[str, bytes]) -> str:
    """Packs and uploads a model's files, and returns the S3 URI."""
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w:gz", compresslevel=1) as archive:
        for path, content in files.items():
            entry = tarfile.TarInfo(path)
            entry.size = len(content)
            archive.addfile(entry, io.BytesIO(content))

    s3 = boto3.client("s3")
    s3.create_bucket(Bucket=name)
    s3.put_object(Bucket=name, Key="model.tar.gz", Body=buffer.getvalue())
    return f"s3://{name}/model.tar.gz"


def container_for(name: str) -> dict[str, object]:
    """Returns the container definition for the model `name`."""
    if name.startswith("remote"):
        image = f"{AWS_REGISTRY}/huggingface-pytorch-tgi-inference:2.4.0-tgi3.0.1-gpu-py311-cu124-ubuntu22.04"
        # The remaining arguments are environment variables, as NAME=VALUE.
        variables = dict(argument.split("=", 1) for argument in sys.argv[2:])
        return {"Image": image, "Environment": {"HF_MODEL_ID": "org/model", **variables}}

    if name == "greedy":
        # This model needs a lot of memory to import: each of these numbers takes 32 bytes when it is parsed.
        files = {"model.json": b"[" + b"0," * 20_000_000 + b"0]", "model.safetensors": b""}
        return {"Image": "x/image-classification:1", "ModelDataUrl": upload_model(name, files)}

    model_uri = upload_model(name, {"code/inference.py": b"def model_fn(folder): return 7\n"})
    return {"Image": "x/sagemaker-scikit-learn:1.2-1-cpu-py3", "ModelDataUrl": model_uri}


sagemaker = boto3.client("sagemaker")
for model in sys.argv[1].split():
    sagemaker.create_model(
        ModelName=model,
        PrimaryContainer=container_for(model),
        ExecutionRoleArn="arn:aws:iam::000000000000:role/cohort",
    )
