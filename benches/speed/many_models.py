#!/usr/bin/env python3
"""Serves many scikit-learn models with memory for only a few, and checks every response and the memory use.

Usage: benches/speed/many_models.py CLUSTER [--models 2000] [--room 50] [--callers 4]

Needs scikit-learn. Each model is a 1 MB archive in a folder, with its own weights. Memory is the total proportional
set size (PSS) of the replica's Python processes, sampled up to four times a second. Exits with 1 if a response is
wrong or the memory exceeds the limit.
"""

import argparse
import contextlib
import http.client
import io
import json
import os
import random
import statistics
import sys
import tarfile
import tempfile
import threading
import time
import urllib.parse
import zlib
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import joblib
import numpy
from sklearn.linear_model import LinearRegression

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from harness.cluster import Cluster

# 1 MB of weights.
FEATURES = 1250
OUTPUTS = 100
MIB = 1 << 20


def model_weights(model_index: int) -> numpy.ndarray:
    return numpy.random.default_rng(model_index).random((OUTPUTS, FEATURES))


def build_model_archive(model_index: int) -> bytes:
    model = LinearRegression()
    model.coef_, model.intercept_, model.n_features_in_ = model_weights(model_index), 0.0, FEATURES

    model_buffer = io.BytesIO()
    tar_buffer = io.BytesIO()
    joblib.dump(model, model_buffer)
    with tarfile.open(fileobj=tar_buffer, mode="w") as tar:
        entry = tarfile.TarInfo("model.joblib")
        entry.size = model_buffer.tell()
        tar.addfile(entry, io.BytesIO(model_buffer.getvalue()))

    # Random weights do not repeat, so skip the search for matches. Decompression takes just as long.
    deflate = zlib.compressobj(1, wbits=31, strategy=zlib.Z_HUFFMAN_ONLY)
    return bytes(deflate.compress(tar_buffer.getvalue()) + deflate.flush())


def process_tree(root_pid: int) -> list[int]:
    pids = [root_pid]
    for pid in pids:
        with contextlib.suppress(OSError):
            for path in Path(f"/proc/{pid}/task").glob("*/children"):
                pids += map(int, path.read_text().split())
    return pids


def measure_python_memory(cluster_pid: int) -> tuple[int, int]:
    """Returns the total bytes used by the Python processes, and how many of them hold a model."""
    sizes = []
    for pid in process_tree(cluster_pid):
        with contextlib.suppress(OSError, IndexError):
            if Path(f"/proc/{pid}/comm").read_text().startswith("python"):
                text = Path(f"/proc/{pid}/smaps_rollup").read_text()
                sizes.append(int(text.split("\nPss:")[1].split()[0]) << 10)
    # The parent process holds only the libraries.
    return sum(sizes), len(sizes) - 1


class EndpointClient:
    def __init__(self, url: str) -> None:
        self.url = urllib.parse.urlsplit(url)
        self.connection = http.client.HTTPConnection(self.url.netloc)
        self.wrong = 0

    def ask(self, model_index: int) -> float:
        """Requests a prediction, checks it, and returns the latency in milliseconds."""
        row = numpy.random.default_rng().integers(0, 10, FEATURES)
        body = ",".join(map(str, row.tolist())).encode()
        headers = {
            "Content-Type": "text/csv",
            "X-Amzn-SageMaker-Target-Model": f"{model_index}.tar.gz",
        }

        started_at = time.perf_counter()
        while True:
            self.connection.request("POST", self.url.path, body, headers)
            response = self.connection.getresponse()
            text = response.read()
            # Retry while the model is not ready, as boto3 does.
            if response.status != 429:
                break
        latency_ms = 1e3 * (time.perf_counter() - started_at)

        expected = model_weights(model_index) @ row
        if response.status != 200 or not numpy.allclose(json.loads(text), expected, 1e-9, 0):
            self.wrong += 1
            print(f"model {model_index}: {response.status} {text[:200]!r}")
        return latency_ms


def format_latencies(times: list[float]) -> str:
    median, p99 = numpy.percentile(times, [50, 99])
    return f"median {median:.1f} ms, 99 % {p99:.1f} ms, at most {max(times):.1f} ms"


def run_benchmark(args: argparse.Namespace, cluster: Cluster, cluster_pid: int) -> bool:
    # Make the replicas use this script's Python.
    path = os.path.dirname(sys.executable) + os.pathsep + os.environ["PATH"]
    cluster.env |= {"PATH": path, "VIRTUAL_ENV": sys.prefix}

    models = cluster.folder / "shops"
    models.mkdir()
    with ThreadPoolExecutor(os.cpu_count()) as pool:
        paths = [models / f"{model_index}.tar.gz" for model_index in range(args.models)]
        list(
            pool.map(
                lambda path, n: path.write_bytes(build_model_archive(n)), paths, range(args.models)
            )
        )

    # Derive the limit from the memory that the libraries and one model use on this machine.
    probe_client = EndpointClient(
        cluster.run_json("deploy", "shops", "--many", "--name", "probe")["url"]
    )
    sizes = []
    for model_index in range(9):
        probe_client.ask(model_index)
        time.sleep(0.5 if model_index == 0 else 0)
        sizes.append(measure_python_memory(cluster_pid)[0])

    bytes_per_model = int(statistics.median(numpy.diff(sizes[3:])))
    parent_pid = next(
        pid for pid in process_tree(cluster_pid) if "python" in os.readlink(f"/proc/{pid}/exe")
    )
    library_bytes = (
        int(Path(f"/proc/{parent_pid}/status").read_text().split("VmRSS:")[1].split()[0]) << 10
    )
    limit = library_bytes + args.room * bytes_per_model * 20 // 19
    print(
        f"libraries: {library_bytes / MIB:.0f} MiB; a model: {bytes_per_model / MIB:.1f} MiB; limit: {limit / MIB:.0f} MiB"
    )

    cluster.run_json("stop", "probe")
    while measure_python_memory(cluster_pid)[0]:
        time.sleep(0.1)

    limit_flags = ["--model-memory", str(limit), "--model-disk", f"{4 * args.room}MB"]
    url = cluster.run_json("deploy", "shops", "--many", *limit_flags)["url"]
    clients = [EndpointClient(url) for _ in range(args.callers)]
    print(f"the first model, with the imports: {clients[0].ask(0):.0f} ms")
    time.sleep(2)

    # Time these requests before starting the memory sampler, which uses much of a core. Once the memory is full,
    # each request also evicts a model.
    timed_model_count = min(args.models, 4 * args.room)
    cold_latencies = [clients[0].ask(model_index) for model_index in range(1, timed_model_count)]
    print(f"{len(cold_latencies)} cold models: {format_latencies(cold_latencies)}")
    print(
        f"a model in memory: {format_latencies([clients[0].ask(timed_model_count - 1) for _ in range(200)])}"
    )

    samples = [measure_python_memory(cluster_pid)]
    done = threading.Event()

    def sample_memory() -> None:
        while not done.wait(0.25):
            samples.append(measure_python_memory(cluster_pid))

    watcher = threading.Thread(target=sample_memory, daemon=True)
    watcher.start()

    # Request every model once, plus as many requests spread over a few popular models.
    requested_models = [*range(args.models), *random.choices(range(args.room // 3), k=args.models)]
    random.shuffle(requested_models)
    started_at = time.monotonic()
    with ThreadPoolExecutor(args.callers) as pool:
        requests_by_client = [
            requested_models[start :: args.callers] for start in range(args.callers)
        ]
        list(
            pool.map(
                lambda client, requests: list(map(client.ask, requests)),
                clients,
                requests_by_client,
            )
        )
    seconds = time.monotonic() - started_at
    done.set()
    watcher.join()

    wrong_responses = probe_client.wrong + sum(client.wrong for client in clients)
    peak = max(samples)[0]
    counts = [count for _, count in samples]
    print(
        f"{len(requested_models)} requests for {args.models} models in {seconds:.0f} s: {wrong_responses} wrong"
    )
    print(f"memory in {len(samples)} samples: at most {peak / MIB:.0f} of {limit / MIB:.0f} MiB")
    print(f"models in memory: median {statistics.median(counts):.0f}, at most {max(counts)}")
    return not wrong_responses and peak <= limit


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("cluster", type=os.path.abspath)
    parser.add_argument("--models", type=int, default=2000)
    parser.add_argument("--room", type=int, default=50, help="models for which there is memory")
    parser.add_argument("--callers", type=int, default=4)
    args = parser.parse_args()

    with tempfile.TemporaryDirectory() as folder:
        cluster = Cluster(args.cluster, Path(folder))
        with cluster.up() as cluster_pid:
            passed = run_benchmark(args, cluster, cluster_pid)
    sys.exit(not passed)


if __name__ == "__main__":
    main()
