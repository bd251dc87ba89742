"""Reports whether this process started warm (forked with its libraries already imported) or cold, then waits to be
killed. The argument selects the test case. The generation counts the job's starts from 1.
"""

import json
import os
import random
import signal
import subprocess
import sys
import time

case = sys.argv[1]
generation = int(os.environ["COHORT_GENERATION"])
assert "transformers" not in sys.modules and "LIBRARY_WAS_HERE" not in os.environ

modes = {"changing": f"g{generation}", "by-rank": os.environ["RANK"], "steady": case.upper()}
modes["resuming"] = "fixed" if generation == 1 else "other"
print(f"generation {generation} begins")
os.environ["LIBRARY_MODE"] = modes.get(case, "fixed")
if case == "seeded":
    random.seed(0)
if case == "patched":
    time.monotonic = lambda: 0.0

library = __import__("transformers")
assert os.environ["LIBRARY_WAS_HERE"] == "yes" and library.MODE == os.environ["LIBRARY_MODE"]
if data_dir := os.environ.get("CLUSTER_DATA_SHARED"):
    assert os.listdir(data_dir) == ["first"]
    os.mkdir(f"{data_dir}/second")

signal.signal(signal.SIGTERM, lambda *_: sys.exit(print("asked to stop")))
detached_child = subprocess.Popen(["sleep", "1000"], start_new_session=True)
report = {"generation": generation, "is_warm": library.IMPORTER != os.getpid(), "user": os.getuid()}
print(json.dumps({**report, "pid": os.getpid(), "detached": detached_child.pid}))

if case == "greedy" and generation > 1:
    excess_memory = b"x" * (300 << 20)
if case == "failing" and generation > 1:
    raise ValueError("a mistake")
time.sleep(1000)
