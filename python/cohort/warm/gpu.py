"""Keeps the GPU driver out of the warm server, because a fork of a process that has initialized it cannot use a GPU.

Some imports, such as that of `torch.compile`, ask whether there is a GPU. A child process answers for the server.
Each fork asks again at that import, which initializes its driver when a cold start would.
"""

from __future__ import annotations

import contextlib
import os
import sys
import warnings
from collections.abc import Callable, Iterator
from typing import Any

from .libraries import replace

# The functions through which `torch.cuda` counts GPUs. The public ones must stay as they are, because Dynamo
# recognizes them by their identity.
COUNTING_FUNCTIONS = (("torch._C", "_cuda_getDeviceCount"), ("torch.cuda", "_device_count_nvml"))

# The results of `torch.cuda.is_available` and `torch.cuda.device_count`, by function name.
GpuAnswers = dict[str, int]


def count_in_child(count_gpus: Callable[[], int]) -> int:
    reader, writer = os.pipe()
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        child = os.fork()
    if child == 0:
        try:
            os.write(writer, str(count_gpus()).encode())
        finally:
            os._exit(0)

    os.close(writer)
    # An empty response fails the import, which is then not preloaded.
    response = os.read(reader, 32)
    os.close(reader)
    os.waitpid(child, 0)
    return int(response)


@contextlib.contextmanager
def answer_in_children(answers: GpuAnswers) -> Iterator[None]:
    """Makes PyTorch count GPUs in child processes during the block, and records the results in `answers`."""
    original_load = sys.modules["_frozen_importlib"]._load_unlocked

    def redirect(module: Any, name: str) -> None:
        original = getattr(module, name)

        def count_gpus() -> int:
            count = count_in_child(original)
            # The processes of a host may see different numbers of GPUs, and still get the same answer here.
            if sys._getframe(1).f_code.co_name == "is_available":
                answers["is_available"] = count > 0
            else:
                answers["device_count"] = count
            return count

        setattr(module, name, count_gpus)
        undo.callback(setattr, module, name, original)

    def redirect_all() -> None:
        for module, name in COUNTING_FUNCTIONS:
            if hasattr(sys.modules.get(module), name):
                redirect(sys.modules[module], name)

    def load_unlocked(spec: Any) -> Any:
        module = original_load(spec)
        if spec.name == "torch.cuda":
            redirect_all()
        return module

    with contextlib.ExitStack() as undo:
        redirect_all()
        undo.callback(replace("_frozen_importlib", "_load_unlocked", load_unlocked))
        yield


def has_same_answers(cuda: Any, answers: GpuAnswers) -> bool:
    """Returns whether this process's `torch.cuda` agrees with the server's."""
    return all(getattr(cuda, name)() == answer for name, answer in answers.items())
