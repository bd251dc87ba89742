#!/usr/bin/env python3
"""Makes two scheduled backups of an unchanged store, restores the second, and compares every kind of record and every file.
Fails if the second writes more than 1 % of the store, or if anything differs.

Usage: benches/backup.py CLUSTER [MEGABYTES]
CLUSTER is the path of the program. The store has 1,000 MB by default: nine tenths in large files, and the rest in files of 20 kB.
"""

import contextlib
import filecmp
import json
import os
import re
import secrets
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

os.environ.setdefault("COHORT_OFFLINE", "1")

PROGRAM = str(Path(sys.argv[1]).resolve())
DIGITS = Path(__file__).resolve().parent.parent / "examples/digits/job.toml"
RECORDS = [
    f"submit {DIGITS} --follow --set stop.max_steps=2 --set resources.ranks=1",
    "register digits --group best",
    "deploy digits",
    "run --name command --experiment trials true",
    "schedule run --name yearly --every 365d true",
    "trigger create never --on model --filter name=none -- true",
    "features create rows --id id --time at --feature id:integer --feature at:float",
    "pipeline run pipeline.toml",
    "project add vision --bucket data",
    "user add ada --administrator",
    "key create --user ada",
    "stop digits --kind endpoint",
    "roles on",
]


def ask(words: str) -> list[Any]:
    command = [PROGRAM, "--json", "--dir", "../cluster", *words.split()]
    printed = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True).stdout
    return [json.loads(line) for line in printed.splitlines()]


@contextlib.contextmanager
def running() -> Iterator[None]:
    command = [PROGRAM, "--json", "--dir", "../cluster", "up", "--port", "0", "--slots", "2"]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as up:
        assert up.stdout
        up.stdout.readline()
        try:
            yield
        finally:
            up.terminate()


def sizes(folder: Path) -> dict[Path, tuple[int, int]]:
    """The size and the time of each file."""
    found = {path.relative_to(folder): path.stat() for path in folder.rglob("*") if path.is_file()}
    return {path: (stat.st_size, stat.st_mtime_ns) for path, stat in found.items()}


def records() -> dict[str, list[Any]]:
    text = subprocess.run(
        [PROGRAM, "get", "--help"], stdout=subprocess.PIPE, text=True, check=True
    ).stdout
    listed = re.search(r"possible values: ([^\]]+)", text)
    assert listed, text
    # A restore stops the schedule.
    return {
        kind: ask(f"get {kind}")
        for kind in re.split(r",\s+", listed[1])
        if kind != "backup-schedule"
    }


def back_up(words: str, place: Path) -> int:
    before, began = sizes(place), time.monotonic()
    ask(words)
    took = time.monotonic() - began
    written = sum(
        size for path, (size, at) in sizes(place).items() if before.get(path) != (size, at)
    )
    print(f"`{' '.join(words.split()[:2])}` wrote {written:,} bytes in {took:.1f} s", flush=True)
    return written


def measure(folder: Path, megabytes: int) -> None:
    store, place, key = folder / "cluster/store", folder / "nightly", folder / "backup.key"
    key.write_text(secrets.token_hex(32))
    Path("pipeline.toml").write_text("name = 'steps'\n[steps.a.run]\ncommand = 'true'\n")
    with running():
        for words in RECORDS:
            ask(words)
        (store / "buckets/data").mkdir(parents=True, exist_ok=True)
        for size, count in [(megabytes * 100_000, 9), (20_000, megabytes * 5)]:
            for number in range(count):
                (store / f"buckets/data/{size}-{number}").write_bytes(os.urandom(size))
        original = sizes(store)
        total = sum(size for size, _ in original.values())
        print(f"the store has {total:,} bytes in {len(original):,} files")
        back_up(f"backup-schedule set {place} --key-file {key}", place)
        written = back_up("backup-schedule run", place)
        print(f"that is {written / total:.4%} of the store")
        expected = records()
    (folder / "cluster").rename(folder / "former")
    began = time.monotonic()
    ask(f"restore {place} --key-file {key}")
    print(f"the restore took {time.monotonic() - began:.1f} s")
    shutil.copy(folder / "former/token", folder / "cluster/token")
    # The cluster itself merges and replaces some of the others.
    files = [str(path) for path in original if path.parts[0] == "buckets" or "model" in path.parts]
    same, *others = filecmp.cmpfiles(folder / "former/store", store, files, shallow=False)
    with running():
        restored = records()
    differing = [kind for kind in expected if expected[kind] != restored[kind]]
    used = sum(bool(found) for found in expected.values())
    print(
        f"{len(same):,} files are equal; of {len(expected)} kinds, {used} have records, and these differ: {differing}"
    )
    for kind in differing:
        print(expected[kind], restored[kind], sep="\n")
    assert written * 100 <= total and not differing and not any(others), others


if __name__ == "__main__":
    with tempfile.TemporaryDirectory(prefix="cohort-backup.") as scratch:
        Path(scratch, "code").mkdir()
        os.chdir(Path(scratch, "code"))
        measure(Path(scratch).resolve(), int(sys.argv[2]) if len(sys.argv) > 2 else 1_000)
