"""A fork server that starts one process per model of a multi-model endpoint, for `serve/src/multi_model/fork_server.rs`.

A forked process starts in a few milliseconds and shares the imported libraries with the others. It still has its
own modules and variables, crashes independently, and frees all its memory on exit. The server itself never runs
model code.

The server first sends its pid. Each request is a zero-padded folder path and two sockets. The child serves
inference on the first. The second is its control socket: the server writes a line with the child's pid, kills the
child if the socket is closed, and writes a line with the exit code when the child exits.
"""

from __future__ import annotations

import array
import contextlib
import functools
import gc
import importlib
import os
import selectors
import shutil
import signal
import socket
import struct
import sys
import warnings
from pathlib import Path

from .script import list_files

REQUEST_BYTES = 4096
# These libraries are known to work after a fork, provided that they have only been imported.
FORK_SAFE_LIBRARIES = {
    "numpy",
    "scipy",
    "pandas",
    "joblib",
    "sklearn",
    "xgboost",
    "lightgbm",
    "torch",
    "PIL",
}
# The module to preload for each image name prefix.
PRELOAD_BY_IMAGE = {
    "sagemaker-scikit-learn": "sklearn.base",
    "sagemaker-xgboost": "xgboost",
    "pytorch-": "torch",
    "huggingface-pytorch-": "torch",
}


class ImportReporter:
    """Reports a model's imports to the fork server, which preloads them for later models."""

    def __init__(self, pipe: int) -> None:
        self.pipe = pipe
        self.owner = os.getpid()

    def find_spec(self, name: str, *_: object, **__: object) -> None:
        is_shared = name.partition(".")[0] in FORK_SAFE_LIBRARIES and not name.endswith("__main__")
        if is_shared and os.getpid() == self.owner:
            # If the pipe is full, the next model reports the import again.
            with contextlib.suppress(OSError):
                os.write(self.pipe, f"{name}\n".encode())


@functools.lru_cache(1)
def warm_up_sklearn() -> None:
    """Triggers the package scan that scikit-learn runs on its first input check. Starts no threads."""
    from sklearn.preprocessing import Binarizer

    Binarizer().fit_transform([[0.0]])


def process_tree(pid: int) -> list[int]:
    """Returns the pids of a process and all its descendants."""
    pids = [pid]
    for member_pid in pids:
        with contextlib.suppress(OSError):
            for path in Path(f"/proc/{member_pid}/task").glob("*/children"):
                pids += map(int, path.read_text().split())
    return pids


def ensure_writable_folder(folder: Path, code_dir_name: str) -> Path:
    """Returns the model folder if it is writable, or else a folder of symlinks to its files.

    A project's OS user has only read access to models.
    """
    if os.access(folder, os.W_OK) or "COHORT_DIR" not in os.environ:
        return folder

    mirror = Path(os.environ["COHORT_DIR"], "models", *folder.parts[-3:])
    shutil.rmtree(mirror, ignore_errors=True)
    mirror.mkdir(parents=True)
    for path in folder.iterdir():
        if path.name == code_dir_name and path.is_dir():
            shutil.copytree(path, mirror / path.name, symlinks=True)
        else:
            (mirror / path.name).symlink_to(path)
    return mirror


def add_endpoint_code(endpoint_code: Path, folder: Path) -> None:
    """Overlays the endpoint's code on the model's files, as a single-model endpoint does."""
    model_code = folder / endpoint_code.name
    if not endpoint_code.is_dir():
        return

    if model_code.is_dir() and not model_code.is_symlink():
        for path in list_files(endpoint_code):
            if (model_code / path).is_symlink():
                (model_code / path).unlink()
        shutil.copytree(endpoint_code, model_code, dirs_exist_ok=True)
    else:
        model_code.unlink(missing_ok=True)
        model_code.symlink_to(endpoint_code)


def unload_shadowed_modules(folder: Path, preloaded_modules: set[str]) -> None:
    """Unloads preloaded modules that the model's own modules would shadow in a fresh interpreter."""
    files = list_files(folder) + [Path("code", path) for path in list_files(folder / "code")]
    packages = {path.parent for path in files if path.name == "__init__.py"}
    modules = packages | {path.with_suffix("") for path in files if path.suffix == ".py"}
    names = preloaded_modules & {path.name for path in modules if path.parent not in packages}
    if names:
        for name in [name for name in sys.modules if name.partition(".")[0] in names]:
            del sys.modules[name]


class ForkServer:
    def __init__(self, request_socket: socket.socket) -> None:
        self.request_socket = request_socket
        self.code = Path.cwd() / "code"
        self.initial_modules = set(sys.modules)
        self.attempted_imports: set[str] = set()
        self.child_sockets: dict[int, socket.socket] = {}

        # Children report their imports through the first pipe. The second wakes the server when a child exits.
        self.import_reader, self.import_writer = os.pipe()
        self.exit_reader, self.exit_writer = os.pipe()
        for pipe in (self.import_writer, self.exit_writer):
            os.set_blocking(pipe, False)

        # Without a handler, the signal would not be written to the wakeup pipe.
        signal.signal(signal.SIGCHLD, lambda *_: None)
        signal.set_wakeup_fd(self.exit_writer, warn_on_full_buffer=False)

        self.selector = selectors.PollSelector()
        for source in (request_socket, self.import_reader, self.exit_reader):
            self.selector.register(source, selectors.EVENT_READ)

    def preload_modules(self, names: list[str]) -> None:
        for name in names:
            if name not in self.attempted_imports and name.partition(".")[0] in FORK_SAFE_LIBRARIES:
                self.attempted_imports.add(name)
                # Ignore errors: the model that needs the module gets the same error and reports it.
                with contextlib.suppress(Exception), warnings.catch_warnings():
                    warnings.simplefilter("ignore")
                    importlib.import_module(name)
                    if name.partition(".")[0] == "sklearn":
                        warm_up_sklearn()

        # Otherwise each child's garbage collector would touch all objects and defeat copy-on-write.
        gc.freeze()

    def run(self) -> socket.socket:
        """Runs the event loop. Returns only in a forked child, with its request socket."""
        while True:
            for key, _ in self.selector.select():
                if key.fileobj is self.request_socket:
                    if connection := self.fork():
                        return connection
                elif key.fd == self.import_reader:
                    self.preload_modules(os.read(self.import_reader, 1 << 20).decode().split())
                elif key.fd == self.exit_reader:
                    os.read(self.exit_reader, 1 << 16)
                    self.reap()
                elif key.data in self.child_sockets:
                    self.selector.unregister(key.fileobj)
                    self.kill(key.data)

    def kill(self, pid: int) -> None:
        for member_pid in process_tree(pid):
            with contextlib.suppress(OSError):
                os.kill(member_pid, signal.SIGKILL)

    def reap(self) -> None:
        while self.child_sockets:
            pid, status = os.waitpid(-1, os.WNOHANG)
            if not pid:
                return
            if control_socket := self.child_sockets.pop(pid, None):
                exit_code = (
                    -os.WTERMSIG(status) if os.WIFSIGNALED(status) else os.WEXITSTATUS(status)
                )
                with contextlib.suppress(KeyError):
                    self.selector.unregister(control_socket)
                with control_socket, contextlib.suppress(OSError):
                    control_socket.sendall(b"%d\n" % exit_code)

    def fork(self) -> socket.socket | None:
        request, ancillary_data, _, _ = self.request_socket.recvmsg(
            REQUEST_BYTES, socket.CMSG_SPACE(8)
        )
        if not request:
            for pid in self.child_sockets:
                self.kill(pid)
            sys.exit()

        connection, control_socket = (
            socket.socket(fileno=it) for it in array.array("i", ancillary_data[0][2])
        )
        try:
            with warnings.catch_warnings():
                # Silence the warning about forking with threads. They belong to OpenBLAS, which handles forks.
                warnings.simplefilter("ignore")
                pid = os.fork()
        except OSError as error:
            print(f"cluster: cannot start a process: {error}", file=sys.stderr)
            connection.close()
            control_socket.close()
            return None

        if not pid:
            control_socket.close()
            connection.set_inheritable(False)
            self.become_model_process(Path(os.fsdecode(request.rstrip(b"\0"))))
            return connection

        connection.close()
        self.child_sockets[pid] = control_socket
        self.selector.register(control_socket, selectors.EVENT_READ, pid)
        with contextlib.suppress(OSError):
            control_socket.sendall(b"%d\n" % pid)
        return None

    def become_model_process(self, folder: Path) -> None:
        """Sets up a newly forked child to serve the model in `folder`."""
        signal.set_wakeup_fd(-1)
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)
        for inherited_socket in (self.request_socket, *self.child_sockets.values()):
            os.close(inherited_socket.detach())
        for pipe in (self.import_reader, self.exit_reader, self.exit_writer):
            os.close(pipe)

        folder = ensure_writable_folder(folder, self.code.name)
        os.chdir(folder)
        os.environ.update(SM_MODEL_DIR=str(folder), CLUSTER_DATA_MODEL=str(folder))
        add_endpoint_code(self.code, folder)

        unload_shadowed_modules(folder, sys.modules.keys() - self.initial_modules)
        if random := sys.modules.get("numpy.random"):
            random.seed()
        sys.meta_path.insert(0, ImportReporter(self.import_writer))


def serve(request_socket: socket.socket) -> socket.socket:
    """Runs the fork server. Returns in each child, inside its model's folder, with its request socket."""
    server = ForkServer(request_socket)
    image = os.environ.get("COHORT_IMAGE", "")
    server.preload_modules(
        ["numpy", *(name for prefix, name in PRELOAD_BY_IMAGE.items() if image.startswith(prefix))]
    )
    request_socket.sendall(struct.pack("<I", os.getpid()))
    return server.run()
