"""Writes a Llama with random bf16 weights in Hugging Face's layout, as fast as the disk allows."""

import json
import math
import random
from dataclasses import dataclass
from pathlib import Path

BF16_BYTES = 2
CHUNK_BYTES = 1 << 20
PAGE_BYTES = 4096
# On average, one in this many pages of a sparse shard has values.
SPARSITY = 64
INDEX_FILE = "model.safetensors.index.json"

Shapes = dict[str, list[int]]


@dataclass(frozen=True)
class ModelShape:
    """A language model's architecture. The fields are named as the hyperparameters of a job."""

    family: str
    layers: int
    width: int
    heads: int
    key_value_heads: int
    mlp_width: int
    vocabulary: int
    tied: bool

    @property
    def head_size(self) -> int:
        return self.width // self.heads


LLAMA_8B = ModelShape(
    family="llama",
    layers=32,
    width=4096,
    heads=32,
    key_value_heads=8,
    mlp_width=14336,
    vocabulary=128256,
    tied=False,
)


def layer_shapes(model: ModelShape, layer: int) -> Shapes:
    width, mlp_width = model.width, model.mlp_width
    kv_width = model.head_size * model.key_value_heads
    modules = {
        "input_layernorm": [width],
        "self_attn.q_proj": [width, width],
        "self_attn.k_proj": [kv_width, width],
        "self_attn.v_proj": [kv_width, width],
        "self_attn.o_proj": [width, width],
        "post_attention_layernorm": [width],
        "mlp.gate_proj": [mlp_width, width],
        "mlp.up_proj": [mlp_width, width],
        "mlp.down_proj": [width, mlp_width],
    }
    return {f"model.layers.{layer}.{name}.weight": shape for name, shape in modules.items()}


def write_shard(path: Path, shapes: Shapes, sparse: bool) -> None:
    """Writes random weights quickly, as windows at random offsets into a pool of values."""
    header: dict[str, object] = {"__metadata__": {"format": "pt"}}
    data_bytes = 0
    for name, shape in shapes.items():
        start = data_bytes
        data_bytes += math.prod(shape) * BF16_BYTES
        header[name] = {"dtype": "BF16", "shape": shape, "data_offsets": [start, data_bytes]}
    encoded_header = json.dumps(header).encode()
    encoded_header += b" " * (-len(encoded_header) % 8)

    # The high byte keeps its sign, and gets an exponent for magnitudes around 0.02.
    generator = random.Random(path.name)
    pool = bytearray(generator.randbytes(2 * CHUNK_BYTES))
    pool[1::2] = pool[1::2].translate(bytes(byte & 0x80 | 0x3C for byte in range(256)))

    with path.open("wb") as file:
        file.write(len(encoded_header).to_bytes(8, "little") + encoded_header)
        file_bytes = file.tell() + data_bytes
        while file.tell() < file_bytes:
            start = generator.randrange(0, CHUNK_BYTES, BF16_BYTES)
            length = PAGE_BYTES - file.tell() % PAGE_BYTES if sparse else CHUNK_BYTES
            file.write(pool[start : start + length])
            if sparse:
                # Holes of random length spread the values over all columns.
                file.seek(file.tell() + PAGE_BYTES * generator.randrange(2 * SPARSITY - 1))
        file.truncate(file_bytes)


def build_tokenizer(size: int) -> dict[str, object]:
    """Returns a byte-level tokenizer with all token IDs, since an export drops unused ones."""
    byte_characters = [*range(33, 127), *range(161, 173), *range(174, 324)]
    tokens = [chr(code) for code in byte_characters]
    tokens += [f"token{number}" for number in range(len(tokens), size)]
    vocabulary = {token: number for number, token in enumerate(tokens)}

    byte_level = {"type": "ByteLevel", "add_prefix_space": False, "trim_offsets": True}
    model = {"type": "BPE", "vocab": vocabulary, "merges": []}
    return {"version": "1.0", "pre_tokenizer": byte_level, "decoder": byte_level, "model": model}


def shard_shapes(model: ModelShape) -> list[Shapes]:
    table = [model.vocabulary, model.width]
    shards = [{"model.embed_tokens.weight": table}]
    shards += [layer_shapes(model, layer) for layer in range(model.layers)]
    return [*shards, {"model.norm.weight": [model.width], "lm_head.weight": table}]


def count_parameters(model: ModelShape) -> int:
    return sum(math.prod(shape) for shapes in shard_shapes(model) for shape in shapes.values())


def write_llama(folder: Path, model: ModelShape, sparse: bool, context: int = 8192) -> None:
    """Writes a Hugging Face folder. With `sparse`, most weights are zeros that take no disk space."""
    shards = shard_shapes(model)
    folder.mkdir()
    weight_map: dict[str, str] = {}
    for number, shapes in enumerate(shards, start=1):
        name = f"model-{number:05}-of-{len(shards):05}.safetensors"
        write_shard(folder / name, shapes, sparse)
        weight_map |= dict.fromkeys(shapes, name)

    config = {
        "model_type": "llama",
        "hidden_size": model.width,
        "intermediate_size": model.mlp_width,
        "num_attention_heads": model.heads,
        "num_key_value_heads": model.key_value_heads,
        "num_hidden_layers": model.layers,
        "max_position_embeddings": context,
        "vocab_size": model.vocabulary,
        "eos_token_id": model.vocabulary - 1,
    }
    total_size = count_parameters(model) * BF16_BYTES
    index = {"metadata": {"total_size": total_size}, "weight_map": weight_map}
    (folder / INDEX_FILE).write_text(json.dumps(index))
    (folder / "config.json").write_text(json.dumps(config))
    (folder / "tokenizer.json").write_text(json.dumps(build_tokenizer(model.vocabulary)))
