"""Builds vLLM's engine arguments from a model, the replica's GPUs and its environment.

`api/src/spec/engine.rs` sets the `COHORT_` variables. The others are those of DJL and TGI.
`benches/compatibility/vllm_arguments.py` checks the result against vLLM.
"""

from __future__ import annotations

import json
import math
import os
import shutil
import sys
import sysconfig
from pathlib import Path
from typing import Any

TENSOR_PARALLEL_VARIABLE = "COHORT_TENSOR_PARALLEL"
MAX_MODEL_LEN_VARIABLE = "COHORT_MAX_MODEL_LEN"
# In each list of aliases, the first variable that is set wins.
GPU_COUNT_VARIABLES = (
    "OPTION_TENSOR_PARALLEL_DEGREE",
    "TENSOR_PARALLEL_DEGREE",
    "SM_NUM_GPUS",
    "NUM_SHARD",
)
CONTEXT_VARIABLES = (MAX_MODEL_LEN_VARIABLE, "OPTION_MAX_MODEL_LEN", "MAX_TOTAL_TOKENS")
BATCH_VARIABLES = {
    "max_num_seqs": ("COHORT_BATCH_MAX", "OPTION_MAX_NUM_SEQS", "OPTION_MAX_ROLLING_BATCH_SIZE"),
    "max_num_batched_tokens": ("OPTION_MAX_NUM_BATCHED_TOKENS",),
}
MEMORY_VARIABLE = "OPTION_GPU_MEMORY_UTILIZATION"
# Makes vLLM choose the longest context whose KV cache fits.
AUTOMATIC_CONTEXT = -1
FLOAT_TYPES = ("F32", "F16", "BF16")
# The limit of the safetensors format.
MAX_HEADER_BYTES = 100_000_000
MIB = 2**20
# `worker/src/exec/model/conversion.rs` writes it, if vLLM supports all of a model's adapters.
ADAPTERS_FOLDER = "cohort_adapters"
# Values that vLLM accepts as `max_lora_rank`. It pads adapters of lower ranks with zeros.
LORA_RANKS = (8, 16, 32, 64, 128, 256, 320, 512)
# vLLM reserves GPU memory for each adapter of a batch. Requests for further adapters wait.
MAX_ADAPTERS_PER_BATCH = 4


def is_required() -> bool:
    """Returns whether the model must not fall back to transformers."""
    return os.environ.get("COHORT_ENGINE", "").strip().lower() == "vllm"


def configure_environment() -> None:
    """Sets the defaults that vLLM reads when it is imported."""
    os.environ.setdefault("VLLM_NO_USAGE_STATS", "1")
    # All of a replica's processes are on one host.
    os.environ.setdefault("VLLM_HOST_IP", "127.0.0.1")
    # CUDA does not survive a fork.
    os.environ.setdefault("VLLM_WORKER_MULTIPROC_METHOD", "spawn")
    # This sampler is compiled on first use, with a CUDA toolkit that most hosts lack.
    os.environ.setdefault("VLLM_USE_FLASHINFER_SAMPLER", "0")
    if is_required():
        # A separate engine process hides the cause of a failed start. It is needed only to free
        # the GPUs for a fallback.
        os.environ.setdefault("VLLM_ENABLE_V1_MULTIPROCESSING", "0")


def missing_build_tool() -> str | None:
    """Describes what this host lacks for compiling Triton kernels, if anything."""
    if not (os.environ.get("CC") or shutil.which("gcc") or shutil.which("clang")):
        return "vLLM needs a C compiler: install gcc"
    if not Path(sysconfig.get_path("include", "posix_prefix"), "Python.h").exists():
        return "vLLM needs Python's headers: install python3-dev"
    return None


def read_count(*names: str) -> int | None:
    """Reads a positive number. Returns `None` if the variables leave the choice open."""
    for name in names:
        text = os.environ.get(name, "").strip().lower()
        if text in ("max", "auto", "none", "false", "0", "-1"):
            return None
        if text.isdecimal():
            return int(text)
        if text:
            raise ValueError(f"{name} is `{text:.40}`, expected a positive whole number")
    return None


def read_memory_utilization() -> float | None:
    text = os.environ.get(MEMORY_VARIABLE, "").strip()
    if not text:
        return None

    try:
        utilization = float(text)
    except ValueError:
        utilization = math.nan

    if not 0 < utilization <= 1:
        raise ValueError(f"{MEMORY_VARIABLE} is `{text:.40}`, expected above 0 and at most 1")
    return utilization


def indivisible_size(config: Any, gpus: int) -> str | None:
    """Names the size that keeps vLLM from sharding the model across `gpus`, if there is one."""
    heads = getattr(config, "num_attention_heads", None)
    if isinstance(heads, int) and heads % gpus:
        return f"{heads} attention heads"

    # With more GPUs than key/value heads, vLLM replicates each head.
    kv_heads = getattr(config, "num_key_value_heads", None)
    if isinstance(kv_heads, int) and kv_heads % gpus and gpus % kv_heads:
        return f"{kv_heads} key/value heads"

    mlp_width = getattr(config, "intermediate_size", None) or getattr(config, "n_inner", None)
    if isinstance(mlp_width, int) and mlp_width % gpus:
        return f"MLP width of {mlp_width}"
    return None


def choose_tensor_parallel_size(config: Any, visible_gpus: int) -> int:
    exact_gpus = read_count(TENSOR_PARALLEL_VARIABLE)
    if exact_gpus and exact_gpus > visible_gpus:
        raise ValueError(f"found {visible_gpus} GPUs, expected {exact_gpus}: lower --gpus")

    # An instance type may get fewer GPUs here than on AWS.
    requested_gpus = exact_gpus or read_count(*GPU_COUNT_VARIABLES)
    gpus = min(requested_gpus or visible_gpus, visible_gpus)
    size = indivisible_size(config, gpus)
    if size is None:
        return gpus

    usable_gpus = max(count for count in range(1, gpus) if not indivisible_size(config, count))
    if gpus == requested_gpus:
        raise ValueError(f"{gpus} GPUs do not divide its {size}: use {usable_gpus}, for example")
    print(
        f"cluster: vLLM uses {usable_gpus} of {gpus} GPUs, to divide the model's {size}",
        file=sys.stderr,
    )
    return usable_gpus


def weight_bytes(folder: Path, dtype: str) -> int:
    """Returns the size of the safetensors weights once loaded, or 0 for other formats."""
    paths = list(folder.glob("model.safetensors")) or list(folder.glob("model-*.safetensors"))
    float_bytes = 4 if dtype == "float32" else 2

    total = 0
    for path in paths:
        try:
            with path.open("rb") as file:
                header_bytes = int.from_bytes(file.read(8), "little")
                tensors = json.loads(file.read(min(header_bytes, MAX_HEADER_BYTES)))
        except ValueError as error:
            raise ValueError(f"`{path.name}` is not a safetensors file: copy it again") from error

        tensors.pop("__metadata__", None)
        for tensor in tensors.values():
            start, end = tensor["data_offsets"]
            is_float = tensor["dtype"] in FLOAT_TYPES
            total += math.prod(tensor["shape"]) * float_bytes if is_float else end - start
    return total


def find_adapters(folder: Path) -> list[Path]:
    """Returns the PEFT folders of a converted model. Each is named after its adapter."""
    return sorted(path.parent for path in folder.glob(f"{ADAPTERS_FOLDER}/*/adapter_config.json"))


def lora_arguments(folder: Path) -> dict[str, Any]:
    adapters = find_adapters(folder)
    if not adapters:
        return {}

    configs = [json.loads((path / "adapter_config.json").read_bytes()) for path in adapters]
    highest_rank = max(config["r"] for config in configs)
    return {
        "enable_lora": True,
        "max_lora_rank": min(rank for rank in LORA_RANKS if rank >= highest_rank),
        "max_loras": min(len(adapters), MAX_ADAPTERS_PER_BATCH),
    }


def engine_arguments(folder: Path, config: Any, dtype: str, gpu_bytes: list[int]) -> dict[str, Any]:
    """Returns the arguments of `vllm.EngineArgs`. `gpu_bytes` has each visible GPU's memory."""
    gpus = choose_tensor_parallel_size(config, len(gpu_bytes))
    utilization = read_memory_utilization()

    needed_bytes = weight_bytes(folder, dtype)
    usable_bytes = int(min(gpu_bytes[:gpus]) * (utilization or 1))
    if needed_bytes > gpus * usable_bytes:
        raise ValueError(
            f"its {math.ceil(needed_bytes / MIB)} MiB of weights do not fit {gpus} GPUs with "
            f"{usable_bytes // MIB} MiB available each: use more GPUs, or larger ones"
        )

    arguments: dict[str, Any] = {
        "model": str(folder),
        "dtype": dtype,
        "tensor_parallel_size": gpus,
        "max_model_len": read_count(*CONTEXT_VARIABLES) or AUTOMATIC_CONTEXT,
        # `engine.py` applies the model's sampling defaults itself.
        "generation_config": "vllm",
    }

    # TGI accepts a limit beyond the model's context, but vLLM does not.
    model_context = getattr(config, "max_position_embeddings", None)
    if model_context and arguments["max_model_len"] > model_context:
        arguments["max_model_len"] = AUTOMATIC_CONTEXT

    if utilization:
        arguments["gpu_memory_utilization"] = utilization
    for argument, names in BATCH_VARIABLES.items():
        if count := read_count(*names):
            arguments[argument] = count
    for flag in ("enforce_eager", "disable_custom_all_reduce"):
        if os.environ.get(f"OPTION_{flag.upper()}", "").strip().lower() in ("true", "1"):
            arguments[flag] = True
    return arguments | lora_arguments(folder)
