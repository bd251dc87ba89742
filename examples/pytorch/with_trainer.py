"""A version of train.py that uses Hugging Face's Trainer. The script saves no checkpoints, but --recover lets it
resume after a failure:

cluster run --local --ranks 2 --recover -- python3 with_trainer.py

Requires `pip install 'transformers[torch]'`. The same flag works for Lightning scripts.
"""

import torch
from torch import nn
from transformers import Trainer, TrainingArguments


class Model(nn.Module):  # type: ignore[misc, unused-ignore]
    def __init__(self) -> None:
        super().__init__()
        self.net = nn.Sequential(nn.Linear(16, 32), nn.ReLU(), nn.Linear(32, 1))

    def forward(self, x: torch.Tensor, y: torch.Tensor) -> dict[str, torch.Tensor]:
        return {"loss": nn.functional.binary_cross_entropy_with_logits(self.net(x), y)}


def main() -> None:
    torch.manual_seed(0)
    data = [{"x": x, "y": (x.sum(0, keepdim=True) > 0).float()} for x in torch.randn(1024, 16)]
    training_args = TrainingArguments(
        max_steps=200, learning_rate=0.01, logging_steps=50, save_strategy="no", disable_tqdm=True
    )
    Trainer(Model(), training_args, train_dataset=data).train()


main()
