#!/usr/bin/env python3
"""Sends a steady load to an endpoint while its replicas are killed at random. Shows how long the endpoint did not
answer, and how many requests failed or got a wrong answer.

Usage: benches/endpoint_kills.py CLUSTER [REPLICAS] [KILLS] [program]
CLUSTER is the path of the binary `cluster`. One replica and 20 kills by default. 80 requests a second. With `program`, the
endpoint calls functions in Python. Then every third strike kills the Python process, and every third one deploys another
version of the model.
"""

import atexit
import json
import os
import pathlib
import random
import signal
import statistics
import subprocess
import sys
import tempfile
import threading
import time
import urllib.request

from tiny_jobs import JOB

RATE = 80
INFERENCE = """
def model_fn(folder): return 2
def input_fn(body, kind): return int(body)
def predict_fn(data, model): return data * model
def output_fn(prediction, accept): return str(prediction)
"""


def children_of(parent, word):
    """The processes with this word in their command line that a process has started."""
    found = []
    for entry in pathlib.Path("/proc").iterdir():
        if entry.name.isdigit():
            try:
                command = (entry / "cmdline").read_bytes().split(b"\0")
                owner = int((entry / "stat").read_text().rsplit(")", 1)[1].split()[1])
            except (OSError, IndexError):
                continue
            if owner == parent and word in command:
                found.append(int(entry.name))
    return found


def main():
    binary = str(pathlib.Path(sys.argv[1]).resolve())
    is_program = sys.argv[4:] == ["program"]
    replicas = int(sys.argv[2]) if len(sys.argv) > 2 else 1
    kills = int(sys.argv[3]) if len(sys.argv) > 3 else 20
    folder = pathlib.Path(tempfile.mkdtemp(prefix="cohort-endpoint-kills."))
    (folder / "text.txt").write_text("to be or not to be, that is the question\n" * 50)
    (folder / "job.toml").write_text(JOB)
    at = ["--dir", str(folder / "cluster")]
    cluster = subprocess.Popen(
        [binary, "up", *at, "--port", "7841", "--slots", str(replicas + 1)], stdout=subprocess.PIPE, text=True
    )
    cluster.stdout.readline()
    # Also after an error.
    atexit.register(cluster.terminate)
    run = lambda *args: subprocess.run([binary, *at, *args], capture_output=True, text=True, check=True).stdout
    if is_program:
        for number in range(2):
            text = f"cat > $CLUSTER_MODEL_DIR/inference.py <<'END'\n# {number}\n{INFERENCE}\nEND"
            run("run", "--name", "tiny", "--", "sh", "-c", text)
    else:
        run("submit", str(folder / "job.toml"), "--follow")
    deployed = run("--json", "deploy", "tiny", "--name", "web", "--replicas", str(replicas))
    url = json.loads(deployed.splitlines()[-1])["url"]
    replicas_of = lambda: children_of(cluster.pid, b"replica")
    while len(replicas_of()) < replicas:
        time.sleep(0.1)
    time.sleep(2)

    answered, failed, lock, over = [], [], threading.Lock(), threading.Event()

    def ask():
        body = json.dumps({"prompt": "to be", "max_tokens": 1}).encode()
        if is_program:
            number = random.randrange(10**9)
            body = str(number).encode()
        request = urllib.request.Request(url, body, {"content-type": "application/json"})
        try:
            with urllib.request.urlopen(request, timeout=30) as answer:
                found = answer.read()
            if is_program and int(found) != 2 * number:
                raise OSError(f"a wrong answer to {number}: {found}")
            outcome = answered
        except OSError as error:
            outcome = failed
            print("failed:", error, getattr(error, "read", lambda: b"")()[:200])
        with lock:
            outcome.append(time.monotonic())

    def load():
        due = time.monotonic()
        while not over.is_set():
            threading.Thread(target=ask, daemon=True).start()
            due += 1 / RATE
            time.sleep(max(0, due - time.monotonic()))

    threading.Thread(target=load, daemon=True).start()
    dice, struck = random.Random(1), []
    for number in range(kills):
        time.sleep(dice.uniform(1, 8))
        running = replicas_of()
        if is_program and number % 3 == 1:
            running = [child for replica in running for child in children_of(replica, b"-c")]
        if is_program and number % 3 == 2:
            run("deploy", f"tiny:{1 + number % 2}", "--name", "web")
        elif running:
            os.kill(dice.choice(running), signal.SIGKILL)
            struck.append(time.monotonic())
    time.sleep(5)
    over.set()
    time.sleep(1)
    outages = []
    for at_kill in struck:
        after = [moment for moment in answered if moment > at_kill]
        before = max((moment for moment in answered if moment <= at_kill), default=at_kill)
        gaps = [b - a for a, b in zip([before, *after], after) if a < at_kill + 3]
        outages.append(max(gaps, default=float("inf")))
    print(
        f"{replicas} replica(s), {len(struck)} kills, {len(answered)} requests answered, {len(failed)} failed; "
        f"longest pause after a kill: median {statistics.median(outages):.2f} s, most {max(outages):.2f} s"
    )
    cluster.send_signal(signal.SIGINT)
    cluster.wait()


if __name__ == "__main__":
    os.environ.setdefault("COHORT_OFFLINE", "1")
    main()
