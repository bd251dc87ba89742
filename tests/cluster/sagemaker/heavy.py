"""Creates models whose imports `leader_tasks.rs` watches."""

import io
import sys
import tarfile

import boto3

AWS = "763104351884.dkr.ecr.us-east-1.amazonaws.com"


def upload(name: str, files: dict[str, bytes]) -> str:
    """Packs the files of a model, and returns their address."""
    packed = io.BytesIO()
    with tarfile.open(fileobj=packed, mode="w:gz", compresslevel=1) as archive:
        for path, content in files.items():
            entry = tarfile.TarInfo(path)
            entry.size = len(content)
            archive.addfile(entry, io.BytesIO(content))
    s3 = boto3.client("s3")
    s3.create_bucket(Bucket=name)
    s3.put_object(Bucket=name, Key="model.tar.gz", Body=packed.getvalue())
    return f"s3://{name}/model.tar.gz"


def container(name: str) -> dict[str, object]:
    """The container of the model with this name."""
    if name.startswith("remote"):
        image = (
            f"{AWS}/huggingface-pytorch-tgi-inference:2.4.0-tgi3.0.1-gpu-py311-cu124-ubuntu22.04"
        )
        # Further arguments are variables, as NAME=VALUE.
        given = dict(argument.split("=", 1) for argument in sys.argv[2:])
        return {"Image": image, "Environment": {"HF_MODEL_ID": "org/model", **given}}
    if name == "greedy":
        # Each of these numbers takes 32 bytes when it is parsed.
        files = {"model.json": b"[" + b"0," * 20_000_000 + b"0]", "model.safetensors": b""}
        return {"Image": "x/image-classification:1", "ModelDataUrl": upload(name, files)}
    data = upload(name, {"code/inference.py": b"def model_fn(folder): return 7\n"})
    return {"Image": "x/sagemaker-scikit-learn:1.2-1-cpu-py3", "ModelDataUrl": data}


sagemaker = boto3.client("sagemaker")
for model in sys.argv[1].split():
    sagemaker.create_model(
        ModelName=model,
        PrimaryContainer=container(model),
        ExecutionRoleArn="arn:aws:iam::000000000000:role/cohort",
    )
