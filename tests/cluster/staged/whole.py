"""Tests `Checkpoints` against a failing store, a crash and a corrupt checkpoint.

Arguments: the job's checkpoint directory in the store, and a file whose creation triggers the crash.
"""

import os
import resource
import signal
import sys
import time
from pathlib import Path

import torch

from cohort.torch import staging, transfer

checkpoints_dir, crash_trigger = map(Path, sys.argv[1:])


def state(step):
    base = torch.arange(1, 25).reshape(2, 3, 4) + step
    tensors = {f"model.{dtype}": base.to(dtype) for dtype in transfer.NAME_BY_DTYPE}
    tied_weight = torch.nn.Parameter(torch.full((700, 500), float(step)))
    return tensors | {
        "model.tied": tied_weight,
        "model.twin": tied_weight,
        "scalar": torch.tensor(step / 3, dtype=torch.float64),
        "empty": torch.empty(0, 4),
        "strided": base.permute(2, 0, 1)[::2],
        "conjugate": (base * 1j).conj(),
    }


def assert_loaded_step(loaded, step):
    assert (loaded[0], loaded[2]) == (step, b"\0extra" * step), loaded[0]
    assert loaded[1].keys() == state(step).keys()
    for name, tensor in state(step).items():
        actual = loaded[1][name]
        assert (actual.dtype, actual.shape) == (tensor.dtype, tensor.shape), name
        assert actual.tolist() == tensor.tolist(), name
    print("loaded step", step, flush=True)


def save(checkpoints, step, **options):
    tensors = state(step)
    was_saved = checkpoints.save(step, tensors, b"\0extra" * step, {"loss": 1 / step}, **options)
    # Changing a tensor after `save` returns must not affect the checkpoint.
    tensors["model.tied"].detach().zero_()
    return was_saved


def print_checkpoint_error(call, *arguments):
    try:
        call(*arguments)
    except staging.CheckpointError as error:
        print("refused:", error, flush=True)


def try_invalid_saves():
    oversized_state = {"huge": torch.zeros(1).expand(1 << 30)}
    print_checkpoint_error(staging.Checkpoints().save, 9, oversized_state, b"")
    print_checkpoint_error(staging.Checkpoints().save, 9, {"sparse": torch.eye(2).to_sparse()}, b"")

    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (1 << 20, limits[1]))
    print_checkpoint_error(save, staging.Checkpoints(), 9)
    resource.setrlimit(resource.RLIMIT_FSIZE, limits)


def check_without_worker():
    del os.environ["COHORT_RANK_SOCKET"]
    folder = crash_trigger.with_name("outside")
    checkpoints = staging.Checkpoints(folder)
    assert checkpoints.load() is None
    assert all(save(checkpoints, step) for step in range(11, 16))
    assert len(os.listdir(folder)) == 3
    assert_loaded_step(checkpoints.load(), 15)


checkpoints = staging.Checkpoints()
checkpoint = checkpoints.load()
if checkpoint is None:
    # Put a file where the store needs to create its directory.
    checkpoints_dir.parent.mkdir(parents=True, exist_ok=True)
    checkpoints_dir.touch()
    checkpoints.reserve(state(0))
    # Both buffers are stuck uploading, so the third save is skipped.
    assert [save(checkpoints, step) for step in (1, 2, 3)] == [True, True, False]
    while not crash_trigger.exists():
        time.sleep(0.02)
elif checkpoint[0] == 2:
    assert_loaded_step(checkpoint, 2)
    assert save(checkpoints, 4, wait=True) and save(checkpoints, 5, wait=True)
    assert_loaded_step(checkpoints.load(), 5)
    with next(checkpoints_dir.glob("*5-g2/rank-*")).open("r+b") as shard:
        shard.seek(1 << 20)
        shard.write(b"damage")
else:
    assert_loaded_step(checkpoint, 4)
    try_invalid_saves()
    assert save(checkpoints, 6)
    check_without_worker()
    sys.exit()
os.kill(os.getpid(), signal.SIGKILL)
