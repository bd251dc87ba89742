//! Trains SageMaker's built-in XGBoost and image classification algorithms with boto3.

use std::fs;

use super::{find_python, run_client_script};
use crate::common::{cluster_up_with_slots, new_scratch_dir};

/// Trains the built-in XGBoost algorithm on two instances, then trains the same model by calling
/// the library from a script.
const XGBOOST_SCRIPT: &str = r#"
import boto3, io, random, tarfile
s3, sagemaker = boto3.client("s3"), boto3.client("sagemaker")
s3.create_bucket(Bucket="mine")
random.seed(1)
rows = [[random.random() for _ in range(4)] for _ in range(400)]
table = "".join(",".join(map(str, [sum(row) > 2 and 1 or 0, *row])) + "\n" for row in rows)
s3.put_object(Bucket="mine", Key="train/a.csv", Body=table.encode())
script = b'''
import json, os, sys, xgboost
table = __import__("pandas").read_csv("/opt/ml/input/data/train/a.csv", header=None)
data, log = xgboost.DMatrix(table.iloc[:, 1:].to_numpy(), label=table[0]), {}
parameters = {"objective": "binary:logistic", "tree_method": "hist"}
xgboost.train(parameters, data, 5, evals=[(data, "train")], evals_result=log, verbose_eval=False)
open(os.environ["CLUSTER_METRICS_FILE"], "w").write(json.dumps({"train:logloss": log["train"]["logloss"][-1]}))
'''
source = io.BytesIO()
with tarfile.open(fileobj=source, mode="w:gz") as archive:
    entry = tarfile.TarInfo("plain.py")
    entry.size = len(script)
    archive.addfile(entry, io.BytesIO(script))
s3.put_object(Bucket="mine", Key="source", Body=source.getvalue())
def train(name, count, hyperparameters):
    data = {"S3DataSource": {"S3DataType": "S3Prefix", "S3Uri": "s3://mine/train"}}
    sagemaker.create_training_job(
        TrainingJobName=name, HyperParameters=hyperparameters,
        AlgorithmSpecification={"TrainingImage": "x/sagemaker-xgboost:1.7-1", "TrainingInputMode": "File"},
        InputDataConfig=[{"ChannelName": "train", "DataSource": data, "ContentType": "text/csv"}],
        OutputDataConfig={"S3OutputPath": "s3://mine/out"}, RoleArn="arn:aws:iam::000000000000:role/cohort",
        ResourceConfig={"InstanceType": "ml.m5.large", "InstanceCount": count, "VolumeSizeInGB": 1},
        StoppingCondition={"MaxRuntimeInSeconds": 600})
    sagemaker.get_waiter("training_job_completed_or_stopped").wait(TrainingJobName=name)
    found = sagemaker.describe_training_job(TrainingJobName=name)["FinalMetricDataList"]
    print({metric["MetricName"]: metric["Value"] for metric in found})
train("two", 2, {"num_round": "5", "objective": "binary:logistic", "tree_method": "hist"})
train("plain", 1, {"sagemaker_program": "plain.py", "sagemaker_submit_directory": "s3://mine/source"})
"#;

#[test]
fn xgboost_trains_the_same_model_on_several_instances() {
    let Some(python) = find_python("COHORT_MOTO_SERVER") else { return };
    let temp_dir = &*new_scratch_dir();
    let cluster_dir = temp_dir.join("c");
    let _cluster = cluster_up_with_slots(&cluster_dir, 2, &[]);

    let script = temp_dir.join("xgboost.py");
    fs::write(&script, XGBOOST_SCRIPT).expect("written");
    let stdout = run_client_script(&python, &cluster_dir, &[script.to_str().expect("UTF-8")])
        .expect_code(0)
        .stdout;
    let lines: Vec<&str> = stdout.lines().collect();
    assert!(lines[0].starts_with("{'train:logloss': 0."), "{lines:?}");
    assert_eq!(lines[0], lines[1]);
}

/// Trains and serves the built-in image classifier on dark and bright images.
const IMAGE_CLASSIFICATION_SCRIPT: &str = r#"
import boto3, datetime, io, json, struct, tarfile, time, zlib
s3, sagemaker, runtime = boto3.client("s3"), boto3.client("sagemaker"), boto3.client("sagemaker-runtime")
s3.create_bucket(Bucket="mine")
def picture(light):
    chunk = lambda kind, data: struct.pack(">I", len(data)) + kind + data + struct.pack(">I", zlib.crc32(kind + data))
    rows = b"".join(b"\0" + bytes([light] * 8) for _ in range(8))
    head = struct.pack(">IIBBBBB", 8, 8, 8, 0, 0, 0, 0)
    return b"\x89PNG\r\n\x1a\n" + chunk(b"IHDR", head) + chunk(b"IDAT", zlib.compress(rows)) + chunk(b"IEND", b"")
lines, records = [], b""
for number in range(32):
    light = 4 * number + 128 * (number % 2)
    s3.put_object(Bucket="mine", Key=f"train/some/{number}.png", Body=picture(light))
    lines.append(f"{number}\t{number % 2}\tsome/{number}.png")
    record = struct.pack("<IfQQ", 0, number % 2, number, 0) + picture(light)
    records += struct.pack("<II", 0xCED7230A, len(record)) + record + bytes(-len(record) % 4)
s3.put_object(Bucket="mine", Key="packed/data.rec", Body=records)
s3.put_object(Bucket="mine", Key="lst/train.lst", Body="\n".join(lines).encode())
image = "811284229777.dkr.ecr.us-east-1.amazonaws.com/image-classification:1"
def train(name, kind, epochs=20, **channels):
    data = lambda key: {"S3DataSource": {"S3DataType": "S3Prefix", "S3Uri": f"s3://mine/{key}"}}
    channels = channels or {"train": "train", "validation": "train", "train_lst": "lst", "validation_lst": "lst"}
    sagemaker.create_training_job(
        TrainingJobName=name, AlgorithmSpecification={"TrainingImage": image, "TrainingInputMode": "File"},
        HyperParameters={"num_classes": "2", "num_training_samples": "32", "epochs": str(epochs), "mini_batch_size": "8",
                         "learning_rate": "0.01", "optimizer": "adam", "image_shape": "1,8,8"},
        InputDataConfig=[{"ChannelName": channel, "DataSource": data(key), "ContentType": kind} for channel, key in channels.items()],
        OutputDataConfig={"S3OutputPath": "s3://mine/out"}, RoleArn="arn:aws:iam::000000000000:role/cohort",
        ResourceConfig={"InstanceType": "ml.p3.2xlarge", "InstanceCount": 1, "VolumeSizeInGB": 1},
        StoppingCondition={"MaxRuntimeInSeconds": 600})
    if epochs > 20:
        stream = {"logGroupName": "/aws/sagemaker/TrainingJobs", "logStreamNamePrefix": name}
        while not any("Epoch" in event["message"] for event in boto3.client("logs").filter_log_events(**stream)["events"]):
            time.sleep(1)
        sagemaker.stop_training_job(TrainingJobName=name)
    sagemaker.get_waiter("training_job_completed_or_stopped").wait(TrainingJobName=name)
train("packed", "application/x-recordio", 1, train="packed", validation="packed")
try: train("unlisted", "application/x-image", train="train")
except Exception as error: print(error)
train("files", "application/x-image")
found = sagemaker.describe_training_job(TrainingJobName="files")
print({metric["MetricName"]: metric["Value"] for metric in found["FinalMetricDataList"]}["validation:accuracy"])
times = {"StartTime": found["TrainingStartTime"], "EndTime": found["TrainingEndTime"] + datetime.timedelta(minutes=1)}
points = boto3.client("cloudwatch").get_metric_statistics(
    Namespace="/aws/sagemaker/TrainingJobs", MetricName=found["AlgorithmSpecification"]["MetricDefinitions"][-1]["Name"], Period=60,
    Dimensions=[{"Name": "TrainingJobName", "Value": "files"}], Statistics=["SampleCount", "Maximum"], **times)["Datapoints"]
print(sum(point["SampleCount"] for point in points) > 0)
logs, stream = boto3.client("logs"), {"logGroupName": "/aws/sagemaker/TrainingJobs"}
stream["logStreamName"] = logs.describe_log_streams(logStreamNamePrefix="files", **stream)["logStreams"][0]["logStreamName"]
read = lambda **more: logs.get_log_events(startFromHead=True, **stream, **more)
lines, last = read()["events"], read()["events"][-1]["timestamp"]
first = read(limit=3)
print(len(lines) > 3, lines == first["events"] + read(nextToken=first["nextForwardToken"])["events"])
print(read(nextToken=first["nextBackwardToken"])["events"])
print(all(read(startTime=last)["events"] == [line for line in lines if line["timestamp"] >= last] for _ in range(2)))
container = {"Image": image, "ModelDataUrl": found["ModelArtifacts"]["S3ModelArtifacts"]}
sagemaker.create_model(ModelName="m", PrimaryContainer=container, ExecutionRoleArn="arn:aws:iam::000000000000:role/cohort")
variant = {"VariantName": "v", "ModelName": "m", "InitialInstanceCount": 1, "InstanceType": "ml.m5.large"}
sagemaker.create_endpoint_config(EndpointConfigName="c", ProductionVariants=[variant])
sagemaker.create_endpoint(EndpointName="e", EndpointConfigName="c")
sagemaker.get_waiter("endpoint_in_service").wait(EndpointName="e")
for light in (20, 230):
    answer = runtime.invoke_endpoint(EndpointName="e", ContentType="application/x-image", Body=picture(light))
    print([round(value) for value in json.loads(answer["Body"].read())])
train("stopped", "application/x-image", 1000000)
model = s3.get_object(Bucket="mine", Key="out/stopped/output/model.tar.gz")["Body"].read()
print("model.safetensors" in [name.removeprefix("./") for name in tarfile.open(fileobj=io.BytesIO(model)).getnames()])
"#;

#[test]
fn built_in_image_classification_trains_and_serves() {
    let Some(python) = find_python("COHORT_MOTO_SERVER") else { return };
    let temp_dir = &*new_scratch_dir();
    let cluster_dir = temp_dir.join("c");
    let _cluster = cluster_up_with_slots(&cluster_dir, 2, &[]);

    let script = temp_dir.join("pictures.py");
    fs::write(&script, IMAGE_CLASSIFICATION_SCRIPT).expect("written");
    let stdout = run_client_script(&python, &cluster_dir, &[script.to_str().expect("UTF-8")])
        .expect_code(0)
        .stdout;
    let lines: Vec<&str> = stdout.lines().collect();

    assert!(
        lines[0].contains("expected images with the content type application/x-image"),
        "{lines:?}"
    );
    // In order: validation accuracy, CloudWatch has data points, three lines of log paging checks,
    // the dark and bright predictions, and the stopped job saved a model.
    let expected = ["1.0", "True", "True True", "[]", "True", "[1, 0]", "[0, 1]", "True"];
    assert_eq!(lines[1..], expected);
}
