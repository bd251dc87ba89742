"""Runs Cohort's Python engine with a mock of vLLM, which generates greedily with transformers.

The mock writes its arguments and its visible GPUs to the file that the first argument names.
"""

import copy
import json
import os
import runpy
import sys
from importlib.machinery import ModuleSpec
from pathlib import Path
from types import SimpleNamespace

import torch
from transformers import AutoModelForCausalLM

from cohort.serving.hub import backends

GPU_BYTES = 2**20
VISIBLE_GPUS = os.environ["CUDA_VISIBLE_DEVICES"].split(",")


class MockEngine:
    def __init__(self, arguments):
        self.model, loading_info = AutoModelForCausalLM.from_pretrained(
            arguments["model"], dtype="float32", output_loading_info=True
        )
        assert not any(loading_info.values()), loading_info
        Path(sys.argv[1]).write_text(json.dumps(arguments | {"gpus": VISIBLE_GPUS}))

        context = arguments["max_model_len"]
        if context == -1:
            context = self.model.config.max_position_embeddings
        self.model_config = SimpleNamespace(max_model_len=context)
        self.requests = {}
        self.arguments = arguments
        self.adapted_models = {}

    def add_lora(self, request):
        from peft import PeftModel

        model = PeftModel.from_pretrained(copy.deepcopy(self.model), request.lora_path)
        assert self.arguments["enable_lora"]
        assert model.peft_config["default"].r <= self.arguments["max_lora_rank"]
        self.adapted_models[request.lora_int_id] = model

    def add_request(self, request_id, prompt, _parameters, lora_request):
        model = self.adapted_models[lora_request.lora_int_id] if lora_request else self.model
        self.requests[request_id] = (model, list(prompt["prompt_token_ids"]))

    def abort_request(self, request_ids):
        for request_id in request_ids:
            del self.requests[request_id]

    def step(self):
        for request_id, (model, tokens) in list(self.requests.items()):
            logprobs = model(torch.tensor([tokens])).logits[0, -1].detach().log_softmax(0)
            token = int(logprobs.argmax())
            tokens.append(token)

            scores = {token: SimpleNamespace(logprob=float(logprobs[token]))}
            completion = SimpleNamespace(token_ids=[token], logprobs=[scores])
            yield SimpleNamespace(request_id=request_id, outputs=[completion], finished=False)


sys.modules["vllm"] = SimpleNamespace(
    __spec__=ModuleSpec("vllm", None),
    EngineArgs=dict,
    SamplingParams=dict,
    LLMEngine=SimpleNamespace(from_engine_args=MockEngine),
    ModelRegistry=SimpleNamespace(get_supported_archs=lambda: ["LlamaForCausalLM"]),
    sampling_params=SimpleNamespace(RequestOutputKind=SimpleNamespace(DELTA=1)),
)
sys.modules["vllm.lora.request"] = SimpleNamespace(LoRARequest=SimpleNamespace)
# Only Cohort's backend sees the mock GPUs, so that transformers stays on the CPU.
backends.torch = SimpleNamespace(
    cuda=SimpleNamespace(
        is_available=lambda: True,
        device_count=lambda: len(VISIBLE_GPUS),
        get_device_properties=lambda _: SimpleNamespace(total_memory=GPU_BYTES),
    )
)
backends.vllm_settings.missing_build_tool = lambda: None

runpy.run_module("cohort.serving.hub.engine", run_name="__main__")
