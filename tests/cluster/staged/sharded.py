"""Trains two FSDP2 steps per start, and compares the weights after six steps with an unsharded model's."""

import os
import sys
import time

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict
from torch.distributed.fsdp import fully_shard

import cohort.torch


def create_model(is_sharded):
    torch.manual_seed(0)
    # Seven rows split unevenly over two or three ranks, and a single row leaves some shards empty.
    net = torch.nn.Sequential(torch.nn.Linear(5, 7), torch.nn.Tanh(), torch.nn.Linear(7, 1))
    if is_sharded:
        fully_shard(net)
    return net, torch.optim.AdamW(net.parameters(), lr=0.1)


def train(net, optimizer, steps):
    for step in steps:
        batch = torch.randn(4, 5, generator=torch.Generator().manual_seed(step))
        (net(batch) - 1).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()


def build_state(net, optimizer, world_sizes):
    model, optim = get_state_dict(net, optimizer)
    return {"model": model, "optimizer": optim, "sizes": world_sizes}


def resume(reader):
    net, optimizer = create_model(True)
    state = build_state(net, optimizer, [])
    dcp.load(state, storage_reader=reader)
    set_state_dict(
        net, optimizer, model_state_dict=state["model"], optim_state_dict=state["optimizer"]
    )
    return net, optimizer, state["sizes"]


def assert_matches_unsharded(net):
    reference, optimizer = create_model(False)
    train(reference, optimizer, range(6))
    for actual, expected in zip(net.parameters(), reference.parameters(), strict=True):
        torch.testing.assert_close(actual.full_tensor(), expected)


def caching_planner():
    return dcp.DefaultSavePlanner(enable_plan_caching=True)


class FailsOnRank1(dcp.DefaultSavePlanner):
    def resolve_data(self, item):
        return super().resolve_data(item) if dist.get_rank() == 0 else torch.eye(2).to_sparse()


def print_checkpoint_error(call, *arguments, **options):
    """Runs `call` and prints a checkpoint error as if it were uncaught."""
    try:
        call(*arguments, **options)
    except dcp.CheckpointException:
        sys.excepthook(*sys.exc_info())


dist.init_process_group("gloo")
reader = cohort.torch.StorageReader()
net, optimizer, world_sizes = (*create_model(True), []) if reader.step is None else resume(reader)
step = (reader.step or 0) + 2
train(net, optimizer, range(step - 2, step))

state = build_state(net, optimizer, [*world_sizes, dist.get_world_size()])
writer = cohort.torch.StorageWriter(step, metrics={"loss": float(step)})
if step == 4:
    dcp.async_save(state, storage_writer=writer).result()
elif step == 2:
    # Rank 0's shard from a failed save must not be combined with rank 1's shard from the next attempt.
    untrained_state = build_state(*create_model(True), [])
    print_checkpoint_error(
        dcp.save, untrained_state, storage_writer=cohort.torch.StorageWriter(dist.get_rank())
    )
    print_checkpoint_error(dcp.save, untrained_state, storage_writer=writer, planner=FailsOnRank1())
    dcp.save(state, storage_writer=writer)
else:
    dcp.save(state, storage_writer=writer, planner=caching_planner())
    dcp.save(
        state, storage_writer=cohort.torch.StorageWriter(step, wait=True), planner=caching_planner()
    )

if step < 6:
    time.sleep(600)

assert_matches_unsharded(net)
for name, size in [("0.bias", 8), ("9.bias", 7), ("0.bias", 7)]:
    print_checkpoint_error(dcp.load, {"model": {name: torch.zeros(size)}}, storage_reader=reader)

# Without a worker, checkpoints are written to a local directory.
del os.environ["COHORT_RANK_SOCKET"]
assert cohort.torch.StorageReader(sys.argv[1]).step is None
dcp.save(state, storage_writer=cohort.torch.StorageWriter(step, sys.argv[1]))
net, _, world_sizes = resume(cohort.torch.StorageReader(sys.argv[1]))
assert_matches_unsharded(net)
print("identical weights after", world_sizes, "ranks")
dist.destroy_process_group()
