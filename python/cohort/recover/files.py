"""Keeps the files that a checkpoint depends on, such as the best model so far.

A restart empties `CLUSTER_MODEL_DIR`, may move to another host, and drops files that were written just before a
kill. So each such file gets a hard link or a copy beside the recovery checkpoints. Its name there changes
only with the file, so the worker uploads it once.
"""

from __future__ import annotations

import filecmp
import hashlib
import os
import re
import shutil
import time
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from .hooks import log_line, tell

FOLDER_VARIABLES = ("CLUSTER_MODEL_DIR", "CLUSTER_OUTPUT_DIR", "CLUSTER_CHECKPOINT_DIR")
LOGGER_FILES = ("hparams.yaml", "metrics.csv", "events.out.")
# These files only grow, and copying one after each step would take ever longer.
LOG_SUFFIXES = (".log", ".txt", ".csv", ".jsonl")
# With more files, they are listed only after an evaluation, an epoch or a save.
MAX_FILES_PER_STEP = 32
# File systems take their timestamps from a coarse clock.
CLOCK_MARGIN_SECONDS = 0.02

# The name of each file's link, by the file's path.
FileList = dict[str, str]


def current_folders() -> dict[str, str]:
    folders = {name: os.environ[name] for name in FOLDER_VARIABLES if os.environ.get(name)}
    with suppress(OSError):
        folders["working folder"] = os.getcwd()
    return folders


def _may_be_overwritten(path: str) -> bool:
    """Returns whether a file needs a copy, because writing it again would also change a hard link."""
    is_numbered = re.search(r"/checkpoint-\d+/|(epoch|step)=\d+|\.tfevents\.", path)
    return not is_numbered and not path.endswith(LOG_SUFFIXES)


def _duplicate(source: Path, target: Path, must_copy: bool) -> None:
    target.parent.mkdir(parents=True, exist_ok=True)
    partial = target.with_name(f"{target.name}.{os.getpid()}.partial")
    try:
        if not must_copy:
            with suppress(OSError):
                os.link(source.resolve(), partial)
        if not partial.exists():
            shutil.copy2(source, partial)
        partial.replace(target)
    finally:
        partial.unlink(missing_ok=True)


def _is_outdated(path: str, kept: Path) -> bool:
    if not os.path.exists(path):
        return True
    # Elsewhere, the user or another program may have written a newer version.
    folders = filter(None, map(os.environ.get, FOLDER_VARIABLES))
    return any(map(Path(path).is_relative_to, folders)) and not filecmp.cmp(kept, path)


class KeptFiles:
    def __init__(self, folder: Path, saved_folders: dict[str, str]) -> None:
        self._folder = folder
        self._started_at = time.time() - CLOCK_MARGIN_SECONDS
        folders = current_folders()
        moves = [(old, folders[name]) for name, old in saved_folders.items() if name in folders]
        # The innermost folder decides.
        self._moves = sorted(moves, reverse=True)
        self._is_keeper = os.environ.get("LOCAL_RANK", "0") == "0"
        self._files: FileList = {}
        self._listed_count = 0
        # The links that this process may remove, and the files that it has warned about.
        self._links: set[str] = set()
        self._failed: set[str] = set()
        # The link of each restored file, by the name that its present timestamp would give it.
        self._restored: dict[str, str] = {}

    def relocate(self, path: str) -> str:
        """Translates a path of the attempt that saved the checkpoint."""
        for old, new in self._moves:
            if path == old or path.startswith(old + os.sep):
                return new + path[len(old) :]
        return path

    def keep(self, named_paths: Iterable[str], is_thorough: bool) -> FileList:
        """Links the files that training has written to these paths and to the model folder."""
        if not self._is_keeper or not is_thorough and self._listed_count > MAX_FILES_PER_STEP:
            return self._files

        paths = self._list([*named_paths, os.environ.get("CLUSTER_MODEL_DIR", "")])
        self._listed_count = len(paths)
        self._files = {}
        for path in paths:
            try:
                self._keep_file(path)
            except FileNotFoundError:
                continue
            except OSError as error:
                if path not in self._failed:
                    log_line(f"warning: --recover does not keep `{path}`: {error}")
                self._failed.add(path)
        return self._files

    def _list(self, roots: list[str]) -> set[str]:
        paths = set()
        for root in map(os.path.abspath, filter(None, roots)):
            if os.path.isfile(root):
                paths.add(root)
            elif not self._folder.is_relative_to(root):
                for folder, _, names in os.walk(root):
                    # Lightning's logger chooses its folder before files are restored, and fails if it finds a log.
                    if os.path.basename(folder).startswith("version_"):
                        names = [it for it in names if not it.startswith(LOGGER_FILES)]
                    paths.update(os.path.join(folder, it) for it in names)
        return paths

    def _keep_file(self, path: str) -> None:
        name = _link_name(path)
        if name not in self._restored and os.path.getctime(path) < self._started_at:
            return

        name = self._restored.get(name, name)
        if name not in self._links:
            _duplicate(Path(path), self._folder / name, _may_be_overwritten(path))
            self._links.add(name)
        self._files[path] = name

    def prune(self, needed: Iterable[FileList]) -> None:
        for name in self._links.difference(*(it.values() for it in needed)):
            (self._folder / name).unlink(missing_ok=True)
            self._links.remove(name)

    def restore(self, file_lists: list[FileList]) -> None:
        """Puts back the files that are missing or differ. One process of a host may call this at a time."""
        if not self._is_keeper:
            return
        if self._folder.exists():
            self._links.update(os.listdir(self._folder))

        files = {
            self.relocate(path): name for it in reversed(file_lists) for path, name in it.items()
        }
        open_paths = set(map(os.path.realpath, Path("/proc/self/fd").glob("*"))) if files else ()
        failures = []
        for path, name in files.items():
            link = self._folder / name
            try:
                if os.path.realpath(path) in open_paths:
                    # The restarted script is writing this file anew, and would continue in a deleted one.
                    continue
                if _is_outdated(path, link):
                    _duplicate(link, Path(path), _may_be_overwritten(path))
                self._restored[_link_name(path)] = name
            except OSError as error:
                failures.append(f"`{path}`: {error.strerror}")
        if failures:
            tell(
                f"warning: --recover could not restore {len(failures)} of the files that training had written, "
                f"such as {failures[0]}; the best model may be missing"
            )


def _link_name(path: str) -> str:
    status = os.stat(path)
    version = os.fsencode(f"{path} {status.st_size} {status.st_mtime_ns}")
    return hashlib.sha256(version).hexdigest()[:24]
