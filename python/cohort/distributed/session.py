"""Connects to the command's Spark cluster, and sizes the partitions."""

import math
import os
import sys
import threading
import time
from pathlib import Path

from pyspark import SparkConf, SparkContext

from ..engines.node import MIB, Node
from ..engines.spark.settings import python_memory_mib
from .channels import CHANNEL_PREFIX
from .database import PartitionedDatabase

PARTITION_BYTES = 128 * MIB
# A shuffle writes a file for each pair of partitions.
MAX_PARTITIONS = 1024
PARTITIONS_PER_CORE_OF_UNKNOWN_SIZE = 4
# About how much larger these files are as text.
COMPRESSION_RATIO = 3
COMPRESSED_SUFFIXES = (".parquet", ".gz", ".zst")
PROGRESS_SECONDS = 10
SETTINGS = {
    # The partitions are compressed already.
    "spark.rdd.compress": "false",
    "spark.shuffle.compress": "false",
    "spark.buffer.size": str(MIB),
    "spark.driver.maxResultSize": "0",
    "spark.reducer.maxSizeInFlight": "24m",
    "spark.python.worker.memory": "256m",
    # Each lost host can cost an attempt.
    "spark.stage.maxConsecutiveAttempts": "12",
    # Spark retries a fetch from a lost host three times before it recomputes the data.
    "spark.shuffle.io.retryWait": "1s",
}


def estimate_input_bytes() -> int:
    total = 0
    for name, value in os.environ.items():
        if name.startswith(CHANNEL_PREFIX):
            files = (it for it in [Path(value), *Path(value).rglob("*")] if it.is_file())
            for file in files:
                ratio = COMPRESSION_RATIO if file.suffix in COMPRESSED_SUFFIXES else 1
                total += file.stat().st_size * ratio
    return total


def choose_partition_count(input_bytes: int, cores: int) -> int:
    """Gives each core equally many partitions. The result does not depend on their number."""
    per_core = max(1, math.ceil(input_bytes / PARTITION_BYTES / cores))
    # The size of a flow's main table is not known yet if it comes from a server.
    if "COHORT_FLOW" in os.environ and f"{CHANNEL_PREFIX}SOURCE" not in os.environ:
        per_core = max(per_core, PARTITIONS_PER_CORE_OF_UNKNOWN_SIZE)
    return min(per_core * cores, MAX_PARTITIONS)


def report_progress(context: SparkContext) -> None:
    """Describes each stage that lasts longer than one interval."""
    tracker = context.statusTracker()
    previous_stages = set[int]()
    while True:
        time.sleep(PROGRESS_SECONDS)
        try:
            stages = set(tracker.getActiveStageIds())
            infos = [tracker.getStageInfo(it) for it in sorted(stages & previous_stages)]
        except Exception:  # noqa: BLE001 - Spark has stopped, and the main thread reports why
            return

        for info in filter(None, infos):
            # Commands that show no log still show the lines that begin like this.
            step = f"cluster: waiting for stage {info.stageId}"
            progress = f"{info.numCompletedTasks} of {info.numTasks} partitions are done"
            print(f"{step}: {progress}", file=sys.stderr)
        previous_stages = stages


def open_database(folder: Path) -> PartitionedDatabase:
    settings = SparkConf().setAppName(os.environ.get("COHORT_JOB", "cohort"))
    is_started = SparkContext._active_spark_context is not None
    context = SparkContext.getOrCreate(settings.setAll(list(SETTINGS.items())))
    if not is_started:
        threading.Thread(target=report_progress, args=[context], daemon=True).start()

    input_bytes = estimate_input_bytes()
    partition_count = choose_partition_count(input_bytes, context.defaultParallelism)
    memory_mib = python_memory_mib(Node.from_environment())
    return PartitionedDatabase(folder, memory_mib, context, partition_count, input_bytes)
