"""Checks the arguments that Cohort passes to vLLM against vLLM's own parser and validation.

Run it with a Python that has the packages of python/cohort/serving/hub/gpu.txt or gpu_cuda12.txt.
It needs no GPU and no weights: vLLM builds its configuration for the CPU, and starts no engine.
"""

import importlib
import inspect
import json
import os
import sys
import tempfile
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock

sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "python"))

from cohort.serving.hub import vllm_settings

EIGHT_H100S = [80 * 2**30] * 8
LLAMA_70B = {
    "architectures": ["LlamaForCausalLM"],
    "hidden_size": 8192,
    "intermediate_size": 28672,
    "num_hidden_layers": 80,
    "num_attention_heads": 64,
    "num_key_value_heads": 8,
    "max_position_embeddings": 131072,
    "dtype": "bfloat16",
}
DJL_VARIABLES = {
    "TENSOR_PARALLEL_DEGREE": "4",
    "OPTION_MAX_MODEL_LEN": "4096",
    "OPTION_GPU_MEMORY_UTILIZATION": "0.8",
    "OPTION_MAX_ROLLING_BATCH_SIZE": "16",
    "OPTION_MAX_NUM_BATCHED_TOKENS": "8192",
    "OPTION_ENFORCE_EAGER": "true",
    "OPTION_DISABLE_CUSTOM_ALL_REDUCE": "true",
}
# The variables, with the tensor-parallel size and context length that they must give.
CASES: list[tuple[dict[str, str], int, int]] = [
    ({}, 8, 131072),
    ({"COHORT_TENSOR_PARALLEL": "2", "COHORT_MAX_MODEL_LEN": "512"}, 2, 512),
    ({"SM_NUM_GPUS": "16", "MAX_TOTAL_TOKENS": "200000"}, 8, 131072),
    (DJL_VARIABLES, 4, 4096),
]


def import_vllm() -> Any:
    os.environ.update(VLLM_TARGET_DEVICE="cpu", HF_HUB_OFFLINE="1", DO_NOT_TRACK="1")
    os.environ["COHORT_ENGINE"] = "vllm"
    inherited_names = set(os.environ)
    vllm_settings.configure_environment()
    added_names = set(os.environ) - inherited_names

    known_names = importlib.import_module("vllm.envs").environment_variables
    assert added_names <= set(known_names), added_names

    # Older releases choose the CPU only in a build for it.
    platforms: Any = importlib.import_module("vllm.platforms")
    platforms.current_platform = importlib.import_module("vllm.platforms.cpu").CpuPlatform()
    # This hook prepares the CPU kernels, which the wheel for GPUs does not have.
    platforms.current_platform.check_and_update_config = lambda _config: None
    return importlib.import_module("vllm")


def check_engine_arguments(vllm: Any, folder: Path) -> None:
    config = importlib.import_module("transformers").LlamaConfig(**LLAMA_70B)
    config.save_pretrained(folder)
    parser = importlib.import_module("vllm.utils.argparse_utils").FlexibleArgumentParser()
    vllm.EngineArgs.add_cli_args(parser)

    for variables, gpus, context in CASES:
        with mock.patch.dict(os.environ, variables):
            options = vllm_settings.engine_arguments(folder, config, "auto", EIGHT_H100S)

        flags = [f"--{name}={value}".removesuffix("=True") for name, value in options.items()]
        parsed = vars(parser.parse_args(flags))
        assert {name: parsed[name] for name in options} == options

        engine_config = vllm.EngineArgs(**options, trust_remote_code=False).create_engine_config()
        assert engine_config.parallel_config.tensor_parallel_size == gpus
        assert engine_config.model_config.max_model_len == context
        assert bool(engine_config.lora_config) == bool(vllm_settings.find_adapters(folder))
        print("accepted:", *flags[1:])

    for gpus in range(1, 9):
        try:
            vllm.EngineArgs(model=str(folder), tensor_parallel_size=gpus).create_engine_config()
        except ValueError:
            assert vllm_settings.indivisible_size(config, gpus), gpus
        else:
            assert not vllm_settings.indivisible_size(config, gpus), gpus
    print("Cohort and vLLM accept the same numbers of GPUs, from 1 to 8")


def add_adapter(folder: Path, rank: int) -> None:
    adapter_folder = folder / vllm_settings.ADAPTERS_FOLDER / f"rank-{rank}"
    adapter_folder.mkdir(parents=True)
    (adapter_folder / "adapter_config.json").write_text(json.dumps({"r": rank}))


def check_request(vllm: Any, folder: Path) -> None:
    """Sends a request through Cohort's backend, with real sampling parameters."""
    request = {
        "adapter": "rank-4",
        "temperature": 0.7,
        "top_p": 0.9,
        "top_k": None,
        "min_p": 0.1,
        "min_tokens": 1,
        "logprobs": 2,
        "repetition_penalty": 1.1,
        "presence_penalty": 0.5,
        "frequency_penalty": 0.5,
        "logit_bias": [[5, 1.0]],
    }
    sequence = SimpleNamespace(
        key=(0, 0), request=request, prompt=[1], seed=2**64 - 1, limit=8, stop_token_ids={2}
    )
    backend = SimpleNamespace(vllm=vllm, engine=mock.Mock(), vocabulary=100, texts={})

    backend_class = importlib.import_module("cohort.serving.hub.backends").VllmBackend
    backend.adapters = backend_class.load_adapters(backend, folder)
    backend_class.add(backend, sequence)
    backend_class.remove(backend, sequence)

    for method, arguments, keywords in backend.engine.method_calls:
        inspect.signature(getattr(vllm.LLMEngine, method)).bind(None, *arguments, **keywords)
        print(f"accepted: LLMEngine.{method}")


def main() -> None:
    vllm = import_vllm()
    with tempfile.TemporaryDirectory() as folder:
        check_engine_arguments(vllm, Path(folder))
        for rank in (4, 300, 512):
            add_adapter(Path(folder), rank)
            check_engine_arguments(vllm, Path(folder))
        check_request(vllm, Path(folder))
    print(f"vLLM {vllm.__version__} passes")


if __name__ == "__main__":
    main()
