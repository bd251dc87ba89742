"""The warm server, which preloads libraries and forks for each process that requests a warm start.

A supervisor process sits between the server and each fork and reports the fork's exit status, so a script can
outlive its server. A stage is one recorded import; see `record.py`.

A start is one launch of the script on all ranks, numbered by `COHORT_GENERATION`. A computed variable is an
environment variable that the script sets to a non-literal value, so it may differ between starts.
"""

from __future__ import annotations

import _socket
import contextlib
import gc
import hmac
import importlib
import os
import select
import signal
import socket
import stat
import sys
import threading
import warnings
from importlib.machinery import PathFinder
from typing import Any, NoReturn

from . import bootstrap, copy, portable, process, stages, wire
from .files import list_packages
from .libraries import (
    COHORT_PACKAGES,
    PRELOADABLE_PACKAGES,
    STARTUP_MODULES,
    checksum,
    is_installed,
    top_level_package,
)
from .stages import ImportStage, NotPreloadable

# How often exited supervisors are reaped.
REAP_INTERVAL_SECONDS = 5.0
# Libraries get no descriptor below this number, because a fork may need those for the files that it inherits.
RESERVED_DESCRIPTORS = 64


def serve(address: str) -> None:
    """Runs the server. Returns only in a fork that is to run the script."""
    Server(wire.connect(address, os.getppid())).run()


def state(path: str) -> object:
    """Returns a signature for detecting changes to a file or a folder of packages, or None if `stat` fails."""
    try:
        stats = os.stat(path)
    except OSError:
        return None
    # A folder's time and size differ between overlays.
    if stat.S_ISDIR(stats.st_mode):
        return list_packages(path)
    return stats.st_mtime_ns, stats.st_size


class Server:
    def __init__(self, worker: _socket.socket) -> None:
        self.worker = worker
        del os.environ[bootstrap.PADDING_VARIABLE]
        recorded_launch = wire.unpack(os.environ.pop(bootstrap.LAUNCH_VARIABLE))
        self.converter = portable.RecordConverter(recorded_launch)
        # The number of stages in the last record for spare hosts.
        self.shared_count = 0
        self.launch_settings = process.launch_settings()
        self.path = list(sys.path)
        self.filters = list(warnings.filters)
        self.stages: list[ImportStage] = []
        # The environment variables that the recorded process started with.
        self.start: dict[str, str] = {}
        # The script's path and checksum.
        self.script: tuple[str, int | None] | None = None
        # The reason why the script's remaining imports are not preloaded.
        self.stop_reason = ""
        self.files: dict[str, object] = {}
        self.stage_of: dict[str, int] = {}
        # Preloaded modules that a fork removes from `sys.modules` until the script imports them.
        self.hidden: list[str] = []
        self.packages: set[str] = set()
        # The computed variables that had the same value in two starts, as (stage, variable).
        self.stable_variables: set[tuple[str, str]] = set()

        # Libraries keep pointers to environment variables. Copy the variables to new memory first,
        # so that clearing /proc/self/environ does not corrupt them.
        process.replace_environment(os.environ.copy())
        process.overwrite_proc_entry("environ", [])
        self.command = os.environ.get("COHORT_JOB", "")
        self.show("importing")
        with open(os.devnull, "wb") as devnull:
            os.dup2(devnull.fileno(), 1)
            os.dup2(devnull.fileno(), 2)

        address, self.secret = wire.receive_line(worker).split()
        self.listener = socket.socket(socket.AF_UNIX)
        self.listener.bind("\0" + address)
        self.listener.listen()

        self.initial_descriptors = process.inherited_descriptors()
        self.placeholders = [os.dup(2)]
        while self.placeholders[-1] < RESERVED_DESCRIPTORS - 1:
            self.placeholders.append(os.dup(2))

    def show(self, state: str) -> None:
        """Sets the title that `ps` shows, which also stops `pkill -f train.py` from matching this process."""
        process.overwrite_proc_entry("cmdline", ["cohort-warm", state, self.command])

    def run(self) -> None:
        while True:
            sockets: list[Any] = [self.listener, self.worker]
            ready = select.select(sockets, [], [], REAP_INTERVAL_SECONDS)[0]
            with contextlib.suppress(ChildProcessError):
                while os.waitpid(-1, os.WNOHANG)[0]:
                    pass

            if self.listener in ready:
                client, _ = self.listener.accept()
                if wire.peer_credentials(client)[1] == os.geteuid() and os.fork() == 0:
                    # The child supervises this client's script.
                    return self.keep(client)
                client.close()
            elif ready:
                line = wire.receive_line(self.worker)
                # Each message supersedes the earlier ones, so act only on the last.
                if not select.select([self.worker], [], [], 0)[0]:
                    self.update([wire.unpack(word) for word in line.split()])

    def exit_with_message(self, line: str) -> NoReturn:
        wire.send_line(self.worker, line)
        os._exit(0)

    def ban(self, name: str, reason: str) -> NoReturn:
        """Exits, because an import cannot be undone. The next server stops preloading before `name`."""
        self.exit_with_message("ban " + wire.pack({"ban": name, "why": reason}))

    def update(self, messages: list[dict[str, Any]]) -> None:
        """Preloads the recorded imports that this process has not done yet."""
        bans = {entry["ban"]: entry["why"] for entry in messages if "ban" in entry}
        imported_names = [stage.name for stage in self.stages]
        records = [entry for entry in messages if "start" in entry] or self.localize(messages)
        self.script = self.script or records[-1]["script"]
        records = [entry for entry in records if entry["script"] == self.script]

        continuations = [
            entry
            for entry in records
            if [s["name"] for s in entry["stages"][: len(imported_names)]] == imported_names
        ]
        if continuations:
            record = max(reversed(continuations), key=lambda entry: len(entry["stages"]))
            self.start = self.start or record["start"]
            self.extend(self.allowed_stages(record["stages"], bans)[len(imported_names) :])

        # All ranks that were launched together share `COHORT_GENERATION`. Use their records to
        # compare ranks, and the records of other launches to confirm computed variables.
        generation = self.start.get("COHORT_GENERATION")
        for record in records:
            if record["start"].get("COHORT_GENERATION") == generation:
                self.compare(record)
            else:
                self.confirm_variables(record)

        if not select.select([self.worker], [], [], 0)[0]:
            wire.send_line(self.worker, "ready")
            self.show("ready")
            self.share()

    def localize(self, messages: list[dict[str, Any]]) -> list[dict[str, Any]]:
        """Returns the record from another host. Exits if it is outdated, so that the next one gets a new server."""
        record = self.converter.localize(next(entry for entry in messages if "stages" in entry))
        path, expected_checksum = record["script"]
        if checksum(path) != expected_checksum or not record["stages"]:
            os._exit(0)
        return [record]

    def share(self) -> None:
        if len(self.stages) > self.shared_count:
            self.shared_count = len(self.stages)
            record = self.converter.export(self.script, self.start, self.stages)
            wire.send_line(self.worker, f"share {record}")

    def allowed_stages(
        self, recorded_stages: list[dict[str, Any]], bans: dict[str, str]
    ) -> list[dict[str, Any]]:
        for index, stage in enumerate(recorded_stages):
            name = stage["name"]
            obstacle = stage["obstacle"]
            self.stop_reason = bans.get(
                name, obstacle and f"the program {obstacle} before it imports `{name}`"
            )
            if self.stop_reason:
                if not any(entry["is_large"] for entry in recorded_stages[:index]):
                    self.exit_with_message(f"impossible {self.stop_reason}")
                return recorded_stages[:index]
        return recorded_stages

    def extend(self, recorded_stages: list[dict[str, Any]]) -> None:
        if not recorded_stages:
            return

        wire.send_line(self.worker, "busy")
        self.show("importing")
        # Yield the CPU to training. `nice` would not do, because an unprivileged fork could not undo it.
        policy = os.sched_getscheduler(0)
        self.schedule(os.SCHED_BATCH if policy == os.SCHED_OTHER else policy)
        for record in recorded_stages:
            try:
                self.stages.append(stages.run(record, self.start, self.stages))
            except NotPreloadable as error:
                self.ban(record["name"], f"the import of `{record['name']}` {error}")
        self.schedule(policy)

        self.stage_of = {
            name: index
            for index, stage in enumerate(self.stages)
            for name in stage.modules
            if top_level_package(name) in PRELOADABLE_PACKAGES
        }
        imported_packages = {top_level_package(stage.name) for stage in self.stages}.intersection(
            self.stage_of
        )
        self.hidden = [name for name in sys.modules if top_level_package(name) in imported_packages]
        self.packages = {top_level_package(name) for name in sys.modules} - STARTUP_MODULES

        # Also watch the package folders, which change when something is installed.
        folders = [entry for entry in self.path if entry.endswith("-packages")]
        for path in [*map(stages.module_file, list(sys.modules)), *folders]:
            if is_installed(path) and path not in self.files:
                self.files[path] = state(path)

        gc.collect()
        gc.freeze()

    @staticmethod
    def schedule(policy: int) -> None:
        with contextlib.suppress(OSError):
            os.sched_setscheduler(0, policy, os.sched_getparam(0))

    def compare(self, record: dict[str, Any]) -> None:
        """Bans any import that another rank performed under different conditions."""
        other_stages = {entry["name"]: entry for entry in record["stages"]}
        for index, stage in enumerate(self.stages):
            if other := other_stages.get(stage.name):
                # "own" holds the environment variables that the script itself changed.
                variables = stages.variables_at(record["start"], self.stages[:index], other["own"])
                differences = stage.differences(variables)
                differences += ["`sys.path`"] * (other["path"] != stage.record["path"])
                problem = f"{differences[0]} differs between the ranks" if differences else ""
                problem = problem or other["obstacle"] and f"a rank {other['obstacle']}"
                if problem:
                    self.ban(stage.name, f"{problem} before the import of `{stage.name}`")

    def computed(self) -> list[tuple[ImportStage, str]]:
        """Returns the variables that the script sets to non-literal values not yet seen to repeat."""
        text = ""
        with (
            contextlib.suppress(OSError),
            open(self.script[0] if self.script else "", "rb") as file,
        ):
            text = os.fsdecode(file.read())

        candidates = [(stage, name) for stage in self.stages for name in stage.computed(text)]
        return [
            (stage, name)
            for stage, name in candidates
            if (stage.name, name) not in self.stable_variables
        ]

    def confirm_variables(self, record: dict[str, Any]) -> None:
        """Checks whether another start computed the same variable values, and bans the import if not."""
        other_stages = {entry["name"]: entry["own"] for entry in record["stages"]}
        for stage, name in self.computed():
            if stage.name not in other_stages:
                continue
            if other_stages[stage.name].get(name) != stage.record["own"][name]:
                reason = f"the program sets {name} to a new value before it imports `{stage.name}`"
                self.ban(stage.name, reason)
            self.stable_variables.add((stage.name, name))

    def find_mismatch(self, request: dict[str, Any]) -> str:
        """Returns why a fork could behave differently from the requesting process, or an empty string."""
        server_settings = self.launch_settings | process.sandbox_settings()
        client_settings = request["facts"]
        for setting in server_settings | client_settings:
            if server_settings.get(setting) != client_settings.get(setting):
                return f"{setting} has changed"

        for index, stage in enumerate(self.stages):
            earlier = self.stages[:index]
            variables = request["variables"]
            for name in stage.differences(
                stages.variables_at(variables, earlier, stage.record["own"])
            ):
                return f"the variable {name} has changed, on which `{stage.name}` may depend"

        if self.script and checksum(self.script[0]) != self.script[1]:
            return f"{self.script[0]} has changed"
        for path, signature in self.files.items():
            if state(path) != signature:
                return f"{path} has changed"

        for stage in self.stages:
            if path := stage.files.find_changed_input():
                return f"{path} has changed, on which `{stage.name}` may depend"

        for search_path in {tuple(stage.record["path"]) for stage in self.stages}:
            if shadowing_file := self.find_shadowing_module(search_path):
                return f"{shadowing_file} shadows an imported library"
        return ""

    def find_shadowing_module(self, search_path: tuple[str, ...]) -> str:
        """Finds a user module that would shadow a preloaded package in a cold process."""
        names: set[str] = set()
        for folder in search_path:
            with contextlib.suppress(OSError):
                entries = [] if is_installed(folder) else os.listdir(folder or ".")
                names.update(entry.removesuffix(".py") for entry in entries)

        for name in names & self.packages:
            spec = PathFinder.find_spec(name, search_path)
            origin = spec and spec.origin
            if origin and not is_installed(origin) and origin != stages.module_file(name):
                return origin
        return ""

    def keep(self, client: socket.socket) -> None:
        """Validates a request and forks the script's process. Runs in the supervisor, and returns only in the fork."""
        # Leave the server's process group, which the worker kills.
        os.setpgid(0, 0)
        self.show("keeping")
        self.listener.close()
        self.worker.close()
        for placeholder in self.placeholders:
            os.close(placeholder)

        client.settimeout(REAP_INTERVAL_SECONDS)
        # The descriptors are the working folder, the user and mount namespaces, and those that the client inherited.
        descriptors = socket.recv_fds(client, 1, process.MAX_DESCRIPTORS)[1]
        request = wire.unpack(wire.receive_line(client))
        if not hmac.compare_digest(request["secret"], self.secret):
            os._exit(1)
        client.settimeout(None)

        folder, user_ns, mount_ns, *inherited = descriptors
        # "facts" holds the client's process settings. Its keys are worded for the message "... has
        # changed", so "a mount" holds all mounts.
        if request["facts"]["a mount"] != process.mounts():
            # If this fails, the check below reports the differing mounts.
            with contextlib.suppress(OSError):
                process.join(user_ns, mount_ns)
        os.fchdir(folder)

        if reason := self.find_mismatch(request):
            wire.send_line(client, f"cold {reason}")
            os._exit(0)
        # Start cold while a computed variable is unconfirmed. A fork would notice a new value only at the import,
        # and restarting then would run the script's earlier lines twice.
        for stage, name in self.computed():
            reason = f"the script computes {name}, on which `{stage.name}` may depend"
            wire.send_line(client, f"unsure {reason}; if the value repeats, the next start is warm")
            os._exit(0)

        for number in set(request["descriptors"]).difference(self.initial_descriptors, descriptors):
            if os.path.realpath(f"/proc/self/fd/{number}") in stages.HARMLESS_FILES:
                wire.send_line(client, f"unsure a preloaded library uses its descriptor {number}")
                os._exit(0)

        if pid := os.fork():
            for file in descriptors:
                os.close(file)
            watch(client, pid)

        process.exit_with_parent()
        os.setpgid(0, 0)
        process.set_task_tag(request["tag"])
        for file in (folder, user_ns, mount_ns):
            os.close(file)

        variables = request["variables"]
        process.replace_environment(variables)
        process.overwrite_proc_entry(
            "environ", [f"{name}={value}" for name, value in variables.items()]
        )
        sys.orig_argv[:] = request["command"]
        process.overwrite_proc_entry("cmdline", sys.orig_argv)

        wire.send_line(client, f"copy {os.getpid()}")
        # Wait until the worker has applied the task's limits to this process.
        wire.receive_line(client)
        client.close()
        process.install_descriptors(dict(zip(request["descriptors"], inherited, strict=True)))
        self.become_program(request["worker"])

    def become_program(self, worker: tuple[str, int]) -> None:
        sys.path[:] = self.path
        importlib.invalidate_caches()
        filters: Any = warnings.filters
        filters[:] = self.filters
        # `copy` is this package's module for forked processes, not the standard library's.
        copy.reset_after_fork()

        names = dict.fromkeys(
            top_level_package(stage.name)
            for stage in self.stages
            if top_level_package(stage.name) not in COHORT_PACKAGES
        )
        suffix = (
            f"; further imports are cold, because {self.stop_reason}" if self.stop_reason else ""
        )
        wire.log(f"warm start, with {', '.join(names)} imported in advance{suffix}")
        copy.ImportReplayer(self.stages, self.stage_of, worker).install(self.hidden)


def watch(client: socket.socket, pid: int) -> NoReturn:
    """Reports the fork's exit status to the requesting process, and kills the fork if that process exits first."""

    def kill_on_disconnect() -> None:
        # Poll without reading, because the fork is waiting for a line on the same socket.
        poller = select.poll()
        poller.register(client, select.POLLHUP)
        poller.poll()
        with contextlib.suppress(ProcessLookupError):
            os.killpg(pid, signal.SIGKILL)
        os.kill(pid, signal.SIGKILL)

    threading.Thread(target=kill_on_disconnect, daemon=True).start()
    exit_info = os.waitid(os.P_PID, pid, os.WEXITED | os.WNOWAIT)
    code = exit_info.si_status if exit_info else 1

    with contextlib.suppress(OSError):
        wire.send_line(
            client, str(code if exit_info and exit_info.si_code == os.CLD_EXITED else -code)
        )
    os.waitpid(pid, 0)
    os._exit(0)
