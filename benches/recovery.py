"""How long a job stands still when a rank is killed: Cohort beside torchrun, alternating, in one run.

Usage: benches/recovery.py CLUSTER_BINARY PYTORCH_VENV [--rounds N] [--faults N] [--ranks N]
Cohort trains with its own ranks here; own_recovery.py measures users' scripts.
From `kill -9` of one rank to the start of the first microbatch (forward pass) after it, the same
definition for both; the redone step's own time is not part of it. torchrun runs at its best setting
(TORCH_DISABLE_SHARE_RDZV_TCP_STORE=1, --standalone) and loads a state that rank 0 saved to a local file.
"""

import argparse
import json
import os
import random
import statistics
import subprocess
import sys
import tempfile

import results
from train import HERE, gpt_job, text_file
from watched import torchrun, watched


def ours(binary, job, ranks, batch, faults, seed):
    command = [binary, "bench", "recovery", job, "--json", "--faults", str(faults), "--seed", str(seed)]
    for setting in (f"resources.ranks={ranks}", f"batch.global={batch * ranks}", f"batch.lanes={ranks}"):
        command += ["--set", setting]
    done = subprocess.run(command, capture_output=True, text=True)
    if done.returncode != 0:
        sys.exit(f"{' '.join(command)}: {done.stderr}")
    return json.loads(done.stdout.splitlines()[-1])


def peer(venv, text, batch, ranks, faults, seed):
    with watched(ranks) as program:
        program.launch([*torchrun(venv, ranks), os.path.join(HERE, "peer_recovery.py"), "--data", text,
                        "--batch", str(batch), "--saved", "state"])
        # Seven steps reach beyond the first checkpoint.
        found = program.recoveries(faults, 7, random.Random(seed))
    return [one.seconds for one in found], [one.steps_lost for one in found]


def main():
    parser = argparse.ArgumentParser()
    parser.add_argument("binary")
    parser.add_argument("venv")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--faults", type=int, default=10, help="of Cohort in each round")
    parser.add_argument("--peer-faults", type=int, default=4, help="of torchrun in each round")
    parser.add_argument("--ranks", type=int, default=2)
    parser.add_argument("--batch", type=int, default=8)
    args = parser.parse_args()
    mine, theirs, lost, steps_lost, survivors_lost = [], [], [], 0, 0
    with tempfile.TemporaryDirectory() as folder:
        text = text_file(folder)
        job = gpt_job(folder, text)
        for number in range(args.rounds):
            report = ours(args.binary, job, args.ranks, args.batch, args.faults, number + 1)
            mine.append(statistics.median(sample["stall"] for sample in report["samples"]))
            steps_lost = max(steps_lost, report["steps_lost_max"])
            survivors_lost += report["survivors_lost"]
            other, other_lost = peer(os.path.abspath(args.venv), text, args.batch, args.ranks, args.peer_faults, number + 1)
            theirs.append(statistics.median(other))
            lost += other_lost
            print(f"round {number + 1}: Cohort {mine[-1]:.3f} s, torchrun {theirs[-1]:.3f} s", file=sys.stderr)
    results.ratio("a built-in algorithm", mine, theirs, "s", peer="torchrun", note=f"{steps_lost}/{max(lost)}")
    results.check("no survivor was lost", not survivors_lost)
    results.finish()


if __name__ == "__main__":
    os.environ.setdefault("COHORT_OFFLINE", "1")
    main()
