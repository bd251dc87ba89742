"""The program that own_kills.py kills: a small network with dropout that counts how often it trains on each sample.

The counter is a parameter with one element per sample, and each step adds 1 for its samples. It therefore shows
what reached the weights, regardless of what `cohort.torch` reports or which process was killed.
"""

import argparse
import json
import math
import os
import time
from pathlib import Path

import torch
from torch import nn
from torch.distributed.fsdp import fully_shard

import cohort.torch

# The last step of an epoch has two microbatches, so some ranks have none.
SAMPLES = 200
GLOBAL_BATCH = 32
MICROBATCH = 4
EPOCH_STEPS = math.ceil(SAMPLES / GLOBAL_BATCH)


def log(**fields: object) -> None:
    with open("events", "a") as events:
        events.write(json.dumps({"pid": os.getpid(), "time": time.time(), **fields}) + "\n")


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--steps", type=int, default=10**6, help="or until the file `stop` exists")
    parser.add_argument("--pause", type=float, default=0, help="seconds for each microbatch")
    parser.add_argument("--group-size", type=int, help="shard the model over this many ranks")
    args = parser.parse_args()

    log(event="started")
    torch.manual_seed(1)
    inputs = torch.randn(SAMPLES, 16)
    targets = inputs[:, :4].sin()
    net = nn.Sequential(nn.Linear(16, 64), nn.Tanh(), nn.Dropout(0.2), nn.Linear(64, 4))
    sample_counts = nn.Embedding.from_pretrained(torch.zeros(SAMPLES, 1), freeze=False)
    if args.group_size:
        mesh = cohort.torch.init_group(args.group_size)
        for module in (net[0], net, sample_counts):
            fully_shard(module, mesh=mesh)

    adam = torch.optim.AdamW(net.parameters(), lr=0.003)
    run = cohort.torch.Run(
        model=nn.ModuleList([net, sample_counts]),
        optimizer=[adam, torch.optim.SGD(sample_counts.parameters(), lr=1, maximize=True)],
        scheduler=torch.optim.lr_scheduler.CosineAnnealingWarmRestarts(adam, 50),
        checkpoint_seconds=2,
        group_size=args.group_size,
    )

    for step in run.steps(
        SAMPLES, global_batch=GLOBAL_BATCH, microbatch=MICROBATCH, steps=args.steps
    ):
        with step:
            epoch_offset = (step.number - 1) % EPOCH_STEPS * GLOBAL_BATCH
            if epoch_offset == 0:
                counts = sample_counts.state_dict()["weight"]
                local_counts = counts.to_local() if args.group_size else counts
                distinct_counts = local_counts.unique().tolist()
                log(event="epoch", epoch=step.epoch, counts=distinct_counts, ranks=run.world_size)

            batch_size = min(GLOBAL_BATCH, SAMPLES - epoch_offset)
            for batch in step.batches:
                loss = nn.functional.mse_loss(net(inputs[batch]), targets[batch])
                # The factor cancels the averaging over the batch, so that each sample's counter gets a gradient of
                # 1.
                (loss + batch_size * sample_counts(batch).mean()).backward()
                time.sleep(args.pause)
            step.update()
            log(event="step", step=step.number, rank=run.rank, ranks=run.world_size)
        if step.done and Path("stop").exists():
            run.stop()

    parameters = [*net.parameters(), sample_counts.weight]
    if args.group_size:
        parameters = [parameter.full_tensor() for parameter in parameters]
    weights = nn.utils.parameters_to_vector(parameters)
    log(event="ended", steps=run.completed, weights=weights.tolist())


if __name__ == "__main__":
    main()
