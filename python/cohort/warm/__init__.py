"""Warm restarts: a program is forked from a *server* that has imported its libraries.

The worker's `sitecustomize` calls `start`, and `worker/src/tasks/warm.rs` is the other end.

- A cold process records which libraries it imports, and under which conditions (`record.py`).
- The server has the program's command line, but stays in `sitecustomize` and repeats these imports (`stages.py`).
- A later process asks it for a copy (`stand_in.py`). The copy returns from `sitecustomize`, so Python runs the program as usual.

Every program loads this file, `wire.py`, `libraries.py` and `record.py`. They import almost only built-in modules.
"""

import os

from . import record, wire


def start(order: str) -> None:
    """`order`: the value of COHORT_WARM. It returns in the process that will run the program."""
    part, _, rest = order.partition(" ")
    if part == "serve":
        from . import server

        return server.serve(rest)
    if part == "cold":
        return record.Recorder(None, rest).install()
    if part == "record":
        address, pid = rest.split()
        return record.Recorder((address, int(pid)), "").install()
    try:
        worker = wire.connect(rest, os.getppid())
    except OSError:
        return None
    reason = ""
    try:
        wire.say(worker, "start")
        answer, _, reason = wire.hear(worker).partition(" ")
        if answer == "fork":
            from . import stand_in

            wire.log("cold start, because " + stand_in.hand_over(worker, rest, reason))
            reason = ""
    except OSError:
        reason = ""
    finally:
        worker.close()
    record.Recorder((rest, os.getppid()), reason).install()
