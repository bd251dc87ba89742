"""The warm server must preload imports that ask for a GPU, and still leave the driver to its forks."""

import os
import subprocess
import sys
from pathlib import Path

import cohort

# Like PyTorch, this initializes the driver to count GPUs.
MOCK_TORCH = {
    "__init__.py": "from . import _C, cuda\nhas_gpu = cuda.is_available()",
    "_C.py": """
import os
driver_files = []
def _cuda_getDeviceCount():
    driver_files.append(open(__file__))
    return len(list(filter(None, os.environ["CUDA_VISIBLE_DEVICES"].split(","))))
""",
    "cuda.py": """
from . import _C
def is_available(): return _C._cuda_getDeviceCount() > 0
def device_count(): return _C._cuda_getDeviceCount()
def is_initialized(): return False
""",
    "compiler.py": "from . import cuda\ngpu_count = cuda.device_count()",
}

SERVER = """
import os, sys
from cohort.warm import copy, stages

def preload(name, earlier):
    record = {"name": name, "own": {}, "path": sys.path[:], "folder": os.getcwd()}
    record |= {"has_logging": False, "may_be_seeded": False}
    return stages.run(record, os.environ.copy(), earlier)

first = preload("torch", [])
second = preload("torch.compiler", [first])
torch = sys.modules["torch"]
assert torch.has_gpu and torch.compiler.gpu_count == 2
assert not torch._C.driver_files

# An import whose native code may read the environment.
first.prefixes = stages.NATIVE_VARIABLE_PREFIXES
os.environ |= {"CUDA_VISIBLE_DEVICES": sys.argv[1], "NCCL_HOSTID": "another"}
replayer = copy.ImportReplayer([first, second], {"torch": 0, "torch.compiler": 1}, ("", 0))
replayer.restart_cold = lambda stage, change: sys.exit(f"{stage.name} {change}")
replayer.install([])
import torch.compiler
assert torch._C.driver_files
"""


def test_a_fork_starts_warm_if_its_gpus_give_the_same_answers(tmp_path: Path) -> None:
    package = tmp_path / "site-packages/torch"
    package.mkdir(parents=True)
    for name, source in MOCK_TORCH.items():
        (package / name).write_text(source)
    search_path = [package.parent, Path(cohort.__file__).parents[1]]
    env = os.environ | {"PYTHONPATH": os.pathsep.join(map(str, search_path))}
    env["CUDA_VISIBLE_DEVICES"] = "0,1"

    def cold_reason(devices_of_fork: str) -> str:
        command = [sys.executable, "-c", SERVER, devices_of_fork]
        result = subprocess.run(command, env=env, capture_output=True, text=True, check=False)
        return result.stderr.strip()

    assert cold_reason("2,3") == ""
    assert cold_reason("2") == "torch.compiler sees other GPUs than before"
    assert cold_reason("") == "torch sees other GPUs than before"
