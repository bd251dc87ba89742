#!/usr/bin/env python3
"""Fills the disk of a cluster again and again, during submissions and checkpoints. Shows whether accepted work was lost
and how soon the cluster answers when there is room again. Needs root to mount a small file system.

Usage: benches/full_disk.py CLUSTER [ROUNDS] [SECONDS]
CLUSTER is the path of the binary `cluster`. Ten rounds of 15 seconds by default.
"""

import json
import os
import pathlib
import signal
import statistics
import subprocess
import sys
import tempfile
import threading
import time

from tiny_jobs import JOB

os.environ.setdefault("COHORT_OFFLINE", "1")


def main():
    binary = str(pathlib.Path(sys.argv[1]).resolve())
    rounds = int(sys.argv[2]) if len(sys.argv) > 2 else 10
    seconds = float(sys.argv[3]) if len(sys.argv) > 3 else 15
    folder = pathlib.Path(tempfile.mkdtemp(prefix="cohort-full-disk."))
    disk = folder / "disk"
    disk.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=256m", "tmpfs", disk], check=True)
    (folder / "text.txt").write_text("to be or not to be, that is the question\n" * 50)
    (folder / "job.toml").write_text(JOB)
    at = ["--dir", str(disk / "cluster")]
    cluster = subprocess.Popen([binary, "up", *at, "--slots", "3"], stdout=subprocess.PIPE, text=True)
    cluster.stdout.readline()
    run = lambda *args: subprocess.run([binary, "--json", *at, *args], capture_output=True, text=True)
    long = ["--set", "stop.max_steps=100000000", "--set", "checkpoint.every_steps=200", "--set", 'name="long"']
    run("submit", str(folder / "job.toml"), *long).check_returncode()

    # When each command was accepted.
    accepted, answered, over = [], [], threading.Event()

    def submit():
        while not over.is_set():
            name = f"r{len(accepted)}"
            if run("run", "--detach", "--name", name, "--", "true").returncode == 0:
                accepted.append(name)
                answered.append(time.monotonic())
            time.sleep(0.2)

    submitting = threading.Thread(target=submit)
    submitting.start()
    pauses = []
    for _ in range(rounds):
        time.sleep(5)
        filler = disk / "filler"
        until = time.monotonic() + seconds
        while time.monotonic() < until:
            # What the cluster deletes meanwhile is filled, too.
            try:
                with open(filler, "ab", buffering=0) as file:
                    while file.write(bytes(1 << 16)):
                        pass
            except OSError:
                time.sleep(0.05)
        filler.unlink()
        room = time.monotonic()
        while not answered or answered[-1] < room:
            time.sleep(0.05)
        pauses.append(answered[-1] - room)
    over.set()
    submitting.join()
    time.sleep(5)
    listed = [json.loads(line) for line in run("jobs", "--all").stdout.splitlines()]
    ends = {job["name"]: job["status"] for job in listed}
    lost = [name for name in accepted if ends.get(name, {}).get("phase") != "succeeded"]
    for name in lost:
        print(name, ends.get(name, {}).get("reason", "is not known"))
    job = json.loads(run("job", "long").stdout.splitlines()[0])["status"]
    print(
        f"disk full {rounds} times for {seconds:g} s: {len(accepted)} commands accepted, {len(lost)} of them lost; "
        f"the job is {job['phase']} at generation {job['generation']} with {job['restarts']} restarts; "
        f"first command accepted after {statistics.median(pauses):.1f} s of room (most {max(pauses):.1f} s)"
    )
    cluster.send_signal(signal.SIGINT)
    cluster.wait()
    subprocess.run(["umount", "--lazy", disk], check=True)


main()
