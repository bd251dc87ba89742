"""Tests the SDK's distribution `multi_worker_mirrored_strategy` with a script that uses `TF_CONFIG` as TensorFlow
does. `benches/compatibility/mirrored_strategy.py` runs TensorFlow itself.
"""

import io
import json
import tarfile
import tempfile
from pathlib import Path

from sagemaker.tensorflow import TensorFlow
from support import ROLE, SKLEARN, get, sagemaker, same

TRAINING_SCRIPT = """
import json, os, socket, time
from pathlib import Path

config = json.loads(os.environ["TF_CONFIG"])
addresses = [worker.rsplit(":", 1) for worker in config.pop("cluster")["worker"]]
addresses = [(host, int(port)) for host, port in addresses]
index = config["task"]["index"]
host = os.environ["SM_CURRENT_HOST"]

listener = socket.create_server(addresses[index])
while (connection := socket.socket()).connect_ex(addresses[(index + 1) % len(addresses)]):
    time.sleep(0.1)
connection.sendall(host.encode())
neighbour = listener.accept()[0].recv(100).decode()
Path(os.environ["SM_MODEL_DIR"], host).write_text(json.dumps([config, neighbour]))
"""
folder = tempfile.TemporaryDirectory()
script = Path(folder.name, "train.py")
script.write_text(TRAINING_SCRIPT)

for hosts in (["algo-1"], ["algo-1", "algo-2"]):
    name = f"mirrored-{len(hosts)}"
    TensorFlow(
        entry_point=str(script),
        role=ROLE,
        image_uri=SKLEARN,
        framework_version="2.19",
        instance_count=len(hosts),
        instance_type="ml.m5.large",
        output_path="s3://mine/out",
        distribution={"multi_worker_mirrored_strategy": {"enabled": True}},
    ).fit(job_name=name, wait=False)
    sagemaker.get_waiter("training_job_completed_or_stopped").wait(TrainingJobName=name)

    with tarfile.open(fileobj=io.BytesIO(get(f"out/{name}/output/model.tar.gz"))) as archive:
        for index, host in enumerate(hosts):
            config = {"environment": "cloud", "task": {"index": index, "type": "worker"}}
            same(json.load(archive.extractfile(host)), [config, hosts[index - 1]])
