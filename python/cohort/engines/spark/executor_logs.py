"""Copies the output of this node's executors, which Spark writes to files, to the node's log."""

from __future__ import annotations

import re
import sys
from pathlib import Path

# Every executor prints these lines, which only hide the program's own.
ROUTINE_LINE = re.compile(
    r"|Spark Executor Command: .*|={40}|WARNING: Using incubator modules.*"
    r"|\S+ INFO FileOutputCommitter: .*"
)
# After this line, Spark can append a leftover of its buffer to the file.
STOP_LINE = re.compile(r"\S+ ERROR \w+: RECEIVED SIGNAL TERM")
SAVED_LOCALLY = re.compile(r".*Saved output of task '\w+' to file:(/.*?)(/_temporary/.*)?")


class ExecutorLogs:
    def __init__(self, work_folder: Path) -> None:
        self.work_folder = work_folder
        self.copied_bytes: dict[Path, int] = {}
        self.finished_files: set[Path] = set()

    def copy_new_lines(self) -> list[Path]:
        """Returns the local folders in which the new lines say that a task has saved results."""
        result_folders = []
        for file in sorted(set(self.work_folder.glob("app-*/*/std*")) - self.finished_files):
            for line in self.read_new_lines(file):
                if STOP_LINE.fullmatch(line):
                    self.finished_files.add(file)
                    break

                if saved := SAVED_LOCALLY.fullmatch(line):
                    result_folders.append(Path(saved[1]))
                elif not ROUTINE_LINE.fullmatch(line):
                    print(line, file=sys.stdout if file.name == "stdout" else sys.stderr)
        return result_folders

    def read_new_lines(self, file: Path) -> list[str]:
        start = self.copied_bytes.get(file, 0)
        with file.open("rb") as stream:
            stream.seek(start)
            text, newline, _ = stream.read().rpartition(b"\n")

        self.copied_bytes[file] = start + len(text) + len(newline)
        return text.decode(errors="replace").splitlines()
