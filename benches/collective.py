"""Cohort's collectives beside Gloo's: the same operations, sizes and loop, alternating, in one run.

Usage: benches/collective.py CLUSTER_BINARY PYTORCH_VENV [--rounds N] [--transport shm|tcp|auto]
       [--ranks 2,4] [--ops …] [--sizes …]
Needs a C compiler. Exits with 1 if a target is missed.
"""

import argparse
import json
import os
import statistics
import subprocess
import sys
import tempfile

import results

HERE = os.path.dirname(os.path.abspath(__file__))
OPS = "all_reduce,reduce_scatter,all_gather,all_to_all,broadcast,barrier"
SIZES = {"shm": "4KiB,64KiB,1MiB,64MiB", "tcp": "4KiB,64KiB,1MiB,4MiB,16MiB,64MiB"}
KIB, MIB = 1 << 10, 1 << 20
# Of a barrier, and of an all-reduce up to each number of bytes: how many times faster than Gloo.
SHM_TARGETS = {
    2: (20, [(4 * KIB, 20), (64 * KIB, 10), (MIB, 5), (64 * MIB, 5)]),
    4: (20, [(MIB, 10), (64 * MIB, 3)]),
}
# For this case, such a percentage of the memory's bandwidth is as good as the target.
BOUND_BY_MEMORY, SHARE = ("shm", "all_reduce", 64 * MIB, 2), 80
# Over TCP nothing is slower than Gloo.
TCP_TARGETS = [(4 * KIB, 10), (MIB - 1, 1), (4 * MIB, 1.5)]


def target(transport, op, size, ranks):
    """How many times faster than Gloo it should be; none if nothing is promised."""
    if transport == "tcp":
        least = [ratio for upto, ratio in TCP_TARGETS if size <= upto] if op == "all_reduce" else []
        return least[0] if least else 1
    barrier, steps = SHM_TARGETS.get(ranks, (None, []))
    if op == "barrier":
        return barrier
    least = [ratio for upto, ratio in steps if size <= upto] if op == "all_reduce" else []
    return least[0] if least else None


def output(command):
    done = subprocess.run(command, capture_output=True, text=True)
    if done.returncode:
        sys.exit(f"{' '.join(command)}: {done.stderr or done.stdout}")
    return json.loads([l for l in done.stdout.splitlines() if l.startswith("{")][-1])["rows"]


def ours(args, ranks, shared):
    return output([args.binary, "bench", "collective", "--json", "--transport", args.transport,
                   "--ranks", str(ranks), *shared])


def theirs(args, ranks, shared):
    script = os.path.join(HERE, "peer_collective.py")
    return output([f"{args.venv}/bin/python", script, "--ranks", str(ranks), *shared])


def bandwidth():
    """The bytes per second that two processes together read from memory and write to it, at best."""
    with tempfile.TemporaryDirectory() as folder:
        limits = os.path.join(folder, "limits")
        subprocess.run(["cc", "-O3", "-march=native", "-ffp-contract=fast", os.path.join(HERE, "limits.c"), "-o", limits], check=True)
        both = [subprocess.Popen(limits, stdout=subprocess.PIPE) for _ in range(2)]
        return sum(float(one.communicate()[0].split()[1]) for one in both)


def size_name(size):
    return "" if size == 0 else f" of {size // MIB} MiB" if size >= MIB else f" of {size // KIB} KiB"


def report(mine, peer, ranks, limits):
    op, size, transport = mine[0]["op"], mine[0]["bytes"], mine[0]["transport"]
    assert all(row["op"] == op for row in peer), f"{op} beside {peer[0]['op']}"
    name, least = f"{op.replace('_', '-')}{size_name(size)}, {ranks} ranks", target(transport, op, size, ranks)
    own, other = ([1e6 * row["median"] for row in rows] for rows in (mine, peer))
    if (transport, op, size, ranks) != BOUND_BY_MEMORY:
        results.ratio(name, own, other, "µs", peer="Gloo", target=least)
        return
    # Each rank must read its buffer and write it once.
    shares = [100 * 2 * size * ranks / row["median"] / limit for limit, row in zip(limits, mine)]
    is_bound = statistics.median(shares) >= SHARE
    row = results.ratio(name, own, other, "µs", peer="Gloo", target=None if is_bound else least)
    results.figure(f"{name}: share of {statistics.median(limits) / 1e9:.0f} GB/s", shares, "%",
                   at_least=SHARE if is_bound or not row.met else None)


def main():
    parser = argparse.ArgumentParser()
    parser.add_argument("binary")
    parser.add_argument("venv")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--transport", default="shm", choices=("shm", "tcp", "auto"))
    parser.add_argument("--ranks", default="2,4")
    parser.add_argument("--ops", default=OPS)
    parser.add_argument("--sizes")
    args = parser.parse_args()
    sizes = args.sizes or SIZES["tcp" if args.transport == "tcp" else "shm"]
    shared = ["--ops", args.ops, "--sizes", sizes]
    for ranks in (int(text) for text in args.ranks.split(",")):
        a, b, limits = [], [], []
        for _ in range(args.rounds):
            a.append(ours(args, ranks, shared))
            if ranks == 2:
                limits.append(bandwidth())
            b.append(theirs(args, ranks, shared))
        # Both measure the same cases in the same order; what does not divide is cut off differently.
        for mine, peer in zip(zip(*a), zip(*b)):
            report(mine, peer, ranks, limits)
    results.finish()


if __name__ == "__main__":
    os.environ.setdefault("COHORT_OFFLINE", "1")
    main()
