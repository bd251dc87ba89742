"""Warm restarts: a script is forked from a *server* process that has already imported its libraries.

The worker's `sitecustomize` calls `start`, and `worker/src/tasks/warm.rs` is the other end.

- A cold process records which libraries it imports, and under which conditions (`record.py`).
- The server runs with the script's command line, but stays in `sitecustomize` and replays those imports
  (`stages.py`).
- A later process asks the server to fork (`stand_in.py`). The fork returns from `sitecustomize`, so Python runs the
  script as usual.

Every script loads this file, `wire.py`, `libraries.py` and `record.py`, so they import little besides built-in
modules.
"""

import os

from . import record, wire


def start(order: str) -> None:
    """Starts warm or cold according to `order`, the value of COHORT_WARM. Returns in the process that will run the
    script.
    """
    mode, _, argument = order.partition(" ")
    if mode == "serve":
        from . import server

        return server.serve(argument)
    if mode == "cold":
        return record.ImportRecorder(None, argument).install()
    if mode == "record":
        address, pid = argument.split()
        return record.ImportRecorder((address, int(pid)), "").install()

    try:
        worker = wire.connect(argument, os.getppid())
    except OSError:
        return None

    reason = ""
    try:
        wire.send_line(worker, "start")
        response, _, reason = wire.receive_line(worker).partition(" ")
        if response == "fork":
            from . import stand_in

            # For a "fork" response, `reason` holds the server's address, PID and secret. The call returns only if
            # the warm start fails.
            wire.log("cold start, because " + stand_in.request_warm_start(worker, argument, reason))
            reason = ""
    except OSError:
        reason = ""
    finally:
        worker.close()

    record.ImportRecorder((argument, os.getppid()), reason).install()
