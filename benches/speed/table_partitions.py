"""Counts the bytes that four hosts fetch for one epoch of `linear-learner` on a sorted CSV table.

Usage: table_partitions.py CLUSTER [MIB]
"""

import random
import sys
import tempfile
import time
from pathlib import Path

sys.dont_write_bytecode = True
sys.path.insert(0, str(Path(__file__).parents[1]))
from harness.cluster import Cluster
from harness.generated_s3 import GeneratedObject, GeneratedS3, Pattern

CLASSES = 3
FEATURES = 50
JOB = """
name = "{name}"
algorithm = "linear-learner"
resources.ranks = {hosts}
channels.train = {{ uri = "s3://generated/table", stream = {stream} }}
hyperparameters = {{ predictor_type = "multiclass_classifier", epochs = 1, num_models = 1 }}
"""


def class_file(label: int, size: int) -> GeneratedObject:
    """Returns about `size` bytes of rows that all have the same label."""
    rng = random.Random(label)
    rows = []
    for _ in range(2000):
        values = ",".join(f"{rng.gauss(0.3 * label, 1):.5f}" for _ in range(FEATURES))
        rows.append(f"{label},{values}\n")

    pattern = Pattern("".join(rows).encode())
    return GeneratedObject(max(1, size // pattern.size) * pattern.size, pattern=pattern)


def measure(program: str, server: GeneratedS3, hosts: int, is_streamed: bool) -> str:
    """Trains on a new cluster, prints the measurements, and returns the model's hash."""
    name = "streamed" if is_streamed else "downloaded"
    with tempfile.TemporaryDirectory() as path:
        folder = Path(path)
        job = JOB.format(name=name, hosts=hosts, stream=str(is_streamed).lower())
        (folder / "job.toml").write_text(job)
        (folder / "cluster.toml").write_text(server.cluster_settings())

        cluster = Cluster(program, folder, "--dir", str(folder / "cluster"))
        with cluster.up("--config=cluster.toml", f"--workers={hosts}", "--slots=1"):
            server.sent_bytes = 0
            started_at = time.monotonic()
            events = cluster.run_json_lines("submit", "job.toml", "--follow")
            seconds = time.monotonic() - started_at
            model = cluster.run_json("job", name)["status"]["model"]
            last_line = [it for it in cluster.run("logs", name).splitlines() if "accuracy" in it][
                -1
            ]

    fetched = server.sent_bytes / sum(it.size for it in server.objects.values())
    memory = max(event.get("memory_bytes", 0) for event in events)
    accuracy = last_line.split("train:multiclass_accuracy ")[1].split()[0]
    print(
        f"{name}, {hosts} hosts: fetched {fetched:.3f} times the data, {seconds:.1f} s, "
        f"{memory >> 20} MiB per rank, accuracy {accuracy}",
        flush=True,
    )
    return str(model["sha256"])


def main() -> None:
    program = sys.argv[1]
    size = int(sys.argv[2] if len(sys.argv) > 2 else 512) << 20
    server = GeneratedS3()
    for label in range(CLASSES):
        server.objects[f"table/{label}.csv"] = class_file(label, size // CLASSES)

    hashes = {measure(program, server, hosts, is_streamed=True) for hosts in (4, 1)}
    assert len(hashes) == 1, "the model depends on the number of ranks"
    measure(program, server, 4, is_streamed=False)


if __name__ == "__main__":
    main()
