"""Creates NCCL process groups that a surviving rank can abort."""

import os
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist

RECOVERY_DEFAULTS = {
    # After an error, the watchdog sleeps for a multiple of this time, holding a lock that every collective needs.
    "TORCH_NCCL_WAIT_TIMEOUT_DUMP_MILSEC": "50",
    # NVIDIA's resiliency extension requires these two for restarting inside a process.
    "TORCH_NCCL_RETHROW_CUDA_ERRORS": "0",
    "NCCL_NVLS_ENABLE": "0",
}
# This NCCL release hangs with non-blocking communicators.
BLOCKING_ONLY_RELEASE = (2, 26)
LOAD_TIMEOUT = timedelta(minutes=10)


def is_used_on(device: torch.device) -> bool:
    return bool(device.type == "cuda")


def configure_for_recovery() -> None:
    """Keeps the watchdog from killing or stalling this process when a peer dies. Call it before creating a group."""
    os.environ["TORCH_NCCL_ASYNC_ERROR_HANDLING"] = "0"
    for name, value in RECOVERY_DEFAULTS.items():
        os.environ.setdefault(name, value)


def create_backend(store: dist.Store, rank: int, size: int, timeout: timedelta) -> Any:
    options: Any = dist.ProcessGroupNCCL.Options()
    options._timeout = timeout

    # Only a non-blocking communicator can be aborted while it is connecting.
    is_chosen_by_user = "TORCH_NCCL_USE_COMM_NONBLOCKING" in os.environ
    if not is_chosen_by_user and torch.cuda.nccl.version()[:2] != BLOCKING_ONLY_RELEASE:
        options.config.blocking = 0
    return dist.ProcessGroupNCCL(store, rank, size, options)


def load_libraries(device: torch.device) -> None:
    """Initializes NCCL and cuBLAS in a spare, so that the surviving ranks need not wait for that."""
    configure_for_recovery()
    backend = create_backend(dist.HashStore(), 0, 1, LOAD_TIMEOUT)
    backend.allreduce([torch.zeros(1, device=device)]).wait()
    # The backward pass runs on another thread, which has its own cuBLAS handle.
    matrix = torch.ones(64, 64, device=device, requires_grad=True)
    with torch.enable_grad():
        torch.nn.functional.linear(matrix, matrix, matrix[0]).sum().backward()
    torch.cuda.current_stream().synchronize()
    backend.shutdown()
