"""Trains a model that FSDP2 shards over the ranks. A spot notice loses no step, and a lost host only a few.

cluster run --local --ranks 2 -- python3 sharded.py
"""

import os

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard

import cohort.torch

STEPS = 200
GLOBAL_BATCH = 96


def batch_for(step: int) -> tuple[torch.Tensor, torch.Tensor]:
    """Returns this rank's samples. They follow from the step, so there is no position in the data to save."""
    generator = torch.Generator().manual_seed(step)
    inputs = torch.randn(GLOBAL_BATCH, 16, generator=generator)
    inputs = inputs[dist.get_rank() :: dist.get_world_size()]
    return inputs, inputs.sin().sum(dim=1, keepdim=True)


def main() -> None:
    device = cohort.torch.device()
    dist.init_process_group("nccl" if device.type == "cuda" else "gloo")
    mesh = dist.device_mesh.init_device_mesh(device.type, (dist.get_world_size(),))

    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(16, 256), nn.GELU(), nn.Linear(256, 1))
    fully_shard(model, mesh=mesh)
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, STEPS)

    checkpointer = cohort.torch.Checkpointer(model, optimizer, state={"scheduler": scheduler})
    for step in range(checkpointer.load() + 1, STEPS + 1):
        inputs, targets = batch_for(step)
        loss = nn.functional.mse_loss(model(inputs.to(device)), targets.to(device))
        loss.backward()
        optimizer.step()
        scheduler.step()
        optimizer.zero_grad()

        if step % 50 == 0 and dist.get_rank() == 0:
            print(f"step={step} loss={loss.item():.4f}", flush=True)
        if cohort.torch.should_save(step, every_steps=4):
            checkpointer.save(step, upload=step == STEPS)

    weights = {name: shard.full_tensor().cpu() for name, shard in model.state_dict().items()}
    if dist.get_rank() == 0:
        torch.save(weights, os.path.join(os.environ.get("CLUSTER_MODEL_DIR", "."), "model.pt"))
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
