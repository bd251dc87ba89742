#!/usr/bin/env python3
"""Compares Cohort's S3 server with SeaweedFS: PUT and GET of small and large objects, in turns on the same disk.

boto3 builds and signs the requests, with its default checksums. wrk replays those for small objects, and threads send
those for large ones.

Both servers have an object's content on the disk before they respond, and neither waits for its index or folder entry.
The S3 gateway of SeaweedFS 4.18 ignores `fs.configure -fsync`, so its volume files get the attribute `chattr +S`
instead. The temporary folder must be on a file system that has this attribute, such as ext4 or XFS.

Requires boto3, wrk, chattr and weed.
"""

import argparse
import os
import random
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import results
from harness import object_stores
from harness.cluster import wait_until
from harness.http_load import Request, replay, sign
from harness.object_stores import BUCKET, StoreHarness

# The number of volumes that SeaweedFS creates for a bucket without replication.
SEAWEEDFS_VOLUMES = 7
SMALL_BYTES = 4 << 10
SMALL_OBJECTS = 500
SMALL_CONNECTIONS = 8
LARGE_OBJECTS = 2
# Reads are much faster than writes, so a turn repeats them.
LARGE_READS_PER_OBJECT = 8


@dataclass
class ObjectRequests:
    """The requests that write and read a set of objects on one server."""

    puts: list[Request]
    gets: list[Request]

    def reads_match_writes(self) -> bool:
        return all(get.send() == put.body for put, get in zip(self.puts, self.gets, strict=True))


def start_cohort(harness: StoreHarness) -> Any:
    harness.store = "folder"
    harness.up("cluster")
    env = harness.ask("cluster", "env")

    keys = env["AWS_ACCESS_KEY_ID"], env["AWS_SECRET_ACCESS_KEY"]
    client = object_stores.client(env["AWS_ENDPOINT_URL"], *keys)
    client.create_bucket(Bucket=BUCKET)
    return client


def start_seaweedfs(harness: StoreHarness, should_flush: bool) -> Any:
    port = object_stores.start_seaweedfs(harness, {})
    client = object_stores.client(f"http://127.0.0.1:{port}")
    object_stores.create_first_object(client)

    # The first object makes SeaweedFS create the bucket's volumes, which hold the whole run.
    wait_until("the volumes", lambda: len(list_volumes(harness)) == SEAWEEDFS_VOLUMES)
    if should_flush:
        harness.run("chattr", "+S", *map(str, list_volumes(harness)))
    return client


def list_volumes(harness: StoreHarness) -> list[Path]:
    return sorted((harness.folder / "weed").glob(f"{BUCKET}_*.dat"))


def create_objects(client: Any, contents: list[bytes]) -> ObjectRequests:
    requests = ObjectRequests([], [])
    for number, content in enumerate(contents):
        key = f"{len(content)}/{number}"
        requests.puts.append(sign(client, "put_object", Bucket=BUCKET, Key=key, Body=content))
        requests.gets.append(sign(client, "get_object", Bucket=BUCKET, Key=key))
        requests.puts[-1].send()
    return requests


def measure_transfers(requests: list[Request], mebibytes_each: int) -> float:
    """Sends the requests on `LARGE_OBJECTS` connections, and returns the MiB per second."""
    started_at = time.perf_counter()
    with ThreadPoolExecutor(LARGE_OBJECTS) as pool:
        list(pool.map(Request.send_and_discard, requests))
    return len(requests) * mebibytes_each / (time.perf_counter() - started_at)


def compare(
    name: str,
    unit: str,
    servers: list[ObjectRequests],
    measure: Callable[[ObjectRequests], float],
    rounds: int,
) -> None:
    our_rates: list[float] = []
    their_rates: list[float] = []
    turns = list(zip(servers, [our_rates, their_rates], strict=True))
    for _ in range(rounds):
        for server, rates in turns:
            rates.append(measure(server))
        # Alternate the order, in case running second affects the result.
        turns.reverse()

    results.ratio(name, our_rates, their_rates, unit, peer="SeaweedFS", target=1)


def compare_small_objects(clients: list[Any], args: argparse.Namespace) -> None:
    contents = [random.randbytes(SMALL_BYTES) for _ in range(SMALL_OBJECTS)]
    servers = [create_objects(client, contents) for client in clients]

    def measure(requests: list[Request]) -> float:
        return replay(requests, SMALL_CONNECTIONS, args.seconds).requests_per_second

    compare("S3 PUT of 4 KiB", "requests/s", servers, lambda it: measure(it.puts), args.rounds)
    compare("S3 GET of 4 KiB", "requests/s", servers, lambda it: measure(it.gets), args.rounds)
    results.check("small objects are read back", all(it.reads_match_writes() for it in servers))


def compare_large_objects(clients: list[Any], args: argparse.Namespace) -> None:
    contents = [random.randbytes(args.mib << 20) for _ in range(LARGE_OBJECTS)]
    servers = [create_objects(client, contents) for client in clients]

    def measure_puts(server: ObjectRequests) -> float:
        return measure_transfers(server.puts, args.mib)

    def measure_gets(server: ObjectRequests) -> float:
        return measure_transfers(server.gets * LARGE_READS_PER_OBJECT, args.mib)

    compare(f"S3 PUT of {args.mib} MiB", "MiB/s", servers, measure_puts, args.rounds)
    compare(f"S3 GET of {args.mib} MiB", "MiB/s", servers, measure_gets, args.rounds)
    results.check("large objects are read back", all(it.reads_match_writes() for it in servers))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("cluster", type=Path, help="the path of the program")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=int, default=3, help="of each turn with small objects")
    parser.add_argument("--mib", type=int, default=64, help="the size of a large object")
    parser.add_argument(
        "--peer-without-flush", action="store_true", help="let SeaweedFS respond from memory"
    )
    parser.add_argument("--seaweedfs", type=Path, help="the folder of `weed`, if not on the PATH")
    args = parser.parse_args()
    if args.seaweedfs:
        os.environ["PATH"] = f"{args.seaweedfs.resolve()}{os.pathsep}{os.environ['PATH']}"

    with object_stores.create_harness(str(args.cluster.resolve())) as harness:
        clients = [start_cohort(harness), start_seaweedfs(harness, not args.peer_without_flush)]
        volumes = list_volumes(harness)

        compare_small_objects(clients, args)
        compare_large_objects(clients, args)
        results.check("SeaweedFS has added no volume", list_volumes(harness) == volumes)
    results.finish()


if __name__ == "__main__":
    main()
