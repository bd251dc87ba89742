"""The network of `image-classification` in PyTorch: compiled, with channels last and bf16 autocast."""

import math
import time

import torch
from torch import Tensor, nn
from torch.nn import functional

from gpu.workloads import ImageWorkload

NORM_GROUPS = 8
WARM_UP_STEPS = 3


def convolution(inputs: int, outputs: int, stride: int) -> nn.Module:
    layer = nn.Conv2d(inputs, outputs, 3, stride, padding=1, bias=False)
    return nn.Sequential(layer, nn.GroupNorm(NORM_GROUPS, outputs))


class Residual(nn.Module):  # type: ignore[misc]
    def __init__(self, inputs: int, outputs: int) -> None:
        super().__init__()
        stride = outputs // inputs
        self.first = convolution(inputs, outputs, stride)
        self.second = convolution(outputs, outputs, 1)
        self.shortcut: nn.Module = nn.Identity()
        if stride > 1:
            self.shortcut = nn.Conv2d(inputs, outputs, 1, stride, bias=False)

    def forward(self, images: Tensor) -> Tensor:
        return (self.second(self.first(images).relu()) + self.shortcut(images)).relu()


def build_network(workload: ImageWorkload) -> nn.Module:
    stages = range(workload.stages)
    widths = [workload.width << stage for stage in stages for _ in range(workload.blocks)]
    blocks = map(Residual, [workload.width, *widths], widths)
    head = [nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(widths[-1], workload.classes)]
    return nn.Sequential(convolution(3, workload.width, 2), nn.ReLU(), *blocks, *head)


class ImagePeer:
    """Like `Peer` of `pytorch_process.py`. The batch stays on the GPU, so loading data costs nothing."""

    # Tells that program to free the GPU's unused memory after each request.
    trainer = None

    def __init__(self, workload: ImageWorkload, device: str) -> None:
        self.device = device
        self.model = build_network(workload).to(device, memory_format=torch.channels_last)
        self.loss = torch.compile(self._loss, dynamic=False)
        self.optimizer = torch.optim.AdamW(self.model.parameters(), fused=True)
        images = torch.randn(workload.batch, 3, workload.side, workload.side)
        self.images = images.to(device, memory_format=torch.channels_last)
        self.labels = torch.randint(workload.classes, (workload.batch,), device=device)

    def _loss(self) -> Tensor:
        return functional.cross_entropy(self.model(self.images), self.labels)

    def compile(self) -> float:
        return self._time(1)

    def time_steps(self, count: int) -> float:
        """Returns the mean seconds of a step."""
        self._time(WARM_UP_STEPS)
        return self._time(count) / count

    def _time(self, count: int) -> float:
        started = time.perf_counter()
        for _ in range(count):
            with torch.autocast(self.device, torch.bfloat16):
                loss = self.loss()
            loss.backward()
            nn.utils.clip_grad_norm_(self.model.parameters(), 1.0)
            self.optimizer.step()
            self.optimizer.zero_grad()
        # Reading the loss waits for the GPU.
        assert math.isfinite(loss.item()), "the loss is not finite"
        return time.perf_counter() - started
