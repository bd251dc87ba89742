"""The processes that fit models, on this instance and on the others. Each has all rows."""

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
from .ensemble import Batch, packed, unpacked
from .features import Dense
from .search import ALL_ROWS, Fit, Task

# A fit gets one thread for so many cells. That also limits the copies of a large table.
CELLS_PER_THREAD = 5_000_000
ENDED = "its process has ended, perhaps for lack of memory"


@dataclass
class Data:
    features: Any
    # Indices of classes, or standardised amounts.
    labels: Any
    classes: int
    # For each row the fold that holds it out; -1 for none.
    folds: Any
    test: Any
    dense: Dense
    seed: int


def perform(data: Data, task: Task, threads: int) -> Fit:
    start, is_held = time.monotonic(), data.folds == task.fold
    train, held, test = (
        Batch(it, data.dense, threads)
        for it in (data.features[~is_held], data.features[is_held], data.test)
    )
    seed = (data.seed + 100 * task.trial + task.fold) % 2**31
    own = None if task.fold == ALL_ROWS else held
    # The rest of its time is for the predictions.
    deadline = start + 0.8 * task.seconds
    fold = families.Fold(
        train,
        data.labels[~is_held],
        own,
        data.labels[is_held],
        data.classes,
        seed,
        task.rounds,
        deadline,
    )
    content, rounds = families.fit(task.family, fold, task.settings)
    # Scores are those of the saved model.
    predict = ensemble.load(task.family, content, data.classes > 0)
    tested = predict(test)
    validated = predict(held) if own else tested[:0]
    if not (numpy.isfinite(tested).all() and numpy.isfinite(validated).all()):
        raise ValueError("some predictions are no numbers")
    model = numpy.frombuffer(zlib.compress(content, 1), "uint8")
    return Fit(model, validated, tested, rounds, time.monotonic() - start)


def work(data: Data, connection: Connection, threads: int, inherited: list[Connection]) -> None:
    # Or it would wait forever if the job is killed.
    for other in inherited:
        other.close()
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    with threadpool_limits(threads), suppress(EOFError, OSError):
        while True:
            task = Task(**json.loads(connection.recv_bytes()))
            try:
                answer = packed(**vars(perform(data, task, threads)))
            except Exception as error:  # noqa: BLE001
                answer = packed(error=" ".join(f"{type(error).__name__}: {error}".split())[:300])
            connection.send_bytes(answer)


class Lanes:
    """All instances make one. Only the first gives tasks."""

    def __init__(self, data: Data, peers: Peers, threads: int) -> None:
        each = max(1, min(threads, data.features.size // CELLS_PER_THREAD))
        self.data, self.threads = data, each
        self.idle: list[Connection] = []
        self.busy: dict[Connection, Task] = {}
        self.processes: list[Any] = []
        digest = zlib.crc32(data.labels.tobytes(), zlib.crc32(data.features.tobytes()))
        counts = peers.gather([threads // each, digest])
        if any(own != digest for _, own in counts):
            raise SystemExit("the instances have different rows: give each the whole table")
        self.count = sum(count for count, _ in counts)
        if peers.rank > 0:
            host, port, key = peers.gather(None)[0]
            for _ in range(threads // each):
                self.start(Client((host, port), authkey=key.encode()))
            return
        for _ in range(threads // each):
            self.add()
        if peers.count > 1:
            key = secrets.token_hex()
            with Listener((peers.host, 0), backlog=self.count, authkey=key.encode()) as listener:
                peers.gather([*listener.address, key])
                self.idle += [listener.accept() for _ in range(self.count - len(self.idle))]

    def add(self) -> None:
        own, other = multiprocessing.Pipe()
        self.idle.append(own)
        self.start(other)

    def start(self, connection: Connection) -> None:
        # A fork shares the rows and the libraries.
        process = multiprocessing.get_context("fork").Process(
            target=work, args=(self.data, connection, self.threads, [*self.idle, *self.busy])
        )
        process.start()
        connection.close()
        self.processes.append(process)

    def give(self, task: Task) -> None:
        lane = self.idle.pop(0)
        self.busy[lane] = task
        # `finished` notices a lane that has ended.
        with suppress(OSError):
            lane.send_bytes(json.dumps(asdict(task)).encode())

    def finished(self, seconds: float) -> list[tuple[Task, Fit | str]]:
        """Waits at most so long. A text says why a task has failed."""
        found: list[tuple[Task, Fit | str]] = []
        ready = wait(list(self.busy), seconds)
        for lane in [it for it in self.busy if it in ready]:
            task = self.busy.pop(lane)
            try:
                answer = unpacked(lane.recv_bytes())
            except (EOFError, OSError):
                self.count -= 1
                found.append((task, ENDED))
                # Fewer lanes need less memory, so only the last one is replaced.
                if not self.count:
                    self.count = 1
                    self.add()
                continue
            self.idle.append(lane)
            found.append((task, str(answer["error"]) if "error" in answer else Fit(**answer)))
        return found

    def close(self) -> None:
        for process in self.processes:
            process.kill()
        for process in self.processes:
            process.join()
