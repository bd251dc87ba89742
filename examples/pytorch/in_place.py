"""A version of train.py that uses `cohort.torch`. Ranks can join or fail, and the others keep their state:

cluster run --local --ranks 1..2 -- python3 in_place.py
"""

import torch
from torch import nn

import cohort.torch


def main() -> None:
    torch.manual_seed(0)
    inputs = torch.randn(1024, 16)
    data = torch.utils.data.TensorDataset(inputs, (inputs.sum(1, keepdim=True) > 0).float())
    model = nn.Sequential(nn.Linear(16, 32), nn.ReLU(), nn.Linear(32, 1))

    run = cohort.torch.Run(model, torch.optim.AdamW(model.parameters(), lr=0.01))
    for step in run.steps(data, global_batch=64, steps=200):
        with step:
            for x, y in step.batches:
                loss = nn.functional.binary_cross_entropy_with_logits(model(x), y)
                loss.backward()
                step.log(loss=loss)
            step.update()
            if run.rank == 0 and step.number % 50 == 0:
                progress = f"step {step.number}/{step.last} on {run.world_size} processes"
                print(f"{progress}: loss {step.metrics['loss']:.4f}", flush=True)


main()
