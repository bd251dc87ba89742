"""Checks that `transformers` loads bf16 shards, and gets the logits of the same model in f32.

Usage: sharded_export.py SHARDED_FOLDER F32_FOLDER
"""

import sys

import torch
from transformers import AutoModelForCausalLM

sharded, loading_problems = AutoModelForCausalLM.from_pretrained(
    sys.argv[1], dtype="auto", output_loading_info=True
)
assert not any(loading_problems.values()), loading_problems
assert sharded.dtype == torch.bfloat16

reference = AutoModelForCausalLM.from_pretrained(sys.argv[2])
tokens = torch.tensor([list(b"fn step_")])
with torch.no_grad():
    torch.testing.assert_close(sharded.float()(tokens).logits, reference(tokens).logits)
