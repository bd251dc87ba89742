#!/usr/bin/env python3
"""Submits many tiny jobs at once to a cluster with two workers, kills the whole cluster when half of them have
ended, starts it again, and checks that every job has succeeded exactly once.

Usage: benches/tiny_jobs.py CLUSTER [JOBS]
CLUSTER is the path of the binary `cluster`. 300 jobs by default.
"""

import json
import os
import pathlib
import signal
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor

JOB = """
name = "tiny"
algorithm = "transformer"
[channels]
train = { uri = "file://text.txt" }
[hyperparameters]
layers = 1
width = 16
heads = 1
sequence_length = 16
[batch]
global = 4
lanes = 1
[stop]
max_steps = 3
"""


def main():
    binary = str(pathlib.Path(sys.argv[1]).resolve())
    count = int(sys.argv[2]) if len(sys.argv) > 2 else 300
    folder = pathlib.Path(tempfile.mkdtemp(prefix="cohort-tiny-jobs."))
    (folder / "text.txt").write_text("to be or not to be, that is the question\n" * 50)
    (folder / "job.toml").write_text(JOB)
    at = ["--dir", str(folder / "cluster")]

    def start():
        command = [binary, "up", *at, "--port", "7831", "--workers", "2", "--slots", "2"]
        started = subprocess.Popen(command, stdout=subprocess.PIPE, text=True)
        started.stdout.readline()
        return started

    def jobs():
        listed = subprocess.run([binary, "jobs", "--json", *at], capture_output=True, text=True, check=True)
        return [json.loads(line) for line in listed.stdout.splitlines()]

    def ended(listed):
        return [job for job in listed if job["status"]["phase"] in ("succeeded", "failed", "stopped")]

    def submit(number):
        name = f'name="tiny-{number}"'
        command = [binary, "submit", str(folder / "job.toml"), "--set", name, *at]
        subprocess.run(command, stdout=subprocess.DEVNULL, check=True)

    cluster = start()
    begun = time.monotonic()
    with ThreadPoolExecutor(16) as threads:
        list(threads.map(submit, range(count)))
    print(f"{count} jobs submitted in {time.monotonic() - begun:.1f} s", flush=True)
    is_killed = False
    while len(ended(listed := jobs())) < count:
        if not is_killed and len(ended(listed)) >= count // 2:
            cluster.send_signal(signal.SIGKILL)
            cluster.wait()
            print(f"the cluster was killed after {len(ended(listed))} jobs", flush=True)
            cluster = start()
            is_killed = True
        time.sleep(0.5)
    took = time.monotonic() - begun
    cluster.send_signal(signal.SIGINT)
    cluster.wait()

    assert is_killed and len(listed) == count, f"{len(listed)} jobs, expected {count}"
    for job in listed:
        status = job["status"]
        assert status["phase"] == "succeeded" and status["model_version"] == 1, job
    again = sum(job["status"]["generation"] > 1 for job in listed)
    print(f"all {count} jobs succeeded in {took:.0f} s; the kill interrupted {again} of them")


if __name__ == "__main__":
    os.environ.setdefault("COHORT_OFFLINE", "1")
    main()
