#!/usr/bin/env python3
"""Injects faults into upgrades and checks that nothing is lost.

Usage: benches/faults/upgrade.py CLUSTER [--kills 20] [--seed 1]

Upgrades a cluster folder written by release ffd6ef9, first with kills at random moments and then on a full disk
(which needs root, to mount a small file system).
"""

import argparse
import collections
import contextlib
import json
import os
import random
import shutil
import subprocess
import tarfile
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

OLD_RELEASE_ARCHIVE = Path(__file__).resolve().parents[2] / "tests/releases/ffd6ef9.tar.gz"
RAFT_DIR = ".cohort/raft/n1"
TIMEOUT_SECONDS = 300

Process = subprocess.Popen[bytes]


def run_json(program: Path, home: Path, *args: str) -> list[Any]:
    """Runs a CLI command and returns its JSON lines, or an empty list if it fails."""
    result = subprocess.run(
        [program, "--json", *args],
        cwd=home,
        capture_output=True,
        check=False,
        timeout=TIMEOUT_SECONDS,
    )
    return (
        [json.loads(line) for line in result.stdout.splitlines()] if result.returncode == 0 else []
    )


def wait(what: str, look: Callable[[], object], pause: float = 0.05) -> None:
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while not look():
        assert time.monotonic() < deadline, f"waited in vain for {what}"
        time.sleep(pause)


@contextlib.contextmanager
def managed_process(program: Path, home: Path, *args: str) -> Iterator[Process]:
    with (home / "output.log").open("ab") as log:
        process = subprocess.Popen([program, *args], cwd=home, stdout=log, stderr=log)
    try:
        yield process
    finally:
        process.terminate()
        process.wait()


def start_cluster(program: Path, home: Path) -> contextlib.AbstractContextManager[Process]:
    return managed_process(program, home, "up", "--slots", "2", "--port", "0")


def unpack_old_release(home: Path) -> bytes:
    """Extracts the old release's cluster folder and returns its Raft database."""
    with tarfile.open(OLD_RELEASE_ARCHIVE) as archive:
        archive.extractall(home, filter="data")
    return (home / RAFT_DIR / "raft.redb").read_bytes()


def verify_and_read_records(program: Path, home: Path) -> list[Any]:
    """Starts the cluster, checks it against the old release's recorded responses, and returns its records."""
    expected = json.loads((home / "expected.json").read_text())
    with start_cluster(program, home):
        predict = ("predict", "reader", "--input", "sample.json")
        wait("the endpoint", lambda: run_json(program, home, *predict))
        assert run_json(program, home, *predict)[0]["label"] == expected["answer"]["label"]
        assert run_json(program, home, "checkpoint", "verify", "half")
        queries = [("job", "digits"), ("job", "half"), ("models",), ("checkpoints", "half")]
        responses = [run_json(program, home, *query) for query in queries]

    assert all(responses), responses
    checkpoint_metadata = [
        [checkpoint["fact"] for checkpoint in checkpoints]
        for checkpoints in (responses[-1], expected["checkpoints"])
    ]
    assert checkpoint_metadata[0] == checkpoint_metadata[1], checkpoint_metadata
    return responses


def has_upgrade_started(home: Path) -> bool:
    # An upgrade writes the database to `.new`, and keeps the old database as `.format1`.
    return any((home / RAFT_DIR / name).exists() for name in ("raft.redb.new", "raft.redb.format1"))


def is_upgrade_done(home: Path) -> bool:
    return (home / RAFT_DIR / "raft.redb.format1").exists() and not (
        home / RAFT_DIR / "raft.redb.new"
    ).exists()


def time_upgrade(program: Path, home: Path) -> tuple[float, float]:
    """Returns the seconds until the new database appears, and from then until it replaces the old one."""
    unpack_old_release(home)
    start = time.monotonic()
    with start_cluster(program, home):
        wait("the upgrade", lambda: has_upgrade_started(home), 0.0001)
        write_started_at = time.monotonic()
        wait("its end", lambda: is_upgrade_done(home), 0.0001)
        return write_started_at - start, time.monotonic() - write_started_at


def kill_upgrade(program: Path, home: Path, while_writing: bool, delay: float) -> str:
    """Kills one upgrade and returns the stage that it had reached."""
    original = unpack_old_release(home)
    with start_cluster(program, home) as process:
        wait("the upgrade", lambda: not while_writing or has_upgrade_started(home), 0.0001)
        time.sleep(delay)
        process.kill()

    old_database = home / RAFT_DIR / ("raft.redb.format1" if is_upgrade_done(home) else "raft.redb")
    assert old_database.read_bytes() == original
    return (
        "after the rename"
        if is_upgrade_done(home)
        else "while writing"
        if has_upgrade_started(home)
        else "before writing"
    )


def check_full_disk(program: Path, home: Path, expected: list[Any]) -> None:
    """Retries the upgrade with increasing free disk space until it succeeds."""
    home.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=32m", "tmpfs", home], check=True)
    try:
        original = unpack_old_release(home)
        (home / "output.log").symlink_to(home.parent / "full.log")
        with (home / "filler").open("wb") as filler:
            os.posix_fallocate(filler.fileno(), 0, shutil.disk_usage(home).free)

        failed_starts = 0
        while not is_upgrade_done(home):
            assert (home / RAFT_DIR / "raft.redb").read_bytes() == original
            assert not (home / RAFT_DIR / "raft.redb.new").exists()
            os.truncate(home / "filler", (home / "filler").stat().st_size - 8192)
            with start_cluster(program, home) as process:
                wait("the upgrade", lambda: is_upgrade_done(home) or process.poll() is not None)
            failed_starts += not is_upgrade_done(home)

        lines = (home / "output.log").read_text().splitlines()
        messages = [line for line in lines if "cannot upgrade" in line]
        assert messages, lines

        (home / "filler").unlink()
        assert verify_and_read_records(program, home) == expected
        print(
            f"full disk: {failed_starts} starts failed, {len(messages)} of them in the upgrade; nothing lost"
        )
        print(f"  {messages[-1]}")
    finally:
        subprocess.run(["umount", "--lazy", home], check=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("cluster", type=Path)
    parser.add_argument("--kills", type=int, default=20)
    parser.add_argument("--seed", type=int, default=1)
    args = parser.parse_args()

    program = args.cluster.resolve()
    rng = random.Random(args.seed)
    # This folder is left behind after a failure, with the processes' output.
    root = Path(tempfile.mkdtemp(prefix="cohort-upgrade."))

    startup_seconds, write_seconds = time_upgrade(program, root / "undisturbed")
    print(
        f"undisturbed: writing begins after {startup_seconds:.3f} s and takes {write_seconds:.3f} s"
    )
    expected = verify_and_read_records(program, root / "undisturbed")

    kills_by_stage: collections.Counter[str] = collections.Counter()
    for number in range(args.kills):
        # Most kills target the short window in which files change.
        home = root / f"kill-{number}"
        while_writing = number % 5 != 0
        delay = rng.uniform(0, 1.3 * write_seconds if while_writing else startup_seconds)
        kills_by_stage[kill_upgrade(program, home, while_writing, delay)] += 1
        assert verify_and_read_records(program, home) == expected
    print(f"{args.kills} kills, nothing lost: {dict(kills_by_stage)}")

    check_full_disk(program, root / "full", expected)
    shutil.rmtree(root)


if __name__ == "__main__":
    os.environ.setdefault("COHORT_OFFLINE", "1")
    main()
