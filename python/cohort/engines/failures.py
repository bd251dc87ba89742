"""Finds the cause of a failure in a program's output. The engines bury it in hundreds of lines of stack frames."""

from __future__ import annotations

import re
from pathlib import Path

COLOR_CODE = re.compile(r"\x1b\[[0-9;]*m")
# Python and Java both name an exception at the start of a line, after at most one of these prefixes.
EXCEPTION = re.compile(
    r'(?:Caused by: |Exception in thread "[^"]*" |: )?'
    r"((?:[\w$]+\.)*[\w$]*(?:Error|Exception)(?:\(\w+\))?(?::.*)?)"
)
FULL_DISK = re.compile(r"No space left on device|Disk quota exceeded|OutOfDiskError")
MAX_CAUSE_CHARACTERS = 500


def describe_full_disk(folder: Path) -> str:
    return (
        f"a node's disk for shuffle files is full (on this host, it holds {folder}): "
        "free some space, or add ranks on other hosts"
    )


class FailureFinder:
    def __init__(self, folder: Path) -> None:
        self.folder = folder
        # Of chained exceptions, both languages print the most specific one last.
        self.last_exception = ""
        self.has_full_disk = False

    def read(self, line: str) -> None:
        if match := EXCEPTION.fullmatch(COLOR_CODE.sub("", line).rstrip()):
            self.last_exception = match[1][:MAX_CAUSE_CHARACTERS]
            self.has_full_disk = bool(FULL_DISK.search(line))

    def cause(self) -> str:
        return describe_full_disk(self.folder) if self.has_full_disk else self.last_exception
