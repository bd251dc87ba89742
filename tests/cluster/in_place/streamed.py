"""Trains on a folder of shards, and checks that each epoch has used every sample once.

Usage: streamed.py FOLDER. It uses the same files as train.py.
"""

import os
import sys
import tempfile
import time
from pathlib import Path

import torch

import cohort.torch

SAMPLE_COUNT = 61
FILE_COUNT = 6


class SampleCounter(torch.nn.Module):
    """Each weight gets a gradient from one sample. It thus records that sample's share of each step."""

    def __init__(self):
        super().__init__()
        self.weight = torch.nn.Parameter(torch.zeros(SAMPLE_COUNT, dtype=torch.float64))

    def forward(self, samples):
        return self.weight[samples].mean()


def write_shards(folder):
    for number in range(FILE_COUNT):
        lines = [f"{sample}\n" for sample in range(number, SAMPLE_COUNT, FILE_COUNT)]
        Path(folder, f"{number}.jsonl").write_text("".join(lines))


def train(stream, after_step=None, shard=None, folder=None, **options):
    """Returns the samples of each step."""
    net = SampleCounter()
    if shard:
        shard(net)

    history = {"steps": [], "epoch": []}
    optimizer = torch.optim.SGD(net.parameters())
    run = cohort.torch.Run(net, optimizer, state={"history": history}, folder=folder)
    for step in run.steps(stream, **{"global_batch": 8, **options}):
        with step:
            for samples in step.batches:
                net(samples).backward()
                # A repeated step must not see this change.
                samples.zero_()

            shares = net.weight.grad.full_tensor() if shard else net.weight.grad
            used = shares.nonzero()[:, 0].tolist()
            assert (shares[used] * len(used) - 1).abs().max() < 1e-9, shares
            step.update()

            history["steps"].append(used)
            history["epoch"] += used
            if step.ends_epoch:
                assert sorted(history["epoch"]) == list(range(SAMPLE_COUNT)), history
                history["epoch"] = []
            assert len(history["epoch"]) < SAMPLE_COUNT, history
            if after_step:
                after_step(run, step)
    return history["steps"]


def main():
    folder = Path(sys.argv[1])

    def after_step(run, step):
        with (folder / "steps").open("a") as file:
            file.write(f"{step.number} {run.rank} {run.world_size} {os.getpid()}\n")
        if step.ends_epoch and (folder / "end").exists():
            run.stop()
        time.sleep(0.05)

    shards = tempfile.mkdtemp(dir=folder)
    write_shards(shards)
    steps = train(cohort.torch.FileStream(shards), after_step, epochs=10**6)
    print(f"the set of samples in {len(steps)} steps is that of an undisturbed run")


if __name__ == "__main__":
    main()
