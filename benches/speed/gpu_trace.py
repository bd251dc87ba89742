"""Reads the traces of dry runs against the mock CUDA libraries in tests/gpu, and estimates their time on an H100."""

import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path

# Peak rates of an H100 SXM, scaled by the same efficiency factors that `cluster plan` assumes.
MATMUL_FLOPS = {"f32": 67e12 * 0.75, "tf32": 494.5e12 * 0.609, "bf16": 989e12 * 0.609}
KERNEL_FLOPS = 67e12 * 0.45
# The name prefixes and throughput of Cohort's tensor core kernels.
TENSOR_CORE_PREFIXES = ("fast_attention", "serve_product_")
TENSOR_CORE_FLOPS = 200e12
MEMORY_BANDWIDTH = 3.35e12 * 0.8
# Seconds between two launches.
LAUNCH_GAP_SECONDS = 2e-6


@dataclass
class TracedCall:
    """One CUDA call, parsed from a line of a trace."""

    kind: str
    name: str
    bytes: int
    operations: int
    # The GPU memory that is allocated at the time of the call.
    live_bytes: int

    def seconds(self) -> float:
        rate = TENSOR_CORE_FLOPS if self.name.startswith(TENSOR_CORE_PREFIXES) else KERNEL_FLOPS
        # A "product" is a cuBLAS matrix multiplication. Its name starts with the precision.
        if self.kind == "product":
            rate = MATMUL_FLOPS[self.name.split()[0]]
        return LAUNCH_GAP_SECONDS + max(self.bytes / MEMORY_BANDWIDTH, self.operations / rate)


@dataclass
class WorkTotals:
    """Totals over a set of launches."""

    launches: int
    bytes: int
    operations: int
    seconds: float

    def cells(self) -> str:
        counts = f"{self.launches} | {self.bytes / 1e9:.2f} | {self.operations / 1e9:.0f}"
        return f"{counts} | {self.seconds * 1e3:.1f}"


def sum_work(calls: list[TracedCall]) -> WorkTotals:
    calls = [call for call in calls if call.kind in ("launch", "product", "memset", "copy")]
    size = sum(it.bytes for it in calls)
    operations = sum(it.operations for it in calls)
    return WorkTotals(len(calls), size, operations, sum(it.seconds() for it in calls))


def work_by_kernel(calls: list[TracedCall]) -> dict[str, WorkTotals]:
    groups: dict[str, list[TracedCall]] = {}
    for call in calls:
        label = {"launch": f"`{call.name}`", "product": "cuBLAS"}.get(call.kind, call.kind)
        groups.setdefault(label, []).append(call)
    return {label: work for label, group in groups.items() if (work := sum_work(group)).launches}


def check_limit(description: str, actual: float, limit: float) -> list[str]:
    return [f"{description} is {actual:.2f}, expected at most {limit}"] if actual > limit else []


def run_command(command: list[str]) -> str:
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    if result.returncode:
        sys.exit(f"{' '.join(command)} has failed:\n{result.stdout}{result.stderr}")
    return result.stdout


def dry_run_env(folder: Path) -> list[str]:
    """Returns the `env` arguments that give a process one mock GPU and write its traces to `folder`."""
    mock_libraries = run_command(
        ["bash", str(Path(__file__).parents[2] / "tests/gpu/build")]
    ).strip()
    (folder / "cluster.toml").write_text("[worker]\ngpus = 1\n")
    return [
        f"COHORT_CUDA_LIBRARIES={mock_libraries}",
        f"COHORT_CONFIG={folder}/cluster.toml",
        "CUDA_VISIBLE_DEVICES=0",
        f"STANDIN_TRACE={folder}",
        # Self-tests stay below this size, so they are still computed for real.
        "STANDIN_DRY_ABOVE_MIB=128",
    ]


def read_trace(trace: Path) -> list[TracedCall]:
    """Parses a trace, ignoring an incomplete last line."""
    lines = (line.split("\t") for line in trace.read_text().split("\n")[:-1])
    return [TracedCall(kind, name, *map(int, counts)) for kind, name, _, _, *counts in lines]


def training_step_calls(folder: Path) -> list[TracedCall]:
    """Returns one step's calls, from the second gradient norm to the third. Self-test traces have no such norms."""
    for calls in map(read_trace, folder.glob("*.tsv")):
        norm_indices = [index for index, call in enumerate(calls) if call.name == "block_norms"]
        if len(norm_indices) >= 3:
            return calls[norm_indices[1] : norm_indices[2]]
    return []
