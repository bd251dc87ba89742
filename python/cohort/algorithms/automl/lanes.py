"""The pool of worker processes that fit models, across all instances. Each worker can read all rows."""

from __future__ import annotations

import json
import multiprocessing
import secrets
import signal
import time
import zlib
from contextlib import suppress
from dataclasses import asdict, dataclass
from multiprocessing.connection import Client, Connection, Listener, wait
from typing import Any

import numpy
from threadpoolctl import threadpool_limits

from ..peers import Peers
from . import ensemble, families
from .ensemble import Batch, pack_arrays, unpack_arrays
from .features import DenseEncoder
from .sampling import Shards
from .search import ALL_ROWS, SET_ASIDE, FitResult, Task

# A fit gets one thread per this many cells. Large tables thus get fewer workers, and fewer copies in memory.
CELLS_PER_THREAD = 5_000_000
WORKER_DIED_MESSAGE = "its process exited, possibly because it ran out of memory"


@dataclass
class Data:
    features: Any
    # Class indices, or standardized regression targets.
    labels: Any
    # The number of classes, or 0 for regression.
    classes: int
    # The validation fold of each row, or a negative number for rows that are never held out.
    folds: Any
    test: Any
    dense: DenseEncoder
    seed: int
    # The training rows of a large table, and the mean and deviation that standardize their regression targets.
    shards: Shards | None = None
    mean: float = 0.0
    deviation: float = 1.0
    # The user's row weights divided by `weight_scale`, or None.
    weights: Any = None
    weight_scale: float = 1.0

    def weights_of(self, is_selected: numpy.ndarray) -> Any:
        return None if self.weights is None else self.weights[is_selected]

    def training_rows(self, task: Task) -> tuple[Any, Any, Any]:
        """Returns the features, labels and weights on which a task fits its model."""
        if not (self.shards and task.shards):
            is_train = self.folds != task.fold
            if task.fold != ALL_ROWS:
                is_train &= self.folds != SET_ASIDE
            return self.features[is_train], self.labels[is_train], self.weights_of(is_train)

        labels = self.shards.load(task.shards, "label")
        if not self.classes:
            labels = (labels - self.mean) / self.deviation
        weights = None
        if self.weights is not None:
            weights = self.shards.load(task.shards, "weight") / self.weight_scale
        return self.shards.load(task.shards, "features"), labels, weights


def run_task(data: Data, task: Task, threads: int) -> FitResult:
    start = time.monotonic()
    is_validation = data.folds == task.fold
    features, labels, weights = data.training_rows(task)
    train, validation, test = (
        Batch(it, data.dense, threads) for it in (features, data.features[is_validation], data.test)
    )

    seed = (data.seed + 100 * task.trial + task.fold) % 2**31
    holdout = None if task.fold == ALL_ROWS or task.shards else validation
    # Reserve the rest of the time for prediction.
    deadline = start + 0.8 * task.seconds
    fold = families.Fold(
        train,
        labels,
        holdout,
        data.labels[is_validation],
        data.classes,
        seed,
        task.rounds,
        deadline,
        weights,
        data.weights_of(is_validation),
    )
    content, rounds = families.fit(task.family, fold, task.settings)

    # Reload the model, so that the scores describe exactly what is saved.
    predict = ensemble.load_predictor(task.family, content, data.classes > 0)
    test_outputs = predict(test)
    validation_outputs = predict(validation) if holdout else test_outputs[:0]
    if not (numpy.isfinite(test_outputs).all() and numpy.isfinite(validation_outputs).all()):
        raise ValueError("some predictions are not numbers")

    model = numpy.frombuffer(zlib.compress(content, 1), "uint8")
    return FitResult(model, validation_outputs, test_outputs, rounds, time.monotonic() - start)


def worker_loop(
    data: Data, connection: Connection, threads: int, inherited_connections: list[Connection]
) -> None:
    # Close the parent's pipe ends, or this worker would never see EOF if the job is killed.
    for inherited_connection in inherited_connections:
        inherited_connection.close()
    signal.signal(signal.SIGINT, signal.SIG_IGN)

    with threadpool_limits(threads), suppress(EOFError, OSError):
        while True:
            task = Task(**json.loads(connection.recv_bytes()))
            try:
                response = pack_arrays(**vars(run_task(data, task, threads)))
            except Exception as error:  # noqa: BLE001
                response = pack_arrays(
                    error=" ".join(f"{type(error).__name__}: {error}".split())[:300]
                )
            connection.send_bytes(response)


class WorkerPool:
    """A pool that spans all instances. Every instance creates it, and only rank 0 submits tasks."""

    def __init__(self, data: Data, peers: Peers, threads: int, cells_per_fit: int) -> None:
        threads_per_worker = max(1, min(threads, cells_per_fit // CELLS_PER_THREAD))
        self.data = data
        self.threads = threads_per_worker
        self.idle: list[Connection] = []
        self.busy: dict[Connection, Task] = {}
        self.processes: list[Any] = []

        digest = zlib.crc32(data.labels.tobytes(), zlib.crc32(data.features.tobytes()))
        peer_infos = peers.gather([threads // threads_per_worker, digest])
        if any(peer_digest != digest for _, peer_digest in peer_infos):
            raise SystemExit("the instances have different rows: give each the whole table")
        self.count = sum(count for count, _ in peer_infos)

        if peers.rank > 0:
            host, port, key = peers.gather(None)[0]
            for _ in range(threads // threads_per_worker):
                self.start(Client((host, port), authkey=key.encode()))
            return

        for _ in range(threads // threads_per_worker):
            self.add()
        if peers.count > 1:
            key = secrets.token_hex()
            with Listener((peers.host, 0), backlog=self.count, authkey=key.encode()) as listener:
                peers.gather([*listener.address, key])
                self.idle += [listener.accept() for _ in range(self.count - len(self.idle))]

    def add(self) -> None:
        parent_end, child_end = multiprocessing.Pipe()
        self.idle.append(parent_end)
        self.start(child_end)

    def start(self, connection: Connection) -> None:
        # Fork, so that the worker shares the data and the loaded libraries.
        process = multiprocessing.get_context("fork").Process(
            target=worker_loop, args=(self.data, connection, self.threads, [*self.idle, *self.busy])
        )
        process.start()
        connection.close()
        self.processes.append(process)

    def submit_task(self, task: Task) -> None:
        worker = self.idle.pop(0)
        self.busy[worker] = task

        # A dead worker is detected when its result is collected.
        with suppress(OSError):
            worker.send_bytes(json.dumps(asdict(task)).encode())

    def finished(self, timeout: float) -> list[tuple[Task, FitResult | str]]:
        """Waits up to `timeout` seconds, and returns the finished tasks, each with its fit or an error message."""
        results: list[tuple[Task, FitResult | str]] = []
        ready = wait(list(self.busy), timeout)
        for worker in [it for it in self.busy if it in ready]:
            task = self.busy.pop(worker)
            try:
                response = unpack_arrays(worker.recv_bytes())
            except (EOFError, OSError):
                self.count -= 1
                results.append((task, WORKER_DIED_MESSAGE))
                # The worker may have run out of memory, so continue with fewer workers. Start a replacement only if
                # none is left.
                if not self.count:
                    self.count = 1
                    self.add()
                continue

            self.idle.append(worker)
            results.append(
                (task, str(response["error"]) if "error" in response else FitResult(**response))
            )
        return results

    def close(self) -> None:
        for process in self.processes:
            process.kill()
        for process in self.processes:
            process.join()
