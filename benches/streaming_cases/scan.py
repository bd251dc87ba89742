"""Runs Cohort's loader alone, with `cluster data scan`."""

import json
import os
import shutil
import subprocess
import time
from dataclasses import dataclass
from pathlib import Path

from .common import MIB, Benchmark, peak_memory_mib
from .datasets import Dataset, serve_dataset

MEMORY_POLL_SECONDS = 0.02


@dataclass
class Timing:
    samples: int
    # Until the first batch.
    startup_seconds: float
    # After the first batch.
    seconds: float
    steps: int

    @property
    def steady_rate(self) -> float:
        return self.samples * (self.steps - 1) / self.steps / self.seconds

    @property
    def overall_rate(self) -> float:
        return self.samples / (self.startup_seconds + self.seconds)

    def __str__(self) -> str:
        return (
            f"{self.samples:,} samples at {self.steady_rate:,.0f}/s, "
            f"after a startup of {self.startup_seconds:.2f} s"
        )


@dataclass
class ScanResult:
    timing: Timing
    waiting_fraction: float
    # The share of the time in which the consumer copies samples into tensors.
    batching_fraction: float
    # Objects and listings, counted at the server.
    fetched_bytes: int
    listing_bytes: int
    peak_mib: float

    def __str__(self) -> str:
        return (
            f"{self.timing}; fetched {self.fetched_bytes / MIB:,.0f} MiB "
            f"({self.listing_bytes / MIB:.0f} of listings); peak memory {self.peak_mib:.0f} MiB"
        )


class Host:
    """A host whose disk is `folder`. It keeps the indexes of tar shards, as a cluster's store does."""

    def __init__(self, benchmark: Benchmark, folder: Path) -> None:
        self.benchmark = benchmark
        self.server = benchmark.server
        self.folder = folder
        self.indexing_bytes: dict[Dataset, int] = {}
        (folder / "cluster.toml").write_text(self.server.cluster_settings())

    def prepare(self, kind: str, min_samples: int) -> Dataset:
        """Serves a dataset, and has it indexed if it needs that."""
        dataset = serve_dataset(self.server, kind, min_samples)
        if kind == "tars" and dataset not in self.indexing_bytes:
            result = self.scan(dataset, steps=2)
            self.indexing_bytes[dataset] = result.fetched_bytes
            print(f"  {dataset}, first use with indexing: {result}")
        return dataset

    def scan(self, dataset: Dataset, ranks: int = 1, **options: float) -> ScanResult:
        return self.scan_job(dataset.job_file(ranks), ranks=ranks, **options)

    def scan_job(self, job_file: str, **options: float) -> ScanResult:
        """Runs the loader with an empty block cache. `options` become the command's flags."""
        (self.folder / "job.toml").write_text(job_file)
        scratch = self.folder / "scratch"
        self.server.sent_bytes = 0
        self.server.listing_bytes = 0

        command = [self.benchmark.program, "--json", "--config=cluster.toml"]
        command += ["data", "scan", "job.toml"]
        command += [f"--{name.replace('_', '-')}={value}" for name, value in options.items()]
        environment = os.environ | {"COHORT_SCRATCH": str(scratch), "TMPDIR": str(self.folder)}
        # Workers set this for their ranks. It is faster, and takes more memory.
        environment["MIMALLOC_PURGE_DELAY"] = "-1"
        with subprocess.Popen(
            command, cwd=self.folder, env=environment, stdout=subprocess.PIPE
        ) as process:
            peak_mib = self.wait_with_memory_limit(process)
            output, _ = process.communicate()
        assert process.returncode == 0, output
        shutil.rmtree(scratch / "blocks")

        # The server may still be working on requests that the loader has abandoned.
        time.sleep(0.1)
        report = json.loads(output)
        return ScanResult(
            Timing(
                report["samples"], report["startup_seconds"], report["seconds"], report["steps"]
            ),
            report["waiting_fraction"],
            report["batching_fraction"],
            self.server.sent_bytes + self.server.listing_bytes,
            self.server.listing_bytes,
            peak_mib,
        )

    def wait_with_memory_limit(self, process: subprocess.Popen[bytes]) -> float:
        """Returns the process's peak memory in MiB. Kills it if it exceeds the limit."""
        peak_mib = 0.0
        while process.poll() is None:
            peak_mib = max(peak_mib, peak_memory_mib(process.pid))
            if peak_mib > self.benchmark.memory_limit_mib:
                process.kill()
                raise SystemExit(f"the loader used {peak_mib:.0f} MiB, more than --memory-limit")
            time.sleep(MEMORY_POLL_SECONDS)
        return peak_mib
