"""The scenarios of large_trees.rs. Usage: large_trees.py CLUSTER FOLDER SCENARIO PYTHON_WITH_PYARROW"""

import random
import re
import subprocess
import sys

sys.dont_write_bytecode = True
from streaming import (
    LONG_LEASE,
    MIB,
    GeneratedObject,
    aws_client,
    cluster,
    folder,
    logs,
    server,
    start_cluster,
    wait_for_end,
    wait_until,
)

ROUND_SETTINGS = {"xgboost": "num_round", "lightgbm": "num_boost_round"}
TO_PARQUET = """import pandas, sys
sys.stdout.buffer.write(pandas.read_csv(sys.stdin).to_parquet(row_group_size=1000))"""


def sorted_rows():
    """Returns rows that are sorted by their label. Only the last class has the city Oslo."""
    generator = random.Random(1)
    return [
        (label, generator.gauss(label, 1), generator.choice(["Rome", "Bern", "Oslo"][: label + 1]))
        for label in range(3)
        for _ in range(4000)
    ]


def sorted_csv():
    return (
        "label,size,city\n" + "".join("{},{},{}\n".format(*it) for it in sorted_rows())
    ).encode()


def upload(key, content):
    server.objects[key] = GeneratedObject.from_bytes(content)


def train(algorithm, key, ranks, data_loading, settings=""):
    """Returns the job's metrics and feature importances, and its log."""
    name = f"{algorithm}-{key}-{data_loading}"
    (folder / "job.toml").write_text(f"""
        name = "{name}"
        algorithm = "{algorithm}"
        channels.train.uri = "s3://generated/{key}"
        resources = {{ ranks = {ranks}, threads_per_rank = 1 }}
        [hyperparameters]
        {ROUND_SETTINGS[algorithm]} = 3
        data_loading = "{data_loading}"
        {settings}
    """)
    result = cluster.run_json("submit", "job.toml", "--follow")
    assert result["metrics"] and result["importances"], result
    return (result["metrics"], result["importances"]), logs(name)


def same_models():
    start_cluster()
    upload("csv", sorted_csv())
    upload("parquet", subprocess.check_output([sys.argv[4], "-c", TO_PARQUET], input=sorted_csv()))
    lines = (
        f"{int(size > 1)} qid:{row // 30} {label}:{size}\n"
        for row, (label, size, _) in enumerate(sorted_rows())
    )
    upload("libsvm", "".join(lines).encode())

    for algorithm, key, data_loading, settings in [
        ("lightgbm", "parquet", "partitioned", ""),
        ("xgboost", "csv", "external", "eval_metric = 'auc'"),
        ("xgboost", "libsvm", "partitioned", "objective = 'rank:pairwise'"),
    ]:
        expected, _ = train(algorithm, key, 2, "whole", settings)
        actual, log = train(algorithm, key, 2, data_loading, settings)
        assert actual == expected, (actual, expected)
        assert "are partitioned" in log and "the whole table" not in log, log
        assert ("external memory" in log) == (data_loading == "external"), log


def start_sharded_job(algorithm, name, data_loading):
    images = {"xgboost": "x/sagemaker-xgboost:1.7-1", "lightgbm": "built-in/lightgbm"}
    settings = {ROUND_SETTINGS[algorithm]: "1000000", "data_loading": data_loading}
    if algorithm == "lightgbm":
        settings["early_stopping_rounds"] = "0"
    source = {
        "S3DataType": "S3Prefix",
        "S3Uri": "s3://generated/parts/",
        "S3DataDistributionType": "ShardedByS3Key",
    }

    aws_client("sagemaker").create_training_job(
        TrainingJobName=name,
        RoleArn="arn:aws:iam::000000000000:role/cohort",
        AlgorithmSpecification={"TrainingImage": images[algorithm], "TrainingInputMode": "File"},
        HyperParameters=settings,
        InputDataConfig=[
            {
                "ChannelName": "train",
                "ContentType": "text/csv",
                "DataSource": {"S3DataSource": source},
            }
        ],
        CheckpointConfig={"S3Uri": f"s3://output/checkpoints/{algorithm}"},
        OutputDataConfig={"S3OutputPath": "s3://output/"},
        ResourceConfig={"InstanceType": "ml.m5.large", "InstanceCount": 2, "VolumeSizeInGB": 1},
    )


def train_and_stop(algorithm, name, data_loading):
    """Stops a SageMaker job after a few rounds, and returns its log."""
    start_sharded_job(algorithm, name, data_loading)
    sagemaker = aws_client("sagemaker")

    def job_status():
        description = sagemaker.describe_training_job(TrainingJobName=name)
        assert description["TrainingJobStatus"] != "Failed", logs(name)
        return description["TrainingJobStatus"]

    wait_until(
        "a round", lambda: job_status() and re.search("train-rmse|multi_logloss", logs(name))
    )
    sagemaker.stop_training_job(TrainingJobName=name)
    wait_until("the stop", lambda: job_status() == "Stopped")
    return logs(name)


def sagemaker_jobs():
    start_cluster()
    aws_client("s3").create_bucket(Bucket="output")
    for part in range(3):
        upload(f"parts/{part}", sorted_csv())

    for algorithm in ROUND_SETTINGS:
        for number, data_loading in enumerate(["whole", "partitioned", "partitioned"]):
            log = train_and_stop(algorithm, f"{algorithm}-run{number}", data_loading)
            assert ("continuing from the checkpoint" in log) == (number > 0), log

    # XGBoost 1.7 would train a useless model.
    start_sharded_job("xgboost", "external", "external")
    assert "categories before XGBoost 2.1" in wait_for_end("external")["reason"]
    wait_until("the cleanup", lambda: not list(folder.glob("c/**/spool")))


def fetched_bytes():
    (folder / "cluster.toml").write_text(LONG_LEASE + server.cluster_settings())
    cluster.start_local("--config", "cluster.toml", "--workers=2", "--slots=1")

    # Long cells make a large table that is quick to parse.
    padding = "x" * 20_000
    lines = (f"{label},{size},{padding}\n" for label, size, _ in sorted_rows())
    upload("large", ("label,size,padding\n" + "".join(lines)).encode())

    _, log = train("xgboost", "large", 2, "auto", "ignored_columns = 'padding'")
    assert "12,000 rows of 1 feature" in log, log
    assert server.sent_bytes < 1.5 * server.objects["large"].size, server.sent_bytes / MIB


if __name__ == "__main__":
    with cluster:
        globals()[sys.argv[3]]()
