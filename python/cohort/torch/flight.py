"""A flight recorder for diagnosing hangs: a rank's recent collectives (see `api/job/src/flight.rs`) and its thread
stacks.
"""

import socket
import sys
import threading
import time
import traceback
from collections import deque
from typing import Any

MAX_ENTRIES = 128
MAX_FRAMES = 96
MAX_THREADS = 40


class FlightRecorder:
    """Records the collectives of one generation, which lasts until the ranks form a new process group. The training
    thread writes, and the control thread reads.
    """

    def __init__(self, generation: int, rank: int, world_size: int) -> None:
        # Describes what the rank is currently doing.
        self.tag = "waiting for the other ranks"
        self._rank_fields = {"generation": generation, "rank": rank, "world_size": world_size}
        self._group = {"generation": generation}
        self._started_ms = time.time_ns() // 1_000_000
        self._started_ns = time.monotonic_ns()
        self._call_count = 0
        self._entries: deque[dict[str, Any]] = deque(maxlen=MAX_ENTRIES)
        self._pending: list[tuple[dict[str, Any], Any]] = []

    def _elapsed_ns(self) -> int:
        return time.monotonic_ns() - self._started_ns

    def started(self, operation: str, element: str, count: int, size: int, work: Any) -> None:
        call = {"operation": operation, "element": element, "count": count, "bytes": size}
        entry = {
            "group": "data",
            "sequence": self._call_count,
            "call": call,
            "queued_ns": self._elapsed_ns(),
            "tag": self.tag,
        }
        entry.update(self._group, state="started")

        self._pending.append((entry, work))
        self._entries.append(entry)
        self._call_count += 1

    def ended(self, state: str) -> None:
        """Sets all pending calls to `state`, which is `completed` or `failed`."""
        calls = self._pending
        self._pending = []
        for entry, _ in calls:
            entry.update(state=state, ended_ns=self._elapsed_ns())

    def log(self, entries: int = MAX_ENTRIES, ending: str | None = None) -> dict[str, Any]:
        # Poll the pending calls. A rank that hangs in its backward pass never waits for the collectives that it
        # started there, so nothing else would mark them as completed.
        for entry, work in list(self._pending):
            if entry["state"] == "started" and work.is_completed():
                entry.update(state="completed", ended_ns=self._elapsed_ns())

        snapshot = [dict(entry) for entry in list(self._entries)]
        last_completed: dict[str, Any] = next(
            (entry for entry in reversed(snapshot) if entry["state"] == "completed"), {}
        )
        group = {
            "name": "data",
            "called": self._call_count,
            "completed": last_completed.get("sequence"),
            "completed_ns": last_completed.get("ended_ns"),
        }

        return {
            **self._rank_fields,
            "host": socket.gethostname(),
            "began_ms": self._started_ms,
            "taken_ns": self._elapsed_ns(),
            "recorded": self._call_count,
            "tag": self.tag,
            "groups": [{**group, **self._group}],
            "entries": snapshot[max(0, len(snapshot) - entries) :],
            "ending": ending,
        }


def stacks() -> list[tuple[int, list[dict[str, Any]]]]:
    """Returns each thread's native ID and Python frames, innermost frame first."""
    frames = sys._current_frames()
    threads = []
    for thread in threading.enumerate()[:MAX_THREADS]:
        if thread.ident in frames and thread.native_id is not None:
            stack = [
                {"function": frame.f_code.co_name, "file": frame.f_code.co_filename, "line": line}
                for frame, line in traceback.walk_stack(frames[thread.ident])
            ]
            threads.append((thread.native_id, stack[:MAX_FRAMES]))
    return threads
