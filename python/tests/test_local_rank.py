"""A single process has `LOCAL_RANK`, and the frameworks that would take it for a launcher's do not see it."""

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
ASKS = "import os\nprint('LOCAL_RANK' in os.environ, os.getenv('LOCAL_RANK', '-'), os.environ['LOCAL_RANK'])\n"
SINGLE = {"LOCAL_RANK": "0", "WORLD_SIZE": "1", "COHORT_UNLAUNCHED": "1"}


def printed(folder, code, warnings=0, **variables):
    (folder / "hook").mkdir()
    shutil.copy(ROOT / "python/cohort/local_rank.py", folder / "hook/cohort_local_rank.py")
    shutil.copy(ROOT / "frontends/sagemaker/src/sdk.py", folder / "hook/sitecustomize.py")
    for name in ("lightning", "mine"):
        (folder / f"{name}.py").write_text(ASKS)
    variables = SINGLE | variables | {"PYTHONPATH": f"{folder}/hook:{folder}"}
    ended = subprocess.run(
        [sys.executable, "-c", code], env=variables, capture_output=True, text=True, check=False
    )
    assert ended.returncode == 0, ended.stderr
    assert ["env -u LOCAL_RANK" in line for line in ended.stderr.splitlines()] == [True] * warnings
    return ended.stdout.splitlines()


def test_only_a_framework_does_not_find_it(tmp_path):
    assert printed(tmp_path, "import lightning, mine", warnings=1) == ["False - 0", "True 0 0"]


@pytest.mark.parametrize(("default", "warnings"), [("0", 0), ("'0'", 0), ("-1", 1), ("None", 1)])
def test_a_script_is_warned_if_its_default_differs(
    tmp_path: Path, default: str, warnings: int
) -> None:
    code = f"import os; print(os.getenv('LOCAL_RANK', {default}))"
    assert printed(tmp_path, code, warnings) == ["0"]


@pytest.mark.parametrize("set", [{"WORLD_SIZE": "2"}, {"TORCHELASTIC_RUN_ID": "a"}])
def test_it_finds_that_of_a_launcher(tmp_path, set):
    assert printed(tmp_path, "import lightning", **set) == ["True 0 0"]
