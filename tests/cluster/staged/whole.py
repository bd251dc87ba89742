"""Saves with `Checkpoints` through a failing store, a crash and a damaged checkpoint.

The arguments are the command's folder of checkpoints in the store, and a file that says when to crash.
"""

import os
import resource
import signal
import sys
import time
from pathlib import Path

import torch

from cohort.torch import staging, transfer

stored, crash = map(Path, sys.argv[1:])


def state(step):
    base = torch.arange(1, 25).reshape(2, 3, 4) + step
    tensors = {f"model.{dtype}": base.to(dtype) for dtype in transfer.NAME_OF}
    tied = torch.nn.Parameter(torch.full((700, 500), float(step)))
    return tensors | {
        "model.tied": tied,
        "model.twin": tied,
        "scalar": torch.tensor(step / 3, dtype=torch.float64),
        "empty": torch.empty(0, 4),
        "strided": base.permute(2, 0, 1)[::2],
        "conjugate": (base * 1j).conj(),
    }


def check(loaded, step):
    assert (loaded[0], loaded[2]) == (step, b"\0extra" * step), loaded[0]
    assert loaded[1].keys() == state(step).keys()
    for name, tensor in state(step).items():
        found = loaded[1][name]
        assert (found.dtype, found.shape) == (tensor.dtype, tensor.shape), name
        assert found.tolist() == tensor.tolist(), name
    print("loaded step", step, flush=True)


def save(checkpoints, step, **options):
    tensors = state(step)
    saved = checkpoints.save(step, tensors, b"\0extra" * step, {"loss": 1 / step}, **options)
    tensors["model.tied"].detach().zero_()
    return saved


def refused(call, *arguments):
    try:
        call(*arguments)
    except staging.CheckpointError as error:
        print("refused:", error, flush=True)


def bad_input():
    huge = {"huge": torch.zeros(1).expand(1 << 30)}
    refused(staging.Checkpoints().save, 9, huge, b"")
    refused(staging.Checkpoints().save, 9, {"sparse": torch.eye(2).to_sparse()}, b"")
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (1 << 20, limits[1]))
    refused(save, staging.Checkpoints(), 9)
    resource.setrlimit(resource.RLIMIT_FSIZE, limits)


def outside():
    del os.environ["COHORT_RANK_SOCKET"]
    folder = crash.with_name("outside")
    checkpoints = staging.Checkpoints(folder)
    assert checkpoints.load() is None
    assert all(save(checkpoints, step) for step in range(11, 16))
    assert len(os.listdir(folder)) == 3
    check(checkpoints.load(), 15)


checkpoints = staging.Checkpoints()
loaded = checkpoints.load()
if loaded is None:
    # The store cannot create its folder.
    stored.parent.mkdir(parents=True, exist_ok=True)
    stored.touch()
    checkpoints.reserve(state(0))
    assert [save(checkpoints, step) for step in (1, 2, 3)] == [True, True, False]
    while not crash.exists():
        time.sleep(0.02)
elif loaded[0] == 2:
    check(loaded, 2)
    assert save(checkpoints, 4, wait=True) and save(checkpoints, 5, wait=True)
    check(checkpoints.load(), 5)
    with next(stored.glob("*5-g2/rank-*")).open("r+b") as shard:
        shard.seek(1 << 20)
        shard.write(b"damage")
else:
    check(loaded, 4)
    bad_input()
    assert save(checkpoints, 6)
    outside()
    sys.exit()
os.kill(os.getpid(), signal.SIGKILL)
