"""Starts one node of the engine and, on the head, the user's program. `cluster exec` passes its command line."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import sys
import threading
import time
from typing import IO, NoReturn

from . import store_access, ui
from .daemons import DaemonKilled, Daemons
from .failures import FULL_DISK, FailureFinder, describe_full_disk
from .membership import Members, connect_to_head
from .node import Engine, EngineError, Node, extend_search_path
from .ray.engine import Ray
from .spark.engine import Spark
from .stray_files import ProbeWriter, saved_folders

POLL_SECONDS = 0.2
# After this long, a program starts without the nodes that are still installing packages. They join it later.
JOIN_WAIT_SECONDS = 60
MAX_LINE_BYTES = 1 << 16
# The program's children may keep its pipes open after it has ended.
OUTPUT_WAIT_SECONDS = 2
EXIT_NOT_FOUND = 127
# How long a node waits to learn whether the head's end was the cause of its own failure.
HEAD_EXIT_SECONDS = 2


def copy_output(source: IO[bytes], destination: IO[bytes], finder: FailureFinder) -> None:
    unfinished_line = b""
    while data := os.read(source.fileno(), MAX_LINE_BYTES):
        destination.write(data)
        destination.flush()

        *lines, unfinished_line = (unfinished_line[:MAX_LINE_BYTES] + data).split(b"\n")
        for line in lines:
            finder.read(line.decode(errors="replace"))


def wait_for_nodes(node: Node, members: Members, daemons: Daemons) -> None:
    started_at = time.monotonic()
    while not members.wait_for_nodes(node.node_count, POLL_SECONDS):
        daemons.check()
        if node.survives_lost_nodes and time.monotonic() - started_at > JOIN_WAIT_SECONDS:
            joined = f"{len(members.resources)} of {node.node_count}"
            print(f"cluster: the program starts although only {joined} nodes have joined")
            return


def run_program(
    argv: list[str], node: Node, engine: Engine, members: Members, daemons: Daemons
) -> int:
    """Returns the program's exit code, or the negated number of the signal that ended it."""
    try:
        program = subprocess.Popen(argv, stdout=subprocess.PIPE, stderr=subprocess.PIPE)
    except OSError as error:
        print(f"{argv[0]}: {error.strerror}", file=sys.stderr)
        return EXIT_NOT_FOUND
    signal.signal(signal.SIGTERM, lambda *_: program.terminate())

    finder = FailureFinder(node.folder)
    copiers = [
        threading.Thread(target=copy_output, args=[source, destination.buffer, finder], daemon=True)
        for source, destination in ((program.stdout, sys.stdout), (program.stderr, sys.stderr))
    ]
    for copier in copiers:
        copier.start()

    try:
        while program.poll() is None and not members.error:
            daemons.check()
            engine.poll()
            time.sleep(POLL_SECONDS / 4)
    finally:
        program.kill()
        code = program.wait()

    for copier in copiers:
        copier.join(OUTPUT_WAIT_SECONDS)
    engine.poll()
    members.finish()

    if members.error:
        raise EngineError(members.error)
    # Cohort's own modules end with a clear line themselves.
    if code > 0 and finder.cause() and not node.is_built_in:
        print(f"error: the driver failed: {finder.cause()}", file=sys.stderr)
    return code


def run_head(argv: list[str], node: Node, engine: Engine, daemons: Daemons) -> int:
    address = engine.start_head()
    members = Members(node, {"address": address, "folders": saved_folders()})
    ui.serve(engine.ui_ports)

    wait_for_nodes(node, members, daemons)
    argv = engine.prepare_program(argv, list(members.resources.values()))
    return run_program(argv, node, engine, members, daemons)


def run_member(node: Node, engine: Engine, daemons: Daemons) -> NoReturn:
    """Runs until the worker stops this process."""
    head, invitation = connect_to_head(node)
    probe_writer = ProbeWriter(invitation["folders"])

    def report_results() -> None:
        for probe in probe_writer.write_probes(engine.poll()):
            head.send(probe=str(probe))

    # Either the head announces the end, or it has gone.
    head_listener = threading.Thread(target=head.receive, daemon=True)
    head_listener.start()

    try:
        engine.join(invitation["address"])
        head.send(cpus=node.cpus, memory=node.memory)

        while head_listener.is_alive():
            report_results()
            daemons.check()
            head_listener.join(POLL_SECONDS)
    except EngineError:
        # Without its head, the engine fails too. That must not count against the program.
        head_listener.join(HEAD_EXIT_SECONDS)
        if head_listener.is_alive():
            raise

    report_results()
    head.send(is_done=True)
    while True:
        signal.pause()


def end_with_signal(number: int) -> NoReturn:
    """Ends as the program did, because the leader tells a kill from an error by the signal."""
    if number != signal.SIGKILL:
        signal.signal(number, signal.SIG_DFL)
    os.kill(os.getpid(), number)
    sys.exit(128 + number)


def run_node(argv: list[str], node: Node) -> int:
    shutil.rmtree(node.folder, ignore_errors=True)
    node.folder.mkdir(mode=0o700, parents=True)
    store_access.configure(node)
    if not node.is_built_in:
        # Tasks import the user's modules from their own node's copy of the code.
        extend_search_path("PYTHONPATH", os.getcwd())

    daemons = Daemons(node.folder)
    engine: Engine = Spark(node, daemons, argv) if node.engine == "spark" else Ray(node, daemons)
    try:
        if not node.is_head:
            run_member(node, engine, daemons)
        return run_head(argv, node, engine, daemons)
    finally:
        signal.signal(signal.SIGTERM, signal.SIG_IGN)
        daemons.kill()
        engine.finish()
        shutil.rmtree(node.folder, ignore_errors=True)


def main() -> None:
    node = Node.from_environment()
    # For a node other than the head, the order to stop is the normal end.
    stop_code = 128 + signal.SIGTERM if node.is_head else 0
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(stop_code))

    try:
        code = run_node(sys.argv[1:], node)
    except DaemonKilled as daemon:
        print(f"cluster: the {daemon} was killed", file=sys.stderr)
        code = -signal.SIGKILL
    except EngineError as error:
        sys.exit(f"error: {error}")
    except OSError as error:
        cause = describe_full_disk(node.folder) if FULL_DISK.search(str(error)) else error
        sys.exit(f"error: cannot start the engine: {cause}")

    if code < 0:
        end_with_signal(-code)
    sys.exit(code)
