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
import dataclasses
import hashlib
import json
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from harness.cluster import Cluster
from harness.memory_cap import MemoryCap, Usage
from harness.random_llama import (
    BF16_BYTES,
    CHUNK_BYTES,
    INDEX_FILE,
    LLAMA_8B,
    SPARSITY,
    count_parameters,
    write_llama,
)

CAP_BYTES = 4 << 30
MAX_MEMORY_GROWTH = 1.2


def generate_llama(folder: Path, layers: int, sparse: bool) -> int:
    """Writes a Hugging Face folder, and returns the number of parameters."""
    model = dataclasses.replace(LLAMA_8B, layers=layers)
    parameters = count_parameters(model)

    # The source, the converted file and its copy in the store exist at the same time.
    copies = 2 + 1 / SPARSITY if sparse else 3
    needed_bytes = copies * parameters * BF16_BYTES
    if needed_bytes > shutil.disk_usage(folder.parent).free:
        sys.exit(f"{layers} layers need {needed_bytes / 1e9:.1f} GB in TMPDIR: use fewer layers")

    write_llama(folder, model, sparse)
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
