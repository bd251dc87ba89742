"""Tests the /opt/ml folders of training and processing jobs, on one worker with two slots."""

import io
import pathlib
import sys
import tarfile

sys.path.append(str(pathlib.Path(__file__).parents[1] / "sagemaker"))
from support import (
    ROLE,
    SKLEARN,
    channel,
    end,
    get,
    instances,
    put,
    s3,
    sagemaker,
    same,
    start,
)


def read_objects(prefix):
    listing = s3.list_objects_v2(Bucket="mine", Prefix=prefix).get("Contents", [])
    return {
        entry["Key"].removeprefix(prefix): get(entry["Key"]).decode().strip() for entry in listing
    }


def read_archive(key):
    with tarfile.open(fileobj=io.BytesIO(get(key))) as archive:
        return {
            entry.name: entry.linkname or archive.extractfile(entry).read().decode().strip()
            for entry in archive
            if not entry.isdir()
        }


for key in ("data/a", "data/b", "data/more/c", "saved/old", "saved/kept", "saved/step-1/x"):
    put(key, key[-1])
# This object is too large to be copied into the job's folder.
put("large/1", bytes(65 << 20))
put("large/other/2", "2")

TRAINING_SCRIPT = """
set -e
cd /opt/ml
host=$SM_CURRENT_HOST
test -z "$(find . -type l)"
rm -rf model
mkdir model
(cd input/data; find all large one -type f | sort | xargs) > model/found-$host
ls model | xargs > output/data/own-$host
rm -rf input/data/all input/data/large/* input/data/one/*
if [ $host = algo-2 ]; then exit 0; fi
cd checkpoints
rm -r old step-1
mkdir step-2
echo 2 > step-2/x
ln -s /opt/ml/checkpoints/step-2 last
ln -s last/x best
ln -s gone dangling
cd ../model
ln -s ../checkpoints/last weights
ln -s weights/x inner
echo changed > ../input/data/large/new
ln -s /opt/ml/input/data/large/new data
echo $TRAINING_JOB_NAME $SM_CURRENT_INSTANCE_TYPE $PWD ${PYTHONPATH%%:*} > variables
"""
put("script", TRAINING_SCRIPT)
channels = [
    channel("run", "script"),
    channel("all", "data/"),
    channel("large", "large/", "ShardedByS3Key"),
    channel("one", "large/1"),
]
start(
    "Real",
    2,
    script="sh /opt/ml/input/data/run/script",
    InputDataConfig=channels,
    CheckpointConfig={"S3Uri": "s3://mine/saved"},
)
end("Real")

expected_model_files = {
    "found-algo-1": "all/a all/b all/more/c large/1 one/1",
    "found-algo-2": "all/a all/b all/more/c large/other/2 one/1",
    "weights/x": "2",
    "inner": "weights/x",
    "data": "changed",
    "variables": "Real ml.m5.large /opt/ml/model /opt/ml/code",
}
same(read_archive("out/Real/output/model.tar.gz"), expected_model_files)
expected_output_files = {f"own-algo-{number}": f"found-algo-{number}" for number in (1, 2)}
same(read_archive("out/Real/output/output.tar.gz"), expected_output_files)
same(read_objects("saved/"), {"kept": "t", "step-2/x": "2", "last/x": "2", "best": "2"})
same((get("data/a"), len(get("large/1"))), (b"a", 65 << 20))

# The output folder is inside the input folder.
PROCESSING_SCRIPT = """
set -e
cd /opt/ml/processing/in
rm -r out
mkdir out
find . -name "?" -type f -exec cat {} + > all
mv all out/$RANK
ln -s $RANK out/link-$RANK
"""
source = channel("in", "data/", "ShardedByS3Key")["DataSource"]["S3DataSource"]
output = {"S3Uri": "s3://mine/result", "S3UploadMode": "EndOfJob"}
output["LocalPath"] = "/opt/ml/processing/in/out"
sagemaker.create_processing_job(
    ProcessingJobName="process",
    RoleArn=ROLE,
    ProcessingResources={"ClusterConfig": instances(2)},
    AppSpecification={
        "ImageUri": SKLEARN,
        "ContainerEntrypoint": ["sh", "-c", "; ".join(PROCESSING_SCRIPT.strip().splitlines())],
    },
    ProcessingInputs=[
        {"InputName": "in", "S3Input": source | {"LocalPath": "/opt/ml/processing/in"}}
    ],
    ProcessingOutputConfig={"Outputs": [{"OutputName": "out", "S3Output": output}]},
)
sagemaker.get_waiter("processing_job_completed_or_stopped").wait(ProcessingJobName="process")

results = {name: "".join(sorted(text)) for name, text in read_objects("result/").items()}
same(results, {"0": "ac", "link-0": "ac", "1": "b", "link-1": "b"})
