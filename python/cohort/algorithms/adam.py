"""Adam without `torch.optim`, whose optimizers import PyTorch's compiler. That import takes seconds."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import torch

BETAS = (0.9, 0.999)
EPSILON = 1e-8


class FusedAdam:
    """Has the same results and checkpoints as `torch.optim.Adam(fused=True)`, whose kernel it calls.

    All parameters must be float32, and on one device.
    """

    def __init__(self, parameters: Iterable[torch.Tensor], lr: float, weight_decay: float) -> None:
        self.parameters = list(parameters)
        self.settings = {"lr": lr, "weight_decay": weight_decay, "eps": EPSILON}
        # Callers change the learning rate here, as they do for PyTorch's optimizers.
        self.param_groups = [self.settings]
        # Keyed by the parameter's index. A parameter has no state until it gets a gradient.
        self.state: dict[int, dict[str, torch.Tensor]] = {}

    def zero_grad(self) -> None:
        for parameter in self.parameters:
            parameter.grad = None

    def step(self) -> None:
        indices = [index for index, it in enumerate(self.parameters) if it.grad is not None]
        if not indices:
            return

        parameters = [self.parameters[index] for index in indices]
        states = [self.state.get(index) or self.create_state(index) for index in indices]
        step_counts = [it["step"] for it in states]
        with torch.no_grad():
            torch._foreach_add_(step_counts, 1)
            torch._fused_adam_(
                parameters,
                [it.grad for it in parameters],
                [it["exp_avg"] for it in states],
                [it["exp_avg_sq"] for it in states],
                # Only AMSGrad has maxima.
                [],
                step_counts,
                beta1=BETAS[0],
                beta2=BETAS[1],
                amsgrad=False,
                maximize=False,
                **self.settings,
            )

    def create_state(self, index: int) -> dict[str, torch.Tensor]:
        parameter = self.parameters[index]
        self.state[index] = {
            "step": torch.zeros((), dtype=torch.float32, device=parameter.device),
            "exp_avg": torch.zeros_like(parameter),
            "exp_avg_sq": torch.zeros_like(parameter),
        }
        return self.state[index]

    def state_dict(self) -> dict[str, Any]:
        indices = list(range(len(self.parameters)))
        group = {**self.settings, "betas": BETAS, "fused": True, "params": indices}
        return {"state": self.state, "param_groups": [group]}

    def load_state_dict(self, checkpoint: dict[str, Any]) -> None:
        """Restores the state and the learning rate, which is the only setting that changes during a job."""
        self.settings["lr"] = checkpoint["param_groups"][0]["lr"]
        self.state = {}
        for index, saved_state in checkpoint["state"].items():
            for name, tensor in self.create_state(index).items():
                tensor.copy_(saved_state[name])
