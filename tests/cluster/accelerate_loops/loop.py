"""An Accelerate loop with dropout, batch norm, augmentation, shuffling, accumulation and validation.

As a script, it trains in a cluster: it is killed after step 2, and waits for a notice after step 4.
"""

import hashlib
import os
import random
import signal
import sys
import time
from pathlib import Path

import numpy as np
import torch
from accelerate import Accelerator, DataLoaderConfiguration
from accelerate.utils import set_seed
from torch import nn
from torch.utils.data import DataLoader, Dataset, IterableDataset, Subset

import cohort.torch
from cohort.torch import notices


class Rows(Dataset):
    def __init__(self, count, noise):
        self.count = count
        self.noise = noise

    def __len__(self):
        return self.count

    def __getitem__(self, index):
        noise = torch.rand(3) + random.random() + np.random.rand()
        return (torch.arange(3.0) + index).sin() + self.noise * noise


class Stream(IterableDataset):
    def __init__(self, rows):
        self.rows = rows

    def __iter__(self):
        return (self.rows[index] for index in torch.randperm(len(self.rows)).tolist())


def train(
    resume_options,
    after_step=lambda step: None,
    *,
    batches=5,
    noise=0.1,
    is_stream=False,
    loader_options=None,
    config=None,
    prepares_scheduler=True,
    subset=None,
):
    """Returns the first step and a digest of the result. Without `resume_options`, Cohort is not involved."""
    accelerator = Accelerator(
        cpu=True,
        gradient_accumulation_steps=2,
        dataloader_config=DataLoaderConfiguration(**config or {}),
    )
    set_seed(1)
    rows = Rows(4 * batches * accelerator.num_processes, noise)
    rows = Subset(rows, subset) if subset else rows
    dataset = Stream(rows) if is_stream else rows
    loader = DataLoader(dataset, 4, shuffle=not is_stream, **loader_options or {})
    validation = DataLoader(Rows(8, noise), 4, shuffle=True)

    model = nn.Sequential(nn.Linear(3, 8), nn.BatchNorm1d(8), nn.Dropout(0.3), nn.Linear(8, 3))
    model[0].bias.requires_grad_(False)
    optimizer = torch.optim.AdamW(model.parameters(), 0.05)
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 5, 0.7)
    model, optimizer, loader, validation = accelerator.prepare(model, optimizer, loader, validation)
    if prepares_scheduler:
        scheduler = accelerator.prepare(scheduler)
    set_seed(2, device_specific=True)

    log = {"history": []}
    first_step, first_epoch = 0, 0
    if resume_options:
        first_step, first_epoch = cohort.torch.resume(
            accelerator, loader, state={"log": log}, **resume_options
        )

    step = first_step
    for epoch in range(first_epoch, 3):
        model.train()
        log["sum"] = 0.0
        for x in loader:
            with accelerator.accumulate(model):
                loss = (model(x) - x).square().mean()
                accelerator.backward(loss)
                optimizer.step()
                scheduler.step()
                optimizer.zero_grad()
            log["sum"] += loss.item()
            if accelerator.sync_gradients:
                step += 1
                after_step(step)

        model.eval()
        with torch.no_grad():
            outputs = [model(x).tolist() for x in [*validation, *loader]]
        log["history"].append((epoch, step, log["sum"], outputs))

    weights = [tensor.tolist() for tensor in model.state_dict().values()]
    return first_step, hashlib.sha256(repr((weights, log)).encode()).hexdigest()


def inject_faults(step):
    marker = Path(sys.argv[1], f"step-{step}")
    if notices.rank() != 1 or marker.exists():
        return

    marker.touch()
    while step == 2 and not Path(sys.argv[1], "may-kill").exists():
        time.sleep(0.05)
    if step == 2:
        os.kill(os.getpid(), signal.SIGKILL)
    while step == 4 and not notices.listen().listener.has_notice():
        time.sleep(0.05)


if __name__ == "__main__":
    # After the kill, only the notice causes a save.
    every_steps = 100 if Path(sys.argv[1], "may-kill").exists() else 1
    first_step, digest = train({"every_steps": every_steps}, inject_faults)
    assert digest == train(None)[1]
    print(f"equal from step {first_step}")
    torch.distributed.barrier()
    torch.distributed.destroy_process_group()
