#!/usr/bin/env python3
"""Imports and exports a generated bf16 Llama under a 4 GiB memory cap, and compares all tensors.

Usage: benches/speed/large_export.py CLUSTER [LAYERS ...] [--sparse]

The model has the widths of Llama 3 8B, which has 32 layers. The default is to run with 1 and with 10
layers. A model takes 2.1 GB plus 0.44 GB per layer, and TMPDIR needs three times that on a disk.

With --sparse, it needs little more than twice that: 63 of 64 weights are zeros, which the source
files leave as holes. Cohort still reads, converts and writes every byte, so it needs the same memory.
But it reads faster, and a misplaced zero goes unnoticed.
"""

import argparse
import hashlib
import json
import math
import random
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from harness.cluster import Cluster
from harness.memory_cap import MemoryCap, Usage

CAP_BYTES = 4 << 30
MAX_MEMORY_GROWTH = 1.2
WIDTH = 4096
MLP_WIDTH = 14336
HEADS = 32
KV_HEADS = 8
VOCABULARY = 128256
BF16_BYTES = 2
CHUNK_BYTES = 1 << 20
PAGE_BYTES = 4096
# On average, one in this many pages of a sparse shard has values.
SPARSITY = 64
INDEX_FILE = "model.safetensors.index.json"

Shapes = dict[str, list[int]]


def layer_shapes(layer: int) -> Shapes:
    kv_width = WIDTH // HEADS * KV_HEADS
    modules = {
        "input_layernorm": [WIDTH],
        "self_attn.q_proj": [WIDTH, WIDTH],
        "self_attn.k_proj": [kv_width, WIDTH],
        "self_attn.v_proj": [kv_width, WIDTH],
        "self_attn.o_proj": [WIDTH, WIDTH],
        "post_attention_layernorm": [WIDTH],
        "mlp.gate_proj": [MLP_WIDTH, WIDTH],
        "mlp.up_proj": [MLP_WIDTH, WIDTH],
        "mlp.down_proj": [WIDTH, MLP_WIDTH],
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


def build_tokenizer() -> dict[str, object]:
    """Returns a byte-level tokenizer with all token IDs, since an export drops unused ones."""
    byte_characters = [*range(33, 127), *range(161, 173), *range(174, 324)]
    tokens = [chr(code) for code in byte_characters]
    tokens += [f"token{number}" for number in range(len(tokens), VOCABULARY)]
    vocabulary = {token: number for number, token in enumerate(tokens)}

    byte_level = {"type": "ByteLevel", "add_prefix_space": False, "trim_offsets": True}
    model = {"type": "BPE", "vocab": vocabulary, "merges": []}
    return {"version": "1.0", "pre_tokenizer": byte_level, "decoder": byte_level, "model": model}


def generate_llama(folder: Path, layers: int, sparse: bool) -> int:
    """Writes a Hugging Face folder, and returns the number of parameters."""
    shards = [{"model.embed_tokens.weight": [VOCABULARY, WIDTH]}]
    shards += [layer_shapes(layer) for layer in range(layers)]
    shards += [{"model.norm.weight": [WIDTH], "lm_head.weight": [VOCABULARY, WIDTH]}]
    parameters = sum(math.prod(shape) for shapes in shards for shape in shapes.values())

    # The source, the converted file and its copy in the store exist at the same time.
    folder.mkdir()
    copies = 2 + 1 / SPARSITY if sparse else 3
    needed_bytes = copies * parameters * BF16_BYTES
    if needed_bytes > shutil.disk_usage(folder).free:
        sys.exit(f"{layers} layers need {needed_bytes / 1e9:.1f} GB in TMPDIR: use fewer layers")

    weight_map: dict[str, str] = {}
    for number, shapes in enumerate(shards, start=1):
        name = f"model-{number:05}-of-{len(shards):05}.safetensors"
        write_shard(folder / name, shapes, sparse)
        weight_map |= dict.fromkeys(shapes, name)

    config = {
        "model_type": "llama",
        "hidden_size": WIDTH,
        "intermediate_size": MLP_WIDTH,
        "num_attention_heads": HEADS,
        "num_key_value_heads": KV_HEADS,
        "num_hidden_layers": layers,
        "max_position_embeddings": 8192,
        "vocab_size": VOCABULARY,
        "eos_token_id": VOCABULARY - 1,
    }
    index = {"metadata": {"total_size": parameters * BF16_BYTES}, "weight_map": weight_map}
    (folder / INDEX_FILE).write_text(json.dumps(index))
    (folder / "config.json").write_text(json.dumps(config))
    (folder / "tokenizer.json").write_text(json.dumps(build_tokenizer()))
    return parameters


def hash_tensors(folder: Path) -> dict[str, str]:
    """Hashes the dtype, shape and bytes of each tensor that the index lists."""
    digests = {}
    for name, shard in json.loads((folder / INDEX_FILE).read_text())["weight_map"].items():
        with (folder / shard).open("rb") as file:
            header_bytes = int.from_bytes(file.read(8), "little")
            entry = json.loads(file.read(header_bytes))[name]
            start, end = entry["data_offsets"]
            file.seek(file.tell() + start)

            hasher = hashlib.sha256(f"{entry['dtype']} {entry['shape']}".encode())
            for remaining in range(end - start, 0, -CHUNK_BYTES):
                hasher.update(file.read(min(remaining, CHUNK_BYTES)))
            digests[name] = hasher.hexdigest()
    return digests


def run_capped(cluster: Cluster, command: str, *args: str) -> Usage:
    with MemoryCap(CAP_BYTES) as cap:
        command_line = [*cluster.base_command, command, *args]
        usage = cap.run(command_line, cwd=cluster.folder, stdout=subprocess.DEVNULL)

    print(f"  {command}: {usage.peak_bytes >> 20} MiB, {usage.seconds:.1f} s", flush=True)
    return usage


def measure(program: str, folder: Path, layers: int, sparse: bool) -> dict[str, Usage]:
    source = folder / "llama"
    parameters = generate_llama(source, layers, sparse)
    expected = hash_tensors(source)
    print(f"{layers} layers, {parameters / 1e9:.2f} billion parameters", flush=True)

    cluster = Cluster(program, folder, "--dir=cluster")
    with cluster.up():
        import_usage = run_capped(cluster, "import", str(source))
        shutil.rmtree(source)

        flags = ["--format=safetensors", "--dtype=bf16", "--max-shard-size=5GB"]
        export_usage = run_capped(cluster, "export", "llama", "--output=exported", *flags)

    actual = hash_tensors(folder / "exported")
    different = sorted({name for name, _ in expected.items() ^ actual.items()})
    assert not different, f"these tensors differ from the source: {different}"
    print(f"  all {len(actual)} tensors equal the source's")
    return {"import": import_usage, "export": export_usage}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("cluster")
    parser.add_argument("layers", type=int, nargs="*", default=[1, 10])
    parser.add_argument("--sparse", action="store_true")
    args = parser.parse_args()
    layer_counts = sorted(args.layers)

    results = []
    for layers in layer_counts:
        with tempfile.TemporaryDirectory() as folder:
            results.append(measure(args.cluster, Path(folder), layers, args.sparse))

    layer_growth = layer_counts[-1] / layer_counts[0]
    for command, usage in results[-1].items():
        growth = usage.peak_bytes / results[0][command].peak_bytes
        print(f"{command}: {layer_growth:g} times the layers need {growth:.2f} times the memory")
        assert growth <= MAX_MEMORY_GROWTH


if __name__ == "__main__":
    main()
