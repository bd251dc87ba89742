"""LoRA beside transformers with PEFT: SmolLM2-135M from the same adapter, on the same batches, in turns.

Usage: python benches/lora.py CLUSTER_BINARY [--model FOLDER] [--rounds N] [--steps N] [--threads N] [--rank N]
The Python needs torch, transformers, peft and blake3. Both sides compute in f32, and every token counts.
Prints both loss curves and the ratio of the speeds. Fails if the curves differ by more than rounding.
"""

import argparse
import json
import os
import resource
import statistics
import subprocess
import sys
import tempfile
import time
from dataclasses import dataclass
from pathlib import Path
from typing import Any

os.environ["HF_HUB_DISABLE_TELEMETRY"] = "1"

import blake3
import huggingface_hub
import peft
import results
import torch
import transformers

ROOT = Path(__file__).resolve().parent.parent
SEED, BATCH, LENGTH, RATE = 1, 4, 128, 1e-3
# The most that two losses may differ.
ROUNDING = 1e-3


@dataclass
class Run:
    losses: list[float]
    seconds: list[float]
    memory_bytes: int

    def speed(self) -> float:
        """Tokens per second. The first step warms up."""
        return BATCH * LENGTH / statistics.median(self.seconds[1:])


def cluster(args: argparse.Namespace, *words: str) -> list[dict[str, Any]]:
    command = [args.binary, "--dir", "cluster", "--json", *words]
    done = subprocess.run(command, check=False, capture_output=True, text=True)
    if done.returncode:
        sys.exit(f"{command}: {done.stderr}")
    return [json.loads(line) for line in done.stdout.splitlines()]


def order(samples: int) -> list[int]:
    """Of the first epoch, as in training/trainer/src/train/order.rs."""
    key = SEED.to_bytes(8, "little") + bytes(8)
    stream = blake3.blake3(key, derive_key_context="cohort 2026 sample order").digest(8 * samples)
    found = list(range(samples))
    for draw, last in enumerate(range(samples - 1, 0, -1)):
        other = int.from_bytes(stream[8 * draw : 8 * draw + 8], "little") % (last + 1)
        found[last], found[other] = found[other], found[last]
    return found


def prepare(args: argparse.Namespace) -> torch.Tensor:
    """Writes the text, the job and the first adapter. Returns the batches."""
    text = (ROOT / "CHANGELOG.md").read_text()
    Path("text.txt").write_text(text)
    Path("job.toml").write_text(f"""name = "lora"
algorithm = "transformer"
seed = {SEED}
model = {{ from = "smollm2" }}
channels = {{ train = {{ uri = "text.txt" }} }}
batch = {{ global = {BATCH}, lanes = 1 }}
resources = {{ ranks = 1, threads_per_rank = {args.threads} }}
checkpoint = {{ every_steps = 0 }}
stop = {{ max_steps = {args.steps} }}
[hyperparameters]
sequence_length = {LENGTH}
learning_rate = {RATE}
schedule = "constant"
warmup_steps = 0
""")
    torch.manual_seed(SEED)
    config = peft.LoraConfig(
        r=args.rank, lora_alpha=2 * args.rank, target_modules="all-linear", task_type="CAUSAL_LM"
    )
    peft.get_peft_model(base(args), config).save_pretrained("adapter")
    up = [args.binary, "--dir", "cluster", "up", "--port", "0"]
    with subprocess.Popen(up, stdout=subprocess.PIPE) as running:
        try:
            assert running.stdout and running.stdout.readline(), "the cluster starts"
            cluster(args, "import", args.model, "--name", "smollm2")
            cluster(args, "adapt", "smollm2", "--add", "lora=adapter", "--default", "lora")
        finally:
            running.terminate()
    # AutoTokenizer would ignore how the model's tokenizer.json splits digits.
    tokenizer = transformers.PreTrainedTokenizerFast.from_pretrained(args.model)
    tokens = tokenizer(text, verbose=False)["input_ids"] + [tokenizer.eos_token_id]
    samples = torch.tensor(tokens).unfold(0, LENGTH + 1, LENGTH)
    if len(samples) < args.steps * BATCH:
        sys.exit(f"the text has only {len(samples) // BATCH} steps")
    return samples[order(len(samples))[: args.steps * BATCH]].reshape(args.steps, BATCH, LENGTH + 1)


def base(args: argparse.Namespace) -> Any:
    return transformers.AutoModelForCausalLM.from_pretrained(args.model, dtype=torch.float32)


def ours(args: argparse.Namespace, name: str) -> Run:
    events = cluster(args, "submit", "job.toml", "--local", "--set", f"name={name}")
    steps = [event for event in events if event.get("event") == "step"]
    return Run(
        [it["loss"] for it in steps],
        [it["time"]["total"] for it in steps],
        steps[-1]["memory_bytes"],
    )


def theirs(args: argparse.Namespace, batches: torch.Tensor) -> Run:
    model = peft.PeftModel.from_pretrained(base(args), "adapter", is_trainable=True).train()
    trained = [parameter for parameter in model.parameters() if parameter.requires_grad]
    optimizer = torch.optim.AdamW(
        trained, lr=RATE, betas=(0.9, 0.99), weight_decay=0.01, fused=True
    )
    losses, seconds = [], []
    for batch in batches:
        began = time.perf_counter()
        logits = model(batch[:, :-1], use_cache=False).logits
        loss = torch.nn.functional.cross_entropy(logits.flatten(0, 1), batch[:, 1:].flatten())
        loss.backward()
        torch.nn.utils.clip_grad_norm_(trained, 1.0)
        optimizer.step()
        optimizer.zero_grad()
        losses.append(loss.item())
        seconds.append(time.perf_counter() - began)
    return Run(losses, seconds, 1024 * resource.getrusage(resource.RUSAGE_SELF).ru_maxrss)


def compare(args: argparse.Namespace) -> None:
    batches = prepare(args)
    rounds = [
        (ours(args, f"round-{number}"), theirs(args, batches)) for number in range(args.rounds)
    ]
    own, peer = rounds[0]
    print("Cohort's losses:", *(f"{loss:.6f}" for loss in own.losses))
    print("PEFT's losses:  ", *(f"{loss:.6f}" for loss in peer.losses))
    apart = max(
        abs(a - b) for own, peer in rounds for a, b in zip(own.losses, peer.losses, strict=True)
    )
    first, second = ([run.speed() for run in runs] for runs in zip(*rounds, strict=True))
    note = f"{own.memory_bytes / 2**20:.0f}/{peer.memory_bytes / 2**20:.0f} MiB"
    results.ratio(f"LoRA of rank {args.rank}", first, second, "tokens/s", peer="PEFT", note=note)
    results.check(f"the losses differ by at most {ROUNDING} (found {apart:.1e})", apart <= ROUNDING)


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
