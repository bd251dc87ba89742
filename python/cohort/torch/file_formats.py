"""Reads the shard formats of `FileStream`. `training/data/src/text` describes the two tokenized formats."""

import contextlib
import functools
import gzip
import io
import json
import re
import struct
import tarfile
import zlib
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Any

from .errors import raise_usage_error

# Reads the samples of a file, or of a part of one.
Segment = Callable[[], Iterable[Any]]

TOKEN_SEGMENT_BYTES = 8 << 20
PARQUET_BATCH_ROWS = 256
GZIP_MAGIC = b"\x1f\x8b"
# The magic number with the version, the bytes per token, the gap before the tokens and their number.
PACK_HEADER = struct.Struct("<12s4xIIQ64x")
PACK_MAGIC = b"\x89CHPACK\n\x01\0\0\0"
CHECKED_PACK_MAGIC = b"\x89CHPACK\n\x02\0\0\0"
# In that version, the gap ends with a CRC-32 for each block of the tokens.
PACK_BLOCK_BYTES = 4096
PACK_CHECKSUM = struct.Struct("<I")
PACK_DTYPES = {1: "uint8", 2: "uint16", 4: "int32"}
# The magic number with the version, the type of a token and the number of sequences.
MEGATRON_HEADER = struct.Struct("<17sBQ8x")
MEGATRON_MAGIC = b"MMIDIDX\0\0\x01\0\0\0\0\0\0\0"
MEGATRON_DTYPES = {1: "uint8", 2: "int8", 3: "int16", 4: "int32", 5: "int64", 8: "uint16"}
# Megatron keeps its sample order in `NAME/cache/GPTDataset_indices/`, or next to the tokens.
MEGATRON_CACHE = re.compile(r"Dataset_indices/|cache/.*Dataset-|_indexmap_.*\.npy$")
DTYPE_BYTES = {"uint8": 1, "int8": 1, "uint16": 2, "int16": 2, "int32": 4, "int64": 8}
# What the standard library and PyArrow raise for a damaged file.
READ_ERRORS = (
    EOFError,
    NotImplementedError,
    OSError,
    OverflowError,
    RecursionError,
    ValueError,
    tarfile.TarError,
    zlib.error,
)


def find_derived_files(folder: Path, files: list[Path]) -> set[Path]:
    """Returns Megatron's cache, and the parts that its `--partitions` merged into another of `files`.

    The built-in algorithms follow the same rules, in `training/data/src/files/dataset_files.rs`.
    """
    derived = {it for it in files if MEGATRON_CACHE.search(it.relative_to(folder).as_posix())}
    sizes = {it: it.stat().st_size for it in files if it.suffix == ".bin"}

    # `NAME_0_text_document` is a part of `NAME_text_document`.
    parts_by_whole: dict[Path, list[Path]] = defaultdict(list)
    for file in sizes:
        for number in re.finditer(r"_[0-9]+(?=_|\.bin$)", file.name):
            whole_name = file.name[: number.start()] + file.name[number.end() :]
            parts_by_whole[file.with_name(whole_name)].append(file)

    for whole, parts in parts_by_whole.items():
        if len(parts) > 1 and sum(sizes[part] for part in parts) == sizes.get(whole):
            derived.update(parts)
    return derived


def split_file(
    path: Path, read: Callable[[Path], Iterable[Any]] | None, tokens: int | None
) -> list[Segment]:
    """Divides a file into the parts that can be read separately."""
    if read is not None:
        return [functools.partial(read, path)]
    if path.suffix.lower() in (".pack", ".bin"):
        return _split_tokens(path, tokens)

    readers = {
        (".tar", ".tar.gz", ".tgz"): _read_webdataset,
        (".jsonl", ".jsonl.gz"): _read_json_lines,
        (".txt", ".txt.gz"): _read_lines,
        (".parquet",): _read_parquet,
    }
    for suffixes, reader in readers.items():
        if path.name.lower().endswith(suffixes):
            return [functools.partial(_read_or_explain, reader, path)]
    raise_usage_error(
        f"{path} has an unknown format; expected .tar, .parquet, .jsonl, .txt, .pack or .bin: pass read= or pattern="
    )


def _read_or_explain(read: Callable[[Path], Iterable[Any]], path: Path) -> Iterator[Any]:
    try:
        yield from read(path)
    except READ_ERRORS as error:
        # A failed system call may succeed after a restart. The errors of gzip and PyArrow for bad data have no number.
        if isinstance(error, OSError) and error.errno is not None:
            raise
        problem = str(error).partition("\n")[0]
        raise_usage_error(f"cannot read {path}: {problem}; repair or remove the file")


@contextlib.contextmanager
def _open_decompressed(path: Path) -> Iterator[Any]:
    with path.open("rb") as file:
        start = file.peek(len(GZIP_MAGIC))
        is_compressed = path.suffix.lower() == ".gz" or start.startswith(GZIP_MAGIC)
        if is_compressed and not start:
            raise ValueError("it is empty")
        yield gzip.GzipFile(fileobj=file) if is_compressed else file


def _read_lines(path: Path) -> Iterator[str]:
    with _open_decompressed(path) as content, io.TextIOWrapper(content, "utf-8-sig") as file:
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

    row_count = 0
    with parquet.ParquetFile(path) as file:
        for batch in file.iter_batches(PARQUET_BATCH_ROWS):
            row_count += batch.num_rows
            yield from batch.to_pylist()

        # PyArrow can skip a damaged page without an error.
        if row_count != file.metadata.num_rows:
            raise ValueError(f"it has {row_count} readable rows, expected {file.metadata.num_rows}")


def _read_webdataset(path: Path) -> Iterator[Any]:
    """Combines adjacent files such as `7.jpg` and `7.cls` into a dict of bytes by extension."""
    sample: dict[str, Any] = {}
    # The decompressor of `tarfile` would not verify the checksum.
    with _open_decompressed(path) as content, tarfile.open(fileobj=content, mode="r|*") as archive:
        for member in archive:
            folder, separator, name = member.name.rpartition("/")
            stem, _, extension = name.partition(".")
            if stem and (member.islnk() or member.issym()):
                raise ValueError(f"`{member.name}` is a link (use `tar -h --hard-dereference`)")

            file = archive.extractfile(member) if member.isfile() and stem else None
            if file is None:
                continue

            key = folder + separator + stem
            if sample and sample["__key__"] != key:
                yield sample
                sample = {}
            if extension in sample:
                raise ValueError(f"it has `{member.name}` twice")
            sample.update({"__key__": key, extension: file.read()})

        # `tarfile` takes a missing or damaged header for the end, where two blocks of zeros belong.
        stream: Any = archive.fileobj
        if stream.read(tarfile.BLOCKSIZE) != bytes(tarfile.BLOCKSIZE):
            raise ValueError("it is cut off or damaged")
        while padding := stream.read(tarfile.RECORDSIZE):
            if any(padding):
                raise ValueError("it has data after the end of the archive")
    if sample:
        yield sample


def _split_tokens(path: Path, tokens: int | None) -> list[Segment]:
    if tokens is None:
        raise_usage_error(f"{path} holds tokens; pass the length of a sample as tokens=")

    inspect = _inspect_pack if path.suffix.lower() == ".pack" else _inspect_bin
    try:
        dtype, start, end, checksums_offset = inspect(path)
    except (FileNotFoundError, KeyError, ValueError, struct.error):
        raise_usage_error(
            f"{path} is neither a pack nor Megatron's data with a valid .idx file; create it again, or pass read="
        )
    if end != path.stat().st_size:
        raise_usage_error(f"{path} has {path.stat().st_size} bytes; expected {end}: copy it again")

    sample_bytes = tokens * DTYPE_BYTES[dtype]
    end -= (end - start) % sample_bytes
    segment_bytes = max(1, TOKEN_SEGMENT_BYTES // sample_bytes) * sample_bytes
    read = functools.partial(_read_token_bytes, path, start, checksums_offset)
    return [
        functools.partial(
            _read_tokens, read, offset - start, min(segment_bytes, end - offset), dtype, tokens
        )
        for offset in range(start, end, segment_bytes)
    ]


def _inspect_pack(path: Path) -> tuple[str, int, int, int | None]:
    """Returns the type of the tokens, and the offsets of their start, their end and their checksums, if any."""
    with path.open("rb") as file:
        magic, width, gap, count = PACK_HEADER.unpack(file.read(PACK_HEADER.size))
    if magic not in (PACK_MAGIC, CHECKED_PACK_MAGIC):
        raise ValueError("not a pack")

    start = PACK_HEADER.size + gap
    checksums_offset = None
    if magic == CHECKED_PACK_MAGIC:
        block_count = (count * width + PACK_BLOCK_BYTES - 1) // PACK_BLOCK_BYTES
        checksums_offset = start - block_count * PACK_CHECKSUM.size
        if checksums_offset < PACK_HEADER.size:
            raise ValueError("no room for the checksums")
    return PACK_DTYPES[width], start, start + count * width, checksums_offset


def _inspect_bin(path: Path) -> tuple[str, int, int, None]:
    index_path = path.with_suffix(".IDX" if path.suffix.isupper() else ".idx")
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
    return dtype, 0, last_offset + last_length * DTYPE_BYTES[dtype], None


def _read_token_bytes(
    path: Path, start: int, checksums_offset: int | None, offset: int, size: int
) -> bytearray:
    """Reads and verifies `size` bytes at `offset` within the tokens, which begin at `start` in the file."""
    first_block, skipped = divmod(offset, PACK_BLOCK_BYTES)
    with path.open("rb") as file:
        file.seek(start + offset - skipped)
        blocks = memoryview(file.read(skipped + size + -(skipped + size) % PACK_BLOCK_BYTES))
        if checksums_offset is not None:
            file.seek(checksums_offset + first_block * PACK_CHECKSUM.size)
            for position in range(0, len(blocks), PACK_BLOCK_BYTES):
                checksum = zlib.crc32(blocks[position : position + PACK_BLOCK_BYTES])
                if file.read(PACK_CHECKSUM.size) != PACK_CHECKSUM.pack(checksum):
                    raise_usage_error(
                        f"{path} is damaged: a checksum is wrong; copy or pack it again"
                    )
    return bytearray(blocks[skipped : skipped + size])


def _read_tokens(
    read: Callable[[int, int], bytearray], offset: int, size: int, dtype: str, tokens: int
) -> Iterator[Any]:
    # Imported late, so that the parsers can be fuzzed without PyTorch.
    import torch

    samples = torch.frombuffer(read(offset, size), dtype=getattr(torch, dtype)).view(-1, tokens)
    return (samples[index].long() for index in range(len(samples)))
