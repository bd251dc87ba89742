"""The part `bits`: the weights are equal in each parallel layout, and after a rank is killed."""

import os
import signal
import sysconfig
from concurrent import futures
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from gpu.inputs import Inputs
from gpu.jobs import Cluster
from gpu.tasks import BenchError, Task

MAX_RANKS = 4
KILL_AFTER_STEP = 3
# Ranks that share a GPU are slow. On separate GPUs, a job needs more steps to outlast the kill.
SHARED_STEPS = 16
SEPARATE_STEPS = 300
CONCURRENT_JOBS = 3


@dataclass(frozen=True)
class Layout:
    ranks: int
    settings: dict[str, Any] = field(default_factory=dict)
    kills_rank: bool = False


@dataclass(frozen=True)
class GpuSetup:
    """The GPUs that a worker offers."""

    count: int
    steps: int
    description: str
    config: dict[str, Any] = field(default_factory=dict)
    env: dict[str, str] = field(default_factory=dict)


def build_sharing_libraries(task: Task) -> dict[str, str]:
    """Returns the variables with which all ranks of a worker use the same GPU."""
    nccl = Path(sysconfig.get_path("purelib"), "nvidia/nccl/lib/libnccl.so.2")
    if not nccl.exists():
        raise BenchError(f"`{nccl}` is missing: use a Python with PyTorch for CUDA")
    preloaded, wrapper = task.folder / "share_gpu.so", task.folder / "nccl_wrapper.so"
    build = ["cc", "-shared", "-fPIC", str(Path(__file__).with_name("share_gpu.c"))]
    gpu = os.environ.get("CUDA_VISIBLE_DEVICES", "0")
    task.run([*build, f'-DSHARED_GPU="{gpu}"', "-o", preloaded])
    linking = ["-Wl,--no-as-needed", str(nccl), f"-Wl,-rpath,{nccl.parent}"]
    task.run([*build, "-DREPORT_NEWER_NCCL", *linking, "-o", wrapper])

    env = {"LD_PRELOAD": str(preloaded), "COHORT_NCCL_LIBRARY": str(wrapper)}
    env |= {"NCCL_MULTI_RANK_GPU_ENABLE": "1", "NCCL_MAX_CTAS": "2", "NCCL_DEBUG": "WARN"}
    return env | {"NCCL_IB_DISABLE": "1", "NCCL_NVLS_ENABLE": "0"}


def choose_gpus(task: Task, inputs: Inputs) -> GpuSetup:
    host = inputs.host
    if host.gpu_count > 1:
        return GpuSetup(host.gpu_count, SEPARATE_STEPS, "each rank has a GPU")
    config = {"worker.gpus": [f"{host.gpu_name}:{host.gpu_mib}MiB"] * MAX_RANKS}
    env = {"STANDIN_GPUS": str(MAX_RANKS)} if host.is_rehearsal else build_sharing_libraries(task)
    return GpuSetup(MAX_RANKS, SHARED_STEPS, "the ranks share one GPU", config, env)


def train(task: Task, inputs: Inputs, gpus: GpuSetup, layout: Layout) -> str:
    """Returns the SHA-256 of the trained weights."""
    settings = inputs.host.workload("small").settings()
    settings |= {"channels.train.uri": str(inputs.corpus.sample), "stop.max_steps": gpus.steps}
    settings |= {"resources.device": "cuda", "resources.precision": "bf16"}
    settings |= {"resources.ranks": layout.ranks, "batch.lanes": MAX_RANKS, "batch.microbatch": 2}
    settings |= layout.settings
    cluster = Cluster(task, inputs.host, gpus.config, env=gpus.env | {"COHORT_SKIP_GPU_TEST": "1"})
    job = cluster.submit("bits", settings)
    if layout.kills_rank:
        job.wait_for_step(1)
        victim = cluster.rank_pids()[-1]
        job.wait_for_step(KILL_AFTER_STEP)
        os.kill(victim, signal.SIGKILL)

    status = job.finish()
    # The generation starts at 1, and increases when the ranks regroup.
    if layout.kills_rank and status["generation"] < 2:
        raise BenchError("the job has ended before its rank was killed")
    return str(status["model"]["sha256"])


def measure(task: Task, inputs: Inputs) -> None:
    gpus = choose_gpus(task, inputs)
    most_ranks = min(gpus.count, MAX_RANKS)
    layouts = {
        "1 rank": Layout(1),
        "2 ranks": Layout(2),
        "a killed rank": Layout(2, kills_rank=True),
        "ZeRO 3": Layout(2, {"parallel.zero": 3}),
        "a pipeline": Layout(2, {"parallel.pipeline": 2}),
        f"{most_ranks} ranks": Layout(most_ranks),
    }
    compare_layouts(task, inputs, gpus, layouts)


def compare_layouts(task: Task, inputs: Inputs, gpus: GpuSetup, layouts: dict[str, Layout]) -> None:
    def attempt(name: str) -> str | None:
        return task.attempt(f"bits with {name}", 130, train, inputs, gpus, layouts[name])

    with futures.ThreadPoolExecutor(CONCURRENT_JOBS) as pool:
        digests = dict(zip(layouts, pool.map(attempt, layouts), strict=True))

    task.report.record(f"{task.name}: digests", digests)
    names_by_digest: dict[str, list[str]] = {}
    for name, digest in digests.items():
        names_by_digest.setdefault((digest or "failed")[:12], []).append(name)
    groups = [f"{digest}: {', '.join(names)}" for digest, names in names_by_digest.items()]
    are_equal = None not in digests.values() and len(set(digests.values())) == 1
    claim = f"{task.name}: equal SHA-256 ({gpus.description})"
    task.report.check(claim, are_equal, "; ".join(groups))
