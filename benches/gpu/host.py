"""Describes the host that is measured: its GPUs or their mocks, its programs and the run's options."""

import contextlib
import os
import platform
import shutil
import subprocess
import sys
import threading
from collections.abc import Iterator
from dataclasses import dataclass
from importlib import metadata
from pathlib import Path

from gpu.bundle import REPOSITORY
from gpu.tasks import BenchError, Task, tail
from gpu.workloads import WORKLOADS, Workload


def prepare_environment(is_rehearsal: bool) -> None:
    """Sets the variables that all processes inherit."""
    # Cohort finds NVIDIA's libraries among the packages of this environment.
    os.environ |= {"VIRTUAL_ENV": sys.prefix, "CUDA_DEVICE_ORDER": "PCI_BUS_ID"}
    os.environ |= {"HF_HUB_OFFLINE": "1", "HF_HUB_DISABLE_TELEMETRY": "1"}
    os.environ["AWS_EC2_METADATA_DISABLED"] = "true"
    if is_rehearsal:
        mocks = REPOSITORY / "tests/gpu"
        libraries = subprocess.check_output(["bash", mocks / "build"], text=True).strip()
        os.environ |= {"COHORT_CUDA_LIBRARIES": libraries, "STANDIN_GPUS": "1"}
        os.environ["PATH"] = f"{mocks}:{os.environ['PATH']}"


def query_gpus(fields: str) -> list[list[str]]:
    """Returns these fields for each GPU that programs may use."""
    command = ["nvidia-smi", f"--query-gpu={fields}", "--format=csv,noheader,nounits"]
    if visible := os.environ.get("CUDA_VISIBLE_DEVICES"):
        command.append(f"--id={visible}")
    if not shutil.which("nvidia-smi"):
        raise BenchError("there is no `nvidia-smi`: install NVIDIA's driver, or use --rehearse")
    result = subprocess.run(command, capture_output=True, text=True, timeout=30, check=False)
    if result.returncode:
        raise BenchError(f"`nvidia-smi` has failed\n{tail(result.stdout + result.stderr)}")
    return [line.split(", ") for line in result.stdout.splitlines()]


@dataclass
class Host:
    work: Path
    is_rehearsal: bool
    # `KEY=VALUE` settings for every job.
    overrides: list[str]

    def __post_init__(self) -> None:
        gpus = query_gpus("index,name,memory.total,uuid")
        self.gpu_count = len(gpus)
        self.gpu_name = gpus[0][1]
        self.gpu_mib = int(gpus[0][2])

    def describe(self) -> str:
        try:
            pytorch = metadata.version("torch")
        except metadata.PackageNotFoundError:
            pytorch = "is missing"
        text = (
            f"{self.gpu_count} × {self.gpu_name}, {os.cpu_count()} cores, "
            f"{shutil.disk_usage(self.work).free / 1e9:.0f} GB of free disk, "
            f"Python {platform.python_version()}, PyTorch {pytorch}. "
            "A ratio in bold is above 1 if Cohort is faster; a range is the least and the most."
        )
        if self.overrides:
            text += f" **All jobs have {', '.join(self.overrides)}.**"
        if self.is_rehearsal:
            text += " **This is a rehearsal on mocks. Its times and ratios mean nothing.**"
        return text

    def file(self, name: str) -> str:
        """Returns the path of an unpacked file."""
        path = self.work / "bin" / name
        if not path.exists():
            raise BenchError(f"`{name}` has not been unpacked: copy all files that `pack` wrote")
        return str(path)

    def workload(self, name: str) -> Workload:
        return WORKLOADS[name].shrink() if self.is_rehearsal else WORKLOADS[name]

    def used_gib(self) -> float:
        """Returns the memory that all processes use on the first GPU. The mocks report none."""
        return 0.0 if self.is_rehearsal else int(query_gpus("memory.used")[0][0]) / 1024

    @contextlib.contextmanager
    def sample_memory(self, task: Task) -> Iterator[list[float]]:
        """Samples `used_gib` during the block. This may slow the GPU, so time nothing meanwhile."""
        samples = [self.used_gib()]
        has_ended = threading.Event()

        def sample() -> None:
            while not has_ended.wait(0.02) and task.remaining:
                samples.append(self.used_gib())

        thread = threading.Thread(target=sample, daemon=True)
        thread.start()
        try:
            yield samples
        finally:
            has_ended.set()
            thread.join()
        samples.append(self.used_gib())
