#!/usr/bin/env python3
"""Lets a command print a large log, and measures how long `cluster logs` needs for parts of it, and how much memory
the cluster needs for that. The cluster is started again first, so that the lines are only in the store.

Usage: benches/logs.py CLUSTER [MEGABYTES]
CLUSTER is the path of the binary `cluster`. 1,000 MB by default, in lines of 100 bytes.
"""

import datetime
import json
import os
import pathlib
import re
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from typing import Any

PROGRAM = """
import random, sys
for number in range(int(sys.argv[1])):
    sys.stdout.write(f"step {number:010} loss {random.random():.6f} sample {random.getrandbits(128):032x} {'.' * 29}\\n")
"""


def main() -> None:
    binary = str(pathlib.Path(sys.argv[1]).resolve())
    count = 10_000 * (int(sys.argv[2]) if len(sys.argv) > 2 else 1_000)
    folder = tempfile.TemporaryDirectory(prefix="cohort-logs.")
    # If the worker were lost on a busy machine, the command would print everything again.
    pathlib.Path(folder.name, "cluster.toml").write_text('[coordinator]\nworker_lease = "60s"\n')

    def cluster(command: str, *words: str) -> list[dict[str, Any]]:
        words = (binary, command, "--json", "--dir", "cluster", *words)
        output = subprocess.run(words, cwd=folder.name, stdout=subprocess.PIPE, check=True).stdout
        return [json.loads(line) for line in output.splitlines()]

    def start() -> subprocess.Popen[bytes]:
        words = [
            binary,
            "up",
            "--json",
            "--dir",
            "cluster",
            "--port",
            "0",
            "--config",
            "cluster.toml",
        ]
        started = subprocess.Popen(words, cwd=folder.name, stdout=subprocess.PIPE)
        assert started.stdout and started.stdout.readline()
        return started

    def stop() -> None:
        up.send_signal(signal.SIGINT)
        up.wait()

    def peak() -> int:
        """In MiB, without the pages of the program."""
        status = pathlib.Path(f"/proc/{up.pid}/status").read_text()
        most, program = map(int, re.findall(r"(?:VmHWM|RssFile):\s*(\d+)", status))
        return (most - program) >> 10

    def measure(expected: range, *options: str, times: int = 5) -> list[dict[str, Any]]:
        seconds = []
        for _ in range(times):
            begun = time.monotonic()
            lines = cluster("logs", "loud", *options)
            seconds.append(time.monotonic() - begun)
        assert [line["text"][:15] for line in lines] == [f"step {n:010}" for n in expected], lines[
            :3
        ]
        took = f"median {statistics.median(seconds):.2f} s, longest {max(seconds):.2f} s"
        print(f"{' '.join(options)}: {took}; peak memory of the cluster {peak()} MiB", flush=True)
        return lines

    up = start()
    try:
        cluster(
            "run", "--detach", "--name", "loud", "--", sys.executable, "-c", PROGRAM, str(count)
        )
        cluster("follow", "loud")
        stop()
        up = start()
        files = [
            file.stat().st_size
            for file in pathlib.Path(folder.name).glob("cluster/store/jobs/loud/logs/*/*/*")
        ]
        cluster("job", "loud")
        print(
            f"{count:,} lines in {len(files):,} files of {sum(files) / 1e6:.0f} MB; the cluster has {peak()} MiB"
        )
        measure(range(count - 100, count), "--tail", "100")
        middle = range(count // 2, count // 2 + 100)
        line = measure(middle, "--lines", f"{middle[0]}..{middle[-1]}")[0]
        times = [
            datetime.datetime.fromtimestamp((line["time_ms"] + ms) / 1e3, datetime.UTC)
            for ms in (0, 1)
        ]
        since, until = (moment.isoformat(timespec="milliseconds") for moment in times)
        measure(middle[:1], "--since", since, "--until", until, "--grep", line["text"][:15])
        measure(range(7, 8), "--grep", "step 0+7 ", times=1)
    finally:
        stop()


if __name__ == "__main__":
    os.environ.setdefault("COHORT_OFFLINE", "1")
    main()
