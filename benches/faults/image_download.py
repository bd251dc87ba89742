#!/usr/bin/env python3
"""Downloads a large image from a mock registry that expires tokens, limits rates, and cuts or stalls
connections. Counts the bytes that the registry sends.

    python3 benches/faults/image_download.py CLUSTER [GIGABYTES]

The default is 2 GB, which needs three times as much space in `TMPDIR`. Needs `cc -static`.
"""

import collections
import itertools
import resource
import sys
import tempfile
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "tests"))
import results
from harness.cluster import Cluster
from mock_registry import PROGRAM_OUTPUT, Fault, Registry, build_image

# Each layer's share of the image. Images for GPUs have a few very large layers.
LAYER_SHARES = (0.5, 0.25, 0.15, 0.07, 0.03)
# A connection breaks after this share of the image.
SHARE_BEFORE_CUT = 0.025
# Each layer's requests meet these faults in turn.
FAULT_CYCLE = (
    Fault.RESET,
    Fault.EXPIRED_TOKEN,
    Fault.RATE_LIMIT,
    Fault.CUT,
    Fault.EXPIRED_URL,
    Fault.UNAVAILABLE_UNTIL_DATE,
    Fault.CUT_WITHOUT_LENGTH,
)
CUTS_PER_CYCLE = 3


def plan_faults(layer_share: float) -> list[Fault]:
    """Returns enough faults to interrupt a layer from its start to nearly its end."""
    cycles = layer_share / SHARE_BEFORE_CUT / CUTS_PER_CYCLE
    return list(itertools.islice(itertools.cycle(FAULT_CYCLE), int(cycles * len(FAULT_CYCLE))))


def main(program: str, image_bytes: int, folder: Path) -> None:
    image = build_image(folder / "image", (int(image_bytes * share) for share in LAYER_SHARES))
    registry = Registry(image, int(image_bytes * SHARE_BEFORE_CUT))
    plans = [plan_faults(share) for share in LAYER_SHARES]
    # A stall costs a minute, so there is only one.
    plans[1].insert(0, Fault.STALL)
    registry.faults = dict(zip(image.data_layers, map(iter, plans), strict=True))

    (folder / "work").mkdir()
    cluster = Cluster(program, folder / "work")
    # An empty PATH keeps podman and docker from taking over.
    cluster.env |= {"XDG_CACHE_HOME": str(folder / "cache"), "PATH": ""}
    run = cluster.try_run("run", "--local", "--image", registry.image_name, stderr=None)

    counts = collections.Counter(fault.name.lower() for fault in registry.injected_faults)
    print(f"{registry.sent_bytes:,} bytes sent for {image.layer_bytes:,}; faults: {dict(counts)}")
    peak_kib = resource.getrusage(resource.RUSAGE_CHILDREN).ru_maxrss

    results.check("the image runs", run.stdout == PROGRAM_OUTPUT)
    results.check("the client obeys Retry-After and keeps its token", not registry.violations)
    traffic = registry.sent_bytes / image.layer_bytes
    results.figure("bytes sent for each byte of the image", traffic, at_most=1.2)
    results.figure("peak memory of the largest process", peak_kib / 1024, "MiB")


if __name__ == "__main__":
    gigabytes = float(sys.argv[2]) if len(sys.argv) > 2 else 2
    with tempfile.TemporaryDirectory() as scratch:
        main(sys.argv[1], int(gigabytes * 1e9), Path(scratch))
    results.finish()
