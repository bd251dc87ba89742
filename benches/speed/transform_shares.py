#!/usr/bin/env python3
"""Measures how often a batch transform fetches its input, on one host and on four. Needs pyarrow."""

import argparse
import gzip
import itertools
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from harness.shared_transforms import (
    HEADER,
    HOSTS,
    TransformCluster,
    divisible_inputs,
    generate_parquet,
    generate_rows,
)


def indivisible_inputs(size: int) -> Iterator[tuple[str, dict[str, bytes], list[str]]]:
    yield "one gzip file", {"a.csv.gz": gzip.compress(HEADER + generate_rows(size), 1)}, []
    yield "one Parquet row group", {"a.parquet": generate_parquet(size, 1)}, ["--split=line"]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("program", help="the path of `cluster`")
    parser.add_argument("--mib", type=int, default=64, help="the size of each input")
    args = parser.parse_args()
    inputs = itertools.chain(divisible_inputs(args.mib << 20), indivisible_inputs(args.mib << 20))

    with (
        tempfile.TemporaryDirectory() as folder,
        TransformCluster(args.program, Path(folder)) as cluster,
    ):
        cluster.start_hosts()
        cluster.create_model()
        for description, files, options in inputs:
            outputs = []
            for instances in (1, HOSTS):
                started_at = time.monotonic()
                result = cluster.transform(files, instances, *options)
                seconds = time.monotonic() - started_at
                assert not result.error, result.error

                outputs.append(result.outputs)
                summary = f"fetched {result.fetch_ratio:.2f} times, {seconds:.1f} s"
                print(f"{description} on {instances}: {summary}", flush=True)
            assert outputs[0] == outputs[1], "the outputs differ"


if __name__ == "__main__":
    main()
