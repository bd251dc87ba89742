"""Compares Cohort's LoRA with PEFT on tiny models. From the same initial adapter, losses and merged models must
match.

Usage: lora.py CLUSTER_BINARY EMPTY_FOLDER
"""

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

os.environ["HF_HUB_OFFLINE"] = "1"

import peft
import torch
import transformers

SEQUENCE_LENGTH = 16
SAMPLES = 4
STEPS = 4
LEARNING_RATE = 0.5
# Every batch contains all samples, so their order does not matter.
TEXT = b"the quick brown fox jumps over the lazy dog, and the hen says no."
JOB = f"""name = "first"
algorithm = "transformer"
[channels]
train = {{ uri = "text.txt" }}
[hyperparameters]
sequence_length = {SEQUENCE_LENGTH}
text_layout = "joined"
optimizer = "sgd"
learning_rate = {LEARNING_RATE}
schedule = "constant"
warmup_steps = 0
weight_decay = 0
clip_norm = 0
[batch]
global = {SAMPLES}
lanes = 2
[stop]
max_steps = {STEPS}
"""
COMMON_CONFIG = {
    "vocab_size": 256,
    "bos_token_id": None,
    "eos_token_id": None,
    "initializer_range": 0.2,
}
LLAMA_CONFIG = COMMON_CONFIG | {
    "hidden_size": 32,
    "intermediate_size": 48,
    "num_hidden_layers": 2,
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
}
NO_DROPOUT = {"embd_pdrop": 0, "attn_pdrop": 0, "resid_pdrop": 0}
CASES: dict[str, tuple[Any, dict[str, Any]]] = {
    "qwen3": (
        transformers.Qwen3Config(**LLAMA_CONFIG, head_dim=16),
        {"target_modules": "all-linear"},
    ),
    "qwen2": (
        transformers.Qwen2Config(**LLAMA_CONFIG, tie_word_embeddings=True),
        {"target_modules": ["k_proj", "up_proj"], "use_rslora": True, "layers_to_transform": [1]},
    ),
    "gpt2": (
        transformers.GPT2Config(
            **COMMON_CONFIG, **NO_DROPOUT, n_embd=32, n_layer=2, n_head=2, n_positions=32
        ),
        {"target_modules": ["c_attn", "c_fc", "c_proj"], "fan_in_fan_out": True},
    ),
}


def cluster(*args: str) -> list[dict[str, Any]]:
    result = subprocess.run(
        [sys.argv[1], "--dir", "cluster", "--json", *args],
        check=False,
        capture_output=True,
        text=True,
    )
    assert result.returncode == 0, (args, result.stdout, result.stderr)
    return [json.loads(line) for line in result.stdout.splitlines()]


def load(folder: str) -> Any:
    return transformers.AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32)


def compare_with_peft(name: str, config: Any, lora_settings: dict[str, Any]) -> None:
    transformers.AutoModelForCausalLM.from_config(config).bfloat16().save_pretrained(name)
    shutil.copy("first/tokenizer.json", name)
    model = peft.get_peft_model(
        load(name), peft.LoraConfig(r=3, lora_alpha=5, init_lora_weights=False, **lora_settings)
    )
    model.save_pretrained(f"{name}-start")

    cluster("import", name)
    cluster("adapt", name, "--add", f"mine={name}-start", "--default", "mine")
    events = cluster(
        "submit",
        "job.toml",
        "--local",
        "--set",
        f"name={name}-tuned",
        "--set",
        f"model.from={name}",
    )
    cohort_losses = [event["loss"] for event in events if event.get("event") == "step"]

    tokens = torch.tensor(list(TEXT)).unfold(0, SEQUENCE_LENGTH + 1, SEQUENCE_LENGTH)
    optimizer = torch.optim.SGD(
        [it for it in model.parameters() if it.requires_grad], lr=LEARNING_RATE, momentum=0.9
    )
    peft_losses = []
    for _ in range(STEPS):
        loss = torch.nn.functional.cross_entropy(
            model(tokens[:, :-1]).logits.flatten(0, 1), tokens[:, 1:].flatten()
        )
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        peft_losses.append(loss.item())

    print(name, cohort_losses, peft_losses)
    assert peft_losses[-1] < peft_losses[0] - 0.1, "the adapter learns"
    torch.testing.assert_close(cohort_losses, peft_losses, atol=1e-4, rtol=0)

    cluster("export", f"{name}-tuned", "--format", "peft")
    cluster("export", f"{name}-tuned", "--format", "safetensors")
    cluster(
        "export",
        f"{name}-tuned",
        "--format",
        "safetensors",
        "--adapter",
        "base",
        "-o",
        f"{name}-base",
    )

    for exported_model in (
        peft.PeftModel.from_pretrained(load(f"{name}-base"), f"{name}-tuned-peft"),
        load(f"{name}-tuned-safetensors"),
    ):
        torch.testing.assert_close(
            exported_model(tokens).logits, model(tokens).logits, atol=1e-3, rtol=0
        )


def main() -> None:
    os.chdir(sys.argv[2])
    torch.manual_seed(1)
    torch.set_num_threads(1)
    assert len(TEXT) == SAMPLES * SEQUENCE_LENGTH + 1
    Path("text.txt").write_bytes(TEXT)
    Path("job.toml").write_text(JOB)

    # A first job creates the cluster directory and a byte-level tokenizer.
    cluster("submit", "job.toml", "--local", "--set", "hyperparameters.width=8")
    cluster("export", "first", "--format", "safetensors", "-o", "first")

    for name, (config, lora_settings) in CASES.items():
        compare_with_peft(name, config, lora_settings)


if __name__ == "__main__":
    main()
