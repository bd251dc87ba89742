"""Reads the shard formats of `FileStream`. `training/data/src/text` describes the two tokenized formats."""

import functools
import gzip
import json
import struct
import tarfile
import zlib
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Any

import torch

from .errors import raise_usage_error

# Reads the samples of a file, or of a part of one.
Segment = Callable[[], Iterable[Any]]

TOKEN_SEGMENT_BYTES = 8 << 20
PARQUET_BATCH_ROWS = 256
# The magic number with the version, the bytes per token, the tokenizer's length and the number of tokens.
PACK_HEADER = struct.Struct("<12s4xIIQ64x")
PACK_MAGIC = b"\x89CHPACK\n\x01\0\0\0"
PACK_DTYPES = {1: torch.uint8, 2: torch.uint16, 4: torch.int32}
# The magic number with the version, the type of a token and the number of sequences.
MEGATRON_HEADER = struct.Struct("<17sBQ8x")
MEGATRON_MAGIC = b"MMIDIDX\0\0\x01\0\0\0\0\0\0\0"
MEGATRON_DTYPES = {
    1: torch.uint8,
    2: torch.int8,
    3: torch.int16,
    4: torch.int32,
    5: torch.int64,
    8: torch.uint16,
}


def split_file(
    path: Path, read: Callable[[Path], Iterable[Any]] | None, tokens: int | None
) -> list[Segment]:
    """Divides a file into the parts that can be read separately."""
    if read is not None:
        return [functools.partial(read, path)]
    if path.suffix in (".pack", ".bin"):
        return _split_tokens(path, tokens)

    readers = {
        (".tar", ".tar.gz", ".tgz"): _read_webdataset,
        (".jsonl", ".jsonl.gz"): _read_json_lines,
        (".txt", ".txt.gz"): _read_lines,
        (".parquet",): _read_parquet,
    }
    for suffixes, reader in readers.items():
        if path.name.endswith(suffixes):
            return [functools.partial(_read_or_explain, reader, path)]
    raise_usage_error(
        f"{path} has an unknown format; expected .tar, .parquet, .jsonl, .txt, .pack or .bin: pass read= or pattern="
    )


def _read_or_explain(read: Callable[[Path], Iterable[Any]], path: Path) -> Iterator[Any]:
    try:
        yield from read(path)
    except (ValueError, EOFError, tarfile.TarError, gzip.BadGzipFile, zlib.error) as error:
        problem = str(error).partition("\n")[0]
        raise_usage_error(f"cannot read {path}: {problem}; repair or remove the file")


def _read_lines(path: Path) -> Iterator[str]:
    open_file: Any = gzip.open if path.suffix == ".gz" else open
    with open_file(path, "rt", encoding="utf-8-sig") as file:
        yield from (line.rstrip("\n") for line in file if line.strip())


def _read_json_lines(path: Path) -> Iterator[Any]:
    for number, line in enumerate(_read_lines(path), 1):
        try:
            yield json.loads(line)
        except json.JSONDecodeError as error:
            raise ValueError(f"record {number} is not JSON ({error.msg})") from None


def _read_parquet(path: Path) -> Iterator[Any]:
    try:
        from pyarrow import parquet
    except ImportError:
        raise_usage_error(f"reading {path} needs PyArrow; install `pyarrow`")

    with parquet.ParquetFile(path) as file:
        for batch in file.iter_batches(PARQUET_BATCH_ROWS):
            yield from batch.to_pylist()


def _read_webdataset(path: Path) -> Iterator[Any]:
    """Combines adjacent files such as `7.jpg` and `7.cls` into a dict of bytes by extension."""
    sample: dict[str, Any] = {}
    with tarfile.open(path, "r|*") as archive:
        for member in archive:
            folder, separator, name = member.name.rpartition("/")
            stem, _, extension = name.partition(".")
            file = archive.extractfile(member) if member.isfile() and stem else None
            if file is None:
                continue

            key = folder + separator + stem
            if sample and sample["__key__"] != key:
                yield sample
                sample = {}
            sample.update({"__key__": key, extension: file.read()})

        # `tarfile` takes a missing or damaged header for the end, where two blocks of zeros belong.
        stream: Any = archive.fileobj
        if stream.read(tarfile.BLOCKSIZE) != bytes(tarfile.BLOCKSIZE):
            raise ValueError("it is cut off or damaged")
    if sample:
        yield sample


def _split_tokens(path: Path, tokens: int | None) -> list[Segment]:
    if tokens is None:
        raise_usage_error(f"{path} holds tokens; pass the length of a sample as tokens=")

    try:
        dtype, start, end = _inspect_pack(path) if path.suffix == ".pack" else _inspect_bin(path)
    except (FileNotFoundError, KeyError, ValueError, struct.error):
        raise_usage_error(
            f"{path} is neither a pack nor Megatron's data with a valid .idx file; create it again, or pass read="
        )
    if end != path.stat().st_size:
        raise_usage_error(f"{path} has {path.stat().st_size} bytes; expected {end}: copy it again")

    sample_bytes = tokens * dtype.itemsize
    end -= (end - start) % sample_bytes
    segment_bytes = max(1, TOKEN_SEGMENT_BYTES // sample_bytes) * sample_bytes
    return [
        functools.partial(
            _read_tokens, path, offset, min(segment_bytes, end - offset), dtype, tokens
        )
        for offset in range(start, end, segment_bytes)
    ]


def _inspect_pack(path: Path) -> tuple[torch.dtype, int, int]:
    """Returns the type of the tokens, and the offsets at which they start and end."""
    with path.open("rb") as file:
        magic, width, tokenizer_bytes, count = PACK_HEADER.unpack(file.read(PACK_HEADER.size))
    if magic != PACK_MAGIC:
        raise ValueError("not a pack")

    start = PACK_HEADER.size + tokenizer_bytes
    return PACK_DTYPES[width], start, start + count * width


def _inspect_bin(path: Path) -> tuple[torch.dtype, int, int]:
    index_path = path.with_suffix(".idx")
    with index_path.open("rb") as index:
        magic, type_code, count = MEGATRON_HEADER.unpack(index.read(MEGATRON_HEADER.size))
        if magic != MEGATRON_MAGIC or not 0 < count < index_path.stat().st_size:
            raise ValueError("not an index")

        # The index lists the sequences' lengths and then their offsets. The last sequence ends the data.
        index.seek(MEGATRON_HEADER.size + 4 * count - 4)
        (last_length,) = struct.unpack("<i", index.read(4))
        index.seek(MEGATRON_HEADER.size + 12 * count - 8)
        (last_offset,) = struct.unpack("<q", index.read(8))

    dtype = MEGATRON_DTYPES[type_code]
    return dtype, 0, last_offset + last_length * dtype.itemsize


def _read_tokens(
    path: Path, offset: int, size: int, dtype: torch.dtype, tokens: int
) -> Iterator[torch.Tensor]:
    with path.open("rb") as file:
        file.seek(offset)
        data = bytearray(file.read(size))

    samples = torch.frombuffer(data, dtype=dtype).view(-1, tokens)
    return (samples[index].long() for index in range(len(samples)))
