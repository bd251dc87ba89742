"""A rank's connection to its worker: the orders and reports of `api/src/protocol/session/rank.rs`.

A thread reads the orders, so that they take effect whatever the training loop is doing.
"""

import contextlib
import json
import math
import os
import select
import socket
import sys
import threading
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any

from . import channel
from .flight import Flight, stacks

EXIT_ORPHANED = 10
# After so many seconds in the script's own code between two steps, the leader is told that this is no hang.
BUSY_AFTER = 0.25

Address = tuple[str, int]


@dataclass(frozen=True)
class Place:
    generation: int
    rank: int
    world_size: int
    secret: str = field(default="", repr=False)
    # The step of the last committed checkpoint.
    restore: int | None = None


def metric_fields(metrics: Mapping[str, float]) -> dict[str, Any]:
    """JSON has no numbers for NaN and infinity."""
    others = {
        name: str(it).replace("nan", "NaN") for name, it in metrics.items() if not math.isfinite(it)
    }
    return {
        "metrics": {name: it for name, it in metrics.items() if name not in others},
        "not_finite": others,
    }


class Link:
    """Without a worker, it has no orders and drops the reports."""

    def __init__(self) -> None:
        # The newest place that was ordered; None for a spare.
        self.place: Place | None = None
        # The generation that the reports belong to.
        self.generation = 0
        self.stop = self.with_model = self.pause = self.is_released = False
        self.flight: Flight | None = None
        self.on_regroup: Callable[[str], None] = lambda reason: None
        # Since when the script's own code has been running between two steps.
        self.outside_since: float | None = None
        self._peers: tuple[int, list[str]] = (-1, [])
        self._changed, self._writing = threading.Condition(), threading.Lock()
        self._received = b""
        self._process = os.getpid()
        self._socket: socket.socket | None = channel.connect("rank")
        if self._socket is None:
            return
        self._socket.settimeout(None)
        first = self._next(self._socket)
        if first is None:
            raise ConnectionError(
                "the worker closed the connection before it gave this process a rank"
            )
        if first["order"] == "refused":
            if os.environ.get("RANK", "0") == "0":
                print(
                    f"cohort.torch: a failure restarts all ranks from a checkpoint: {first['reason']}",
                    flush=True,
                )
            self._socket.close()
            self._socket = None
            return
        self._follow(first)
        self.generation = first.get("generation", 0)
        threading.Thread(
            target=self._read, args=(self._socket,), name="cohort-orders", daemon=True
        ).start()

    @property
    def has_worker(self) -> bool:
        return self._socket is not None

    def report(self, report: str, **fields: Any) -> None:
        if self._socket is None or os.getpid() != self._process:
            return
        line = json.dumps(
            {"generation": self.generation, "report": {"report": report, **fields}}, allow_nan=False
        )
        # If the worker is gone, the other thread ends the process.
        with self._writing, contextlib.suppress(OSError):
            self._socket.sendall(line.encode() + b"\n", socket.MSG_NOSIGNAL)

    def place_after(self, generation: int, seconds: float | None = None) -> Place | None:
        """Waits for a place in a later generation."""
        with self._changed:
            found = self._changed.wait_for(
                lambda: self.place and self.place.generation > generation, seconds
            )
            return self.place if found else None

    def peers(self, place: Place) -> list[Address] | None:
        """Waits for the addresses of all ranks. None if a later generation begins first."""
        with self._changed:
            self._changed.wait_for(
                lambda: self.place != place or self._peers[0] == place.generation
            )
            if self.place != place:
                return None
            return [
                (host.strip("[]"), int(port))
                for host, _, port in (it.rpartition(":") for it in self._peers[1])
            ]

    def _next(self, connection: socket.socket) -> dict[str, Any] | None:
        waiting = select.poll()
        waiting.register(connection, select.POLLIN)
        while b"\n" not in self._received:
            if not waiting.poll(BUSY_AFTER * 1000):
                since = self.outside_since
                if since is not None and time.monotonic() - since >= BUSY_AFTER:
                    self.outside_since = None
                    self.report("busy", what="the script's code between two steps")
                continue
            try:
                data = connection.recv(1 << 16)
            except OSError:
                return None
            if not data:
                return None
            self._received += data
        line, _, self._received = self._received.partition(b"\n")
        order: dict[str, Any] = json.loads(line)
        return order

    def _read(self, connection: socket.socket) -> None:
        while (order := self._next(connection)) is not None:
            self._follow(order)
        if not self.is_released:
            with contextlib.suppress(OSError):
                print("error: the connection to the worker was closed", file=sys.stderr, flush=True)
            os._exit(EXIT_ORPHANED)

    def _follow(self, order: dict[str, Any]) -> None:
        kind = order["order"]
        if kind == "flight":
            self.report(
                "flight",
                request=order["request"],
                log=self.flight and self.flight.log(order["entries"]),
            )
        elif kind == "stacks":
            self.report("stacks", threads=stacks(), absent="")
        with self._changed:
            if kind == "regroup" and (
                self.place is None or order["generation"] > self.place.generation
            ):
                restore = (order.get("restore") or {}).get("step")
                self.place = Place(
                    order["generation"],
                    order["rank"],
                    order["world_size"],
                    order["secret"],
                    restore,
                )
                self.stop = self.with_model = self.pause = False
                # Under the lock, so that it cannot hit the next group.
                self.on_regroup(order.get("reason", ""))
            elif kind == "peers" and order["generation"] >= self._peers[0]:
                self._peers = (order["generation"], order["addresses"])
            elif kind == "pause":
                self.pause = True
            elif kind == "stop":
                self.with_model, self.stop = order.get("with_model", False), True
            self._changed.notify_all()
