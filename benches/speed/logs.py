#!/usr/bin/env python3
"""Measures the time and cluster memory that `cluster logs` needs to read parts of a large log.

A command prints the log. The cluster is then restarted, so that the lines exist only in the store.

Usage: benches/speed/logs.py CLUSTER [MEGABYTES]
CLUSTER is the path of the `cluster` binary. The default size is 1,000 MB, in 100-byte lines.
"""

import datetime
import os
import pathlib
import re
import signal
import statistics
import sys
import tempfile
import time
from typing import Any

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parents[1]))

from harness.cluster import Cluster
from harness.log_writer import LOGGING_SCRIPT


def main() -> None:
    line_count = 10_000 * (int(sys.argv[2]) if len(sys.argv) > 2 else 1_000)
    folder = tempfile.TemporaryDirectory(prefix="cohort-logs.")
    # Use a long lease. If a busy machine made the worker miss its heartbeats, the command would restart and print
    # everything again.
    pathlib.Path(folder.name, "cluster.toml").write_text('[coordinator]\nworker_lease = "60s"\n')

    cluster = Cluster(sys.argv[1], pathlib.Path(folder.name), "--dir", "cluster")
    cluster.stop_signal = signal.SIGINT

    def peak_memory_mib() -> int:
        """Returns the cluster's peak memory in MiB, excluding the binary's pages."""
        status = pathlib.Path(f"/proc/{cluster.processes['up'].pid}/status").read_text()
        peak_kib, file_backed_kib = map(int, re.findall(r"(?:VmHWM|RssFile):\s*(\d+)", status))
        return (peak_kib - file_backed_kib) >> 10

    def measure_query(expected: range, *options: str, times: int = 5) -> list[dict[str, Any]]:
        seconds = []
        for _ in range(times):
            started_at = time.monotonic()
            lines = cluster.run_json_lines("logs", "loud", *options)
            seconds.append(time.monotonic() - started_at)

        prefixes = [line["text"][:15] for line in lines]
        assert prefixes == [f"step {n:010}" for n in expected], lines[:3]
        timing = f"median {statistics.median(seconds):.2f} s, longest {max(seconds):.2f} s"
        print(
            f"{' '.join(options)}: {timing}; peak memory of the cluster {peak_memory_mib()} MiB",
            flush=True,
        )
        return lines

    with cluster.up("--config", "cluster.toml"):
        command = [sys.executable, "-c", LOGGING_SCRIPT, str(line_count)]
        cluster.run_json_lines("run", "--detach", "--name", "loud", "--", *command)
        cluster.run_json_lines("follow", "loud")

    with cluster.up("--config", "cluster.toml"):
        file_sizes = [
            file.stat().st_size
            for file in cluster.folder.glob("cluster/store/jobs/loud/logs/*/*/*")
        ]
        cluster.run_json_lines("job", "loud")
        print(
            f"{line_count:,} lines in {len(file_sizes):,} files of {sum(file_sizes) / 1e6:.0f} MB; the cluster has {peak_memory_mib()} MiB"
        )

        measure_query(range(line_count - 100, line_count), "--tail", "100")
        middle = range(line_count // 2, line_count // 2 + 100)
        line = measure_query(middle, "--lines", f"{middle[0]}..{middle[-1]}")[0]

        time_bounds = [
            datetime.datetime.fromtimestamp((line["time_ms"] + ms) / 1e3, datetime.UTC)
            for ms in (0, 1)
        ]
        since, until = (moment.isoformat(timespec="milliseconds") for moment in time_bounds)
        measure_query(middle[:1], "--since", since, "--until", until, "--grep", line["text"][:15])
        measure_query(range(7, 8), "--grep", "step 0+7 ", times=1)


if __name__ == "__main__":
    os.environ.setdefault("COHORT_OFFLINE", "1")
    main()
