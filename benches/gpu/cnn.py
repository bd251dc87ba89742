"""The part `cnn`: `image-classification` with default settings and PyTorch, in turns on the same GPU."""

import random
import signal
import struct
from pathlib import Path

from results import Row

from gpu import speed
from gpu.inputs import Inputs
from gpu.jobs import Cluster
from gpu.tasks import Task
from gpu.workloads import TINY_IMAGES, ImageWorkload

BATCHES = 8


def write_images(folder: Path, workload: ImageWorkload) -> Path:
    """Writes random images and their labels in the IDX format."""
    count, side = BATCHES * workload.batch, workload.side
    labels = bytes(index % workload.classes for index in range(count))
    (folder / "labels-idx1-ubyte").write_bytes(struct.pack(">2I", 0x801, count) + labels)
    path = folder / "images-idx4-ubyte"
    pixels = random.Random(0).randbytes(count * side * side * 3)
    path.write_bytes(struct.pack(">5I", 0x804, count, side, side, 3) + pixels)
    return path


def measure(task: Task, inputs: Inputs) -> None:
    workload = TINY_IMAGES if inputs.host.is_rehearsal else ImageWorkload()
    settings = {"algorithm": "image-classification", "batch.global": workload.batch}
    settings["channels.train.uri"] = str(write_images(task.folder, workload))
    for name in ("width", "stages", "blocks"):
        settings[f"hyperparameters.{name}"] = getattr(workload, name)
    job = Cluster(task, inputs.host).submit("cnn", settings | speed.TIMING_SETTINGS)
    job.wait_for_step(speed.WARM_UP_STEPS)
    job.cluster.signal_ranks(signal.SIGSTOP)
    job.describe()

    peer = inputs.peers.get("cnn")
    ours, theirs = speed.Usage(), speed.Usage()
    try:
        for _ in range(speed.ROUNDS):
            ours.seconds.append(speed.take_turn(job))
            task.report.record("cnn: Cohort's seconds a step", ours.seconds[-1])
            theirs.seconds.append(peer.call(task, "time_steps", count=speed.steps_per_turn(job)))
    finally:
        peer.kill()
    note = f"{workload}; Cohort reports {job.events('step')[-1]['time']}"
    times = ("ms a step", ours.milliseconds, "PyTorch", theirs.milliseconds)
    task.report.add(Row("cnn: speed", *times, at_least=1, note=note))
