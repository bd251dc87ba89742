"""The parsers in Python. The first word of an input chooses one. Any exception but its refusal is a finding."""

import contextlib
import sys
from collections.abc import Callable
from pathlib import Path

import atheris

with atheris.instrument_imports(include=["cohort"]):
    from cohort import iso
    from cohort.algorithms import recordio
    from cohort.build import BuildError, dockerfile
    from cohort.files import Refusal
    from cohort.flows import columns, engine
    from cohort.flows.table import Table
    from cohort.reading import Column, Database, Frame
    from cohort.serving.formats import Refused
    from cohort.serving.script import Unusable
    from cohort.serving.triton import config, server

SCRATCH = Path("scratch").absolute()
DATABASE = Database(SCRATCH)
DATABASE.lock()
ROWS = "(SELECT 1.5 AS c0, 'a' AS c1, now()::TIMESTAMP AS c2, 60 AS c3, 0 AS place)"
COLUMNS = {
    "price": Column("c0", "number"),
    "town": Column("c1", "text"),
    "day": Column("c2", "timestamp", offset="c3"),
}


def expression(data: bytes) -> None:
    table = Table(DATABASE, Frame(ROWS, COLUMNS, 1), {}, {})
    with contextlib.suppress(Refusal), engine.blamed(1, "step 1"):
        columns.expression(table, data.decode(errors="replace"))


def triton_config(data: bytes) -> None:
    (SCRATCH / "1").mkdir(exist_ok=True)
    (SCRATCH / config.FILE).write_bytes(data)
    with contextlib.suppress(Unusable):
        found = config.read(SCRATCH)
        config.versions(SCRATCH, found)
        config.refuse_unsupported(found)


def triton_request(data: bytes) -> None:
    text, _, binary = data.partition(b"\n")
    with contextlib.suppress(Refused):
        server.read(f"{server.BINARY}{len(text)}", text + binary)


def docker(data: bytes) -> None:
    with contextlib.suppress(BuildError):
        dockerfile.bases(dockerfile.stages(data.decode(errors="replace"), {"A": "b"}), None)


def records(data: bytes) -> None:
    with contextlib.suppress(Refusal):
        list(recordio.read(recordio.MAGIC + len(data).to_bytes(4, "little") + data, "request"))
        list(recordio.read(data, "request"))


def moment(data: bytes) -> None:
    with contextlib.suppress(ValueError):
        found = iso.moment(data.decode())
        assert iso.moment(found.isoformat()) == found


PARSERS: dict[bytes, Callable[[bytes], None]] = {
    b"flow": expression,
    b"config": triton_config,
    b"tensors": triton_request,
    b"docker": docker,
    b"records": records,
    b"time": moment,
}


def read(data: bytes) -> None:
    name, _, rest = data.partition(b" ")
    if name in PARSERS:
        PARSERS[name](rest)


atheris.Setup(sys.argv, atheris.instrument_func(read))
atheris.Fuzz()
