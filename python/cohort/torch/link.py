"""A rank's connection to its worker, using the protocol in `api/src/protocol/session/rank.rs`.

The worker sends orders and the rank sends reports. A background thread reads the orders, so that they take effect
whatever the training loop is doing. Each change of the set of ranks starts a new generation.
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
from .flight import FlightRecorder, stacks

EXIT_ORPHANED = 10
# After this long in user code between two steps, report "busy" so that the leader does not suspect a hang.
BUSY_AFTER_SECONDS = 0.25

Address = tuple[str, int]


@dataclass(frozen=True)
class RankAssignment:
    generation: int
    rank: int
    world_size: int
    secret: str = field(default="", repr=False)
    # The step of the last committed checkpoint.
    restore: int | None = None


def metric_fields(metrics: Mapping[str, float]) -> dict[str, Any]:
    """Splits metrics into finite and non-finite ones, because JSON cannot represent NaN or infinity."""
    not_finite = {
        name: str(value).replace("nan", "NaN")
        for name, value in metrics.items()
        if not math.isfinite(value)
    }
    return {
        "metrics": {name: value for name, value in metrics.items() if name not in not_finite},
        "not_finite": not_finite,
    }


class WorkerLink:
    """The connection to the worker. Outside a cluster, it receives no orders and discards reports."""

    def __init__(self) -> None:
        # The latest rank assignment, or None for a spare (a standby process that waits to replace a lost rank).
        self.place: RankAssignment | None = None
        # The generation that the reports belong to.
        self.generation = 0
        # `stop` and `pause` record orders. `with_model` makes a stop finish the training normally. `is_released`
        # means that the loop is over, so losing the worker is no longer an error.
        self.stop = self.with_model = self.pause = self.is_released = False
        self.flight: FlightRecorder | None = None
        self.on_regroup: Callable[[str], None] = lambda reason: None
        # The time at which user code started running between two steps.
        self.outside_since: float | None = None
        # A generation and the addresses of its ranks.
        self._peers: tuple[int, list[str]] = (-1, [])
        self._changed = threading.Condition()
        self._writing = threading.Lock()
        self._received = b""
        self._process = os.getpid()
        self._warnings: set[str] = set()

        self._socket: socket.socket | None = channel.connect("rank")
        if self._socket is None:
            return

        self._socket.settimeout(None)
        first_order = self._next(self._socket)
        if first_order is None:
            raise ConnectionError(
                "the worker closed the connection before it assigned this process a rank"
            )

        if first_order["order"] == "refused":
            if os.environ.get("RANK", "0") == "0":
                print(
                    f"cohort.torch: a failure restarts all ranks from a checkpoint: {first_order['reason']}",
                    flush=True,
                )
            self._socket.close()
            self._socket = None
            return

        self._handle_order(first_order)
        self.generation = first_order.get("generation", 0)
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
        # If the worker is gone, the reader thread exits the process.
        with self._writing, contextlib.suppress(OSError):
            self._socket.sendall(line.encode() + b"\n", socket.MSG_NOSIGNAL)

    def warn_once(self, text: str) -> None:
        if text not in self._warnings:
            self._warnings.add(text)
            print(f"warning: {text}", flush=True)
            self.report("warning", text=text)

    def wait_for_assignment(
        self, generation: int, seconds: float | None = None
    ) -> RankAssignment | None:
        """Waits for a rank assignment in a generation after `generation`. Returns None on timeout."""
        with self._changed:
            is_assigned = self._changed.wait_for(
                lambda: self.place and self.place.generation > generation, seconds
            )
            return self.place if is_assigned else None

    def stops_before_regroup(self, place: RankAssignment) -> bool:
        """Waits for the order that ends a pause. Returns whether it is a stop."""
        with self._changed:
            self._changed.wait_for(lambda: self.stop or self.place != place)
            return self.place == place

    def peers(self, place: RankAssignment) -> list[Address] | None:
        """Waits for the addresses of all ranks. Returns None if a later generation starts first."""
        with self._changed:
            self._changed.wait_for(
                lambda: self.place != place or self._peers[0] == place.generation
            )
            if self.place != place:
                return None
            return [
                (host.strip("[]"), int(port))
                for host, _, port in (address.rpartition(":") for address in self._peers[1])
            ]

    def _next(self, connection: socket.socket) -> dict[str, Any] | None:
        poller = select.poll()
        poller.register(connection, select.POLLIN)
        while b"\n" not in self._received:
            if not poller.poll(BUSY_AFTER_SECONDS * 1000):
                since = self.outside_since
                if since is not None and time.monotonic() - since >= BUSY_AFTER_SECONDS:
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
            self._handle_order(order)
        if not self.is_released:
            with contextlib.suppress(OSError):
                print("error: the connection to the worker was closed", file=sys.stderr, flush=True)
            os._exit(EXIT_ORPHANED)

    def _handle_order(self, order: dict[str, Any]) -> None:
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
                restore_step = (order.get("restore") or {}).get("step")
                self.place = RankAssignment(
                    order["generation"],
                    order["rank"],
                    order["world_size"],
                    order["secret"],
                    restore_step,
                )
                self.stop = self.with_model = self.pause = False
                # Call this under the lock, so that it cannot abort the next group.
                self.on_regroup(order.get("reason", ""))
            elif kind == "peers" and order["generation"] >= self._peers[0]:
                self._peers = (order["generation"], order["addresses"])
            elif kind == "pause":
                self.pause = True
            elif kind == "stop":
                self.with_model, self.stop = order.get("with_model", False), True
            self._changed.notify_all()
