#!/usr/bin/env python3
"""Where the time of a training step goes, by operation, and how near each large part is to the limits of the machine.

Usage: benches/step_profile.py CLUSTER JOB.toml [--set KEY=VALUE …]
CLUSTER is the path of the binary `cluster`, built with `--release`. Needs Linux's `perf` and a C compiler. With more than one thread per
rank, a part of the convolutions and of the attention is counted as dense layers, and of other passes as the rest.
The figure for the optimiser is for data-parallel AdamW.
"""

import collections
import json
import math
import os
import re
import subprocess
import sys
import tempfile
from pathlib import Path

SECONDS = 12
FREQUENCY = 99
PRODUCTS = ["dense layers", "convolutions"]
# The first operation with a function in a stack.
OPERATIONS = [
    ("attention", r"ops::attention"),
    ("convolutions", r"ops::convolution|Convolution as"),
    ("norms", r"ops::norm|ops::group_norm|Norm as"),
    ("cross-entropy", r"ops::cross_entropy|CrossEntropy as"),
    ("embeddings", r"ops::embedding|ops::rotary|Embedding as|Rotary as"),
    ("dropout", r"ops::dropout"),
    ("dense layers", r"ops::linear|Linear as|ops::matmul"),
    ("gradients of passes over rows", r"ops::fused"),
    ("sums of gradients", r"flat::|parallel::gradients|parallel::buckets|parallel::scatter|collective::"),
    ("optimiser", r"optimizer|held::Held::apply|norm::"),
    ("checkpoints", r"checkpoint::"),
    ("other tensor operations", r"burn"),
    ("data", r"data::|loader"),
]


def run(*command):
    done = subprocess.run(command, capture_output=True, text=True)
    if done.returncode:
        sys.exit(done.stderr)
    return done.stdout


def result(*command):
    return json.loads([line for line in run(*command).splitlines() if line.startswith("{")][-1])


def samples(path):
    """The process, the time and the operation of each sample."""
    for sample in run("perf", "script", "-i", path, "--no-inline", "-F", "pid,time,ip,sym").strip().split("\n\n"):
        head, _, stack = sample.partition(":")
        process, time = head.split()
        names = (name for name, pattern in OPERATIONS if re.search(pattern, stack))
        # A thread looks for work for a while before it sleeps.
        innermost = "\n".join(stack.splitlines()[:3])
        is_idle = re.search("sched_yield|futex", stack) or re.search("wait_until_cold|find_work|crossbeam", innermost)
        yield process, float(time), "idle" if is_idle else next(names, "the rest")


def sizes(model):
    """The parameters of a trained model, and the operations of its matrix products for one sample, forward and backward."""
    with open(model, "rb") as file:
        shapes = {name: tensor["shape"] for name, tensor in json.loads(file.read(int.from_bytes(file.read(8), "little"))).items()}
    settings = json.loads(model.with_suffix(".json").read_text())["parameters"]

    def uses(name):
        """How often a sample is multiplied with a matrix."""
        if "architecture" in settings:
            is_tied = name.startswith("embedding.tokens") and "head.output.weight" not in shapes
            return settings["architecture"]["sequence_length"] * (is_tied or not name.startswith("embedding"))
        sides = [settings["geometry"][side] for side in ("height", "width")]
        stride = settings["network"].get("stem_stride") or (2 if min(sides) >= 16 else 1)
        stride <<= int(name.split(".")[1]) if name.startswith("stages") else 0
        return 1 if name.startswith("head") else math.prod(math.ceil(side / stride) for side in sides)

    products = sum(6 * math.prod(shape) * uses(name) for name, shape in shapes.items() if len(shape) > 1)
    return sum(map(math.prod, shapes.values())), products


def main():
    if len(sys.argv) < 3:
        sys.exit(__doc__)
    binary, job, *settings = sys.argv[1:]
    # Without its copy of the program, `perf` cannot read the stacks.
    subprocess.run(["perf", "buildid-cache", "--add", binary], capture_output=True)
    with tempfile.TemporaryDirectory(prefix="cohort-profile-") as folder:
        path, limits = os.path.join(folder, "samples"), os.path.join(folder, "limits")
        run("cc", "-O3", "-march=native", "-ffp-contract=fast", Path(__file__).with_name("limits.c"), "-o", limits)
        peak, bandwidth = map(float, run(limits).split())
        trained = result(binary, "--dir", folder, "--json", "submit", "--local", job, *settings, "--set", "stop.max_steps=1")
        parameters, products = sizes(Path(trained["model"]))
        bench = [binary, "bench", "train", job, "--json", *settings, "--steps"]
        steps = max(3, int(SECONDS / result(*bench, "2")["step_median"]))
        record = ["perf", "record", "-q", "-e", "cpu-clock", "-F", str(FREQUENCY), "--call-graph", "dwarf,16384", "-o", path]
        # `perf` cannot read the stacks if processes have the same program at different addresses.
        report = result(*record, "--", "setarch", "-R", *bench, str(steps))
        sampled = list(samples(path))
    ranks = {process for process, _, name in sampled if name in PRODUCTS}
    sampled = [(time, name) for process, time, name in sampled if process in ranks]
    # Only the measured steps, which end with the last matrix product.
    step, threads = report["step_median"], report["ranks"] * report["threads_per_rank"]
    end = max(time for time, name in sampled if name in PRODUCTS)
    seconds = step * report["steps"]
    found = collections.Counter(name for time, name in sampled if end - seconds < time <= end)
    found["idle"] += max(0, round(seconds * threads * FREQUENCY) - found.total())
    print(f"{report['ranks']} × {report['threads_per_rank']} threads, {step * 1000:.1f} ms per step\n")
    print("| operation | share of all threads |\n|---|---|")
    for name, count in found.most_common():
        print(f"| {name} | {100 * count / found.total():.1f} % |")
    print()
    if found["the rest"] > found.total() / 4:
        sys.exit("too many samples belong to no operation: perf could not read their stacks; try again")
    # The norm reads the gradient. AdamW reads it, the weight and two moments, and writes three of them.
    for what, names, amount, limit, unit in [
        ("matrix products", PRODUCTS, products * report["global_batch"], peak, "GFLOP/s"),
        ("optimiser", ["optimiser"], 8 * 4 * parameters * report["ranks"], bandwidth, "GB/s"),
    ]:
        if spent := step * threads * sum(found[name] for name in names) / found.total():
            print(f"{what}: {amount / spent / 1e9:.1f} {unit} per thread, {100 * amount / spent / limit:.0f} % of the "
                  f"{limit / 1e9:.1f} that one thread can reach")


if __name__ == "__main__":
    os.environ.setdefault("COHORT_OFFLINE", "1")
    main()
