"""An environment takes the bytecode of its neighbours only for files with the same text."""

import marshal
import os
import subprocess
import sys
from pathlib import Path

from cohort import bytecode

PACKAGE = "lib/python3/site-packages/package"


def make(environment: Path, texts: dict[str, str]) -> dict[str, tuple[str, object]]:
    """For each module, the environment that has compiled it, and its value."""
    (environment / PACKAGE).mkdir(parents=True, exist_ok=True)
    for name, text in texts.items():
        (environment / PACKAGE / f"{name}.py").write_text(text)
        os.utime(environment / PACKAGE / f"{name}.py", (0, len(environment.name)))
    subprocess.run([sys.executable, "-I", "-S", bytecode.__file__, environment], check=True)
    (environment / "complete").write_text("sealed")
    found = {}
    names: dict[str, object] = {}
    for path in (environment / PACKAGE).glob("__pycache__/*"):
        name, content = path.name.split(".")[0], path.read_bytes()
        assert content[:16] == bytecode.header(environment / PACKAGE / f"{name}.py")
        code = marshal.loads(content[16:])
        exec(code, names)  # noqa: S102
        found[name] = (Path(code.co_filename).parents[4].name, names["a"])
    return found


def test_only_the_bytecode_of_equal_files_is_copied(tmp_path: Path) -> None:
    first = {"same": "a = 1", "changed": "a = 2", "edited": "a = 3", "wrong": "a = = 4"}
    assert len(make(tmp_path / "one", first)) == 3
    (tmp_path / "one" / PACKAGE / "edited.py").write_text("a = 5")
    second = first | {"changed": "a = 6", "edited": "a = 5"}
    expected = {"same": ("one", 1), "changed": ("other", 6), "edited": ("other", 5)}
    assert make(tmp_path / "other", second) == expected


def test_a_replaced_file_of_the_same_size_and_time_is_compiled_again(tmp_path: Path) -> None:
    assert make(tmp_path / "one", {"module": "a = 2"}) == {"module": ("one", 2)}
    assert make(tmp_path / "one", {"module": "a = 1"}) == {"module": ("one", 1)}
