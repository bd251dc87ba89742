"""The shard readers of `FileStream` return the samples that were written, or a one-line error.

Reading tokens needs PyTorch, and is tested in tests/cluster/in_place/stream_cases.py.
"""

import gzip
import io
import json
import random
import struct
import tarfile
import zlib
from pathlib import Path

import pytest

from cohort.torch.errors import UsageError
from cohort.torch.file_formats import (
    _inspect_pack,
    _read_token_bytes,
    find_derived_files,
    split_file,
)
from cohort.torch.splits import find_split_examples


def read_shard(path, content):
    path.write_bytes(content)
    return [sample for segment in split_file(path, None, None) for sample in segment()]


@pytest.mark.parametrize(
    ("names", "expected"),
    [
        ("train.bin val.bin", "train.bin val.bin"),
        ("data/test-0.parquet data/train-0.parquet", "data/test-0.parquet data/train-0.parquet"),
        ("TrainSet/1.tar TrainSet/2.tar val2017/1.tar", "TrainSet/1.tar val2017/1.tar"),
        ("data.jsonl test.jsonl", "data.jsonl test.jsonl"),
        ("test-0.tar test-1.tar", ""),
        ("blood_test.txt x_ray.txt", ""),
        ("bus/1.tar train/1.tar", ""),
    ],
)
def test_several_splits_are_found(names: str, expected: str) -> None:
    examples = find_split_examples(map(Path, names.split()))
    assert list(map(str, examples)) == expected.split()


def create_tar(files, member_type=tarfile.REGTYPE):
    output = io.BytesIO()
    with tarfile.open(fileobj=output, mode="w") as archive:
        for name, content in files:
            member = tarfile.TarInfo(name)
            member.size = len(content)
            member.type = member_type
            archive.addfile(member, io.BytesIO(content))
    return output.getvalue()


def random_shard(extension, generator):
    """Returns some samples, and the content of a file that holds them."""
    count = generator.randint(1, 4)
    texts = [f"{index}" + "".join(generator.choices('aé "\u2028', k=60)) for index in range(count)]
    if extension == "tar":
        samples = [{"__key__": text, "jpg": generator.randbytes(700), "cls": b""} for text in texts]
        files = [(f"{it['__key__']}.{name}", it[name]) for it in samples for name in ("jpg", "cls")]
        return samples, create_tar(files)

    lines = texts if extension == "txt" else [json.dumps(it, ensure_ascii=False) for it in texts]
    newline = generator.choice(["\n", "\r\n", "\n\n"])
    encoding = generator.choice(["utf-8", "utf-8-sig"])
    return texts, newline.join(lines).encode(encoding)


@pytest.mark.parametrize(("whole_bytes", "is_merged"), [(10, True), (11, False)])
def test_megatrons_cache_and_merged_parts_are_derived(tmp_path, whole_bytes, is_merged):
    parts = {"a_0_text_document.bin": 4, "a_1_text_document.bin": 6}
    cache = "a_text_document/cache/GPTDataset_indices/1-GPTDataset-train-description.txt"
    sizes = parts | {"a_text_document.bin": whole_bytes, "b_0.bin": 4, "b_1.bin": 6, cache: 1}
    (tmp_path / cache).parent.mkdir(parents=True)
    for name, size in sizes.items():
        (tmp_path / name).write_bytes(bytes(size))

    derived = find_derived_files(tmp_path, [tmp_path / name for name in sizes])
    assert derived == {tmp_path / name for name in [cache, *(parts if is_merged else [])]}


@pytest.mark.parametrize("extension", ["tar", "jsonl", "txt"])
def test_samples_survive_a_round_trip(tmp_path, extension):
    for seed in range(20):
        samples, content = random_shard(extension, random.Random(seed))
        # Parallel compressors can write several gzip members.
        compressed = gzip.compress(content[:30]) + gzip.compress(content[30:])

        assert read_shard(tmp_path / f"a.{extension}", content) == samples, seed
        assert read_shard(tmp_path / f"a.{extension}.gz", compressed) == samples, seed
        assert read_shard(tmp_path / f"a.{extension}.gz".upper(), compressed) == samples, seed


@pytest.mark.parametrize("extension", ["tar", "jsonl", "txt"])
def test_damage_to_a_compressed_shard_is_reported(tmp_path, extension):
    path = tmp_path / f"a.{extension}.gz"
    for seed in range(100):
        generator = random.Random(seed)
        samples, content = random_shard(extension, generator)
        changed = bytearray(gzip.compress(content, mtime=0))
        position = generator.randrange(len(changed))
        changed[position] ^= 1 << generator.randrange(8)

        for damaged in (changed, changed[:position]):
            try:
                assert read_shard(path, damaged) == samples, seed
            except UsageError as error:
                assert str(path) in str(error) and "\n" not in str(error), seed


BAD_SHARDS = {
    "joined.tar": (create_tar([("1.jpg", b"a")]) * 2, "after the end"),
    "repeated.tar": (create_tar([("1.jpg", b"a"), ("1.jpg", b"b")]), "twice"),
    "linked.tar": (create_tar([("1.jpg", b"")], tarfile.LNKTYPE), "is a link"),
    "empty.txt.gz": (b"", "is empty"),
    "deep.jsonl": (b"[" * 1_000_000, "cannot read"),
}


@pytest.mark.parametrize("name", BAD_SHARDS)
def test_samples_are_not_dropped_silently(tmp_path, name):
    content, message = BAD_SHARDS[name]
    with pytest.raises(UsageError, match=message):
        read_shard(tmp_path / name, content)


def test_a_damaged_block_of_a_pack_fails_only_its_own_reads(tmp_path: Path) -> None:
    tokens = random.Random(0).randbytes(5000)
    checksums = struct.pack("<2I", zlib.crc32(tokens[:4096]), zlib.crc32(tokens[4096:]))
    header = b"\x89CHPACK\n" + struct.pack("<4IQ64x", 2, 256, 1, len(checksums), len(tokens))
    path = tmp_path / "a.pack"
    path.write_bytes(header + checksums + tokens)
    _, start, _, checksums_offset = _inspect_pack(path)
    assert _read_token_bytes(path, start, checksums_offset, 4100, 800) == tokens[4100:4900]

    path.write_bytes(header + checksums + tokens[:-1] + bytes([tokens[-1] ^ 1]))
    assert _read_token_bytes(path, start, checksums_offset, 7, 4089) == tokens[7:4096]
    with pytest.raises(UsageError, match="is damaged"):
        _read_token_bytes(path, start, checksums_offset, 4000, 100)
