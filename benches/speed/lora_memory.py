"""Measures how much of a base model a LoRA rank holds with `parallel.zero = 3`.

Usage: python benches/speed/lora_memory.py CLUSTER_BINARY [--layers N] [--width N]

Adapts a generated Llama on one rank and on four. A share is rank 0's peak memory, less that with a
tiny model, divided by the model's size. It includes the gathered blocks and the activations.
"""

import argparse
import os
import sys
import tempfile
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import results
from harness.cluster import Cluster

JOB = """name = "lora"
algorithm = "transformer"
channels = { train = { uri = "text.txt" } }
hyperparameters = { family = "llama", heads = 8, sequence_length = 8, validation_fraction = 0.1 }
batch = { global = 4, lanes = 4 }
resources = { ranks = 1, threads_per_rank = 1 }
checkpoint = { every_steps = 0 }
evaluate = { every_steps = 2 }
stop = { max_steps = 3 }
"""
TARGET_PERCENT = 40


def train(cluster: Cluster, *settings: str) -> Any:
    """Runs the job with `settings`, and returns its events."""
    overrides = [f"--set={setting}" for setting in settings]
    return cluster.run_json_lines("submit", "job.toml", "--local", *overrides)


def create_base_model(cluster: Cluster, layers: int, width: int) -> Path:
    """Returns the weights file of a new model."""
    sizes = [f"hyperparameters.layers={layers}", f"hyperparameters.width={width}"]
    events = train(cluster, f"name=base-{layers}-{width}", "stop.max_steps=1", *sizes)
    return cluster.folder / str(events[-1]["model"])


def peak_bytes(cluster: Cluster, name: str, base_model: Path, ranks: int) -> int:
    """Adapts a model, and returns rank 0's peak memory until the last step."""
    events = train(
        cluster,
        f"name={name}-{ranks}",
        f"model.from={base_model.parent}",
        f"resources.ranks={ranks}",
        "hyperparameters.lora_rank=2",
        "parallel.zero=3",
    )
    return max(int(event["memory_bytes"]) for event in events if event.get("event") == "step")


def measure(cluster: Cluster, layers: int, width: int) -> None:
    (cluster.folder / "job.toml").write_text(JOB)
    (cluster.folder / "text.txt").write_text("let x = 1;\n" * 30)
    tiny_model = create_base_model(cluster, layers=1, width=16)
    model = create_base_model(cluster, layers, width)
    model_bytes = model.stat().st_size

    for ranks, target in [(1, None), (4, TARGET_PERCENT)]:
        overhead = peak_bytes(cluster, "tiny", tiny_model, ranks)
        peak = peak_bytes(cluster, "large", model, ranks)
        results.figure(
            f"share of the base model in a LoRA rank, ranks = {ranks}",
            100 * (peak - overhead) / model_bytes,
            "%",
            at_most=target,
            note=f"peak {peak >> 20} MiB, model {model_bytes >> 20} MiB",
        )


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("binary", type=os.path.abspath)
    parser.add_argument("--layers", type=int, default=80)
    parser.add_argument("--width", type=int, default=512)
    args = parser.parse_args()

    with tempfile.TemporaryDirectory(prefix="cohort-bench-") as folder:
        measure(Cluster(args.binary, Path(folder), "--dir", "cluster"), args.layers, args.width)
    results.finish()


if __name__ == "__main__":
    os.environ.setdefault("COHORT_OFFLINE", "1")
    main()
