#!/usr/bin/env python3
"""What the check of rights costs an endpoint: requests per second with roles on and a member's key, beside those to a
cluster without roles and without credentials. The model is a linear one, so that the gateway does much of the work.

Needs wrk.
"""

import argparse
import contextlib
import json
import os
import pathlib
import re
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator

JOB = """
name = "line"
algorithm = "linear-learner"
[channels]
train = { uri = "train.csv" }
[hyperparameters]
predictor_type = "regressor"
epochs = 1
"""
WRK = 'wrk.method = "POST"; wrk.body = "1,2"; wrk.headers["Content-Type"] = "text/csv"\n'


@contextlib.contextmanager
def endpoint(program: str, folder: pathlib.Path, has_roles: bool) -> Iterator[list[str]]:
    """Starts a cluster with the endpoint. Gives the arguments with which wrk calls it."""
    cluster = [program, "--dir", str(folder / f"roles-{has_roles}")]

    def ask(line: str) -> str:
        words = [*cluster, "--json", *line.split()]
        ended = subprocess.run(words, cwd=folder, capture_output=True, text=True, check=False)
        if ended.returncode:
            sys.exit(f"{line}: {ended.stdout}{ended.stderr}")
        return ended.stdout.splitlines()[-1]

    quiet = subprocess.DEVNULL
    up = subprocess.Popen([*cluster, "up", "--port", "0"], stdout=quiet, stderr=quiet)
    try:
        while (
            subprocess.call([*cluster, "workers"], stdout=quiet, stderr=quiet) and up.poll() is None
        ):
            time.sleep(0.2)
        ask("submit job.toml --follow")
        arguments = [json.loads(ask("deploy line"))["url"]]
        if has_roles:
            ask("user add ada --administrator")
            ask("user add ann --role default=member")
            # So high that no request is refused, while each is counted.
            key = json.loads(ask("key create --user ann --rate 1000000"))["key"]
            ask("roles on")
            arguments += ["-H", f"Authorization: Bearer {key}"]
        yield arguments
    finally:
        up.terminate()
        up.wait()


def measure(arguments: list[str], folder: pathlib.Path, given: argparse.Namespace) -> float:
    load = ["wrk", "-t1", f"-c{given.connections}", f"-d{given.seconds}s", "-s", "post.lua"]
    told = subprocess.check_output([*load, *arguments], cwd=folder, text=True)
    found = re.search(r"Requests/sec:\s+([\d.]+)", told)
    if not found or "Non-2xx" in told or "Socket errors" in told:
        sys.exit(told)
    return float(found[1])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("cluster", type=pathlib.Path, help="the path of the program")
    parser.add_argument(
        "--before", type=pathlib.Path, help="another program for the cluster without roles"
    )
    parser.add_argument("--rounds", type=int, default=20)
    parser.add_argument("--seconds", type=int, default=1, help="of each turn")
    parser.add_argument("--connections", type=int, default=32)
    given = parser.parse_args()
    with contextlib.ExitStack() as stack:
        folder = pathlib.Path(stack.enter_context(tempfile.TemporaryDirectory()))
        rows = "".join(f"{row + row % 7},{row},{row % 7}\n" for row in range(200))
        for name, text in {"job.toml": JOB, "train.csv": rows, "post.lua": WRK}.items():
            (folder / name).write_text(text)
        programs = {False: given.before or given.cluster, True: given.cluster}
        calls = {
            has_roles: stack.enter_context(endpoint(str(program.resolve()), folder, has_roles))
            for has_roles, program in programs.items()
        }
        rates: dict[bool, list[float]] = {False: [], True: []}
        for number in range(given.rounds + 1):
            # Whoever comes second could gain or lose by that.
            for has_roles in [False, True][:: -1 if number % 2 else 1]:
                rates[has_roles].append(measure(calls[has_roles], folder, given))
    # The first round warms up.
    off, on = rates[False][1:], rates[True][1:]
    for name, found in {"without roles": off, "with a key": on}.items():
        print(
            f"{name:14} {statistics.median(found):8.0f} requests/s ({min(found):.0f} to {max(found):.0f})"
        )
    costs = [100 * (1 - checked / free) for free, checked in zip(off, on, strict=True)]
    error = statistics.pstdev(costs) / len(costs) ** 0.5
    print(
        f"the check costs {statistics.median(costs):.1f} % of the requests (standard error {error:.1f})"
    )


if __name__ == "__main__":
    os.environ.setdefault("COHORT_OFFLINE", "1")
    main()
