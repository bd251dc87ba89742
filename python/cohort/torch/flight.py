"""What a rank was doing, for the diagnosis of a hang: its last collective calls (`api/job/src/flight.rs`) and its stacks."""

import socket
import sys
import threading
import time
import traceback
from collections import deque
from typing import Any

ENTRIES_MAX = 128
FRAMES_MAX = 96
THREADS_MAX = 40


class Flight:
    """The calls of one generation. The training thread writes, and the thread that reads orders takes the log."""

    def __init__(self, generation: int, rank: int, world_size: int) -> None:
        self.tag = "waiting for the other ranks"
        self._place = {"generation": generation, "rank": rank, "world_size": world_size}
        self._group = {"generation": generation}
        self._began_ms, self._began_ns = time.time_ns() // 1_000_000, time.monotonic_ns()
        self._called = 0
        self._entries: deque[dict[str, Any]] = deque(maxlen=ENTRIES_MAX)
        self._open: list[tuple[dict[str, Any], Any]] = []

    def _now(self) -> int:
        return time.monotonic_ns() - self._began_ns

    def started(self, operation: str, element: str, count: int, size: int, work: Any) -> None:
        call = {"operation": operation, "element": element, "count": count, "bytes": size}
        entry = {
            "group": "data",
            "sequence": self._called,
            "call": call,
            "queued_ns": self._now(),
            "tag": self.tag,
        }
        entry.update(self._group, state="started")
        self._open.append((entry, work))
        self._entries.append(entry)
        self._called += 1

    def ended(self, state: str) -> None:
        """All open calls have `completed` or `failed`."""
        calls, self._open = self._open, []
        for entry, _ in calls:
            entry.update(state=state, ended_ns=self._now())

    def log(self, entries: int = ENTRIES_MAX, ending: str | None = None) -> dict[str, Any]:
        # A rank that hangs in its backward pass has not waited for the calls that it began there.
        for entry, work in list(self._open):
            if entry["state"] == "started" and work.is_completed():
                entry.update(state="completed", ended_ns=self._now())
        found = [dict(entry) for entry in list(self._entries)]
        last: dict[str, Any] = next(
            (entry for entry in reversed(found) if entry["state"] == "completed"), {}
        )
        group = {
            "name": "data",
            "called": self._called,
            "completed": last.get("sequence"),
            "completed_ns": last.get("ended_ns"),
        }
        return {
            **self._place,
            "host": socket.gethostname(),
            "began_ms": self._began_ms,
            "taken_ns": self._now(),
            "recorded": self._called,
            "tag": self.tag,
            "groups": [{**group, **self._group}],
            "entries": found[max(0, len(found) - entries) :],
            "ending": ending,
        }


def stacks() -> list[tuple[int, list[dict[str, Any]]]]:
    """The kernel's id and the Python frames of each thread, the innermost first."""
    frames = sys._current_frames()
    found = []
    for thread in threading.enumerate()[:THREADS_MAX]:
        if thread.ident in frames and thread.native_id is not None:
            stack = [
                {"function": frame.f_code.co_name, "file": frame.f_code.co_filename, "line": line}
                for frame, line in traceback.walk_stack(frames[thread.ident])
            ]
            found.append((thread.native_id, stack[:FRAMES_MAX]))
    return found
