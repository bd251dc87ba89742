"""Trains with TensorFlow's MultiWorkerMirroredStrategy through SageMaker's SDK, on one and two instances.

Usage: python benches/compatibility/mirrored_strategy.py CLUSTER
CLUSTER is the path of the `cluster` binary.

Run it from a virtual environment with version 2 of the SDK. The worker installs TensorFlow. Every instance must
finish with the weight of plain gradient descent. The jobs use network isolation, because TensorFlow listens on all
interfaces.
"""

import io
import json
import math
import os
import sys
import tarfile
import tempfile
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import boto3
from harness.cluster import Cluster
from sagemaker.tensorflow import TensorFlow

TRAINING_SCRIPT = """
import json, os
import tensorflow as tf

strategy = tf.distribute.MultiWorkerMirroredStrategy()
with strategy.scope():
    weight = tf.Variable(0.0)
    optimizer = tf.keras.optimizers.SGD(0.01)

@tf.function
def train_step(x):
    with tf.GradientTape() as tape:
        loss = tf.nn.compute_average_loss((weight * x - 3 * x) ** 2, global_batch_size=4)
    optimizer.apply_gradients([(tape.gradient(loss, weight), weight)])

rows = []
dataset = tf.data.Dataset.from_tensor_slices(tf.range(8.0)).batch(4)
for batch in strategy.experimental_distribute_dataset(dataset):
    strategy.run(train_step, (batch,))
    rows += strategy.experimental_local_results(batch)[0].numpy().tolist()

with open(os.path.join(os.environ["SM_MODEL_DIR"], os.environ["SM_CURRENT_HOST"]), "w") as file:
    json.dump({"weight": float(weight.numpy()), "rows": rows, "version": tf.__version__}, file)
"""


def expected_weight() -> float:
    weight = 0.0
    for batch in (range(4), range(4, 8)):
        weight -= 0.01 * sum(2 * (weight - 3) * x * x for x in batch) / 4
    return weight


def check_job(script: Path, instances: int) -> None:
    name = f"mirrored-{instances}"
    TensorFlow(
        entry_point=str(script),
        role="arn:aws:iam::000000000000:role/cohort",
        framework_version="2.18",
        py_version="py310",
        instance_count=instances,
        instance_type="ml.m5.large",
        output_path="s3://results",
        enable_network_isolation=True,
        distribution={"multi_worker_mirrored_strategy": {"enabled": True}},
    ).fit(job_name=name)

    model = boto3.client("s3").get_object(Bucket="results", Key=f"{name}/output/model.tar.gz")
    with tarfile.open(fileobj=io.BytesIO(model["Body"].read())) as archive:
        reports = [json.load(file) for entry in archive if (file := archive.extractfile(entry))]

    assert len(reports) == instances, reports
    assert sorted(row for report in reports for row in report["rows"]) == list(range(8)), reports
    for report in reports:
        assert math.isclose(report["weight"], expected_weight(), rel_tol=1e-5), reports
    print(f"right {name}: {reports}", flush=True)


def main(binary: str) -> None:
    with tempfile.TemporaryDirectory() as temp_dir:
        folder = Path(temp_dir)
        script = folder / "train.py"
        script.write_text(TRAINING_SCRIPT)

        cluster = Cluster(binary, folder, "--dir", str(folder / "cluster"))
        (cluster.folder / "cluster.toml").write_text(
            "coordinator.refuse_ignored_protections = false\n"
        )
        with cluster.up("--workers=2", "--slots=1"):
            os.environ.update(cluster.run_json("env"))
            assert os.environ["AWS_ENDPOINT_URL"].startswith("http://127.0.0.1:")
            # If this is set, the SDK needs MLflow for an isolated job.
            os.environ.pop("MLFLOW_TRACKING_URI", None)

            boto3.client("s3").create_bucket(Bucket="results")
            for instances in (2, 1):
                check_job(script, instances)


if __name__ == "__main__":
    os.environ.setdefault("COHORT_OFFLINE", "1")
    main(*sys.argv[1:]) if sys.argv[1:] else sys.exit(__doc__)
