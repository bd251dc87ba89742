"""Trains one small model four times: Cohort in f32 and on a GPU in bf16, and PyTorch in f32 and with autocast.

Usage: autocast.py CLUSTER EMPTY_FOLDER gpt2|llama [SEED]. The f32 runs must agree, and Cohort's bf16 must stay
about as close to f32 as autocast does.
"""

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any, NamedTuple

os.environ["HF_HUB_OFFLINE"] = "1"

import torch
import transformers

# A sequence is longer than one attention tile, and ends partway through the next.
SEQUENCE_LENGTH = 72
BATCH_SIZE = 2
STEPS = 50
LEARNING_RATE = 5e-4
JOB_TOML = f"""name = "first"
algorithm = "transformer"
channels.train.uri = "text.txt"
batch = {{ global = {BATCH_SIZE}, lanes = 1 }}
checkpoint.every_steps = 0
stop.max_steps = {STEPS}
[hyperparameters]
sequence_length = {SEQUENCE_LENGTH}
text_layout = "joined"
learning_rate = {LEARNING_RATE}
schedule = "constant"
warmup_steps = 0
weight_decay = 0
clip_norm = 1
"""
# With smaller weights, attention would be nearly uniform, which would hide its bugs.
COMMON_CONFIG = {
    "vocab_size": 256,
    "bos_token_id": None,
    "eos_token_id": None,
    "initializer_range": 0.12,
}
COMMON_CONFIG |= {"hidden_size": 64, "num_hidden_layers": 2}
CONFIGS: dict[str, Any] = {
    "gpt2": transformers.GPT2Config(
        **COMMON_CONFIG,
        n_head=1,
        n_inner=128,
        n_positions=SEQUENCE_LENGTH,
        embd_pdrop=0,
        attn_pdrop=0,
        resid_pdrop=0,
    ),
    "llama": transformers.LlamaConfig(
        **COMMON_CONFIG,
        intermediate_size=96,
        num_attention_heads=2,
        num_key_value_heads=1,
        head_dim=64,
    ),
}


class TrainingResult(NamedTuple):
    losses: torch.Tensor
    # How far training has moved each tensor.
    updates: dict[str, torch.Tensor]


def cluster(*args: str) -> list[dict[str, Any]]:
    command = [sys.argv[1], "--dir", "cluster", "--json", *args]
    result = subprocess.run(command, check=False, capture_output=True, text=True)
    assert result.returncode == 0, (args, result.stdout, result.stderr)
    return [json.loads(line) for line in result.stdout.splitlines()]


def submit(*settings: str) -> list[dict[str, Any]]:
    return cluster("submit", "job.toml", "--local", *(f"--set={setting}" for setting in settings))


def load(folder: str) -> Any:
    return transformers.AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32)


def summarize_training(losses: list[float], model: Any) -> TrainingResult:
    assert len(losses) == STEPS, losses
    initial_weights = load("start").state_dict()
    updates = {
        name: weight.detach() - initial_weights[name] for name, weight in model.named_parameters()
    }

    # The key bias has no gradient, so Adam moves it by rounding errors alone.
    for name, update in updates.items():
        if name.endswith("c_attn.bias"):
            update.chunk(3)[1].zero_()
    return TrainingResult(torch.tensor(losses, dtype=torch.float64), updates)


def train_with_cohort(name: str, *settings: str) -> TrainingResult:
    events = submit(f"name={name}", "model.from=start", *settings)
    cluster("export", name, "--format", "safetensors", "-o", name)
    return summarize_training(
        [event["loss"] for event in events if event.get("event") == "step"], load(name)
    )


def train_with_pytorch(text: bytes, autocast: bool, scale: float = 1) -> TrainingResult:
    """Trains the reference. Scaling the loss changes only the rounding errors of the backward pass."""
    model = load("start")
    losses = []
    tokens = torch.tensor(list(text)).unfold(0, SEQUENCE_LENGTH + 1, SEQUENCE_LENGTH)
    optimizer = torch.optim.AdamW(
        model.parameters(), LEARNING_RATE, betas=(0.9, 0.99), weight_decay=0
    )

    for _ in range(STEPS):
        with torch.autocast("cpu", torch.bfloat16, enabled=autocast):
            logits = model(tokens[:, :-1]).logits
            loss = torch.nn.functional.cross_entropy(logits.flatten(0, 1), tokens[:, 1:].flatten())

        optimizer.zero_grad()
        (loss * scale).backward()
        for parameter in model.parameters():
            parameter.grad /= scale
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1)
        optimizer.step()
        losses.append(loss.item())
    return summarize_training(losses, model)


class Distances(NamedTuple):
    # The root mean square over the steps.
    losses: float
    # Errors relative to the size of the update: over all weights, and for the worst tensor.
    weights: float
    worst_tensor: float


def measure_distances(label: str, run: TrainingResult, reference: TrainingResult) -> Distances:
    errors = torch.stack(
        [(run.updates[name] - update).norm() for name, update in reference.updates.items()]
    )
    update_norms = torch.stack([update.norm() for update in reference.updates.values()])
    losses = (run.losses - reference.losses).square().mean().sqrt()
    result = Distances(
        float(losses),
        float(errors.norm() / update_norms.norm()),
        float((errors / update_norms).max()),
    )
    print(f"{label}:", ", ".join(f"{name} {value:.2e}" for name, value in result._asdict().items()))
    return result


def main() -> None:
    os.chdir(sys.argv[2])
    torch.manual_seed(int(sys.argv[4]) if sys.argv[4:] else 1)
    torch.set_num_threads(1)

    # Every step uses all samples, so their order does not matter.
    sentences = " ".join(f"{n} squared is {n * n}." for n in torch.randint(999, (99,)).tolist())
    text = sentences.encode()[: BATCH_SIZE * SEQUENCE_LENGTH + 1]
    Path("text.txt").write_bytes(text)
    Path("job.toml").write_text(JOB_TOML)

    # A one-step job creates the cluster folder and a byte-level tokenizer.
    submit("hyperparameters.width=8", "stop.max_steps=1")
    cluster("export", "first", "--format", "safetensors", "-o", "first")
    transformers.AutoModelForCausalLM.from_config(CONFIGS[sys.argv[3]]).save_pretrained("start")
    shutil.copy("first/tokenizer.json", "start")
    cluster("import", "start")

    cohort_f32 = train_with_cohort("f32", "resources.device=cpu")
    pytorch_f32 = train_with_pytorch(text, autocast=False)
    print(f"the loss falls from {pytorch_f32.losses[0]:.3f} to {pytorch_f32.losses[-1]:.3f}")
    assert pytorch_f32.losses[-1] < pytorch_f32.losses[0] / 2
    f32_distances = measure_distances("Cohort's f32 from PyTorch's", cohort_f32, pytorch_f32)

    cohort_bf16 = train_with_cohort("bf16", "resources.device=cuda", "resources.precision=bf16")
    bf16_distances = measure_distances("Cohort's bf16 from its f32", cohort_bf16, cohort_f32)

    autocast_runs = [
        train_with_pytorch(text, autocast=True, scale=scale) for scale in (1, 1.3, 1.7)
    ]
    # These distances vary by about 50 % between equally good runs, so use the largest.
    autocast_distances = [
        measure_distances("autocast from PyTorch's f32", run, pytorch_f32) for run in autocast_runs
    ]
    worst_autocast = Distances(*map(max, *autocast_distances))
    assert all(
        0 < distance < autocast_distance / 50
        for distance, autocast_distance in zip(f32_distances, worst_autocast, strict=True)
    )

    # The weight distance averages over many rounding errors, so its tolerance is tight. A loss is a single number,
    # whose error varies much more.
    tolerance_factors = Distances(losses=1.5, weights=1.1, worst_tensor=1.5)
    for distance, factor, autocast_distance in zip(
        bf16_distances, tolerance_factors, worst_autocast, strict=True
    ):
        assert autocast_distance / 10 < distance < factor * autocast_distance


if __name__ == "__main__":
    main()
