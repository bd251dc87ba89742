"""Trains a sharded model in replica groups of two, and compares the result with plain PyTorch.

Usage: sharded.py FOLDER. It uses the same files as train.py.
"""

import os
import sys
import time
from pathlib import Path

import torch
from safetensors.torch import load_file
from torch import nn
from torch.distributed.fsdp import fully_shard

import cohort.torch
from cohort.torch.order import SampleOrder

# An epoch's last batch is short, so some ranks get padding.
ORDER = SampleOrder(length=37, global_batch=14)
INPUTS = torch.randn(37, 4, 5, generator=torch.Generator().manual_seed(0), dtype=torch.float64)
CLIP = 0.1


class Net(nn.Module):
    """Its shards are uneven, and some are empty."""

    def __init__(self):
        super().__init__()
        self.first = nn.Linear(5, 5)
        self.norm = nn.LayerNorm(5)
        self.block = nn.Sequential(nn.Linear(5, 8), nn.Tanh(), nn.Linear(8, 5))
        self.head = nn.Linear(5, 1)
        self.unused = nn.Parameter(torch.ones(3))
        self.register_buffer("calls", torch.zeros(()))

    def forward(self, index):
        self.calls += self.training
        x = INPUTS[index]
        y = self.head(self.block(self.norm(self.first(x))))
        return (y[..., 0] - x[..., 0] * x[..., 1]).square()


def token_mask(index):
    return torch.arange(4) < (index % 7 - 2)[:, None]


def compute_loss(net, index, by_tokens):
    mask = token_mask(index)
    return (net(index) * mask).sum() / mask.sum() if by_tokens else net(index).mean()


def apply_fsdp(net, mesh):
    fully_shard(net.block, mesh=mesh)
    fully_shard(net, mesh=mesh)


def create(shard):
    torch.manual_seed(0)
    net = Net().double()
    shard(net)
    optimizer = torch.optim.AdamW(net.parameters(), lr=0.01)
    return net, optimizer, torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.99)


def train_plainly(steps, by_tokens):
    net, optimizer, scheduler = create(lambda net: None)
    for step in range(1, steps + 1):
        index = torch.tensor(ORDER.share(step, 1, 0, 1)[0].samples)
        compute_loss(net, index, by_tokens).backward()
        nn.utils.clip_grad_norm_(net.parameters(), CLIP)
        optimizer.step()
        optimizer.zero_grad()
        scheduler.step()
    return net.state_dict()


def train(shard, model_folder, steps, by_tokens=False, after_step=None, **options):
    net, optimizer, scheduler = create(shard)
    run = cohort.torch.Run(net, optimizer, scheduler, **options)
    for step in run.steps(ORDER.length, global_batch=ORDER.global_batch, microbatch=3, steps=steps):
        with step:
            net.train()
            for index in step.batches:
                if by_tokens:
                    step.weigh(token_mask(index).sum())
                loss = compute_loss(net, index, by_tokens)
                loss.backward()
                step.log(loss=loss)
            step.update(clip=CLIP)

        if step.ends_epoch and run.group == 0:
            with torch.no_grad():
                run.log({"validation:loss": net.eval()(torch.arange(4)).mean()})
        if step.done and after_step:
            after_step(run, step)

    run.save_model(model_folder)
    if run.rank == 0:
        weights = load_file(Path(model_folder, "model.safetensors"))
        torch.testing.assert_close(weights, train_plainly(run.completed, by_tokens))
        print(f"the state after {run.completed} steps is that of an undisturbed run")


def main():
    folder = Path(sys.argv[1])

    def after_step(run, step):
        with (folder / "steps").open("a") as file:
            file.write(f"{step.number} {run.rank} {run.world_size} {os.getpid()}\n")
        if (folder / "end").exists():
            run.stop()
        time.sleep(0.05)

    mesh = cohort.torch.init_group(2)
    train(
        lambda net: apply_fsdp(net, mesh),
        os.environ["CLUSTER_MODEL_DIR"],
        steps=10**6,
        after_step=after_step,
        group_size=2,
        checkpoint_steps=20,
    )


if __name__ == "__main__":
    main()
