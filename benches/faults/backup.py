#!/usr/bin/env python3
"""Takes two scheduled backups of an unchanged store, restores the second, and compares the records and files.

Fails if the second backup writes more than 1 % of the store's size, or if anything differs.

Usage: benches/faults/backup.py CLUSTER [MEGABYTES]

CLUSTER is the path to the binary. The store holds 1,000 MB by default: 90 % in large files and the rest in 20 kB
files.
"""

import filecmp
import os
import re
import secrets
import shutil
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from harness.cluster import Cluster

os.environ.setdefault("COHORT_OFFLINE", "1")

DIGITS_JOB = Path(__file__).resolve().parents[2] / "examples/digits/job.toml"
SETUP_COMMANDS = [
    f"submit {DIGITS_JOB} --follow --set stop.max_steps=2 --set resources.ranks=1",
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
    "roles on --strict=false",
]


def file_stats(folder: Path) -> dict[Path, tuple[int, int]]:
    """Returns each file's size and modification time, keyed by relative path."""
    stats = {path.relative_to(folder): path.stat() for path in folder.rglob("*") if path.is_file()}
    return {path: (stat.st_size, stat.st_mtime_ns) for path, stat in stats.items()}


def list_all_records(cluster: Cluster) -> dict[str, list[Any]]:
    help_text = cluster.run("get", "--help")
    # The help text lists every record type (kind).
    kinds_match = re.search(r"possible values: ([^\]]+)", help_text)
    assert kinds_match, help_text

    # Skip the backup schedule, because a restore stops it.
    return {
        kind: cluster.run_json_lines("get", kind)
        for kind in re.split(r",\s+", kinds_match[1])
        if kind != "backup-schedule"
    }


def back_up(cluster: Cluster, command_line: str, backup_dir: Path) -> int:
    stats_before = file_stats(backup_dir)
    started_at = time.monotonic()
    cluster.run_json_lines(*command_line.split())
    seconds = time.monotonic() - started_at
    bytes_written = sum(
        size
        for path, (size, mtime) in file_stats(backup_dir).items()
        if stats_before.get(path) != (size, mtime)
    )
    print(
        f"`{' '.join(command_line.split()[:2])}` wrote {bytes_written:,} bytes in {seconds:.1f} s",
        flush=True,
    )
    return bytes_written


def measure(binary: str, folder: Path, megabytes: int) -> None:
    cluster = Cluster(binary, folder / "code", "--dir", "../cluster")
    cluster.folder.mkdir()
    store = folder / "cluster/store"
    backup_dir = folder / "nightly"
    key_file = folder / "backup.key"
    key_file.write_text(secrets.token_hex(32))
    (cluster.folder / "pipeline.toml").write_text(
        "name = 'steps'\n[steps.a.run]\ncommand = 'true'\n"
    )

    with cluster.up("--slots=2"):
        for command_line in SETUP_COMMANDS:
            cluster.run_json_lines(*command_line.split())
        (store / "buckets/data").mkdir(parents=True, exist_ok=True)
        for size, count in [(megabytes * 100_000, 9), (20_000, megabytes * 5)]:
            for number in range(count):
                (store / f"buckets/data/{size}-{number}").write_bytes(os.urandom(size))

        original_stats = file_stats(store)
        store_bytes = sum(size for size, _ in original_stats.values())
        print(f"the store has {store_bytes:,} bytes in {len(original_stats):,} files")
        back_up(cluster, f"backup-schedule set {backup_dir} --key-file {key_file}", backup_dir)
        bytes_written = back_up(cluster, "backup-schedule run", backup_dir)
        print(f"that is {bytes_written / store_bytes:.4%} of the store")
        expected = list_all_records(cluster)

    (folder / "cluster").rename(folder / "former")
    started_at = time.monotonic()
    cluster.run_json_lines("restore", str(backup_dir), "--key-file", str(key_file))
    print(f"the restore took {time.monotonic() - started_at:.1f} s")
    shutil.copy(folder / "former/token", folder / "cluster/token")

    # Compare only buckets and models, because the cluster merges and replaces some other files itself.
    files = [
        str(path) for path in original_stats if path.parts[0] == "buckets" or "model" in path.parts
    ]
    equal_files, *mismatches = filecmp.cmpfiles(
        folder / "former/store", store, files, shallow=False
    )
    with cluster.up("--slots=2"):
        restored = list_all_records(cluster)

    differing_kinds = [kind for kind in expected if expected[kind] != restored[kind]]
    nonempty_kinds = sum(bool(kind_records) for kind_records in expected.values())
    print(
        f"{len(equal_files):,} files are equal; of {len(expected)} kinds, {nonempty_kinds} have records, and these differ: {differing_kinds}"
    )
    for kind in differing_kinds:
        print(expected[kind], restored[kind], sep="\n")
    assert bytes_written * 100 <= store_bytes and not differing_kinds and not any(mismatches), (
        mismatches
    )


if __name__ == "__main__":
    with tempfile.TemporaryDirectory(prefix="cohort-backup.") as scratch:
        megabytes = int(sys.argv[2]) if len(sys.argv) > 2 else 1_000
        measure(sys.argv[1], Path(scratch).resolve(), megabytes)
