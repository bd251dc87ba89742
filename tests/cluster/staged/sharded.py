"""Trains two steps with FSDP2 at each start, and compares six steps with those of a plain model."""

import os
import sys
import time

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict
from torch.distributed.fsdp import fully_shard

import cohort.torch


def create(is_sharded):
    torch.manual_seed(0)
    # Seven rows are uneven on two and three ranks, and one row leaves empty shards.
    net = torch.nn.Sequential(torch.nn.Linear(5, 7), torch.nn.Tanh(), torch.nn.Linear(7, 1))
    if is_sharded:
        fully_shard(net)
    return net, torch.optim.AdamW(net.parameters(), lr=0.1)


def train(net, optimizer, steps):
    for step in steps:
        rows = torch.randn(4, 5, generator=torch.Generator().manual_seed(step))
        (net(rows) - 1).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()


def state_of(net, optimizer, sizes):
    model, optim = get_state_dict(net, optimizer)
    return {"model": model, "optimizer": optim, "sizes": sizes}


def resume(reader):
    net, optimizer = create(True)
    state = state_of(net, optimizer, [])
    dcp.load(state, storage_reader=reader)
    set_state_dict(
        net, optimizer, model_state_dict=state["model"], optim_state_dict=state["optimizer"]
    )
    return net, optimizer, state["sizes"]


def check(net):
    plain, optimizer = create(False)
    train(plain, optimizer, range(6))
    for found, expected in zip(net.parameters(), plain.parameters(), strict=True):
        torch.testing.assert_close(found.full_tensor(), expected)


def cached():
    return dcp.DefaultSavePlanner(enable_plan_caching=True)


class FailsOnRank1(dcp.DefaultSavePlanner):
    def resolve_data(self, item):
        return super().resolve_data(item) if dist.get_rank() == 0 else torch.eye(2).to_sparse()


def refused(call, *arguments, **options):
    """Prints what the program would end with."""
    try:
        call(*arguments, **options)
    except dcp.CheckpointException:
        sys.excepthook(*sys.exc_info())


dist.init_process_group("gloo")
reader = cohort.torch.StorageReader()
net, optimizer, sizes = (*create(True), []) if reader.step is None else resume(reader)
step = (reader.step or 0) + 2
train(net, optimizer, range(step - 2, step))
state = state_of(net, optimizer, [*sizes, dist.get_world_size()])
writer = cohort.torch.StorageWriter(step, metrics={"loss": float(step)})
if step == 4:
    dcp.async_save(state, storage_writer=writer).result()
elif step == 2:
    # The shard of rank 0 must not meet the one that rank 1 saves in the next attempt.
    early = state_of(*create(True), [])
    refused(dcp.save, early, storage_writer=cohort.torch.StorageWriter(dist.get_rank()))
    refused(dcp.save, early, storage_writer=writer, planner=FailsOnRank1())
    dcp.save(state, storage_writer=writer)
else:
    dcp.save(state, storage_writer=writer, planner=cached())
    dcp.save(state, storage_writer=cohort.torch.StorageWriter(step, wait=True), planner=cached())
if step < 6:
    time.sleep(600)
check(net)
for name, size in [("0.bias", 8), ("9.bias", 7), ("0.bias", 7)]:
    refused(dcp.load, {"model": {name: torch.zeros(size)}}, storage_reader=reader)

del os.environ["COHORT_RANK_SOCKET"]
assert cohort.torch.StorageReader(sys.argv[1]).step is None
dcp.save(state, storage_writer=cohort.torch.StorageWriter(step, sys.argv[1]))
net, _, sizes = resume(cohort.torch.StorageReader(sys.argv[1]))
check(net)
print("the same weights after", sizes, "ranks")
dist.destroy_process_group()
