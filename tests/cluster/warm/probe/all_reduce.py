"""Forms a process group under torchrun, reports whether it is warm, and waits to be killed."""

import json
import os
import signal
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist

generation = int(os.environ["COHORT_GENERATION"])
dist.init_process_group("gloo")
total = torch.tensor(int(os.environ["LOCAL_RANK"]) + 1)
dist.all_reduce(total)
assert total == 3

signal.signal(signal.SIGTERM, lambda *_: sys.exit(print(f"generation {generation} was stopped")))
is_warm = Path(f"/proc/{os.getppid()}/cmdline").read_text().startswith("cohort-warm")
report = {"generation": generation, "pid": os.getpid(), "is_warm": is_warm}
# Both ranks share one pipe, so the line must be a single write.
sys.stdout.write(f"report {json.dumps(report)}\n")
time.sleep(1000)
