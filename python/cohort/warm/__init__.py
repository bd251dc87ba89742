"""Warm restarts: a script is forked from a *server* process that has already imported its libraries.

The worker's `sitecustomize` calls `start`, and `worker/src/tasks/warm.rs` is the other end.

- A cold process records which libraries it imports, and under which conditions (`record.py`).
- The server runs with the script's command line, but stays in `sitecustomize` and replays those imports
  (`stages.py`).
- A later process asks the server to fork (`stand_in.py`). The fork returns from `sitecustomize`, so Python runs the
  script as usual, in the mounts of the process that asked.
- A spare host gets its record from another host's server (`portable.py`).

Every script loads this file, `wire.py`, `launch.py`, `libraries.py`, `record.py` and `survivor.py`, so they import
little besides built-in modules.
"""

import atexit
import gc
import os

from . import launch, record, survivor, wire


def start(order: str) -> None:
    """Starts warm or cold according to `order`, the value of COHORT_WARM. Returns in the process that will run the
    script.
    """
    mode, _, argument = order.partition(" ")
    if mode == "serve":
        # A fork keeps the server's objects frozen, because each collection would copy their pages. At exit they must
        # thaw, or Python would not close the files in the script's globals.
        atexit.register(gc.unfreeze)
    atexit.register(survivor.exit_early_if_peer_is_lost)

    if mode == "serve":
        from . import bootstrap

        address, _, recorded_launch = argument.partition(" ")
        if recorded_launch:
            bootstrap.execute_server(address, wire.unpack(recorded_launch))

        from . import server

        return server.serve(address)
    if mode == "cold":
        return record.ImportRecorder(None, argument).install()
    if mode not in ("ask", "record") or not launch.runs_script_or_module():
        return None

    address, pid = argument.split()
    worker_address = address, int(pid)
    if launch.is_launcher():
        os.environ["COHORT_WARM"] = f"ask {argument}"
    if mode == "record":
        return record.ImportRecorder(worker_address, "").install()

    try:
        worker = wire.connect(*worker_address)
    except OSError:
        return None

    reason = ""
    try:
        wire.send_line(worker, f"start {launch.PROGRAM_ID}")
        response, _, reason = wire.receive_line(worker).partition(" ")
        if response == "fork":
            from . import stand_in

            # For a "fork" response, `reason` names the server. The call returns only if the warm start fails.
            failure = stand_in.request_warm_start(worker, worker_address, reason)
            wire.log(f"cold start, because {failure}")
            reason = ""
    except OSError:
        reason = ""
    finally:
        worker.close()

    record.ImportRecorder(worker_address, reason).install()
