"""Counts the GPU work of serving and LoRA training for a model shaped like Llama 3.1 8B. Used by gpu_step.py.

The weights are zeros in a sparse file, so they take no disk space.
"""

import json
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

from gpu_trace import check_limit, dry_run_env, read_trace, sum_work, training_step_calls
from harness.llm_servers import completion_request, start_server

LAYERS = 32
WIDTH = 4096
MLP_WIDTH = 14336
VOCABULARY = 128256
HEADS = 32
KV_HEADS = 8
BITS_PER_WEIGHT = {"f32": 32, "bf16": 16, "q8_0": 8.5, "q4_0": 4.5}
# The benchmark parts, each with its GPU memory limit in GB.
MEMORY_LIMITS_GB = {"serve-bf16": 18, "serve-int4": 7, "lora": 24}
LORA_JOB = """name = "lora"
algorithm = "transformer"
model = {{ from = "{model}" }}
channels = {{ train = {{ uri = "file://text.txt" }} }}
hyperparameters = {{ sequence_length = 1024, lora_rank = 16 }}
batch = {{ global = 1, lanes = 1 }}
resources = {{ device = "cuda", precision = "bf16", ranks = 1 }}
checkpoint = {{ every_steps = 0 }}
stop = {{ max_steps = 1000 }}
"""


def write_model(folder: Path, layers: int, weight_format: str) -> Path:
    """Writes a sparse model in the format and dtypes of `cluster import`. A real import would fill the disk."""
    head_dtype, body_dtype = (
        ("q8_0", "q4_0") if weight_format == "int4" else (weight_format, weight_format)
    )
    kv_width = WIDTH // HEADS * KV_HEADS
    # Each matrix is (dtype, input size, output size of each fused part).
    matrices = {
        "embedding.tokens": (body_dtype, WIDTH, [VOCABULARY]),
        "head.output": (head_dtype, WIDTH, [VOCABULARY]),
    }
    norms = ["head.norm"]
    for layer in (f"layers.{index}" for index in range(layers)):
        matrices[f"{layer}.attention.qkv"] = (body_dtype, WIDTH, [WIDTH, kv_width, kv_width])
        matrices[f"{layer}.attention.output"] = (body_dtype, WIDTH, [WIDTH])
        matrices[f"{layer}.mlp.up"] = (body_dtype, WIDTH, [MLP_WIDTH, MLP_WIDTH])
        matrices[f"{layer}.mlp.down"] = (body_dtype, MLP_WIDTH, [WIDTH])
        norms += [f"{layer}.attention.norm", f"{layer}.mlp.norm"]

    tensors = {}
    packings = {}
    for name, (matrix_dtype, inputs, parts) in matrices.items():
        size = int(inputs * sum(parts) * BITS_PER_WEIGHT[matrix_dtype]) // 8
        is_embedding = name == "embedding.tokens"
        if matrix_dtype == "f32":
            tensors[name] = ("F32", [inputs, sum(parts)][:: -1 if is_embedding else 1], size)
            continue
        tensors[name] = ("U8", [size], size)
        packings[f"{name}.weight"] = {
            "inputs": inputs,
            "parts": [[matrix_dtype, outputs] for outputs in parts],
            "is_table": is_embedding,
        }
    tensors |= dict.fromkeys(norms, ("F32", [WIDTH], 4 * WIDTH))

    header: dict[str, Any] = {"__metadata__": {"matrices": json.dumps(packings)}}
    end = 0
    for name, (dtype, shape, size) in tensors.items():
        offsets = [end, end := end + size]
        header[f"{name}.weight"] = {"dtype": dtype, "shape": shape, "data_offsets": offsets}
    header_bytes = json.dumps(header).encode()
    # Pad the header so that the data is aligned to 64 bytes, counting the 8-byte length prefix.
    header_bytes += b" " * (-(8 + len(header_bytes)) % 64)

    model = folder / "model"
    model.mkdir()
    with (model / "model.safetensors").open("wb") as file:
        file.write(len(header_bytes).to_bytes(8, "little") + header_bytes)
        file.truncate(8 + len(header_bytes) + end)

    architecture = {
        "family": {"llama": {"norm_epsilon": 1e-5, "qkv_bias": False, "rope_theta": 5e5}},
        "layers": layers,
        "width": WIDTH,
        "mlp_width": MLP_WIDTH,
        "heads": HEADS,
        "key_value_heads": KV_HEADS,
        "vocabulary": VOCABULARY,
        "sequence_length": 131072,
        "tied": False,
    }
    parameters = {"architecture": architecture}
    metadata = {"algorithm": "transformer", "version": 1, "parameters": parameters}
    (model / "model.json").write_text(json.dumps(metadata))
    return model


def count_serving(cluster: str, folder: Path, layers: int, weight_format: str) -> list[str]:
    model = write_model(folder, layers, weight_format)
    step_bytes = []
    command = ["env", *dry_run_env(folder), cluster, "serve", model, "--gpu", "--listen"]
    with start_server(lambda port: [*command, f"127.0.0.1:{port}"], str(folder)) as server:
        trace = folder / f"{server.pid}.tsv"
        for batch_size in (1, 8):
            # The prompts in one request start together, so their second tokens come from a single decode step.
            first_call = len(read_trace(trace))
            prompts = {"prompt": [[100 + prompt_index] for prompt_index in range(batch_size)]}
            server.ask("/v1/completions", completion_request([], 2) | prompts)

            calls = read_trace(trace)
            # Each step ends with a download from the GPU.
            step_ends = [
                index for index in range(first_call, len(calls)) if calls[index].kind == "download"
            ]
            if len(step_ends) != 2:
                sys.exit(
                    f"{batch_size} texts have taken {len(step_ends)} steps for two tokens each"
                )

            step = sum_work(calls[step_ends[0] : step_ends[1]])
            peak_gb = max(call.live_bytes for call in calls) / 1e9
            print(
                f"| serving in {weight_format}, texts: {batch_size} | {step.cells()} | {peak_gb:.2f} |"
            )
            step_bytes.append(step.bytes)

    violations = check_limit(
        f"in {weight_format}, the ratio of bytes for 8 texts and 1",
        step_bytes[1] / step_bytes[0],
        1.1,
    )
    return violations + check_limit(
        f"the memory in {weight_format}, in GB,",
        peak_gb,
        MEMORY_LIMITS_GB[f"serve-{weight_format}"],
    )


def count_lora(cluster: str, folder: Path, layers: int) -> list[str]:
    job = folder / "job.toml"
    # Weights reach the GPU as bf16 whatever the file's dtype, and f32 loads fastest.
    job.write_text(LORA_JOB.format(model=write_model(folder, layers, "f32")))
    (folder / "text.txt").write_text("Any text will do.\n" * 4000)

    command = ["env", *dry_run_env(folder), cluster, "--json", "--dir", str(folder / "cluster")]
    with subprocess.Popen([*command, "submit", job, "--local"], stdout=subprocess.PIPE) as process:
        event = {}
        for event in map(json.loads, process.stdout or []):
            if event.get("event") == "step" and event["step"] >= 3:
                break
        # Kill the job, because it would write all its weights on finishing.
        process.kill()

    step = sum_work(
        training_step_calls(folder) or sys.exit(f"the job has not made three steps: {event}")
    )
    peak_gb = (
        max(call.live_bytes for trace in folder.glob("*.tsv") for call in read_trace(trace)) / 1e9
    )
    print(f"| LoRA of rank 16 on 1,024 tokens, bf16 | {step.cells()} | {peak_gb:.2f} |")
    return check_limit("the memory of the LoRA, in GB,", peak_gb, MEMORY_LIMITS_GB["lora"])


def count(cluster: str, layers: int, parts: list[str]) -> list[str]:
    """Prints the results table and returns a message for each exceeded limit."""
    violations = []
    print(
        f"| a step of the Llama, {layers} layers | launches | GB | GFLOP | estimated ms | memory, GB |"
    )
    print("|---" * 6 + "|")
    for part in parts:
        with tempfile.TemporaryDirectory(prefix="cohort-bench-") as folder:
            if part == "lora":
                violations += count_lora(cluster, Path(folder), layers)
            else:
                violations += count_serving(
                    cluster, Path(folder), layers, part.removeprefix("serve-")
                )
    return violations
