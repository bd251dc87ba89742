#!/usr/bin/env python3
"""Measures the throughput cost of permission checks on an endpoint.

Compares requests per second with roles enabled and a member's key against a cluster without roles or credentials.
The model is linear, so that the gateway does much of the work.

Needs wrk.
"""

import argparse
import contextlib
import os
import pathlib
import statistics
import subprocess
import sys
import tempfile
from collections.abc import Iterator

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parents[1]))

from harness.cluster import Cluster
from harness.endpoint_load import JOB_TOML, WRK_SCRIPT, measure_throughput


@contextlib.contextmanager
def serve_endpoint(binary: str, folder: pathlib.Path, has_roles: bool) -> Iterator[list[str]]:
    """Starts a cluster with the endpoint, and yields the wrk arguments for calling it."""
    cluster = Cluster(binary, folder, "--dir", str(folder / f"roles-{has_roles}"))
    with cluster.up(stderr=subprocess.DEVNULL):
        cluster.run_json("submit", "job.toml", "--follow")
        wrk_arguments = [cluster.run_json("deploy", "line")["url"]]
        if has_roles:
            cluster.run_json("user", "add", "ada", "--administrator")
            cluster.run_json("user", "add", "ann", "--role", "default=member", "--without-roles")
            # With this rate limit, every request is counted but none is rejected.
            key = cluster.run_json("key", "create", "--user", "ann", "--rate", "1000000")["key"]
            cluster.run_json("roles", "on", "--strict=false")
            wrk_arguments += ["-H", f"Authorization: Bearer {key}"]
        yield wrk_arguments


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("cluster", type=pathlib.Path, help="the path of the program")
    parser.add_argument(
        "--before", type=pathlib.Path, help="another program for the cluster without roles"
    )
    parser.add_argument("--rounds", type=int, default=20)
    parser.add_argument("--seconds", type=int, default=1, help="of each turn")
    parser.add_argument("--connections", type=int, default=32)
    args = parser.parse_args()

    with contextlib.ExitStack() as stack:
        folder = pathlib.Path(stack.enter_context(tempfile.TemporaryDirectory()))
        rows = "".join(f"{row + row % 7},{row},{row % 7}\n" for row in range(200))
        for name, text in {"job.toml": JOB_TOML, "train.csv": rows, "post.lua": WRK_SCRIPT}.items():
            (folder / name).write_text(text)

        binaries = {False: args.before or args.cluster, True: args.cluster}
        arguments_by_mode = {
            has_roles: stack.enter_context(serve_endpoint(str(binary.resolve()), folder, has_roles))
            for has_roles, binary in binaries.items()
        }

        rates: dict[bool, list[float]] = {False: [], True: []}
        for round_index in range(args.rounds + 1):
            # Alternate the order, in case running second affects the result.
            for has_roles in [False, True][:: -1 if round_index % 2 else 1]:
                rates[has_roles].append(
                    measure_throughput(arguments_by_mode[has_roles], folder, args)
                )

    # Discard the warm-up round.
    rates_without_roles = rates[False][1:]
    rates_with_roles = rates[True][1:]
    for name, samples in {
        "without roles": rates_without_roles,
        "with a key": rates_with_roles,
    }.items():
        print(
            f"{name:14} {statistics.median(samples):8.0f} requests/s ({min(samples):.0f} to {max(samples):.0f})"
        )

    overhead_percentages = [
        100 * (1 - authorized_rate / baseline_rate)
        for baseline_rate, authorized_rate in zip(
            rates_without_roles, rates_with_roles, strict=True
        )
    ]
    standard_error = statistics.pstdev(overhead_percentages) / len(overhead_percentages) ** 0.5
    print(
        f"the check costs {statistics.median(overhead_percentages):.1f} % of the requests (standard error {standard_error:.1f})"
    )


if __name__ == "__main__":
    os.environ.setdefault("COHORT_OFFLINE", "1")
    main()
