#!/usr/bin/env python3
"""Peak memory of a rank under each way to divide a job, beside the estimate of `cluster plan`.

Trains a model with the sizes of SmolLM2-135M, or the GPT of benches/train.py, for two steps, with a checkpoint and the
finished model. Prints a Markdown table; exits with 1 if an estimate is off by more than 10 %. Needs `huggingface_hub`.
Usage: benches/memory.py CLUSTER [--model smollm2|gpt] [--set KEY=VALUE …] [PLAN …]
A PLAN is the number of ranks and settings of [parallel], such as 4,zero=3,copies=false.
"""

import argparse
import json
import os
import re
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from meshes import ranks_below
from train import gpt_job, language_job

WAYS = ["zero=0", "zero=1", "zero=2", "zero=3", "tensor=2", "pipeline=2"]
PLANS = ["1", *(f"{ranks},{way}" for ranks in (2, 4) for way in WAYS), "2,zero=3,copies=false", "2,pipeline=2,copies=false"]
JOB = ["stop.max_steps=2", "checkpoint.every_steps=2", "batch.global=4", "batch.lanes=4", "resources.threads_per_rank=1"]
MIB = 1 << 20


def smollm2_job(folder, text):
    """A model with the sizes and tokens of SmolLM2-135M."""
    import huggingface_hub
    tokenizer = huggingface_hub.hf_hub_download("HuggingFaceTB/SmolLM2-135M-Instruct", "tokenizer.json")
    sizes = {"family": "llama", "layers": 30, "width": 576, "heads": 9, "key_value_heads": 3, "mlp_width": 1536,
             "tied": True, "tokenizer": tokenizer}
    # These values look the same in JSON and in TOML.
    sizes = "\n".join(f"{key} = {json.dumps(value)}" for key, value in sizes.items())
    return language_job(folder, "smollm2", text, sizes)


def peak(cluster, job, sets):
    """Runs a job. Returns the most bytes that one of its ranks had in memory."""
    most = 0
    with tempfile.TemporaryDirectory() as folder, tempfile.TemporaryFile("w+") as log:
        running = subprocess.Popen([cluster, "--dir", folder, "submit", job, "--local", *sets], stdout=log, stderr=log)
        while running.poll() is None:
            for rank in ranks_below(running.pid):
                try:
                    found = re.findall(r"VmHWM:\s*(\d+) kB", Path(f"/proc/{rank}/status").read_text())
                except OSError:
                    continue
                most = max([most, *(int(size) << 10 for size in found)])
            time.sleep(0.2)
        if running.returncode:
            log.seek(0)
            sys.exit(log.read())
    return most


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("cluster")
    parser.add_argument("plans", nargs="*", default=PLANS)
    parser.add_argument("--model", default="smollm2", choices=["smollm2", "gpt"])
    parser.add_argument("--set", action="append", default=[])
    args = parser.parse_intermixed_args()
    folder = tempfile.mkdtemp(prefix="cohort-bench-")
    text = Path(__file__).resolve().parent.parent / "LICENSE-APACHE"
    job = (smollm2_job if args.model == "smollm2" else gpt_job)(folder, text)
    print("| ranks | `[parallel]` | measured, MiB | estimated, MiB | error |\n|---|---|---|---|---|")
    worst = 0
    for plan in args.plans:
        ranks, *ways = plan.split(",")
        settings = [*JOB, f"resources.ranks={ranks}", *(f"parallel.{way}" for way in ways), *args.set]
        sets = [part for setting in settings for part in ("--set", setting)]
        command = [args.cluster, "--json", "plan", job, "--gpu", "cpu", "--gpus", ranks, *sets]
        # It also prints the estimate if nothing fits into the memory that it assumes.
        planned = subprocess.run(command, capture_output=True, text=True)
        if '"given":{' not in planned.stdout:
            sys.exit(planned.stderr or f"{plan}: the mesh does not have {ranks} ranks")
        estimate = sum(json.loads(planned.stdout.splitlines()[0])["given"]["memory"].values())
        measured = peak(args.cluster, job, sets)
        error = estimate / measured - 1
        worst = max(worst, abs(error))
        print(f"| {ranks} | {', '.join(ways)} | {measured / MIB:.0f} | {estimate / MIB:.0f} | {100 * error:+.0f} % |", flush=True)
    sys.exit(worst > 0.1)


if __name__ == "__main__":
    os.environ.setdefault("COHORT_OFFLINE", "1")
    main()
