"""Writes the seeds and the dictionary of each fuzzer into FOLDER/NAME. Usage: seeds.py FOLDER [NAME...]"""

import datetime
import decimal
import gzip
import io
import json
import re
import runpy
import struct
import sys
import tarfile
import tomllib
from collections.abc import Iterator
from pathlib import Path

import pyarrow.parquet

from cohort.algorithms import recordio

ROOT = Path(__file__).resolve().parents[1]
# Each item is (fuzzer name, seed input).
Seeds = Iterator[tuple[str, bytes]]
# Values near the limits of the integer types, and beyond the range of floats.
BOUNDARY_NUMBERS = [str(2**bits - margin) for bits in (16, 31, 32, 63, 64) for margin in (1, 100)]
BOUNDARY_NUMBERS += ["-1", "1e308", "1e-320", "nan", "inf", "é"]


def seeds_from_tests() -> Seeds:
    matrix = runpy.run_path(str(ROOT / "tests/cluster/matrix/forms.py"))
    del matrix["ROWS"][10:]
    for form in matrix["forms"]().values():
        fuzzer = {"parquet": "parquet", "xlsx": "workbooks"}.get(form.ending, "tables")
        if not isinstance(form.content, dict):
            yield fuzzer, form.content.encode() if isinstance(form.content, str) else form.content

    for script in (ROOT / "coordinator/core/tests/decisions/scripts").glob("pipeline*"):
        for spec in re.findall(rb"apply pipeline \S+ (\{.*)", script.read_bytes()):
            yield "expressions", spec + b"\n[1]"

    for file in [*ROOT.glob("examples/*/job.toml"), ROOT / "cluster.toml"]:
        yield (
            "job_files",
            b"stop.max_steps=5\n" + re.sub(rb"(?m)^#.*\n|^\n", b"", file.read_bytes()),
        )

    with tarfile.open(ROOT / "tests/releases/a4043d3.tar.gz") as release:
        for member in release:
            if member.name.endswith("/manifest.json") and (content := release.extractfile(member)):
                yield "models", json.dumps(json.load(content), separators=(",", ":")).encode()


def parquet() -> Seeds:
    time = datetime.datetime(2024, 1, 31, 12, tzinfo=datetime.UTC)
    # Each column is (values, Arrow type, Parquet encoding).
    columns = [
        ([1, None, 3], pyarrow.int32(), "DELTA_BINARY_PACKED"),
        ([0.5, 1.5, None], pyarrow.float32(), "BYTE_STREAM_SPLIT"),
        (["a", "ab", None], pyarrow.string(), "DELTA_BYTE_ARRAY"),
        (["a", "a", "b"], pyarrow.string(), None),
        ([True, False], pyarrow.bool_(), "RLE"),
        ([decimal.Decimal("1.25")], pyarrow.decimal128(5, 2), "PLAIN"),
        ([time], pyarrow.timestamp("ns", "Europe/Rome"), "PLAIN"),
        ([time.time()], pyarrow.time32("ms"), "PLAIN"),
        ([[time.date()], [], None], pyarrow.list_(pyarrow.date32()), None),
        ([[time]], pyarrow.list_(pyarrow.timestamp("ms")), None),
        ([{"a": 1, "b": 2}], None, None),
    ]

    for index, (values, arrow_type, encoding) in enumerate(columns):
        file = io.BytesIO()
        pyarrow.parquet.write_table(
            pyarrow.table({"x": pyarrow.array(values, arrow_type)}),
            file,
            compression=["none", "snappy", "none", "zstd", "none", "lz4"][index % 6],
            use_dictionary=not encoding,
            column_encoding=encoding,
            data_page_version=f"{1 + index % 2}.0",
            write_statistics=False,
            store_schema=index == 6,
        )
        yield "parquet", file.getvalue()


def gguf_seeds() -> Seeds:
    def encode_string(string: str) -> bytes:
        return struct.pack("<Q", len(string)) + string.encode()

    size_keys = (
        "embedding_length feed_forward_length block_count context_length attention.head_count"
    )
    # Each value starts with its GGUF type: 4 is u32, 5 is i32, 6 is f32, 8 is a string and 9 is an array.
    entries = {f"llama.{key}": struct.pack("<II", 4, 1) for key in size_keys.split()}
    entries["llama.attention.layer_norm_rms_epsilon"] = struct.pack("<If", 6, 1e-5)
    entries["general.architecture"] = struct.pack("<I", 8) + encode_string("llama")
    for key, value in {"model": "gpt2", "pre": "llama-bpe"}.items():
        entries[f"tokenizer.ggml.{key}"] = struct.pack("<I", 8) + encode_string(value)
    for key in ("tokens", "merges"):
        entries[f"tokenizer.ggml.{key}"] = struct.pack("<IIQ", 9, 8, 1) + encode_string("a b")
    entries["tokenizer.ggml.token_type"] = struct.pack("<IIQi", 9, 5, 1, 3)
    entries["tokenizer.ggml.bos_token_id"] = struct.pack("<II", 4, 0)

    # The tensor types are F32, Q8_0 and Q3_K.
    for tensor_type, width in ((0, 2), (8, 32), (11, 256)):
        file = b"GGUF" + struct.pack("<IQQ", 3, 3, len(entries))
        file += b"".join(encode_string(key) + value for key, value in entries.items())
        for name in ("token_embd", "blk.0.attn_q", "rope_freqs"):
            file += encode_string(f"{name}.weight") + struct.pack(
                "<IQQIQ", 2, width, 2, tensor_type, 0
            )
        yield "models", file + bytes(range(256))


def protobuf_seeds() -> Seeds:
    def encode_field(number: int, content: bytes) -> bytes:
        return bytes([number << 3 | 2, len(content)]) + content

    tensor = encode_field(8, b"\x08\x13" + encode_field(4, b"\x00\x3c")) + encode_field(
        9, encode_field(1, encode_field(1, b"scalars"))
    )
    for value in (b"\x15" + struct.pack("<f", 0.5), tensor):
        summary = encode_field(5, encode_field(1, encode_field(1, b"loss") + value))
        yield "events", b"\x09" + struct.pack("<d", 1.7e9) + b"\x10\x07" + summary

    for kind in ("Floats", "Doubles", "Integers"):
        label = {"values": recordio.Tensor([1], kind=kind)}
        for keys, shape in (([], []), ([0, 4], [5])):
            features = {"values": recordio.Tensor([1, 2], keys, shape, kind)}
            record = recordio.write(recordio.Record(features, label))
            yield "records", record * 2
            message = record[8 : 8 + int.from_bytes(record[4:8], "little")]
            yield from (("records", message), ("python", b"records " + message))


def archive_seeds() -> Seeds:
    for tar_format in (tarfile.GNU_FORMAT, tarfile.PAX_FORMAT):
        file = io.BytesIO()
        with tarfile.open(fileobj=file, mode="w", format=tar_format) as archive:
            entry = tarfile.TarInfo("folder/" * 15 + "file")
            entry.size = 2
            archive.addfile(entry, io.BytesIO(b"ab"))
        yield "archives", file.getvalue()[:2048]
        yield "archives", gzip.compress(file.getvalue(), mtime=0)


def extract_string_literals(patterns: list[str]) -> Iterator[str]:
    """Yields the short string literals in the matching files. Patterns support shell-style `{a,b}`."""
    for pattern in patterns:
        prefix, names, suffix = (*re.split("[{}]", pattern), "", "")[:3]
        for file in (
            path for name in names.split(",") for path in ROOT.glob(prefix + name + suffix)
        ):
            code = file.read_text().partition("#[cfg(test)]\nmod tests {")[0]
            yield from re.findall(r'"([^\s"\\]{1,40})"', code)


def main() -> None:
    fuzzers = tomllib.loads((ROOT / "fuzz/fuzzers.toml").read_text())
    generated_seeds = [
        *seeds_from_tests(),
        *parquet(),
        *gguf_seeds(),
        *protobuf_seeds(),
        *archive_seeds(),
        ("binaries", Path("/bin/sh").read_bytes()[:2048]),
    ]

    # Touch only the named fuzzers: others may be running, and `archives` treats any change in its folder as a bug.
    for name in sys.argv[2:] or fuzzers:
        fuzzer = fuzzers[name]
        folder = Path(sys.argv[1], name)
        (folder / "seeds").mkdir(parents=True, exist_ok=True)
        seeds = [seed.encode() for seed in fuzzer.get("seeds", [])]
        seeds += [
            seed
            for fuzzer_name, seed in generated_seeds
            if fuzzer_name == name and len(seed) <= fuzzer["bytes"]
        ]
        for number, seed in enumerate(seeds):
            (folder / "seeds" / str(number)).write_bytes(seed)

        dictionary = sorted({*extract_string_literals(fuzzer.get("words", [])), *BOUNDARY_NUMBERS})
        escaped = ("".join(f"\\x{byte:02x}" for byte in word.encode()) for word in dictionary)
        (folder / "words").write_text("".join(f'"{word}"\n' for word in escaped))


if __name__ == "__main__":
    main()
