"""Packs the programs and the tokenizer for a host without a network, and unpacks them there.

Each file is compressed with xz and cut into parts. `manifest.json` has its hash and its parts' names.
"""

import hashlib
import io
import json
import lzma
import os
import shutil
import subprocess
import tempfile
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import TypedDict

from gpu.tasks import BenchError

REPOSITORY = Path(__file__).resolve().parents[2]
PROGRAMS = ("cluster", "gpu-bench")
TOKENIZER = "tokenizer.json"
TOKENIZER_URL = "https://huggingface.co/openai-community/gpt2/resolve/main/tokenizer.json"
MANIFEST = "manifest.json"
# Each block becomes an xz stream, so that all cores can compress and decompress.
BLOCK_BYTES = 16 << 20


class PackedFile(TypedDict):
    sha256: str
    parts: list[str]
    stream_sizes: list[int]


def sha256(content: bytes) -> str:
    return hashlib.sha256(content).hexdigest()


def read_manifest(folder: Path) -> dict[str, PackedFile]:
    path = folder / MANIFEST
    return dict(json.loads(path.read_text())) if path.exists() else {}


def read_stripped(name: str, program: Path | None) -> bytes:
    if program is None:
        build = ["cargo", "build", "--release", "--locked", "--target-dir=target", f"--bin={name}"]
        if subprocess.run([*build, "--workspace"], cwd=REPOSITORY, check=False).returncode:
            raise BenchError(f"cannot build `{name}`: pass a build with --{name}")
        program = REPOSITORY / "target/release" / name

    with tempfile.TemporaryDirectory() as folder:
        stripped = Path(folder, name)
        if subprocess.run(["strip", "-o", stripped, program], check=False).returncode:
            raise BenchError(f"`{program}` is not a program: pass a build of `{name}`")
        return stripped.read_bytes()


def compress(content: bytes, level: int) -> list[bytes]:
    filters = [{"id": lzma.FILTER_X86}, {"id": lzma.FILTER_LZMA2, "preset": level}]

    def compress_block(start: int) -> bytes:
        return lzma.compress(content[start : start + BLOCK_BYTES], filters=filters)

    with ThreadPoolExecutor(os.cpu_count()) as pool:
        return list(pool.map(compress_block, range(0, len(content), BLOCK_BYTES)))


def decompress(compressed: bytes, stream_sizes: list[int]) -> bytes:
    streams = map(io.BytesIO(compressed).read, stream_sizes)
    with ThreadPoolExecutor(os.cpu_count()) as pool:
        return b"".join(pool.map(lzma.decompress, streams))


def pack(folder: Path, programs: dict[str, Path | None], part_bytes: int, level: int) -> None:
    """Writes the parts and the manifest. A file that has not changed keeps its parts."""
    contents = {name: read_stripped(name, path) for name, path in programs.items()}
    with urllib.request.urlopen(TOKENIZER_URL, timeout=60) as response:
        contents[TOKENIZER] = response.read()

    folder.mkdir(parents=True, exist_ok=True)
    manifest = read_manifest(folder)
    for name, content in contents.items():
        digest = sha256(content)
        packed = manifest.get(name, PackedFile(sha256="", parts=[], stream_sizes=[]))
        paths = [folder / part for part in packed["parts"]]
        are_usable = all(path.exists() and path.stat().st_size <= part_bytes for path in paths)
        if packed["sha256"] != digest or not are_usable:
            for path in paths:
                path.unlink(missing_ok=True)
            streams = compress(content, level)
            compressed = b"".join(streams)
            paths = []
            for start in range(0, len(compressed), part_bytes):
                part = compressed[start : start + part_bytes]
                # With its hash in the name, a part is never mistaken for one of an earlier build.
                paths.append(folder / f"{name}.{len(paths):02}.{sha256(part)[:8]}")
                paths[-1].write_bytes(part)
            manifest[name] = PackedFile(
                sha256=digest,
                parts=[path.name for path in paths],
                stream_sizes=list(map(len, streams)),
            )
            (folder / MANIFEST).write_text(json.dumps(manifest, indent=2))

        for path in paths:
            print(f"{path}: {path.stat().st_size / 2**20:.1f} MiB", flush=True)


def unpack(folder: Path, work: Path) -> dict[str, str]:
    """Collects the parts in `folder`, and joins complete files in `work`/bin. Returns their states."""
    received, binaries = work / "parts", work / "bin"
    for path in (received, binaries):
        path.mkdir(parents=True, exist_ok=True)
    for name in (*PROGRAMS, TOKENIZER):
        for part in folder.glob(f"{name}.[0-9]*"):
            shutil.copy(part, received)
    if (folder / MANIFEST).exists():
        shutil.copy(folder / MANIFEST, received)

    manifest = read_manifest(received)
    if not manifest:
        raise BenchError(f"`{folder}` has no {MANIFEST}: copy it from the folder of `pack`")
    return {name: join(packed, received, binaries / name) for name, packed in manifest.items()}


def join(packed: PackedFile, received: Path, target: Path) -> str:
    ready = f"ready, SHA-256 {packed['sha256'][:12]}"
    if target.exists() and sha256(target.read_bytes()) == packed["sha256"]:
        return ready

    target.unlink(missing_ok=True)
    if missing := [part for part in packed["parts"] if not (received / part).exists()]:
        return f"waits for {', '.join(missing)}"
    parts = {name: (received / name).read_bytes() for name in packed["parts"]}
    if damaged := [name for name, part in parts.items() if not name.endswith(sha256(part)[:8])]:
        return f"copy these damaged parts again: {', '.join(damaged)}"

    content = decompress(b"".join(parts.values()), packed["stream_sizes"])
    if sha256(content) != packed["sha256"]:
        return "its hash differs from the manifest's: pack it again"
    target.write_bytes(content)
    target.chmod(0o755)
    return ready
