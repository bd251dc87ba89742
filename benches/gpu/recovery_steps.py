"""What the programs of the part `recovery` share. Each takes a folder for its events as its first argument."""

import json
import os
import signal
import sys
import time
from pathlib import Path

KILL_STEP = 3
# The weights are compared after this step.
COMPARED_STEP = KILL_STEP + 1
ENDLESS = 10_000
EVENTS, GATE = "events.jsonl", "gate"
# This file names the rank that dies, and is removed then.
VICTIM = "victim"
# If set, all ranks use this GPU, or the CPU if it is empty.
SHARED_GPU_VARIABLE = "BENCH_SHARED_GPU"


def share_gpu() -> None:
    """Call this before PyTorch looks for GPUs. NCCL accepts ranks on one GPU only if they pose as hosts."""
    if (gpu := os.environ.get(SHARED_GPU_VARIABLE)) is not None:
        os.environ |= {"CUDA_VISIBLE_DEVICES": gpu, "NCCL_HOSTID": f"host-{os.getpid()}"}
        os.environ["LOCAL_RANK"] = "0"


def record(event: str, **fields: object) -> None:
    line = json.dumps({"event": event, "time": time.time(), "pid": os.getpid(), **fields})
    with Path(sys.argv[1], EVENTS).open("a") as file:
        file.write(line + "\n")


def before_step(step: int, rank: int) -> None:
    """Holds the ranks before `KILL_STEP` until the gate opens. The victim then dies."""
    folder = Path(sys.argv[1])
    if step != KILL_STEP or not (folder / VICTIM).exists():
        return

    victim = int((folder / VICTIM).read_text())
    record("gate")
    while not (folder / GATE).exists():
        time.sleep(0.01)
    if rank == victim:
        # Meanwhile, the other rank gets stuck in its sum of the gradients.
        time.sleep(0.5)
        (folder / VICTIM).unlink()
        record("kill")
        os.kill(os.getpid(), signal.SIGKILL)


def after_step(step: int, model: object) -> None:
    import torch

    assert isinstance(model, torch.nn.Module)
    # Reading the sums of the weights' bits waits for the GPU.
    sums = torch.stack([it.detach().view(torch.int32).sum() for it in model.parameters()])
    record("step", step=step, checksum=hash(tuple(sums.tolist())))
