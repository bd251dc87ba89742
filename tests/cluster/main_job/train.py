"""Trains a tiny language model with `cohort.torch`, and prints the first step and the final weights as JSON.

Usage: train.py LIMIT_FILE

Training pauses after the step number in LIMIT_FILE, so that it cannot outrun the test.
"""

import gzip
import json
import sys
import time
from pathlib import Path

import torch
from torch import nn

import cohort.torch

CONTEXT_LENGTH = 4


def main() -> None:
    limit_file = Path(sys.argv[1])
    text = gzip.decompress(Path("text.gz").read_bytes())[:2000]
    windows = torch.tensor(list(text)).unfold(0, CONTEXT_LENGTH + 1, 1)

    torch.manual_seed(0)
    model = nn.Sequential(nn.Embedding(128, 2), nn.Flatten(), nn.Linear(2 * CONTEXT_LENGTH, 128))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    # On a slow machine, the timer would add checkpoints that the test does not expect.
    run = cohort.torch.Run(model, optimizer, checkpoint_steps=4, checkpoint_seconds=None)

    first_step = None
    for step in run.steps(windows, global_batch=24, microbatch=4, steps=24):
        first_step = first_step or step.number
        while step.number > int(limit_file.read_text() or 0):
            time.sleep(0.05)
        with step:
            for batch in step.batches:
                nn.functional.cross_entropy(model(batch[:, :-1]), batch[:, -1]).backward()
            step.update()

    if run.rank == 0:
        print(json.dumps({"first_step": first_step, "ranks": run.world_size}))
        for row in nn.utils.parameters_to_vector(model.parameters()).split(64):
            print(json.dumps({"weights": row.tolist()}))


main()
