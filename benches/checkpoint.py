"""What a checkpoint of about 430 MB costs the steps: Cohort beside PyTorch DCP's async save, by turns.

Usage: benches/checkpoint.py CLUSTER_BINARY PYTORCH_VENV [--rounds N] [--batch N] [--steps N] [--every N] [--program]
One process of two threads on either side, the same GPT and batch, a folder as store. A stall is how long
the call that saves holds up the step loop; the slow-down compares the same steps with and without saving.
With --program, a PyTorch program saves through its worker and with `async_save`, by turns. That takes a minute.
With --alone, a state is written and read without a job, by turns with a plain file.
"""

import argparse
import json
import os
import statistics
import subprocess
import sys
import tempfile

import results
from train import HERE, gpt_job, text_file

LAYERS, WIDTH, HEADS = 12, 496, 8


def ours(binary, job, args):
    command = [binary, "bench", "checkpoint", job, "--json", "--rounds", "1", "--steps", str(args.steps),
               "--every", str(args.every), "--state", "1MB"]
    for setting in (f"hyperparameters.layers={LAYERS}", f"hyperparameters.width={WIDTH}",
                    f"hyperparameters.heads={HEADS}", "resources.ranks=1", "resources.threads_per_rank=2",
                    f"batch.global={args.batch}", "batch.lanes=1"):
        command += ["--set", setting]
    done = subprocess.run(command, capture_output=True, text=True)
    if done.returncode != 0:
        sys.exit(f"{' '.join(command)}: {done.stderr}")
    return json.loads(done.stdout.splitlines()[-1])["training"]["samples"][0]


def peer(venv, text, args):
    command = [os.path.join(venv, "bin", "python"), os.path.join(HERE, "peer_checkpoint.py"), "--data", text,
               "--layers", str(LAYERS), "--width", str(WIDTH), "--heads", str(HEADS),
               "--batch", str(args.batch), "--steps", str(args.steps), "--every", str(args.every)]
    done = subprocess.run(command, capture_output=True, text=True)
    if done.returncode != 0:
        sys.exit(f"{' '.join(command)}: {done.stderr}")
    return json.loads(done.stdout.splitlines()[-1])


def program(args):
    rounds = args.rounds or 7
    with tempfile.TemporaryDirectory() as folder:
        command = [os.path.abspath(args.binary), "--dir", os.path.join(folder, "cluster"), "run", "--local",
                   "--keep", "1", "--shared-folder", "--", os.path.join(os.path.abspath(args.venv), "bin", "python"),
                   os.path.join(HERE, "peer_checkpoint.py"), "--data", text_file(folder), "--layers", str(LAYERS),
                   "--width", str(WIDTH), "--heads", str(HEADS), "--batch", "1", "--turns", str(rounds)]
        done = subprocess.run(command, capture_output=True, text=True, cwd=folder)
    if done.returncode != 0:
        sys.exit(f"{' '.join(command)}: {done.stdout}{done.stderr}")
    result = json.loads(next(line[line.index("{"):] for line in done.stdout.splitlines() if '{"stalls"' in line))
    stalls = {name: [1e3 * stall for stall in found] for name, found in result["stalls"].items()}
    plain, reused, *own = stalls
    for name in own:
        results.ratio(name, stalls[name], stalls[plain], "ms", peer="`async_save`")
    results.ratio(own[0], stalls[own[0]], stalls[reused], "ms", peer="with a reused stager")


def alone(args):
    command = [args.binary, "bench", "checkpoint", "--json", "--rounds", str(args.rounds or 7)]
    samples = json.loads(subprocess.check_output(command).splitlines()[-1])["samples"]
    of = lambda key: [1e3 * sample[key] for sample in samples]
    results.figure("the stall of a built-in algorithm", of("staged"), "ms", at_most=50)
    results.ratio("writing its checkpoint", of("written"), of("written_plainly"), "ms", peer="a plain file", target=0.8)
    results.ratio("reading it, cold cache", of("read"), of("read_plainly"), "ms", peer="a plain file", target=0.83)


def main():
    parser = argparse.ArgumentParser()
    parser.add_argument("binary")
    parser.add_argument("venv")
    parser.add_argument("--rounds", type=int, help="default: 3, or 7 with --program or --alone")
    parser.add_argument("--program", action="store_true")
    parser.add_argument("--alone", action="store_true")
    parser.add_argument("--batch", type=int, default=8)
    parser.add_argument("--steps", type=int, default=30)
    parser.add_argument("--every", type=int, default=10)
    args = parser.parse_args()
    if args.program:
        return program(args)
    if args.alone:
        return alone(args)
    args.rounds = args.rounds or 3
    rows = {"Cohort": [], "PyTorch DCP async": []}
    with tempfile.TemporaryDirectory() as folder:
        text = text_file(folder)
        job = gpt_job(folder, text)
        for number in range(1, args.rounds + 1):
            rows["Cohort"].append(ours(args.binary, job, args))
            rows["PyTorch DCP async"].append(peer(args.venv, text, args))
            print(f"round {number} of {args.rounds}", file=sys.stderr)
    stalls = ([1e3 * statistics.median(sample["stalls"]) for sample in samples] for samples in rows.values())
    results.ratio("the stall of a checkpoint", *stalls, "ms", peer="`async_save`")
    for name, samples in rows.items():
        lost = [(s["step_saved"] - s["step_plain"]) * args.steps / len(s["stalls"]) for s in samples]
        results.figure(f"{name}: time lost for each checkpoint", lost, "s")


if __name__ == "__main__":
    os.environ.setdefault("COHORT_OFFLINE", "1")
    main()
    results.finish()
