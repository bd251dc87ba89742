"""Fills the leader's bounded caches before `soak.py` starts its load.

Under the steady load, these caches could still be filling in the first measurement window, and
their growth would look like a leak.
"""

import json
from concurrent.futures import ThreadPoolExecutor

from soak_cluster import SoakCluster
from soak_load import LOG_LINE_COUNT, retry

# `MIN_REMEMBERED_REQUESTS` in coordinator/core/src/records.rs.
REMEMBERED_REQUESTS = 10_000
# `MAX_JOBS` in coordinator/src/logs.rs.
JOBS_WITH_CACHED_LOGS = 1_024
# More threads would raise the peak memory, and a leak could hide in what is freed afterwards.
THREAD_COUNT = 4


def fill_request_results(cluster: SoakCluster) -> None:
    route = "/api/2.0/mlflow/experiments"
    experiment = json.loads(cluster.send("POST", f"{route}/create", {"name": "warm-up"}))

    def set_tag(number: int) -> None:
        tag = {"key": "number", "value": str(number)}
        retry(lambda: cluster.send("POST", f"{route}/set-experiment-tag", experiment | tag))

    with ThreadPoolExecutor(THREAD_COUNT) as pool:
        list(pool.map(set_tag, range(REMEMBERED_REQUESTS)))


def fill_log_cache(cluster: SoakCluster) -> None:
    def print_lines(number: int) -> None:
        cluster.ask(f"run --name warm-up-{number} -- seq {LOG_LINE_COUNT}")

    with ThreadPoolExecutor(THREAD_COUNT) as pool:
        list(pool.map(print_lines, range(JOBS_WITH_CACHED_LOGS)))
