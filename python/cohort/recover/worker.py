"""Reports to the host's worker. A missing worker, or one that does not know a report, is no error."""

from __future__ import annotations

import os
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from ..torch import channel, notices
from .folder import list_file_sizes

# The worker accepts no more: see `MAX_FITTING_SIZES` in `api/src/spec/command.rs`.
MAX_SIZES = 128
REPLY_SECONDS = 5
PROGRESS_INTERVAL_SECONDS = 2

# The process counts that suit all calls so far. A restarted script passes through each of them again.
_fitting_sizes: set[int] | None = None


def _send(hello: str, **fields: object) -> None:
    with suppress(OSError):
        if connection := channel.connect(hello, **fields):
            with connection:
                # The worker closes the connection once it has passed the report on.
                connection.settimeout(REPLY_SECONDS)
                connection.recv(1024)


def report_fitting_sizes(process_counts: list[int], initial_count: int) -> None:
    """Tells the leader the sizes on which training can continue, so that it chooses no other."""
    global _fitting_sizes
    if "TORCHELASTIC_RUN_ID" not in os.environ:
        return

    if _fitting_sizes is None:
        _fitting_sizes = set(process_counts)
    _fitting_sizes &= set(process_counts)

    # For the leader, a torchrun with all its children is one rank.
    has_launcher = "TORCHELASTIC_ERROR_FILE" in os.environ
    per_rank = int(os.environ.get("LOCAL_WORLD_SIZE", "1")) if has_launcher else 1
    nearest = sorted(_fitting_sizes, key=lambda it: abs(it - initial_count))[:MAX_SIZES]
    _send("sizes", sizes=sorted(it // per_rank for it in nearest if it % per_rank == 0))


def listen_for_notices(undo: ExitStack) -> notices.NoticeListener | None:
    """Asks the worker to announce a stop instead of sending SIGTERM, which would end the loader's processes."""
    with suppress(OSError):
        listener = notices.NoticeListener()
        if listener.has_worker:
            undo.callback(listener.close)
            return listener
        listener.close()
    return None


@contextmanager
def reporting_progress(folder: Path) -> Iterator[None]:
    """Asks the worker not to kill this process for as long as the files in `folder` keep growing."""
    is_done = threading.Event()

    def report() -> None:
        previous_sizes = None
        while not is_done.wait(PROGRESS_INTERVAL_SECONDS):
            with suppress(OSError):
                sizes = list_file_sizes(folder)
                if sizes != previous_sizes:
                    _send("saving")
                previous_sizes = sizes

    threading.Thread(target=report, name="recover-progress", daemon=True).start()
    try:
        yield
    finally:
        is_done.set()
