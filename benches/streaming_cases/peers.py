"""Compares Cohort's loader at its defaults with the fastest settings of MosaicML Streaming and LitData.

Short trials rank the peers' settings. The best then take turns with Cohort. Each turn is one shuffled
epoch in a new process, with an empty cache on tmpfs. The time of Python's imports is not counted.
"""

import copy
import itertools
import json
import math
import multiprocessing
import os
import statistics
import tempfile
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from typing import TypeVar

import results
from harness.generated_s3 import GeneratedObject, GeneratedS3

from . import peer_loaders
from .common import GIB, Benchmark, limited_disk
from .datasets import DISTINCT_SEQUENCES, IMAGES_PER_SHARD, SEQUENCES_PER_GIB, Dataset
from .peer_loaders import LITDATA, MOSAIC, Setting
from .scan import Host, Timing

# With fewer images, Cohort would use the smaller chunks of a small dataset.
EPOCH_SAMPLES = {"tokens": 4 * SEQUENCES_PER_GIB, "tars": 36_000, "folders": 36_000}
# Large enough that the peers never evict a shard.
DISK_BYTES = 8 * GIB
TRIAL_SECONDS = 2.0

Result = TypeVar("Result")


def run_in_new_process(function: Callable[..., Result], *arguments: object) -> Result:
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload(["litdata", "streaming", "torchvision", "boto3"])
    with ProcessPoolExecutor(1, context) as executor:
        return executor.submit(function, *arguments).result()


def peer_environment(server: GeneratedS3) -> dict[str, str]:
    return {
        "AWS_ENDPOINT_URL": server.url,
        "S3_ENDPOINT_URL": server.url,
        "AWS_ACCESS_KEY_ID": "test",
        "AWS_SECRET_ACCESS_KEY": "test",
        "AWS_DEFAULT_REGION": "us-east-1",
        "AWS_EC2_METADATA_DISABLED": "true",
        "HF_HUB_OFFLINE": "1",
        "HF_HUB_DISABLE_TELEMETRY": "1",
        "LITDATA_DISABLE_VERSION_CHECK": "1",
        # The workers occupy the CPUs, so PyTorch's threads would only compete with them.
        "OMP_NUM_THREADS": "1",
        "PYTHONWARNINGS": "ignore::UserWarning",
    }


def serve_peer_dataset(server: GeneratedS3, library: str, dataset: Dataset) -> None:
    """Has the library write one shard, and repeats that shard in its index."""
    with tempfile.TemporaryDirectory() as folder:
        run_in_new_process(peer_loaders.write_shard, library, dataset.kind, folder)
        index = json.loads(Path(folder, "index.json").read_text())
        (shard_path,) = Path(folder).glob("*.mds" if library == MOSAIC else "*.bin")
        shard = GeneratedObject.from_bytes(shard_path.read_bytes())

    entries = index["shards" if library == MOSAIC else "chunks"]
    template = entries.pop()
    shard_samples = DISTINCT_SEQUENCES if dataset.kind == "tokens" else IMAGES_PER_SHARD
    for number in range(dataset.samples // shard_samples):
        entry = copy.deepcopy(template)
        if library == MOSAIC:
            name = entry["raw_data"]["basename"] = f"shard.{number:05}.mds"
        else:
            name = entry["filename"] = f"chunk-0-{number}.bin"
        entries.append(entry)
        server.objects[f"{library}/{name}"] = shard

    server.objects[f"{library}/index.json"] = GeneratedObject.from_bytes(json.dumps(index).encode())


def time_peer(setting: Setting, dataset: Dataset, normalize: bool, max_seconds: float) -> Timing:
    with limited_disk(DISK_BYTES) as cache:
        timing = run_in_new_process(
            peer_loaders.read_epoch, setting, dataset, str(cache), normalize, max_seconds
        )
    print(f"  {setting}: {timing}")
    return timing


def choose_finalists(dataset: Dataset, normalize: bool) -> list[Setting]:
    """Returns the fastest setting, and the fastest of the others if the startup counts."""
    trials = {
        setting: time_peer(setting, dataset, normalize, TRIAL_SECONDS)
        for setting in peer_loaders.SETTINGS
    }
    fastest = max(trials, key=lambda setting: trials[setting].steady_rate)
    del trials[fastest]

    def epoch_seconds(setting: Setting) -> float:
        return trials[setting].startup_seconds + dataset.samples / trials[setting].steady_rate

    return [fastest, min(trials, key=epoch_seconds)]


def compare(benchmark: Benchmark, kind: str, normalize: bool) -> None:
    os.environ.update(peer_environment(benchmark.server))
    with limited_disk(DISK_BYTES) as folder:
        host = Host(benchmark, folder)
        dataset = host.prepare(kind, benchmark.scaled(EPOCH_SAMPLES[kind]))
        for library in (MOSAIC, LITDATA):
            serve_peer_dataset(benchmark.server, library, dataset)

        finalists = choose_finalists(dataset, normalize)
        ours: list[Timing] = []
        theirs: dict[Setting, list[Timing]] = {setting: [] for setting in finalists}
        for _ in range(benchmark.rounds):
            result = host.scan(dataset)
            print(f"  Cohort: {result}")
            ours.append(result.timing)
            for setting in finalists:
                theirs[setting].append(time_peer(setting, dataset, normalize, math.inf))

    for run in itertools.chain(ours, *theirs.values()):
        assert abs(run.samples - dataset.samples) <= dataset.rank_batch

    report_against_fastest(str(dataset), ours, theirs, lambda run: run.steady_rate)
    report_against_fastest(f"{dataset}, with startup", ours, theirs, lambda run: run.overall_rate)


def report_against_fastest(
    name: str,
    ours: list[Timing],
    theirs: dict[Setting, list[Timing]],
    rate: Callable[[Timing], float],
) -> None:
    fastest = max(theirs, key=lambda setting: statistics.median(map(rate, theirs[setting])))
    our_rates = [rate(run) for run in ours]
    peer_rates = [rate(run) for run in theirs[fastest]]
    results.ratio(name, our_rates, peer_rates, "samples/s", peer=fastest.library)
