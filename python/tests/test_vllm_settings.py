"""Tests the arguments with which vLLM is started."""

import json
import os
import tempfile
import unittest
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

from cohort.serving.hub import vllm_settings

QWEN = SimpleNamespace(num_attention_heads=28, num_key_value_heads=4, intermediate_size=18944)


def engine_arguments(gpus, dtype="auto", **variables):
    """Plans a model with 3 MiB of 16-bit weights, on GPUs of 1 MiB."""
    tensor = {"dtype": "F32", "shape": [3, 2**19], "data_offsets": [0, 6 * 2**20]}
    header = json.dumps({"__metadata__": {}, "weight": tensor}).encode()

    with tempfile.TemporaryDirectory() as folder, mock.patch.dict(os.environ, variables):
        Path(folder, "model.safetensors").write_bytes(len(header).to_bytes(8, "little") + header)
        return vllm_settings.engine_arguments(Path(folder), QWEN, dtype, [2**20] * gpus)


class EngineArguments(unittest.TestCase):
    def test_default_is_the_most_gpus_that_divide_the_model(self):
        for variables in ({}, {"TENSOR_PARALLEL_DEGREE": "max"}, {"SM_NUM_GPUS": "16"}):
            self.assertEqual(engine_arguments(8, **variables)["tensor_parallel_size"], 4)

    def test_context_is_passed_on_or_left_to_vllm(self):
        self.assertEqual(engine_arguments(4)["max_model_len"], -1)
        self.assertEqual(engine_arguments(4, OPTION_MAX_MODEL_LEN=" 99")["max_model_len"], 99)

    def test_lora_settings_cover_every_adapter(self):
        self.assertNotIn("enable_lora", engine_arguments(4))

        with tempfile.TemporaryDirectory() as folder:
            for rank, max_rank, slots in [
                (1, 8, 1),
                (16, 16, 2),
                (257, 320, 3),
                (2, 320, 4),
                (512, 512, 4),
            ]:
                adapter = Path(folder, vllm_settings.ADAPTERS_FOLDER, str(rank))
                adapter.mkdir(parents=True)
                (adapter / "adapter_config.json").write_text(json.dumps({"r": rank}))

                expected = {"enable_lora": True, "max_lora_rank": max_rank, "max_loras": slots}
                self.assertEqual(vllm_settings.lora_arguments(Path(folder)), expected)

    def test_bad_settings_name_their_cause(self):
        for settings, message in [
            ({"TENSOR_PARALLEL_DEGREE": "8"}, "8 GPUs do not divide its 28 attention heads: use 4"),
            ({"COHORT_TENSOR_PARALLEL": "7"}, "4 key/value heads"),
            ({"COHORT_TENSOR_PARALLEL": "9"}, "found 8 GPUs, expected 9"),
            ({"NUM_SHARD": "2"}, "3 MiB of weights do not fit 2 GPUs"),
            ({"dtype": "float32"}, "6 MiB of weights do not fit 4 GPUs"),
            ({"OPTION_MAX_MODEL_LEN": "long"}, "OPTION_MAX_MODEL_LEN is `long`"),
            ({"OPTION_GPU_MEMORY_UTILIZATION": "90%"}, "at most 1"),
        ]:
            with self.subTest(message), self.assertRaisesRegex(ValueError, message):
                engine_arguments(8, **settings)
