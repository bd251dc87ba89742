"""Trains a small Llama with Hugging Face's Trainer, and knows nothing of Cohort: `recovery_trainer.py FOLDER`."""

import sys
from pathlib import Path
from typing import Any

sys.path[0] = str(Path(__file__).resolve().parents[1])

from gpu import recovery_steps as steps

steps.share_gpu()

import torch
import transformers


class Reporter(transformers.TrainerCallback):  # type: ignore[misc]
    def on_step_begin(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        steps.before_step(state.global_step + 1, args.process_index)

    def on_step_end(self, args: Any, state: Any, control: Any, model: Any, **_: Any) -> None:
        steps.after_step(state.global_step, model)


def main() -> None:
    transformers.set_seed(0)
    config = transformers.LlamaConfig(
        hidden_size=128,
        intermediate_size=256,
        num_hidden_layers=2,
        num_attention_heads=2,
        vocab_size=256,
        # The GPU's random numbers must be restored too.
        attention_dropout=0.1,
        attn_implementation="eager",
    )
    rows = [{"input_ids": it, "labels": it} for it in torch.randint(256, (512, 32))]
    arguments = transformers.TrainingArguments(
        str(Path(sys.argv[1], "output")),
        max_steps=steps.ENDLESS,
        learning_rate=1e-3,
        save_strategy="no",
        disable_tqdm=True,
        use_cpu=not torch.cuda.is_available(),
    )
    model = transformers.LlamaForCausalLM(config)
    steps.record("built")
    transformers.Trainer(model, arguments, train_dataset=rows, callbacks=[Reporter()]).train()


if __name__ == "__main__":
    main()
