"""The server: it imports in advance, and forks a copy for each process that asks.

Between it and each copy is a *keeper*, which reports how the copy has ended. So a program outlives its server.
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
import sys
import threading
import warnings
from importlib.machinery import PathFinder
from typing import Any, NoReturn

from . import copy, process, stages, wire
from .libraries import BEFORE_PROGRAM, KNOWN, OURS, checksum, is_installed, top
from .stages import Stage, Unfit

# How often ended keepers are collected.
REAP_SECONDS = 5.0


def serve(address: str) -> None:
    """Returns only in a copy."""
    Server(wire.connect(address, os.getppid())).run()


def state(path: str) -> tuple[int, int] | None:
    try:
        found = os.stat(path)
    except OSError:
        return None
    return found.st_mtime_ns, found.st_size


class Server:
    def __init__(self, worker: _socket.socket) -> None:
        self.worker = worker
        self.launch, self.path = process.launch(), list(sys.path)
        self.filters = list(warnings.filters)
        self.stages: list[Stage] = []
        self.start: dict[str, str] = {}
        self.script: tuple[str, int | None] | None = None
        # Why the program's further imports are not done.
        self.rest = ""
        self.files: dict[str, tuple[int, int] | None] = {}
        self.stage_of: dict[str, int] = {}
        self.hidden: list[str] = []
        self.packages: set[str] = set()
        # The stages and variables whose computed value a second start has repeated.
        self.repeated: set[tuple[str, str]] = set()
        # Libraries keep pointers to variables, so these must leave the memory that /proc shows.
        process.set_variables(os.environ.copy())
        process.show("environ", [])
        self.command = os.environ.get("COHORT_JOB", "")
        self.show("importing")
        with open(os.devnull, "wb") as nothing:
            os.dup2(nothing.fileno(), 1)
            os.dup2(nothing.fileno(), 2)
        address, self.secret = wire.hear(worker).split()
        self.listener = socket.socket(socket.AF_UNIX)
        self.listener.bind("\0" + address)
        self.listener.listen()

    def show(self, state: str) -> None:
        """For `ps`. `pkill -f train.py` must not hit this process either."""
        process.show("cmdline", ["cohort-warm", state, self.command])

    def run(self) -> None:
        while True:
            waiting: list[Any] = [self.listener, self.worker]
            ready = select.select(waiting, [], [], REAP_SECONDS)[0]
            with contextlib.suppress(ChildProcessError):
                while os.waitpid(-1, os.WNOHANG)[0]:
                    pass
            if self.listener in ready:
                stand_in, _ = self.listener.accept()
                if wire.peer(stand_in)[1] == os.geteuid() and os.fork() == 0:
                    return self.keep(stand_in)
                stand_in.close()
            elif ready:
                line = wire.hear(self.worker)
                # Each line replaces those before it.
                if not select.select([self.worker], [], [], 0)[0]:
                    self.update([wire.unpack(word) for word in line.split()])

    def leave(self, line: str) -> NoReturn:
        wire.say(self.worker, line)
        os._exit(0)

    def ban(self, name: str, why: str) -> NoReturn:
        """An import cannot be undone. The next server stops before it."""
        self.leave("ban " + wire.pack({"ban": name, "why": why}))

    def update(self, known: list[dict[str, Any]]) -> None:
        """Does the imports that the records have, and this process has not."""
        bans = {it["ban"]: it["why"] for it in known if "ban" in it}
        done = [stage.name for stage in self.stages]
        records = [it for it in known if "stages" in it]
        self.script = self.script or records[-1]["script"]
        records = [it for it in records if it["script"] == self.script]
        further = [it for it in records if [s["name"] for s in it["stages"][: len(done)]] == done]
        if further:
            record = max(reversed(further), key=lambda it: len(it["stages"]))
            self.start = self.start or record["start"]
            self.extend(self.allowed(record["stages"], bans)[len(done) :])
        generation = self.start.get("COHORT_GENERATION")
        for record in records:
            if record["start"].get("COHORT_GENERATION") == generation:
                self.compare(record)
            else:
                self.confirm(record)
        if not select.select([self.worker], [], [], 0)[0]:
            wire.say(self.worker, "ready")
            self.show("ready")

    def allowed(self, recorded: list[dict[str, Any]], bans: dict[str, str]) -> list[dict[str, Any]]:
        for index, stage in enumerate(recorded):
            name, obstacle = stage["name"], stage["obstacle"]
            self.rest = bans.get(
                name, obstacle and f"the program {obstacle} before it imports `{name}`"
            )
            if self.rest:
                if not any(it["is_large"] for it in recorded[:index]):
                    self.leave(f"impossible {self.rest}")
                return recorded[:index]
        return recorded

    def extend(self, recorded: list[dict[str, Any]]) -> None:
        if not recorded:
            return
        wire.say(self.worker, "busy")
        self.show("importing")
        # This lets training go first. Without privileges, `nice` could not be undone for the copies.
        policy = os.sched_getscheduler(0)
        self.schedule(os.SCHED_BATCH if policy == os.SCHED_OTHER else policy)
        for record in recorded:
            try:
                self.stages.append(stages.run(record, self.start, self.stages))
            except Unfit as unfit:
                self.ban(record["name"], f"the import of `{record['name']}` {unfit}")
        self.schedule(policy)
        self.stage_of = {
            name: index
            for index, stage in enumerate(self.stages)
            for name in stage.modules
            if top(name) in KNOWN
        }
        named = {top(stage.name) for stage in self.stages}.intersection(self.stage_of)
        self.hidden = [name for name in sys.modules if top(name) in named]
        self.packages = {top(name) for name in sys.modules} - BEFORE_PROGRAM
        # An installation changes the folder of packages.
        folders = [it for it in self.path if it.endswith("-packages")]
        for path in [*map(stages.file_of, list(sys.modules)), *folders]:
            if is_installed(path) and path not in self.files:
                self.files[path] = state(path)
        gc.collect()
        gc.freeze()

    @staticmethod
    def schedule(policy: int) -> None:
        with contextlib.suppress(OSError):
            os.sched_setscheduler(0, policy, os.sched_getparam(0))

    def compare(self, record: dict[str, Any]) -> None:
        """Finds an import that another rank has done under other conditions."""
        others = {it["name"]: it for it in record["stages"]}
        for index, stage in enumerate(self.stages):
            if other := others.get(stage.name):
                variables = stages.variables_at(record["start"], self.stages[:index], other["own"])
                found = stage.differences(variables)
                found += ["`sys.path`"] * (other["path"] != stage.record["path"])
                what = f"{found[0]} differs between the ranks" if found else ""
                what = what or other["obstacle"] and f"a rank {other['obstacle']}"
                if what:
                    self.ban(stage.name, f"{what} before the import of `{stage.name}`")

    def computed(self) -> list[tuple[Stage, str]]:
        """The variables that the next start may set to other values."""
        text = ""
        with (
            contextlib.suppress(OSError),
            open(self.script[0] if self.script else "", "rb") as file,
        ):
            text = os.fsdecode(file.read())
        found = [(stage, name) for stage in self.stages for name in stage.computed(text)]
        return [(stage, name) for stage, name in found if (stage.name, name) not in self.repeated]

    def confirm(self, record: dict[str, Any]) -> None:
        """Looks at the values that another start has computed."""
        others = {it["name"]: it["own"] for it in record["stages"]}
        for stage, name in self.computed():
            if stage.name not in others:
                continue
            if others[stage.name].get(name) != stage.record["own"][name]:
                why = f"the program sets {name} to a new value before it imports `{stage.name}`"
                self.ban(stage.name, why)
            self.repeated.add((stage.name, name))

    def obstacle(self, request: dict[str, Any]) -> str:
        """Why a copy could behave differently from the process that asks."""
        own, theirs = self.launch | process.confinement(), request["facts"]
        for what in own | theirs:
            if own.get(what) != theirs.get(what):
                return f"{what} has changed"
        for index, stage in enumerate(self.stages):
            earlier, variables = self.stages[:index], request["variables"]
            for name in stage.differences(
                stages.variables_at(variables, earlier, stage.record["own"])
            ):
                return f"the variable {name} has changed, on which `{stage.name}` may depend"
        if self.script and checksum(self.script[0]) != self.script[1]:
            return f"{self.script[0]} has changed"
        for path, former in self.files.items():
            if state(path) != former:
                return f"{path} has changed"
        for search in {tuple(stage.record["path"]) for stage in self.stages}:
            if rival := self.rival(search):
                return f"{rival} has the name of an imported library"
        return ""

    def rival(self, search: tuple[str, ...]) -> str:
        """A module of the user that a cold process could import in place of one of these."""
        names: set[str] = set()
        for folder in search:
            with contextlib.suppress(OSError):
                entries = [] if is_installed(folder) else os.listdir(folder or ".")
                names.update(entry.removesuffix(".py") for entry in entries)
        for name in names & self.packages:
            found = PathFinder.find_spec(name, search)
            origin = found and found.origin
            if origin and not is_installed(origin) and origin != stages.file_of(name):
                return origin
        return ""

    def keep(self, stand_in: socket.socket) -> None:
        """Runs in the keeper. Returns only in the copy."""
        # The worker kills the server's group.
        os.setpgid(0, 0)
        self.show("keeping")
        self.listener.close()
        self.worker.close()
        stand_in.settimeout(REAP_SECONDS)
        files = socket.recv_fds(stand_in, 1, 6)[1]
        request = wire.unpack(wire.hear(stand_in))
        if not hmac.compare_digest(request["secret"], self.secret):
            os._exit(1)
        stand_in.settimeout(None)
        folder, users, mounts = files[3:]
        if request["facts"]["a mount"] != process.mounts():
            # If it fails, the difference remains, and is the reason.
            with contextlib.suppress(OSError):
                process.join(users, mounts)
        os.fchdir(folder)
        if why := self.obstacle(request):
            wire.say(stand_in, f"cold {why}")
            os._exit(0)
        # A copy would notice a new value too late: the lines before the import would run twice.
        for stage, name in self.computed():
            why = f"the script computes {name}, on which `{stage.name}` may depend"
            wire.say(stand_in, f"unsure {why}; if the value repeats, the next start is warm")
            os._exit(0)
        if pid := os.fork():
            for file in files:
                os.close(file)
            watch(stand_in, pid)
        process.end_with_parent()
        os.setpgid(0, 0)
        process.set_task_tag(request["tag"])
        for number, file in enumerate(files):
            if number < 3:
                os.dup2(file, number)
            os.close(file)
        variables = request["variables"]
        process.set_variables(variables)
        process.show("environ", [f"{name}={value}" for name, value in variables.items()])
        process.show("cmdline", sys.orig_argv)
        wire.say(stand_in, f"copy {os.getpid()}")
        # Only now it has the limits of its task.
        wire.hear(stand_in)
        stand_in.close()
        self.become_program(request["worker"])

    def become_program(self, worker: tuple[str, int]) -> None:
        sys.path[:] = self.path
        importlib.invalidate_caches()
        filters: Any = warnings.filters
        filters[:] = self.filters
        copy.renew()
        # Otherwise Python would not close the files in the program's globals at its end.
        gc.unfreeze()
        names = dict.fromkeys(top(it.name) for it in self.stages if top(it.name) not in OURS)
        rest = f"; further imports are cold, because {self.rest}" if self.rest else ""
        wire.log(f"warm start, with {', '.join(names)} imported in advance{rest}")
        copy.Imports(self.stages, self.stage_of, worker).install(self.hidden)


def watch(stand_in: socket.socket, pid: int) -> NoReturn:
    """Tells the stand-in how the copy ends, and kills the copy if the stand-in ends first."""

    def end_with_stand_in() -> None:
        # It reads nothing, because the copy waits for a line.
        closing = select.poll()
        closing.register(stand_in, select.POLLHUP)
        closing.poll()
        os.kill(pid, signal.SIGKILL)

    threading.Thread(target=end_with_stand_in, daemon=True).start()
    ended = os.waitid(os.P_PID, pid, os.WEXITED | os.WNOWAIT)
    code = ended.si_status if ended else 1
    with contextlib.suppress(OSError):
        wire.say(stand_in, str(code if ended and ended.si_code == os.CLD_EXITED else -code))
    os.waitpid(pid, 0)
    os._exit(0)
