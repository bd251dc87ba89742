"""Tests that a Python environment reuses bytecode from sibling environments only for identical source files."""

import marshal
import os
import subprocess
import sys
from pathlib import Path

from cohort import bytecode

PACKAGE = "lib/python3/site-packages/package"


def compile_environment(
    environment: Path, sources: dict[str, str]
) -> dict[str, tuple[str, object]]:
    """Writes and compiles modules. Maps each to the environment that compiled its bytecode, and its value of `a`."""
    (environment / PACKAGE).mkdir(parents=True, exist_ok=True)
    for name, source in sources.items():
        (environment / PACKAGE / f"{name}.py").write_text(source)
        # Give each environment's files a different mtime.
        os.utime(environment / PACKAGE / f"{name}.py", (0, len(environment.name)))

    subprocess.run([sys.executable, "-I", "-S", bytecode.__file__, environment], check=True)
    (environment / "complete").write_text("sealed")

    modules = {}
    namespace: dict[str, object] = {}
    for path in (environment / PACKAGE).glob("__pycache__/*"):
        name = path.name.split(".")[0]
        content = path.read_bytes()
        # A .pyc file starts with a 16-byte header.
        assert content[:16] == bytecode.pyc_header(environment / PACKAGE / f"{name}.py")
        code = marshal.loads(content[16:])
        exec(code, namespace)  # noqa: S102
        modules[name] = (Path(code.co_filename).parents[4].name, namespace["a"])
    return modules


def test_only_the_bytecode_of_equal_files_is_copied(tmp_path: Path) -> None:
    first_sources = {"same": "a = 1", "changed": "a = 2", "edited": "a = 3", "wrong": "a = = 4"}
    assert len(compile_environment(tmp_path / "one", first_sources)) == 3

    (tmp_path / "one" / PACKAGE / "edited.py").write_text("a = 5")
    second_sources = first_sources | {"changed": "a = 6", "edited": "a = 5"}
    expected = {"same": ("one", 1), "changed": ("other", 6), "edited": ("other", 5)}
    assert compile_environment(tmp_path / "other", second_sources) == expected


def test_a_replaced_file_of_the_same_size_and_time_is_compiled_again(tmp_path: Path) -> None:
    assert compile_environment(tmp_path / "one", {"module": "a = 2"}) == {"module": ("one", 2)}
    assert compile_environment(tmp_path / "one", {"module": "a = 1"}) == {"module": ("one", 1)}
