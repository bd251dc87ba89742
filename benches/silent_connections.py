#!/usr/bin/env python3
"""Opens thousands of connections to a coordinator that send nothing, and opens new ones when they are closed. Shows
how long commands take meanwhile, and how busy the cluster is.

Usage: benches/silent_connections.py CLUSTER [CONNECTIONS] [SECONDS]
CLUSTER is the path of the binary `cluster`. 5,000 connections for 60 seconds by default.
"""

import os
import pathlib
import resource
import select
import signal
import socket
import statistics
import subprocess
import sys
import tempfile
import threading
import time

os.environ.setdefault("COHORT_OFFLINE", "1")

PORT = 7851


def processor_seconds(process):
    fields = pathlib.Path(f"/proc/{process}/stat").read_text().rsplit(")", 1)[1].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def main():
    binary = str(pathlib.Path(sys.argv[1]).resolve())
    count = int(sys.argv[2]) if len(sys.argv) > 2 else 5000
    seconds = int(sys.argv[3]) if len(sys.argv) > 3 else 60
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    at = ["--dir", tempfile.mkdtemp(prefix="cohort-silent.") + "/cluster"]
    cluster = subprocess.Popen([binary, "up", *at, "--port", str(PORT)], stdout=subprocess.PIPE, text=True)
    cluster.stdout.readline()

    over, closed = threading.Event(), [0]

    def hold():
        poll, silent = select.poll(), {}
        while not over.is_set():
            while len(silent) < count:
                caller = socket.create_connection(("127.0.0.1", PORT))
                silent[caller.fileno()] = caller
                poll.register(caller, select.POLLIN)
            for number, _ in poll.poll(100):
                poll.unregister(number)
                silent.pop(number).close()
                closed[0] += 1
            # An attacker that is faster needs as much processor time as the cluster.
            time.sleep(0.5)

    holder = threading.Thread(target=hold)
    holder.start()
    time.sleep(3)
    begun, used, took = time.monotonic(), processor_seconds(cluster.pid), []
    while time.monotonic() < begun + seconds:
        asked = time.monotonic()
        subprocess.run([binary, "jobs", *at], stdout=subprocess.DEVNULL, check=True)
        took.append(time.monotonic() - asked)
        time.sleep(1)
    share = (processor_seconds(cluster.pid) - used) / (time.monotonic() - begun)
    over.set()
    holder.join()
    print(
        f"{count} silent connections, {closed[0]} of them closed by the cluster and opened again: "
        f"`cluster jobs` took {statistics.median(took):.2f} s (most {max(took):.2f} s); "
        f"the cluster used {100 * share:.0f} % of a processor core"
    )
    cluster.send_signal(signal.SIGINT)
    cluster.wait()


main()
