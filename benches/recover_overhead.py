"""Measures the CPU time that `--recover` adds to a step of Hugging Face's Trainer.

Usage: cluster run --recover --ranks 2 -- python benches/recover_overhead.py

The time depends on the number of modules and tensors, not on their size. So the models have the 32 layers of a Llama
with 7B parameters, but are very narrow.
"""

import statistics
import tempfile
import time
from typing import Any

import peft
import torch
import transformers

STEPS = 14


class Stopwatch(transformers.TrainerCallback):  # type: ignore[misc]
    """Times the gap between two steps, in which `--recover` works. It includes loading a batch."""

    def __init__(self, reference: Any) -> None:
        self.reference = reference
        self.ended_at = 0.0
        self.gaps: list[float] = []

    def on_step_end(self, *args: Any, **options: Any) -> None:
        self.ended_at = time.thread_time()

    def on_step_begin(self, *args: Any, **options: Any) -> None:
        self.gaps.append(time.thread_time() - self.ended_at)


def llama() -> Any:
    torch.manual_seed(0)
    sizes = {"vocab_size": 16, "hidden_size": 8, "intermediate_size": 8, "num_attention_heads": 2}
    return transformers.LlamaForCausalLM(transformers.LlamaConfig(**sizes, num_hidden_layers=32))


def measure(name: str, model: Any, reference: Any = None) -> None:
    rows = [{"input_ids": [1, 2, 3], "labels": [1, 2, 3]}] * 1000
    stopwatch = Stopwatch(reference)
    with tempfile.TemporaryDirectory() as folder:
        args = transformers.TrainingArguments(
            folder, max_steps=STEPS, use_cpu=True, save_strategy="no", disable_tqdm=True
        )
        transformers.Trainer(model, args, train_dataset=rows, callbacks=[stopwatch]).train()
    print(f"{name}: {1000 * statistics.median(stopwatch.gaps):.1f} ms between steps", flush=True)


def main() -> None:
    measure("full fine-tuning", llama())
    measure("with a reference model", llama(), llama())
    lora = peft.LoraConfig(r=2, target_modules="all-linear", task_type="CAUSAL_LM")
    measure("LoRA on all linear layers", peft.get_peft_model(llama(), lora))


if __name__ == "__main__":
    main()
