"""Asks the `cluster` program about a dataset's files, so that all algorithms follow the same rules."""

from __future__ import annotations

import json
import os
import subprocess
from collections.abc import Iterable
from pathlib import Path


def select_files(channel: str, folder: Path, files: list[Path]) -> list[Path]:
    """Returns the data files of the channel's split. Exits if some are missing or cannot be read."""
    names = set(_request("list", channel=channel, folder=str(folder)))
    return [it for it in files if _as_unicode(it.relative_to(folder)) in names]


def select_split(channel: str, folder: Path, files: list[Path], is_per_image: bool) -> list[Path]:
    """Returns those of `files` that are in the channel's split. With a file per image, only folders name a split."""
    names = [_as_unicode(it.relative_to(folder)) for it in files]
    arguments = {"folder": str(folder), "names": names, "is_per_image": is_per_image}
    selected = set(_request("select_split", channel=channel, **arguments))
    return [file for file, name in zip(files, names, strict=True) if name in selected]


def find_split_examples(folder: Path, files: list[Path]) -> list[str]:
    """Returns the name of one file of each split, or nothing unless there are several splits."""
    names = [_as_unicode(it.relative_to(folder)) for it in files]
    return _request("find_splits", names=names)


def check_numbering(channel: str, names: Iterable[str]) -> None:
    """Exits if a file is missing from a series such as `part-00003-of-00010.csv`."""
    _request("check_numbering", channel=channel, names=[*map(_as_unicode, names)])


def check_test_channel(algorithm: str, is_requested: bool, train: Path, test: Path) -> None:
    """Exits if `test` holds a copy of a training file."""
    _request(
        "check_test",
        algorithm=algorithm,
        is_requested=is_requested,
        train=str(train),
        test=str(test),
    )


def _as_unicode(name: str | Path) -> str:
    return os.fsencode(name).decode(errors="replace")


def _request(kind: str, **arguments: object) -> list[str]:
    command = [os.environ.get("COHORT_PROGRAM", "cluster"), "dataset-files"]
    response = json.loads(
        subprocess.check_output(command, input=json.dumps({kind: arguments}).encode())
    )
    if "error" in response:
        raise SystemExit(response["error"])
    return list(response["files"])
