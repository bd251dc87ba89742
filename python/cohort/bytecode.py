"""Compiles the modules in the environment `sys.argv[1]`, except for the packages' tests.

Sibling environments often contain identical files, and copying their bytecode is much faster. A worker runs this
script with the environment's Python, which may be as old as 3.8.
"""

from __future__ import annotations

import compileall
import contextlib
import importlib.util
import re
import struct
import sys
from pathlib import Path

TEST_DIRECTORIES = re.compile("/site-packages/.*/tests/")


def pyc_header(source: Path) -> bytes:
    """Returns the header that valid bytecode for this file starts with (PEP 552)."""
    stat = source.stat()
    header_fields = (int(it) & 0xFFFFFFFF for it in (0, stat.st_mtime, stat.st_size))
    return importlib.util.MAGIC_NUMBER + struct.pack("<3L", *header_fields)


def pyc_path(source: Path) -> Path:
    return Path(importlib.util.cache_from_source(str(source)))


def copy(other: Path, source: Path) -> bool:
    """Reuses the bytecode of `other` for `source`, if that bytecode is up to date and both source files are
    identical.
    """
    with contextlib.suppress(OSError):
        code = pyc_path(other).read_bytes()
        donor_header = pyc_header(other)
        if code.startswith(donor_header) and other.read_bytes() == source.read_bytes():
            temporary_path = pyc_path(source).with_suffix(".new")
            temporary_path.parent.mkdir(exist_ok=True)
            temporary_path.write_bytes(pyc_header(source) + code[len(donor_header) :])
            temporary_path.replace(pyc_path(source))
            return True
    return False


def is_flushed(marker: Path) -> bool:
    """Returns whether an environment reached the disk. If its marker is empty, bytecode may be truncated."""
    with contextlib.suppress(OSError):
        return marker.stat().st_size > 0
    return False


def main(environment: Path) -> None:
    # Delete existing bytecode, because a job rerun replaces packages. Python would not notice a replaced file with
    # the same size and the same mtime in seconds.
    for stale_file in list(environment.glob("lib/**/__pycache__/*.pyc")):
        stale_file.unlink()

    sibling_environments = [
        it.parent for it in environment.parent.glob("*/complete") if is_flushed(it)
    ]
    for folder in environment.glob("lib/python*/site-packages/*/"):
        donor_folders = [it / folder.relative_to(environment) for it in sibling_environments]
        donor_folders = [it for it in donor_folders if it.is_dir()]
        for source in folder.rglob("*.py") if donor_folders else ():
            path = source.relative_to(folder)
            any(copy(donor / path, source) for donor in donor_folders)

    # Suppress errors, since some packages contain invalid Python files.
    compileall.compile_dir(environment / "lib", quiet=2, workers=0, rx=TEST_DIRECTORIES)


if __name__ == "__main__":
    main(Path(sys.argv[1]))
