"""Compares LoRA training with transformers and PEFT on SmolLM2-135M.

Usage: python benches/speed/lora.py CLUSTER_BINARY [--model FOLDER] [--rounds N] [--steps N] [--threads N] [--rank N]

Needs torch, transformers, peft and blake3. The two sides take turns, with the same initial adapter and batches.
Both compute in f32 and include every token in the loss. Prints both loss curves and the speed ratio, and fails if
the curves differ by more than rounding error.
"""

import argparse
import os
import resource
import statistics
import sys
import tempfile
import time
from dataclasses import dataclass
from pathlib import Path
from typing import Any

os.environ["HF_HUB_DISABLE_TELEMETRY"] = "1"
sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import blake3
import huggingface_hub
import peft
import results
import torch
import transformers
from harness.cluster import Cluster

ROOT = Path(__file__).resolve().parents[2]
SEED = 1
BATCH_SIZE = 4
SEQUENCE_LENGTH = 128
LEARNING_RATE = 1e-3
# The largest difference between two losses that counts as rounding error.
LOSS_TOLERANCE = 1e-3


@dataclass
class TrainingResult:
    losses: list[float]
    seconds: list[float]
    memory_bytes: int

    def speed(self) -> float:
        """Returns tokens per second, excluding the first step as warm-up."""
        return BATCH_SIZE * SEQUENCE_LENGTH / statistics.median(self.seconds[1:])


def sample_order(samples: int) -> list[int]:
    """Returns the first epoch's sample order, matching training/trainer/src/train/order.rs."""
    key = SEED.to_bytes(8, "little") + bytes(8)
    stream = blake3.blake3(key, derive_key_context="cohort 2026 sample order").digest(8 * samples)

    indices = list(range(samples))
    for draw, last in enumerate(range(samples - 1, 0, -1)):
        other = int.from_bytes(stream[8 * draw : 8 * draw + 8], "little") % (last + 1)
        indices[last], indices[other] = indices[other], indices[last]
    return indices


def prepare_inputs(cluster: Cluster, args: argparse.Namespace) -> torch.Tensor:
    """Writes the training text, the job file and the initial adapter. Returns the batches."""
    text = (ROOT / "CHANGELOG.md").read_text()
    Path("text.txt").write_text(text)
    Path("job.toml").write_text(f"""name = "lora"
algorithm = "transformer"
seed = {SEED}
model = {{ from = "smollm2" }}
channels = {{ train = {{ uri = "text.txt" }} }}
batch = {{ global = {BATCH_SIZE}, lanes = 1 }}
resources = {{ ranks = 1, threads_per_rank = {args.threads} }}
checkpoint = {{ every_steps = 0 }}
stop = {{ max_steps = {args.steps} }}
[hyperparameters]
sequence_length = {SEQUENCE_LENGTH}
learning_rate = {LEARNING_RATE}
schedule = "constant"
warmup_steps = 0
""")

    torch.manual_seed(SEED)
    config = peft.LoraConfig(
        r=args.rank, lora_alpha=2 * args.rank, target_modules="all-linear", task_type="CAUSAL_LM"
    )
    peft.get_peft_model(load_base_model(args), config).save_pretrained("adapter")

    with cluster.up():
        cluster.run_json_lines("import", args.model, "--name", "smollm2")
        cluster.run_json_lines("adapt", "smollm2", "--add", "lora=adapter", "--default", "lora")

    # AutoTokenizer would ignore how the model's tokenizer.json splits digits.
    tokenizer = transformers.PreTrainedTokenizerFast.from_pretrained(args.model)
    tokens = tokenizer(text, verbose=False)["input_ids"] + [tokenizer.eos_token_id]
    samples = torch.tensor(tokens).unfold(0, SEQUENCE_LENGTH + 1, SEQUENCE_LENGTH)
    if len(samples) < args.steps * BATCH_SIZE:
        sys.exit(f"the text has only {len(samples) // BATCH_SIZE} steps")
    return samples[sample_order(len(samples))[: args.steps * BATCH_SIZE]].reshape(
        args.steps, BATCH_SIZE, SEQUENCE_LENGTH + 1
    )


def load_base_model(args: argparse.Namespace) -> Any:
    return transformers.AutoModelForCausalLM.from_pretrained(args.model, dtype=torch.float32)


def train_with_cohort(cluster: Cluster, name: str) -> TrainingResult:
    events = cluster.run_json_lines("submit", "job.toml", "--local", "--set", f"name={name}")
    steps = [event for event in events if event.get("event") == "step"]
    return TrainingResult(
        [it["loss"] for it in steps],
        [it["time"]["total"] for it in steps],
        steps[-1]["memory_bytes"],
    )


def train_with_peft(args: argparse.Namespace, batches: torch.Tensor) -> TrainingResult:
    model = peft.PeftModel.from_pretrained(
        load_base_model(args), "adapter", is_trainable=True
    ).train()
    trainable_parameters = [
        parameter for parameter in model.parameters() if parameter.requires_grad
    ]
    optimizer = torch.optim.AdamW(
        trainable_parameters, lr=LEARNING_RATE, betas=(0.9, 0.99), weight_decay=0.01, fused=True
    )

    losses = []
    seconds = []
    for batch in batches:
        started_at = time.perf_counter()
        logits = model(batch[:, :-1], use_cache=False).logits
        loss = torch.nn.functional.cross_entropy(logits.flatten(0, 1), batch[:, 1:].flatten())
        loss.backward()
        torch.nn.utils.clip_grad_norm_(trainable_parameters, 1.0)
        optimizer.step()
        optimizer.zero_grad()
        losses.append(loss.item())
        seconds.append(time.perf_counter() - started_at)
    return TrainingResult(
        losses, seconds, 1024 * resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    )


def compare(args: argparse.Namespace) -> None:
    cluster = Cluster(args.binary, Path.cwd(), "--dir", "cluster")
    batches = prepare_inputs(cluster, args)
    rounds = [
        (train_with_cohort(cluster, f"round-{number}"), train_with_peft(args, batches))
        for number in range(args.rounds)
    ]

    cohort_run, peft_run = rounds[0]
    print("Cohort's losses:", *(f"{loss:.6f}" for loss in cohort_run.losses))
    print("PEFT's losses:  ", *(f"{loss:.6f}" for loss in peft_run.losses))

    max_loss_difference = max(
        abs(a - b)
        for cohort_run, peft_run in rounds
        for a, b in zip(cohort_run.losses, peft_run.losses, strict=True)
    )
    cohort_speeds, peft_speeds = (
        [run.speed() for run in runs] for runs in zip(*rounds, strict=True)
    )
    note = f"{cohort_run.memory_bytes / 2**20:.0f}/{peft_run.memory_bytes / 2**20:.0f} MiB"
    results.ratio(
        f"LoRA of rank {args.rank}", cohort_speeds, peft_speeds, "tokens/s", peer="PEFT", note=note
    )
    results.check(
        f"the losses differ by at most {LOSS_TOLERANCE} (found {max_loss_difference:.1e})",
        max_loss_difference <= LOSS_TOLERANCE,
    )


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("binary", type=os.path.abspath)
    parser.add_argument(
        "--model", type=os.path.abspath, help="default: a download of SmolLM2-135M-Instruct"
    )
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--steps", type=int, default=8)
    parser.add_argument("--threads", type=int, default=2)
    parser.add_argument("--rank", type=int, default=16)
    args = parser.parse_args()

    args.model = args.model or huggingface_hub.snapshot_download(
        "HuggingFaceTB/SmolLM2-135M-Instruct", allow_patterns=["*.json", "model.safetensors"]
    )

    torch.set_num_threads(args.threads)
    with tempfile.TemporaryDirectory(prefix="cohort-bench-") as folder:
        os.chdir(folder)
        compare(args)
    results.finish()


if __name__ == "__main__":
    os.environ.setdefault("COHORT_OFFLINE", "1")
    main()
