"""A training script with every kind of state that `cohort.torch.Run` must preserve.

Usage: train.py FOLDER [CHECKPOINTS]

Training runs until the file FOLDER/end exists. Rank 0 then repeats the same steps alone, without failures or a
cluster, and compares the results.
"""

import math
import os
import random
import signal
import sys
import time
from pathlib import Path

import numpy as np
import torch
from torch import nn

import cohort.torch

DATASET_SIZE = 45
BATCH_SIZE = 16
MICROBATCH_SIZE = 3


class Data:
    """A dataset whose augmentation uses the PyTorch, Python and NumPy random generators."""

    def __len__(self):
        return DATASET_SIZE

    def __getitem__(self, index):
        noise = torch.randn(4) + random.random() + np.random.rand()
        return index, (torch.arange(4.0) * index).sin().double() + 0.1 * noise, float(index % 3)


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.table = nn.Embedding(DATASET_SIZE, 4, sparse=True)
        self.frozen = nn.Linear(4, 4).requires_grad_(False)
        self.layers = nn.Sequential(
            nn.Linear(4, 8, bias=False), nn.BatchNorm1d(8), nn.Dropout(0.2), nn.Linear(8, 1)
        )
        # `rare` gets a gradient only from sample 7's microbatch, and `never` gets none.
        self.rare = nn.Parameter(torch.ones(()))
        self.never = nn.Parameter(torch.ones(3))

    def forward(self, index, x):
        while Path(sys.argv[1], f"hang-{os.getpid()}").exists():
            time.sleep(0.05)
        y = self.layers(self.frozen(x) + self.table(index)).squeeze(1)
        return y * self.rare if 7 in index else y


def train(after_step, workers=0, **options):
    """Returns the run, and all of its state as one vector."""
    torch.manual_seed(0)
    net = Net().double()
    averaged_model = torch.optim.swa_utils.AveragedModel(net)
    dense_parameters = [p for name, p in net.named_parameters() if name != "table.weight"]
    optimizers = [
        torch.optim.AdamW(dense_parameters, lr=0.01),
        torch.optim.SGD(net.table.parameters(), lr=0.1, momentum=0.5),
    ]
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizers[0], 0.995)
    manual_scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizers[1], 0.99)

    counts = {"begun": 0, "ended": 0, "loss": 0.0}
    state = {"average": averaged_model, "counts": counts, "scheduler": manual_scheduler}
    run = cohort.torch.Run(net, optimizers, scheduler, state=state, seed=3, **options)

    for step in run.steps(
        Data(), global_batch=BATCH_SIZE, microbatch=MICROBATCH_SIZE, epochs=10**6, workers=workers
    ):
        with step:
            counts["begun"] += 1
            for index, x, y in step.batches:
                loss = (net(index, x) - y).square().mean()
                loss.backward()
                step.log(loss=loss, index=index.double().mean())
            step.update(clip=1.0)
            counts["loss"] += step.metrics["loss"]

        # The following lines also run after an interrupted step.
        counts["ended"] += 1
        manual_scheduler.step()
        averaged_model.update_parameters(net)
        if math.isnan(step.metrics["loss"]):
            # This stop request must be ignored if the step was merely interrupted.
            run.stop()
        if step.done:
            after_step(run, step)

    assert counts["begun"] == counts["ended"] == run.completed, (counts, run.completed)
    assert torch.equal(net.never, torch.ones(3).double()), (
        "without a gradient there is no weight decay"
    )

    tensors = [
        *net.state_dict().values(),
        *averaged_model.state_dict().values(),
        torch.tensor(counts["loss"], dtype=torch.float64),
    ]
    return run, torch.cat([tensor.double().flatten() for tensor in tensors])


def train_baseline(steps):
    return train(lambda run, step: step.number == steps and run.stop())[1]


def main():
    folder = Path(sys.argv[1])

    def after_step(run, step):
        with (folder / "steps").open("a") as file:
            file.write(f"{step.number} {run.rank} {run.world_size} {os.getpid()}\n")
        if step.ends_epoch:
            if (folder / f"die-{os.getpid()}").exists():
                signal.raise_signal(signal.SIGKILL)
            run.log({"validation:epoch": step.epoch})
        if (folder / "end").exists():
            run.stop()
        time.sleep(0.05)

    checkpoints = sys.argv[2] if sys.argv[2:] else None
    run, result = train(
        after_step,
        workers=int(os.environ.get("WORKERS", "0")),
        checkpoint_steps=20,
        folder=checkpoints,
    )

    if run.rank != 0:
        return
    if "CLUSTER_MODEL_DIR" in os.environ:
        torch.save(result, Path(os.environ["CLUSTER_MODEL_DIR"], "result.pt"))

    # A job may have only one Run. The baseline needs a second Run, so detach this process from the cluster first.
    for name in ("COHORT_RANK_SOCKET", "WORLD_SIZE"):
        os.environ.pop(name, None)
    sys.modules["cohort.torch.run"]._links.clear()
    torch.testing.assert_close(result, train_baseline(run.completed), rtol=1e-7, atol=1e-7)
    print(f"the state after {run.completed} steps is that of an undisturbed run")


if __name__ == "__main__":
    main()
