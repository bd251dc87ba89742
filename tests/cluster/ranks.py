"""A rank that computes nothing, and speaks the worker's protocol itself. It trains until the file in its argument exists."""

import json
import os
import select
import socket
import sys
from pathlib import Path
from typing import Any

PID = os.getpid()
OUTPUT, MODEL = Path(os.environ["CLUSTER_OUTPUT_DIR"]), Path(os.environ["CLUSTER_MODEL_DIR"])
TIME = dict.fromkeys(["total", "data", "compute", "communication", "checkpoint"], 0.01)
STEP = {
    "last_step": 10**6,
    "epoch": 0,
    "samples_per_second": 1,
    "tokens_per_second": 0,
    "memory_bytes": 0,
    "time": TIME,
}


def connect(hello: str) -> socket.socket:
    path, worker = Path(os.environ["COHORT_RANK_SOCKET"]), socket.socket(socket.AF_UNIX)
    worker.connect(f"/proc/self/fd/{os.open(path.parent, os.O_PATH)}/{path.name}")
    worker.sendall(f"{hello}\n".encode())
    return worker


def train(done: Path) -> None:
    worker = connect('{"hello": "rank"}')
    orders = worker.makefile("rb", buffering=0)
    generation, rank, step, runs = int(os.environ["COHORT_GENERATION"]), -1, 0, False

    def report(kind: str, **fields: Any) -> None:
        line = {"generation": generation, "report": {"report": kind, **fields}}
        worker.sendall(f"{json.dumps(line)}\n".encode())

    # A process that joins must leave these as they are.
    own = [OUTPUT / f"begun-{PID}", MODEL / f"begun-{PID}"]
    for path in own:
        path.write_text("x")
    while not (runs and done.exists()):
        if not select.select([worker], [], [], 0.05)[0]:
            step += runs
            if runs and rank == 0:
                report("step", step=step, loss=0.5, **STEP)
            continue
        order = json.loads(orders.readline())
        if order["order"] == "spare":
            report("ready", fingerprint="program")
            print(f"{PID} waits with OMP_NUM_THREADS={os.environ['OMP_NUM_THREADS']}.")
        elif order["order"] == "regroup":
            generation, rank, runs = order["generation"], order["rank"], False
            report(
                "listening", address=f"{os.environ['COHORT_RANK_HOST']}:1", fingerprint="program"
            )
        elif order["order"] == "peers" and order["generation"] == generation:
            report("running", step=step)
            runs = True
            print(f"{PID} is r{rank} of g{generation}")
        elif order["order"] == "pause":
            report("paused", step=step)
            runs = False
        elif order["order"] == "stop":
            return report("stopped", step=step)
        elif order["order"] == "flight":
            report("flight", request=order["request"], log=None)
        elif order["order"] == "stacks":
            report(
                "stacks",
                threads=[[PID, [{"function": "train", "file": "ranks.py", "line": 1}]]],
                absent="",
            )
    report("points", step=step, metrics={"writer": PID})
    report("released", step=step)
    own[0].rename(OUTPUT / f"ended-{PID}")
    own[1].unlink()
    weights = MODEL / "weights"
    if rank == 0:
        weights.write_text(str(PID))
    elif os.environ.get("STALE"):
        # As if it had been rank 0 before.
        weights.write_text("stale")
        os.utime(weights, (1, 1))


if __name__ == "__main__":
    if sys.argv[1] == "train":
        train(Path(sys.argv[2]))
    else:
        # The lines to send. It prints the answers until the worker closes the connection.
        with connect(
            "\n".join(
                line * int(count)
                for count, line in zip(sys.argv[2::2], sys.argv[3::2], strict=True)
            )
        ) as own:
            for answer in own.makefile():
                print(answer, end="")
                if "refused" in answer:
                    break
