"""Trains a sharded model, and compares it with an unsharded one. Usage: train.py FOLDER LAYOUT.

Files in FOLDER steer the script: `pause-STEP` holds it after that step, `pause-start` holds it before it loads
a checkpoint, and `finish` ends it.
"""

import os
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch import nn
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module

import cohort.torch
from cohort.torch.dcp import snapshot_saver
from cohort.torch.notices import vote

FOLDER = Path(sys.argv[1])
LAYOUT = sys.argv[2]


def create_training(layout):
    torch.manual_seed(0)
    # The first layer spans several blocks, and the single row of the last leaves some shards empty.
    model = nn.Sequential(nn.Linear(300, 400), nn.Tanh(), nn.Linear(400, 1)).double()
    model.register_buffer("owner", torch.zeros(2))
    if layout == "fsdp":
        fully_shard(model, mesh=dist.init_device_mesh("cpu", (dist.get_world_size(),)))
    elif layout == "hsdp":
        mesh = dist.init_device_mesh("cpu", (2, 2), mesh_dim_names=("replicate", "shard"))
        fully_shard(model, mesh=mesh)
    elif layout == "tensor":
        mesh = dist.init_device_mesh("cpu", (dist.get_world_size(),))
        parallelize_module(model, mesh, {"0": ColwiseParallel(), "2": RowwiseParallel()})

    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-4)
    return model, optimizer, torch.optim.lr_scheduler.StepLR(optimizer, 3, 0.9)


def train_step(step, model, optimizer, scheduler):
    batch = torch.randn(4, 300, generator=torch.Generator().manual_seed(step)).double()
    (model(batch) - 1).square().mean().backward()
    optimizer.step()
    scheduler.step()
    optimizer.zero_grad()


class PlainDcp:
    """Does a Checkpointer's work as a script with its own DCP calls would."""

    def __init__(self, model, optimizer, state, **_):
        self.model = model
        self.optimizer = optimizer
        self.state = state

    def collect(self):
        weights, moments = get_state_dict(self.model, self.optimizer)
        return {"model": weights, "optimizer": moments, **self.state}

    def load(self):
        reader = cohort.torch.StorageReader()
        self.source = reader.source
        if reader.step is not None:
            saved = self.collect()
            dcp.load(saved, storage_reader=reader)
            set_state_dict(
                self.model,
                self.optimizer,
                model_state_dict=saved["model"],
                optim_state_dict=saved["optimizer"],
            )
        return reader.step or 0

    def save(self, step):
        dcp.save(self.collect(), storage_writer=cohort.torch.StorageWriter(step, upload=False))
        if cohort.torch.is_stopping():
            # This mistake must not make the command succeed.
            sys.exit(0)


def record(name, line):
    if dist.get_rank() == 0:
        with (FOLDER / name).open("a") as file:
            print(line, file=file)


dist.init_process_group("gloo")
(FOLDER / f"pid-{dist.get_rank()}").write_text(str(os.getpid()))
while (FOLDER / "pause-start").exists():
    time.sleep(0.05)

model, optimizer, scheduler = create_training(LAYOUT)
saver_class = PlainDcp if LAYOUT == "tensor" else cohort.torch.Checkpointer
checkpointer = saver_class(model, optimizer, state={"scheduler": scheduler}, upload_seconds=3600)
step = checkpointer.load()
if saver_class is not PlainDcp and step and model.owner[1] == dist.get_world_size():
    assert model.owner[0] == dist.get_rank(), "each rank gets its own buffer back"
model.owner.copy_(torch.tensor([dist.get_rank(), dist.get_world_size()]))
record("starts", f"{step} {checkpointer.source} {dist.get_world_size()}")

while not vote((FOLDER / "finish").exists())[0]:
    step += 1
    train_step(step, model, optimizer, scheduler)
    record("steps", step)
    if cohort.torch.should_save(step, every_steps=4):
        checkpointer.save(step)

    # Waiting for the copy makes the restored steps independent of the machine's speed.
    time.sleep(0.05)
    while snapshot_saver().is_busy or (FOLDER / f"pause-{step}").exists():
        time.sleep(0.05)

reference = create_training("unsharded")
for reference_step in range(1, step + 1):
    train_step(reference_step, *reference)
for actual, expected in zip(model.parameters(), reference[0].parameters(), strict=True):
    torch.testing.assert_close(actual.full_tensor(), expected)

record("verified", step)
dist.destroy_process_group()
