"""The models and batches that are measured, and tiny ones for a rehearsal."""

from dataclasses import asdict, dataclass, replace
from typing import Any

from harness.random_llama import LLAMA_8B, ModelShape

GPT2 = ModelShape(
    family="gpt2",
    layers=12,
    width=768,
    heads=12,
    key_value_heads=12,
    mlp_width=3072,
    vocabulary=50257,
    tied=True,
)
LLAMA_1B = replace(LLAMA_8B, layers=16, width=2048, mlp_width=8192, tied=True)
# Its heads of 64 values let cuDNN compute the attention.
SMALL_LLAMA = replace(
    LLAMA_8B, layers=4, width=256, heads=4, key_value_heads=2, mlp_width=768, vocabulary=256
)
# Odd, like GPT-2's, and just below PyTorch's padded size, whose extra tokens add to its loss.
TINY_VOCABULARY = 383
FP8_SETTINGS: dict[str, Any] = {"resources.device": "cuda", "resources.precision": "fp8"}


@dataclass(frozen=True)
class Workload:
    model: ModelShape
    batch: int
    length: int
    is_fp8: bool = False
    # Above 0, only adapters of this rank are trained.
    lora_rank: int = 0

    @property
    def batch_label(self) -> str:
        return f"{self.batch}x{self.length}"

    def shrink(self) -> "Workload":
        model = replace(self.model, layers=2, width=64, heads=1, key_value_heads=1, mlp_width=64)
        model = replace(model, vocabulary=TINY_VOCABULARY)
        return replace(self, model=model, batch=min(self.batch, 8), length=16)

    def batch_settings(self) -> dict[str, Any]:
        settings = {"batch.global": self.batch, "hyperparameters.sequence_length": self.length}
        return settings | (FP8_SETTINGS if self.is_fp8 else {})

    def settings(self) -> dict[str, Any]:
        """Returns the job settings of the model and the batch."""
        shape = asdict(self.model)
        if self.model.family == "gpt2":
            del shape["key_value_heads"]
        return {f"hyperparameters.{key}": shape[key] for key in shape} | self.batch_settings()


@dataclass(frozen=True)
class ImageWorkload:
    """A residual network on square colour images. The defaults have the stages of ResNet-18."""

    width: int = 64
    stages: int = 4
    blocks: int = 2
    side: int = 128
    classes: int = 10
    batch: int = 256


TINY_IMAGES = ImageWorkload(width=8, stages=2, blocks=1, side=16, batch=8)
WORKLOADS = {
    "gpt2": Workload(GPT2, 64, 1024),
    "gpt2-short": Workload(GPT2, 8, 1024),
    "llama1b": Workload(LLAMA_1B, 4, 4096),
    "llama8b-8": Workload(replace(LLAMA_8B, layers=8), 1, 8192),
    "llama8b-8-fp8": Workload(replace(LLAMA_8B, layers=8), 1, 8192, is_fp8=True),
    "llama8b": Workload(LLAMA_8B, 2, 2048, lora_rank=16),
    "small": Workload(SMALL_LLAMA, 8, 256),
}
# The workloads that are compared with PyTorch, each with the least ratio to PyTorch's speed.
SPEED_TARGETS = {"gpt2": 1.15, "llama1b": 1.1, "llama8b-8": 1.05, "llama8b-8-fp8": 1.15}
