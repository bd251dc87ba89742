"""Options, resource limits and statistics that the measurements share."""

import contextlib
import re
import statistics
import subprocess
import tempfile
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from harness.cluster import Cluster
from harness.generated_s3 import GeneratedS3

MIB = 1 << 20
GIB = 1 << 30


@dataclass
class Benchmark:
    """The S3 server and the command line's options."""

    program: str
    server: GeneratedS3
    scale: float
    rounds: int
    memory_limit_mib: int
    measured_hosts: int

    def scaled(self, full_size: int) -> int:
        return max(1, round(full_size * self.scale))

    def start_cluster(self, folder: Path) -> Cluster:
        (folder / "cluster.toml").write_text(self.server.cluster_settings())
        cluster = Cluster(self.program, folder, "--dir", str(folder / "c"))
        cluster.start_local("--config", "cluster.toml")
        return cluster


@contextlib.contextmanager
def limited_disk(size: int) -> Iterator[Path]:
    """Yields an empty folder that holds at most `size` bytes."""
    with tempfile.TemporaryDirectory() as folder:
        subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={size}", "tmpfs", folder], check=True)
        try:
            yield Path(folder)
        finally:
            subprocess.run(["umount", "--lazy", folder], check=True)


def peak_memory_mib(pid: int) -> float:
    """Returns the kernel's record of a process's peak resident memory, or 0 for a zombie."""
    match = re.search(r"VmHWM:\s+(\d+)", Path(f"/proc/{pid}/status").read_text())
    return int(match[1]) / 1024 if match else 0.0


def format_ratios(numerators: list[float], denominators: list[float]) -> str:
    """Formats the median and the range of the ratios of paired rounds."""
    ratios = [top / bottom for top, bottom in zip(numerators, denominators, strict=True)]
    return f"{statistics.median(ratios):.2f} times ({min(ratios):.2f}–{max(ratios):.2f})"
