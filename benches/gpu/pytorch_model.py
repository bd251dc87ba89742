"""GPT-2 and Llama in plain PyTorch, written for speed: fused projections and a padded vocabulary."""

from pathlib import Path

import torch
from harness.random_llama import ModelShape
from safetensors.torch import load_file
from torch import Tensor, nn
from torch.nn import functional

VOCABULARY_MULTIPLE = 128
ROPE_THETA = 5e5
# The modules of `Block`, with their names in the GPT-2 of `transformers`.
GPT2_MODULES = {
    "attention_norm": "ln_1",
    "qkv": "attn.c_attn",
    "attention_output": "attn.c_proj",
    "mlp_norm": "ln_2",
    "up": "mlp.c_fc",
    "down": "mlp.c_proj",
}


def build_norm(shape: ModelShape) -> nn.Module:
    return nn.LayerNorm(shape.width) if shape.family == "gpt2" else nn.RMSNorm(shape.width, 1e-5)


def rotate(heads: Tensor, cos: Tensor, sin: Tensor) -> Tensor:
    left, right = heads.chunk(2, -1)
    return torch.cat([left * cos - right * sin, right * cos + left * sin], -1).to(heads.dtype)


class Block(nn.Module):  # type: ignore[misc]
    def __init__(self, shape: ModelShape) -> None:
        super().__init__()
        self.is_gpt2 = shape.family == "gpt2"
        self.head_counts = [shape.heads, shape.key_value_heads, shape.key_value_heads]
        self.head_size = shape.head_size
        up_width = shape.mlp_width * (1 if self.is_gpt2 else 2)

        self.attention_norm = build_norm(shape)
        self.qkv = nn.Linear(shape.width, sum(self.head_counts) * self.head_size, bias=self.is_gpt2)
        self.attention_output = nn.Linear(shape.width, shape.width, bias=self.is_gpt2)
        self.mlp_norm = build_norm(shape)
        self.up = nn.Linear(shape.width, up_width, bias=self.is_gpt2)
        self.down = nn.Linear(shape.mlp_width, shape.width, bias=self.is_gpt2)

    def forward(self, hidden: Tensor, cos: Tensor, sin: Tensor) -> Tensor:
        heads = self.qkv(self.attention_norm(hidden)).unflatten(-1, (-1, self.head_size))
        queries, keys, values = heads.split(self.head_counts, 2)
        if not self.is_gpt2:
            queries, keys = rotate(queries, cos, sin), rotate(keys, cos, sin)
        attended = functional.scaled_dot_product_attention(
            *(tensor.transpose(1, 2) for tensor in (queries, keys, values)),
            is_causal=True,
            enable_gqa=self.head_counts[0] != self.head_counts[1],
        )
        hidden = hidden + self.attention_output(attended.transpose(1, 2).flatten(2))

        expanded = self.up(self.mlp_norm(hidden))
        if self.is_gpt2:
            return hidden + self.down(functional.gelu(expanded, approximate="tanh"))
        gate, expanded = expanded.chunk(2, -1)
        return hidden + self.down(functional.silu(gate) * expanded)


class Head(nn.Module):  # type: ignore[misc]
    def __init__(self, shape: ModelShape, vocabulary: int) -> None:
        super().__init__()
        self.norm = build_norm(shape)
        self.output = nn.Linear(shape.width, vocabulary, bias=False)

    def forward(self, hidden: Tensor, targets: Tensor) -> Tensor:
        logits = self.output(self.norm(hidden))
        return functional.cross_entropy(logits.flatten(0, 1), targets.flatten())


class LanguageModel(nn.Module):  # type: ignore[misc]
    """Returns the mean loss of a batch."""

    def __init__(self, shape: ModelShape, length: int) -> None:
        super().__init__()
        vocabulary = shape.vocabulary + -shape.vocabulary % VOCABULARY_MULTIPLE
        self.is_gpt2 = shape.family == "gpt2"
        self.tokens = nn.Embedding(vocabulary, shape.width)
        nn.init.normal_(self.tokens.weight, std=0.02)
        self.positions = nn.Parameter(torch.zeros(length, shape.width)) if self.is_gpt2 else None
        self.blocks = nn.ModuleList(Block(shape) for _ in range(shape.layers))
        self.head = Head(shape, vocabulary)
        if shape.tied:
            self.head.output.weight = self.tokens.weight

        frequencies = ROPE_THETA ** (-torch.arange(0, shape.head_size, 2) / shape.head_size)
        angles = torch.arange(length)[:, None, None] * frequencies
        self.cos, self.sin = angles.cos(), angles.sin()

    def forward(self, inputs: Tensor, targets: Tensor) -> Tensor:
        hidden = self.tokens(inputs)
        if self.is_gpt2:
            hidden = hidden + self.positions
        for block in self.blocks:
            hidden = block(hidden, self.cos, self.sin)
        return self.head(hidden, targets)

    def compile_for_training(self) -> None:
        """Compiles GPT-2 as a whole. Llama's larger blocks gain little from that, and share a graph."""
        for module in [self] if self.is_gpt2 else [*self.blocks, self.head]:
            module.compile(dynamic=False)

    def convert_to_fp8(self) -> None:
        from torchao.float8 import convert_to_float8_training

        convert_to_float8_training(self.blocks)

    def decayed_parameters(self) -> list[nn.Parameter]:
        """As in Cohort, biases, norms and embeddings have no weight decay."""
        layers = (module for module in self.modules() if isinstance(module, nn.Linear))
        return [layer.weight for layer in layers if layer.weight is not self.tokens.weight]

    def load_gpt2(self, folder: Path) -> None:
        """Loads a GPT-2 with tied embeddings from a folder in the layout of `transformers`."""
        stored = load_file(folder / "model.safetensors")
        table = stored["transformer.wte.weight"]
        table = functional.pad(table, (0, 0, 0, self.tokens.num_embeddings - len(table)))
        state = {"tokens.weight": table, "head.output.weight": table}
        state["positions"] = stored["transformer.wpe.weight"]
        for kind in ("weight", "bias"):
            state[f"head.norm.{kind}"] = stored[f"transformer.ln_f.{kind}"]
            for layer in range(len(self.blocks)):
                for ours, theirs in GPT2_MODULES.items():
                    tensor = stored[f"transformer.h.{layer}.{theirs}.{kind}"]
                    state[f"blocks.{layer}.{ours}.{kind}"] = tensor.t()
        self.load_state_dict(state)


class LoraModel(nn.Module):  # type: ignore[misc]
    """The Llama of `transformers` in bf16, with PEFT's adapters on all matrices of its layers."""

    def __init__(self, shape: ModelShape, rank: int) -> None:
        import peft
        import transformers

        super().__init__()
        config = transformers.LlamaConfig(
            hidden_size=shape.width,
            intermediate_size=shape.mlp_width,
            num_hidden_layers=shape.layers,
            num_attention_heads=shape.heads,
            num_key_value_heads=shape.key_value_heads,
            vocab_size=shape.vocabulary,
            use_cache=False,
        )
        base = transformers.AutoModelForCausalLM.from_config(config, dtype=torch.bfloat16)
        adapters = peft.LoraConfig(r=rank, lora_alpha=2 * rank, target_modules="all-linear")
        self.model = peft.get_peft_model(base, adapters).train()

    def forward(self, inputs: Tensor, targets: Tensor) -> Tensor:
        return self.model(input_ids=inputs, labels=targets, shift_labels=targets).loss

    def compile_for_training(self) -> None:
        for block in self.model.base_model.model.model.layers:
            block.compile(dynamic=False)

    def decayed_parameters(self) -> list[nn.Parameter]:
        return [parameter for parameter in self.parameters() if parameter.requires_grad]
