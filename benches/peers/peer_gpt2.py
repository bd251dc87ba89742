"""The PyTorch baseline for gpu.sh: trains GPT-2 with SDPA, fused AdamW and DDP, and prints one JSON line.

Run it under torchrun. It uses the known PyTorch optimizations: the vocabulary is padded to a multiple of 64, the
data is on the GPU, and the host synchronizes only after the last step.
"""

import argparse
import json
import os
import sys
import time
import tomllib
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from peer_train import Gpt

WARMUP_STEPS = 3


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("job", type=Path, help="Cohort's job file, beside its text.txt")
    parser.add_argument("--device", choices=["cuda", "cpu"], required=True)
    parser.add_argument("--steps", type=int, required=True)
    parser.add_argument("--compile", action="store_true")
    args = parser.parse_args()

    job = tomllib.loads(args.job.read_text())
    hyperparameters = job["hyperparameters"]
    batch_size = job["batch"]["microbatch"]
    sequence_length = hyperparameters["sequence_length"]
    # Round the vocabulary up to a multiple of 64.
    vocab_size = -(-hyperparameters["vocabulary"] // 64) * 64

    if args.device == "cuda":
        torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
    dist.init_process_group("nccl" if args.device == "cuda" else "gloo")
    rank = dist.get_rank()
    world_size = dist.get_world_size()

    torch.manual_seed(1)
    net = Gpt(
        hyperparameters["layers"],
        hyperparameters["width"],
        hyperparameters["heads"],
        sequence_length,
        vocab_size,
    )
    torch.nn.init.normal_(net.token.weight, std=0.02)
    net.head.weight = net.token.weight
    net.to(args.device)
    model: Any = net
    if world_size > 1:
        model = torch.nn.parallel.DistributedDataParallel(net, gradient_as_bucket_view=True)
    optimizer = torch.optim.AdamW(net.parameters(), lr=3e-4, betas=(0.9, 0.99), fused=True)

    text = bytearray(args.job.with_name("text.txt").read_bytes())
    tokens = torch.frombuffer(text, dtype=torch.uint8).to(args.device).long()
    windows = tokens.unfold(0, sequence_length + 1, sequence_length)
    order = torch.randint(
        len(windows), (WARMUP_STEPS + args.steps, world_size, batch_size), device=args.device
    )

    def compute_loss(rows: torch.Tensor) -> torch.Tensor:
        is_bf16 = job["resources"]["precision"] == "bf16"
        with torch.autocast(args.device, torch.bfloat16, enabled=is_bf16):
            return torch.nn.functional.cross_entropy(model(rows[:, :-1]), rows[:, 1:].flatten())

    forward = torch.compile(compute_loss) if args.compile else compute_loss

    def train(steps: torch.Tensor) -> None:
        for sample_indices in steps:
            loss = forward(windows[sample_indices[rank]])
            loss.backward()
            torch.nn.utils.clip_grad_norm_(net.parameters(), 1.0)
            optimizer.step()
            optimizer.zero_grad()
        # Reading the loss synchronizes the stream.
        if not loss.isfinite().item():
            raise SystemExit(f"the loss is {loss.item()}")

    train(order[:WARMUP_STEPS])
    start = time.perf_counter()
    train(order[WARMUP_STEPS:])
    tokens_per_second = (
        args.steps * world_size * batch_size * sequence_length / (time.perf_counter() - start)
    )

    if rank == 0:
        print(
            json.dumps({"tokens_per_second": tokens_per_second, "version": torch.__version__}),
            flush=True,
        )
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
