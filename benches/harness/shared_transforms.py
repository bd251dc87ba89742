"""Runs batch transforms on four hosts, and counts the input bytes that they fetch. Needs pyarrow."""

import gzip
import io
import random
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path

import pyarrow.csv
import pyarrow.parquet

from harness.cluster import Cluster
from harness.generated_s3 import GeneratedObject, GeneratedS3

HOSTS = 4
HEADER = b"id,text\n"
ROW_BYTES = 512

# Each prediction includes a checksum of its request, so equal outputs imply equal requests.
# The file `reject` holds a text that makes the model fail.
HANDLER = """
import csv, io, os, pathlib, zlib

def model_fn(folder):
    return pathlib.Path(os.environ["HERE"], "reject")

def transform_fn(reject, body, content_type, accept):
    text = body if isinstance(body, str) else bytes(body).decode("latin-1")
    if reject.exists() and reject.read_text() in text:
        raise ValueError("rejected")

    if "csv" in content_type:
        count = len(list(csv.reader(io.StringIO(text))))
    else:
        count = len(text.splitlines()) if "json" in content_type else 1
    return f"{zlib.crc32(text.encode())}\\n" * count, "text/csv"
"""


@dataclass
class TransformResult:
    name: str
    # Empty if the transform succeeded.
    error: str
    outputs: dict[str, bytes]
    # The fetched bytes, divided by the size of the input.
    fetch_ratio: float


class TransformCluster(Cluster):
    """A cluster whose workers have separate caches, with the model `checksum`."""

    def __init__(self, program: str | Path, folder: Path) -> None:
        super().__init__(program, folder, "--dir", str(folder / "c"))
        self.server = GeneratedS3()
        self.transform_count = 0

    def start_hosts(self) -> None:
        (self.folder / "cluster.toml").write_text(self.server.cluster_settings())
        self.start_local("--config", "cluster.toml", f"--workers={HOSTS}", "--slots=1")

    def create_model(self) -> None:
        (self.folder / "inference.py").write_text(HANDLER)
        save = "cp inference.py $CLUSTER_MODEL_DIR"
        self.run("run", "--name=checksum", f"--env=HERE={self.folder}", "--", "sh", "-c", save)

    def transform(
        self, files: Mapping[str, bytes], instances: int, *options: str
    ) -> TransformResult:
        # New keys ensure that no host has the files in its cache.
        self.transform_count += 1
        name = f"transform-{self.transform_count}"
        self.server.objects.clear()
        for key, content in files.items():
            self.server.objects[f"{name}/{key}"] = GeneratedObject(len(content), content)

        earlier_bytes = self.server.sent_bytes
        locations = [f"--name={name}", f"--data=s3://generated/{name}/", f"--output={name}"]
        result = self.try_run(
            "transform", "checksum", *locations, f"--instances={instances}", *options
        )

        fetch_ratio = (self.server.sent_bytes - earlier_bytes) / sum(map(len, files.values()))
        error = result.stderr if result.returncode else ""
        return TransformResult(name, error, self.read_outputs(name), fetch_ratio)

    def read_outputs(self, name: str) -> dict[str, bytes]:
        return {path.name: path.read_bytes() for path in (self.folder / name).glob("*.out")}


def generate_rows(size: int, template: bytes = b"%d,x%s\n") -> bytes:
    """Returns about `size` bytes of rows. `template` gets each row's number and a random text."""
    rng = random.Random(size)
    texts = (rng.randbytes(rng.randrange(ROW_BYTES)).hex() for _ in range(size // ROW_BYTES))
    return b"".join(template % (number, text.encode()) for number, text in enumerate(texts))


def generate_parquet(size: int, row_groups: int) -> bytes:
    table = pyarrow.csv.read_csv(io.BytesIO(HEADER + generate_rows(size)))
    file = io.BytesIO()
    pyarrow.parquet.write_table(table, file, row_group_size=len(table) // row_groups + 1)
    return file.getvalue()


def divisible_inputs(size: int) -> Iterator[tuple[str, dict[str, bytes], list[str]]]:
    """Yields a description, files of about `size` bytes in total, and the transform's options."""
    yield "one CSV file", {"a.csv": HEADER + generate_rows(size, b'%d,"x\n%s"\n')}, []
    yield "one JSON Lines file", {"a.jsonl": generate_rows(size, b'[%d,"%s"]\n')}, []
    yield "one Parquet file", {"a.parquet": generate_parquet(size, 10)}, ["--split=line"]

    for count in (3, 50):
        part = HEADER + generate_rows(size // count)
        yield f"{count} CSV files", {f"{index}.csv": part for index in range(count)}, []

    part = gzip.compress(HEADER + generate_rows(size // 6), 1)
    yield "6 gzip files", {f"{index}.csv.gz": part for index in range(6)}, []
