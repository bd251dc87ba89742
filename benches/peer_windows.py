"""Options, data and model shared by own_recovery.py's PyTorch programs, and the step log that watched.py reads."""

import argparse
import fcntl
import os
import time
from collections.abc import Callable
from typing import Any

import numpy as np
import torch
import torch.nn.functional as F
from peer_train import Gpt


def parse_args() -> argparse.Namespace:
    parser = argparse.ArgumentParser()
    parser.add_argument("--data", required=True)
    parser.add_argument("--batch", type=int, required=True, help="samples per process and step")
    # The file in which the start of each step is logged.
    parser.add_argument("--begun", required=True)
    parser.add_argument("--saved", required=True, help="the folder of the script's own checkpoints")
    parser.add_argument("--every", type=int, default=5)
    parser.add_argument("--steps", type=int, default=1_000_000)
    return parser.parse_args()


class TokenWindows(torch.utils.data.Dataset):  # type: ignore[misc]
    def __init__(self, path: str) -> None:
        self.text = np.fromfile(path, dtype=np.uint8).astype(np.int64)

    def __len__(self) -> int:
        return (len(self.text) - 1) // 128

    def __getitem__(self, sample: int) -> dict[str, Any]:
        # 128 input tokens, plus one for the last target.
        return {"tokens": torch.tensor(self.text[sample * 128 :][:129]), "sample": sample}


def log_begun(path: str, rank: int, step: int, world_size: int, *samples: int) -> None:
    with open(path, "a") as log:
        # The benchmark pauses a program by locking its log.
        fcntl.flock(log, fcntl.LOCK_SH)
        log.write(
            " ".join(map(str, [rank, step, time.time(), os.getpid(), world_size, *samples])) + "\n"
        )


def next_token_loss(net: torch.nn.Module, tokens: torch.Tensor) -> torch.Tensor:
    return F.cross_entropy(net(tokens[:, :-1]), tokens[:, 1:].flatten())


class Model(torch.nn.Module):  # type: ignore[misc]
    def __init__(self, begun: str, step: Callable[[], int]) -> None:
        super().__init__()
        # Layers, width, heads, sequence length and vocabulary size.
        self.net = Gpt(6, 384, 6, 128, 256)
        self.begun = begun
        self.step = step

    def forward(self, tokens: Any, sample: Any) -> dict[str, Any]:
        rank = os.environ.get("RANK", "0")
        world_size = os.environ.get("WORLD_SIZE", "1")
        log_begun(self.begun, int(rank), self.step(), int(world_size), *sample.tolist())
        return {"loss": next_token_loss(self.net, tokens)}
