"""A mock rank that speaks the worker protocol directly, and computes nothing.

`train FILE` reports steps until FILE exists.
`send COUNT TEXT [COUNT TEXT]...` sends the worker one raw line per pair: TEXT repeated COUNT times.
"""

import json
import os
import select
import socket
import sys
from pathlib import Path
from typing import Any

PID = os.getpid()
OUTPUT_DIR = Path(os.environ["CLUSTER_OUTPUT_DIR"])
MODEL_DIR = Path(os.environ["CLUSTER_MODEL_DIR"])
STEP_TIMINGS = dict.fromkeys(["total", "data", "compute", "communication", "checkpoint"], 0.01)
STEP_REPORT_FIELDS = {
    "last_step": 10**6,
    "epoch": 0,
    "samples_per_second": 1,
    "tokens_per_second": 0,
    "memory_bytes": 0,
    "time": STEP_TIMINGS,
}


def connect(hello: str) -> socket.socket:
    path = Path(os.environ["COHORT_RANK_SOCKET"])
    worker = socket.socket(socket.AF_UNIX)
    worker.connect(f"/proc/self/fd/{os.open(path.parent, os.O_PATH)}/{path.name}")
    worker.sendall(f"{hello}\n".encode())
    return worker


def train(done: Path) -> None:
    worker = connect('{"hello": "rank"}')
    orders = worker.makefile("rb", buffering=0)
    generation = int(os.environ["COHORT_GENERATION"])
    rank = -1
    step = 0
    is_running = False

    def report(kind: str, **fields: Any) -> None:
        line = {"generation": generation, "report": {"report": kind, **fields}}
        worker.sendall(f"{json.dumps(line)}\n".encode())

    # These files must survive when another process joins.
    marker_files = [OUTPUT_DIR / f"begun-{PID}", MODEL_DIR / f"begun-{PID}"]
    for path in marker_files:
        path.write_text("x")

    while not (is_running and done.exists()):
        if not select.select([worker], [], [], 0.05)[0]:
            step += is_running
            if is_running and rank == 0:
                report("step", step=step, loss=0.5, **STEP_REPORT_FIELDS)
            continue

        order = json.loads(orders.readline())
        # A spare is a standby process. "regroup" assigns a rank in a new generation (process group).
        if order["order"] == "spare":
            report("ready", fingerprint="program")
            print(f"{PID} waits with OMP_NUM_THREADS={os.environ['OMP_NUM_THREADS']}.")
        elif order["order"] == "regroup":
            generation = order["generation"]
            rank = order["rank"]
            is_running = False
            report(
                "listening", address=f"{os.environ['COHORT_RANK_HOST']}:1", fingerprint="program"
            )
        elif order["order"] == "peers" and order["generation"] == generation:
            report("running", step=step)
            is_running = True
            print(f"{PID} is r{rank} of g{generation}")
        elif order["order"] == "pause":
            report("paused", step=step)
            is_running = False
        elif order["order"] == "stop":
            return report("stopped", step=step)
        elif order["order"] == "flight":
            # The worker asks for the log of recent collective operations. This mock has none.
            report("flight", request=order["request"], log=None)
        elif order["order"] == "stacks":
            report(
                "stacks",
                threads=[[PID, [{"function": "train", "file": "ranks.py", "line": 1}]]],
                # The reason why stacks are missing, if any are.
                absent="",
            )

    report("points", step=step, metrics={"writer": PID})
    report("released", step=step)
    marker_files[0].rename(OUTPUT_DIR / f"ended-{PID}")
    marker_files[1].unlink()

    weights = MODEL_DIR / "weights"
    if rank == 0:
        weights.write_text(str(PID))
    elif os.environ.get("STALE"):
        # Leave an outdated model, as if this process had once been rank 0.
        weights.write_text("stale")
        os.utime(weights, (1, 1))


if __name__ == "__main__":
    if sys.argv[1] == "train":
        train(Path(sys.argv[2]))
    else:
        # Send the lines, then print the responses until the worker rejects or closes the connection.
        with connect(
            "\n".join(
                line * int(count)
                for count, line in zip(sys.argv[2::2], sys.argv[3::2], strict=True)
            )
        ) as connection:
            for response in connection.makefile():
                print(response, end="")
                if "refused" in response:
                    break
