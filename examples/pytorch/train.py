"""Trains a small network with PyTorch on several processes. Nothing in this file is specific to Cohort:

cluster run --local --ranks 2 -- python3 train.py
torchrun --nproc-per-node 2 train.py
"""

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

STEPS = 200


def main():
    dist.init_process_group("gloo")
    rank, ranks = dist.get_rank(), dist.get_world_size()
    torch.manual_seed(0)
    inputs = torch.randn(1024, 16)
    targets = (inputs.sum(1, keepdim=True) > 0).float()
    model = DistributedDataParallel(nn.Sequential(nn.Linear(16, 32), nn.ReLU(), nn.Linear(32, 1)))
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    for step in range(1, STEPS + 1):
        own = slice(rank, None, ranks)
        loss = nn.functional.binary_cross_entropy_with_logits(model(inputs[own]), targets[own])
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        if rank == 0 and step % 50 == 0:
            print(f"step {step}/{STEPS} on {ranks} processes: loss {loss.item():.4f}", flush=True)
    dist.barrier()
    dist.destroy_process_group()


main()
