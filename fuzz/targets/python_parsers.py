"""Fuzzes the Python parsers. The first word of an input selects the parser.

Any exception other than that parser's own invalid-input error is a finding.
"""

import contextlib
import sys
import tarfile
from collections.abc import Callable
from pathlib import Path

import atheris

with atheris.instrument_imports(include=["cohort"]):
    from cohort import iso
    from cohort.algorithms import recordio
    from cohort.build import BuildError, dockerfile
    from cohort.files import InputError
    from cohort.flows import columns, engine
    from cohort.flows.table import FlowTable
    from cohort.reading import Column, Database, Frame
    from cohort.serving.formats import RequestError
    from cohort.serving.script import Unusable
    from cohort.serving.triton import config, server
    from cohort.torch import file_formats
    from cohort.torch.errors import UsageError

SCRATCH = Path("scratch").absolute()
DATABASE = Database(SCRATCH)
DATABASE.lock()
ROWS_QUERY = "(SELECT 1.5 AS c0, 'a' AS c1, now()::TIMESTAMP AS c2, 60 AS c3, 0 AS place)"
COLUMNS = {
    "price": Column("c0", "number"),
    "town": Column("c1", "text"),
    "day": Column("c2", "timestamp", offset="c3"),
}


def fuzz_flow_expression(data: bytes) -> None:
    table = FlowTable(DATABASE, Frame(ROWS_QUERY, COLUMNS, 1), {}, {})
    with contextlib.suppress(InputError), engine.attribute_errors(1, "step 1"):
        columns.compile_expression(table, data.decode(errors="replace"))


def fuzz_triton_config(data: bytes) -> None:
    (SCRATCH / "1").mkdir(exist_ok=True)
    (SCRATCH / config.CONFIG_FILE).write_bytes(data)
    with contextlib.suppress(Unusable):
        model_config = config.read(SCRATCH)
        config.select_versions(SCRATCH, model_config)
        config.reject_unsupported(model_config)


def fuzz_triton_request(data: bytes) -> None:
    text, _, binary = data.partition(b"\n")
    with contextlib.suppress(RequestError):
        server.read(f"{server.BINARY_CONTENT_TYPE}{len(text)}", text + binary)


def fuzz_dockerfile(data: bytes) -> None:
    with contextlib.suppress(BuildError):
        dockerfile.required_base_images(
            dockerfile.stages(data.decode(errors="replace"), {"A": "b"}), None
        )


def fuzz_recordio(data: bytes) -> None:
    with contextlib.suppress(InputError):
        list(recordio.read(recordio.MAGIC + len(data).to_bytes(4, "little") + data, "request"))
        list(recordio.read(data, "request"))


def fuzz_timestamp(data: bytes) -> None:
    with contextlib.suppress(ValueError):
        timestamp = iso.parse_datetime(data.decode())
        assert iso.parse_datetime(timestamp.isoformat()) == timestamp


def fuzz_shard(data: bytes) -> None:
    (SCRATCH / "shard.idx").write_bytes(file_formats.MEGATRON_MAGIC + data)
    for name, content in [("shard.bin", bytes(8)), ("shard.pack", file_formats.PACK_MAGIC + data)]:
        (SCRATCH / name).write_bytes(content)
        with contextlib.suppress(UsageError):
            file_formats.split_file(SCRATCH / name, None, 2)

    # Mutations would rarely get a tar header's checksum right.
    member = tarfile.TarInfo("1.jpg")
    member.type = data[:1] or tarfile.REGTYPE
    member.size = len(data[1:])
    archive = member.tobuf() + data[1:] + bytes(tarfile.RECORDSIZE)
    for name, content in [("shard.jsonl", data), ("shard.tar", archive)]:
        (SCRATCH / name).write_bytes(content)
        [read_segment] = file_formats.split_file(SCRATCH / name, None, None)
        with contextlib.suppress(UsageError):
            list(read_segment())


PARSERS: dict[bytes, Callable[[bytes], None]] = {
    b"flow": fuzz_flow_expression,
    b"config": fuzz_triton_config,
    b"tensors": fuzz_triton_request,
    b"docker": fuzz_dockerfile,
    b"records": fuzz_recordio,
    b"shard": fuzz_shard,
    b"time": fuzz_timestamp,
}


def read(data: bytes) -> None:
    name, _, payload = data.partition(b" ")
    if name in PARSERS:
        PARSERS[name](payload)


atheris.Setup(sys.argv, atheris.instrument_func(read))
atheris.Fuzz()
