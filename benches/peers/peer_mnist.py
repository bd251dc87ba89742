"""The DDP baseline of speed/burn.py: the model of burn_mnist.rs, on random images."""

import sys
import time

import torch
import torch.distributed as dist
from torch import nn


def main(steps: int, batch: int) -> None:
    torch.set_num_threads(1)
    dist.init_process_group("gloo")

    layers: list[nn.Module] = []
    for channels in (1, 64):
        layers += [nn.Conv2d(channels, 64, 3), nn.BatchNorm2d(64), nn.ReLU(), nn.MaxPool2d(2)]
    layers.append(nn.Flatten())
    for width in (1600, 128):
        layers += [nn.Linear(width, 128), nn.GELU(), nn.Dropout(0.25)]
    model = nn.parallel.DistributedDataParallel(nn.Sequential(*layers, nn.Linear(128, 10)))
    optimizer = torch.optim.AdamW(model.parameters())

    images = torch.randn(batch, 1, 28, 28)
    labels = torch.randint(10, (batch,))
    times = []
    # DDP rebuilds its buckets in the second step, so timing starts after it.
    for _ in range(steps + 2):
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(images), labels).backward()
        optimizer.step()
        times.append(time.perf_counter())

    print(f"speed={steps * batch * dist.get_world_size() / (times[-1] - times[1])}")
    dist.destroy_process_group()


if __name__ == "__main__":
    main(int(sys.argv[1]), int(sys.argv[2]))
