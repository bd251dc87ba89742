"""Compiles the modules of the environment `sys.argv[1]`, except the tests of its packages.

The environments beside it often have the same files. Copying their bytecode is much quicker.
A worker runs this text with the environment's Python, which may be as old as 3.8.
"""

from __future__ import annotations

import compileall
import contextlib
import importlib.util
import re
import struct
import sys
from pathlib import Path

TESTS = re.compile("/site-packages/.*/tests/")


def header(source: Path) -> bytes:
    """How the bytecode of this very file begins (PEP 552)."""
    found = source.stat()
    numbers = (int(it) & 0xFFFFFFFF for it in (0, found.st_mtime, found.st_size))
    return importlib.util.MAGIC_NUMBER + struct.pack("<3L", *numbers)


def cached(source: Path) -> Path:
    return Path(importlib.util.cache_from_source(str(source)))


def copy(other: Path, source: Path) -> bool:
    """Gives `source` the bytecode of `other`, if that is up to date and both have the same text."""
    with contextlib.suppress(OSError):
        code, start = cached(other).read_bytes(), header(other)
        if code.startswith(start) and other.read_bytes() == source.read_bytes():
            new = cached(source).with_suffix(".new")
            new.parent.mkdir(exist_ok=True)
            new.write_bytes(header(source) + code[len(start) :])
            new.replace(cached(source))
            return True
    return False


def is_sealed(mark: Path) -> bool:
    """An environment with an empty mark was not flushed to the disk, so its bytecode may be cut off."""
    with contextlib.suppress(OSError):
        return mark.stat().st_size > 0
    return False


def main(environment: Path) -> None:
    # A rerun replaces packages, and bytecode cannot tell files of the same size and second apart.
    for former in list(environment.glob("lib/**/__pycache__/*.pyc")):
        former.unlink()
    others = [it.parent for it in environment.parent.glob("*/complete") if is_sealed(it)]
    for folder in environment.glob("lib/python*/site-packages/*/"):
        near = [it / folder.relative_to(environment) for it in others]
        near = [it for it in near if it.is_dir()]
        for source in folder.rglob("*.py") if near else ():
            path = source.relative_to(folder)
            any(copy(other / path, source) for other in near)
    # Some packages contain files that are no valid Python.
    compileall.compile_dir(environment / "lib", quiet=2, workers=0, rx=TESTS)


if __name__ == "__main__":
    main(Path(sys.argv[1]))
