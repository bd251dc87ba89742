"""Trains the 1B model on two ranks: `recovery_llama.py FOLDER cohort|torchrun`.

Both ways compute the same sums, so they get the same bits.
"""

import sys
from pathlib import Path

sys.path[0] = str(Path(__file__).resolve().parents[1])

from gpu import recovery_steps as steps

steps.share_gpu()

import torch
from torch import Tensor, distributed, nn
from torch.nn.attention import SDPBackend, sdpa_kernel

from gpu.pytorch_model import LanguageModel
from gpu.workloads import WORKLOADS

RANKS = 2
IS_GPU = torch.cuda.is_available()
WORKLOAD = WORKLOADS["llama1b"] if IS_GPU else WORKLOADS["llama1b"].shrink()
LENGTH = min(WORKLOAD.length, 512)


def build(device: torch.device) -> tuple[nn.Module, torch.optim.Optimizer]:
    steps.record("imported")
    torch.manual_seed(0)
    with device:
        model = LanguageModel(WORKLOAD.model, LENGTH)
    steps.record("built")
    return model, torch.optim.AdamW(model.parameters(), 1e-4, fused=True)


def compute_loss(model: nn.Module, step: int, sample: int, device: torch.device) -> Tensor:
    generator = torch.Generator().manual_seed(step * RANKS + sample)
    size = (1, LENGTH + 1)
    tokens = torch.randint(WORKLOAD.model.vocabulary, size, generator=generator).to(device)
    # The fused attention kernels are not deterministic.
    with torch.autocast(device.type, torch.bfloat16), sdpa_kernel([SDPBackend.MATH]):
        return model(tokens[:, :-1], tokens[:, 1:])


def train_with_cohort() -> None:
    import cohort.torch

    device = cohort.torch.device()
    model, optimizer = build(device)
    run = cohort.torch.Run(model, optimizer, checkpoint_seconds=None)
    if run.rank < 0:
        steps.record("spare")
    for step in run.steps(
        RANKS, global_batch=RANKS, microbatch=1, steps=steps.ENDLESS, shuffle=False
    ):
        steps.before_step(step.number, run.rank)
        with step:
            for sample in step.batches:
                compute_loss(model, step.number, int(sample), device).backward()
            step.update()
            steps.after_step(step.number, model)


def train_with_torchrun() -> None:
    from torch.distributed import checkpoint
    from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict

    distributed.init_process_group("nccl" if IS_GPU else "gloo")
    rank = distributed.get_rank()
    device = torch.device(f"cuda:{rank % torch.cuda.device_count()}" if IS_GPU else "cpu")
    if IS_GPU:
        torch.cuda.set_device(device)
    module, optimizer = build(device)
    # All ranks have the same weights already, so DDP need not send them.
    model = nn.parallel.DistributedDataParallel(
        module, gradient_as_bucket_view=True, init_sync=False
    )

    def state() -> dict[str, object]:
        return dict(zip(("model", "optimizer"), get_state_dict(model, optimizer), strict=True))

    folder = Path(sys.argv[1], "checkpoint")
    first_step = 1
    if folder.exists():
        saved = state()
        checkpoint.load(saved, checkpoint_id=folder)
        weights, moments = saved.values()
        set_state_dict(model, optimizer, model_state_dict=weights, optim_state_dict=moments)
        first_step = steps.KILL_STEP
        steps.record("loaded")

    for step in range(first_step, steps.ENDLESS):
        steps.before_step(step, rank)
        compute_loss(model, step, rank, device).backward()
        optimizer.step()
        optimizer.zero_grad()
        steps.after_step(step, module)
        # The best case for a restart: no step is lost, and the files are in the page cache.
        if step == steps.KILL_STEP - 1:
            writer = checkpoint.FileSystemWriter(folder, sync_files=False, thread_count=4)
            checkpoint.save(state(), storage_writer=writer)


if __name__ == "__main__":
    {"cohort": train_with_cohort, "torchrun": train_with_torchrun}[sys.argv[2]]()
