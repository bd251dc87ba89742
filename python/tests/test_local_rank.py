"""Tests that a single-process job has `LOCAL_RANK`, but hides it from frameworks that would infer a distributed
launcher.
"""

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
PRINT_LOCAL_RANK = "import os\nprint('LOCAL_RANK' in os.environ, os.getenv('LOCAL_RANK', '-'), os.environ['LOCAL_RANK'])\n"
SINGLE_PROCESS_ENV = {"LOCAL_RANK": "0", "WORLD_SIZE": "1", "COHORT_UNLAUNCHED": "1"}


def run_with_hook(folder, code, **variables):
    (folder / "hook").mkdir()
    shutil.copy(ROOT / "python/cohort/local_rank.py", folder / "hook/cohort_local_rank.py")
    shutil.copy(ROOT / "frontends/sagemaker/src/sdk.py", folder / "hook/sitecustomize.py")
    for name in ("lightning", "mine"):
        (folder / f"{name}.py").write_text(PRINT_LOCAL_RANK)

    variables = SINGLE_PROCESS_ENV | variables | {"PYTHONPATH": f"{folder}/hook:{folder}"}
    result = subprocess.run(
        [sys.executable, "-c", code], env=variables, capture_output=True, text=True, check=False
    )

    assert (result.returncode, result.stderr) == (0, "")
    return result.stdout.splitlines()


def test_local_rank_is_hidden_only_from_frameworks(tmp_path):
    assert run_with_hook(tmp_path, "import lightning, mine") == ["False - 0", "True 0 0"]


@pytest.mark.parametrize("launcher_env", [{"WORLD_SIZE": "2"}, {"TORCHELASTIC_RUN_ID": "a"}])
def test_frameworks_see_the_local_rank_set_by_a_launcher(tmp_path, launcher_env):
    assert run_with_hook(tmp_path, "import lightning", **launcher_env) == ["True 0 0"]
