"""Checks that `FusedAdam` has the bits of PyTorch's Adam, and that each resumes from the other. Needs PyTorch."""

import io
import sys

import torch

from cohort.algorithms.adam import FusedAdam
from cohort.algorithms.loop import match_parameter_layouts

SETTINGS = {"lr": 0.01, "weight_decay": 0.1}


def pytorch_adam(parameters, **settings):
    return torch.optim.Adam(parameters, fused=True, **settings)


def train(*optimizer_classes):
    """Trains for three steps with each optimizer, which resumes from the previous one's checkpoint."""
    torch.manual_seed(0)
    layers = torch.nn.ModuleList(torch.nn.Linear(37, 37) for _ in range(3))
    layers[0].bias.requires_grad_(False)
    checkpoint = None

    for create_optimizer in optimizer_classes:
        optimizer = create_optimizer(layers.parameters(), **SETTINGS)
        if checkpoint:
            optimizer.load_state_dict(torch.load(io.BytesIO(checkpoint), weights_only=True))

        # The later layers have no gradient in some steps.
        for depth in (1, 3, 2):
            optimizer.zero_grad()
            layers_in_use = torch.nn.Sequential(*layers[:depth])
            layers_in_use(torch.randn(5, 37)).square().mean().backward()
            optimizer.step()

        optimizer.param_groups[0]["lr"] /= 2
        file = io.BytesIO()
        torch.save(optimizer.state_dict(), file)
        checkpoint = file.getvalue()
    return torch.nn.utils.parameters_to_vector(layers.parameters())


weights = train(FusedAdam, FusedAdam)
assert "torch._dynamo" not in sys.modules
assert weights.equal(train(pytorch_adam, pytorch_adam))
assert weights.equal(train(pytorch_adam, FusedAdam))
assert weights.equal(train(FusedAdam, pytorch_adam))


def resume_convolution(saved_layout):
    """Makes one step in `saved_layout`, and another one after resuming with contiguous weights."""
    torch.manual_seed(0)
    values, *gradients = torch.randn(3, 4, 4, 3, 3)
    checkpoint = None
    for layout, gradient in zip((saved_layout, torch.contiguous_format), gradients, strict=True):
        values = values.detach().clone(memory_format=layout).requires_grad_()
        optimizer = pytorch_adam([values], **SETTINGS)
        if checkpoint:
            optimizer.load_state_dict(checkpoint)
            match_parameter_layouts(optimizer)

        values.grad = gradient.clone(memory_format=layout)
        optimizer.step()
        checkpoint = optimizer.state_dict()
    return values


assert resume_convolution(torch.channels_last).allclose(resume_convolution(torch.contiguous_format))
