"""A tiny model, and a wrk load that measures the throughput of its endpoint."""

import argparse
import pathlib
import re
import subprocess
import sys

JOB_TOML = """
name = "line"
algorithm = "linear-learner"
[channels]
train = { uri = "train.csv" }
[hyperparameters]
predictor_type = "regressor"
epochs = 1
"""
WRK_SCRIPT = 'wrk.method = "POST"; wrk.body = "1,2"; wrk.headers["Content-Type"] = "text/csv"\n'


def measure_throughput(
    wrk_arguments: list[str], folder: pathlib.Path, args: argparse.Namespace
) -> float:
    wrk_command = ["wrk", "-t1", f"-c{args.connections}", f"-d{args.seconds}s", "-s", "post.lua"]
    output = subprocess.check_output([*wrk_command, *wrk_arguments], cwd=folder, text=True)
    match = re.search(r"Requests/sec:\s+([\d.]+)", output)
    if not match or "Non-2xx" in output or "Socket errors" in output:
        sys.exit(output)
    return float(match[1])
