"""Tests which objects a training job reads and writes. The results must be the same for a folder store and for S3."""

from support import *

for key in ("set/train/1", "set/train/a b/2", "set/train-2", "set/test", "saved/old", "saved/kept"):
    put(key, key)
# S3 consoles create empty objects like this one to represent folders.
put("set/train/", "")
put("list", '[{"prefix": "s3://mine/set/"}, "test", "train/1"]')

manifest_channel = channel("listed", "list", kind="ManifestFile")
# Maps channel names to S3 prefixes. "more" matches a folder and its sibling `train-2`, "part" is a
# partial file name, and "one" is an exact key.
keys = {"folder": "set/train/", "more": "set/train", "part": "set/te", "one": "set/test"}
input_channels = [manifest_channel] + [channel(name, key) for name, key in keys.items()]
script = "cd /opt/ml/input/data; grep -r . * > ../../model/files; echo changed > part/test"
script += "; cd /opt/ml/checkpoints; mv old new"
uncompressed_output = {"S3OutputPath": "s3://mine", "CompressionType": "NONE"}
checkpoint_config = {"S3Uri": "s3://mine/saved"}
start(
    "selects",
    script=script,
    InputDataConfig=input_channels,
    OutputDataConfig=uncompressed_output,
    CheckpointConfig=checkpoint_config,
)
# `end` waits for the job named "selects" and returns its description.
assert "TrainingTimeInSeconds" in end("selects")

actual = dict(line.split(":") for line in get("selects/output/model/files").decode().splitlines())
expected = {
    "folder/1": "set/train/1",
    "folder/a b/2": "set/train/a b/2",
    "listed/test": "set/test",
    "listed/train/1": "set/train/1",
    "more/1": "set/train/1",
    "more/a b/2": "set/train/a b/2",
    "more/train-2": "set/train-2",
    "one/test": "set/test",
    "part/test": "set/test",
}
same(actual, expected)
same(get("set/test"), b"set/test")
checkpoint_objects = s3.list_objects_v2(Bucket="mine", Prefix="saved/")["Contents"]
same([entry["Key"] for entry in checkpoint_objects], ["saved/kept", "saved/new"])

# Each attempt to start the job named "no" must fail with the given message.
refused("No S3 objects", start, "no", script="true", InputDataConfig=[channel("none", "set/x")])
put("set/train/train-2/x", "1")
refused(
    "two objects would map to `train-2`",
    start,
    "no",
    script="true",
    InputDataConfig=[channel("both", "set/train")],
)

for manifest, message in [
    ("", "expected ["),
    ('["test"]', "expected ["),
    ('[{"prefix": "s3://mine/set/"}]', "No S3 objects"),
    ('[{"prefix": "s3://mine/set/"}, "train"]', "there is no object s3://mine/set/train"),
    ('[{"prefix": "s3://mine/set/"}, "../list"]', "there is no object"),
]:
    put("list", manifest)
    refused(message, start, "no", script="true", InputDataConfig=[manifest_channel])
