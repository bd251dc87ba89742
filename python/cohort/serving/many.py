"""Starts a process for each of many models, as a copy of this one. `serve/src/many/forks.rs` asks for them.

Such a process starts in a few milliseconds and shares the libraries with all others. But it has its
own modules and variables, it crashes alone, and all its memory returns when it ends. This process
never runs any code of a model.

It begins by sending its id. An order is the path of a folder, filled up with zeros, and two
sockets. The new process answers requests on the first. The second is its leash: this process writes
a line with the id there, kills the process when the leash is closed, and writes a line with the
exit code when the process has ended.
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

from .script import files_of

ORDER_BYTES = 4096
# It is known that these still work after a fork, as long as they have only been imported.
LIBRARIES = {"numpy", "scipy", "pandas", "joblib", "sklearn", "xgboost", "lightgbm", "torch", "PIL"}
# What the models of an image will need.
OF_IMAGES = {
    "sagemaker-scikit-learn": "sklearn.base",
    "sagemaker-xgboost": "xgboost",
    "pytorch-": "torch",
    "huggingface-pytorch-": "torch",
}


class Wishes:
    """Tells the parent what a model imports, so that later models find it imported."""

    def __init__(self, pipe: int) -> None:
        self.pipe, self.owner = pipe, os.getpid()

    def find_spec(self, name: str, *_: object, **__: object) -> None:
        is_shared = name.partition(".")[0] in LIBRARIES and not name.endswith("__main__")
        if is_shared and os.getpid() == self.owner:
            # If the pipe is full, the next model asks again.
            with contextlib.suppress(OSError):
                os.write(self.pipe, f"{name}\n".encode())


@functools.lru_cache(1)
def warm_up() -> None:
    """scikit-learn looks through all packages when it first checks an input. This starts no thread."""
    from sklearn.preprocessing import Binarizer

    Binarizer().fit_transform([[0.0]])


def family(process: int) -> list[int]:
    """A process and all that it has started."""
    found = [process]
    for one in found:
        with contextlib.suppress(OSError):
            for path in Path(f"/proc/{one}/task").glob("*/children"):
                found += map(int, path.read_text().split())
    return found


def writable(folder: Path, code: str) -> Path:
    """The folder of a model, or one with links to its files: the user of a project may only read the models."""
    if os.access(folder, os.W_OK) or "COHORT_DIR" not in os.environ:
        return folder
    own = Path(os.environ["COHORT_DIR"], "models", *folder.parts[-3:])
    shutil.rmtree(own, ignore_errors=True)
    own.mkdir(parents=True)
    for path in folder.iterdir():
        if path.name == code and path.is_dir():
            shutil.copytree(path, own / path.name, symlinks=True)
        else:
            (own / path.name).symlink_to(path)
    return own


def add_code(shared: Path, folder: Path) -> None:
    """The code of the endpoint replaces files of the model, as it does for a single one."""
    own = folder / shared.name
    if not shared.is_dir():
        return
    if own.is_dir() and not own.is_symlink():
        for path in files_of(shared):
            if (own / path).is_symlink():
                (own / path).unlink()
        shutil.copytree(shared, own, dirs_exist_ok=True)
    else:
        own.unlink(missing_ok=True)
        own.symlink_to(shared)


def forget_shadowed(folder: Path, imported: set[str]) -> None:
    """A module of the model comes before a library of the same name, as in a new Python."""
    files = files_of(folder) + [Path("code", path) for path in files_of(folder / "code")]
    packages = {path.parent for path in files if path.name == "__init__.py"}
    modules = packages | {path.with_suffix("") for path in files if path.suffix == ".py"}
    names = imported & {path.name for path in modules if path.parent not in packages}
    if names:
        for name in [name for name in sys.modules if name.partition(".")[0] in names]:
            del sys.modules[name]


class Parent:
    def __init__(self, orders: socket.socket) -> None:
        self.orders, self.code = orders, Path.cwd() / "code"
        self.own = set(sys.modules)
        self.tried: set[str] = set()
        self.leashes: dict[int, socket.socket] = {}
        self.wishes, self.wish = os.pipe()
        self.ends, self.end = os.pipe()
        for pipe in (self.wish, self.end):
            os.set_blocking(pipe, False)
        # Without a handler, the signal would not be written.
        signal.signal(signal.SIGCHLD, lambda *_: None)
        signal.set_wakeup_fd(self.end, warn_on_full_buffer=False)
        self.selector = selectors.PollSelector()
        for source in (orders, self.wishes, self.ends):
            self.selector.register(source, selectors.EVENT_READ)

    def share(self, names: list[str]) -> None:
        for name in names:
            if name not in self.tried and name.partition(".")[0] in LIBRARIES:
                self.tried.add(name)
                # The model that needs it gets the same error, and reports it.
                with contextlib.suppress(Exception), warnings.catch_warnings():
                    warnings.simplefilter("ignore")
                    importlib.import_module(name)
                    if name.partition(".")[0] == "sklearn":
                        warm_up()
        # Else the collector of each process would touch, and so copy, all objects.
        gc.freeze()

    def run(self) -> socket.socket:
        """Returns in the process of a model."""
        while True:
            for key, _ in self.selector.select():
                if key.fileobj is self.orders:
                    if connection := self.fork():
                        return connection
                elif key.fd == self.wishes:
                    self.share(os.read(self.wishes, 1 << 20).decode().split())
                elif key.fd == self.ends:
                    os.read(self.ends, 1 << 16)
                    self.reap()
                elif key.data in self.leashes:
                    self.selector.unregister(key.fileobj)
                    self.kill(key.data)

    def kill(self, process: int) -> None:
        for one in family(process):
            with contextlib.suppress(OSError):
                os.kill(one, signal.SIGKILL)

    def reap(self) -> None:
        while self.leashes:
            process, status = os.waitpid(-1, os.WNOHANG)
            if not process:
                return
            if leash := self.leashes.pop(process, None):
                code = -os.WTERMSIG(status) if os.WIFSIGNALED(status) else os.WEXITSTATUS(status)
                with contextlib.suppress(KeyError):
                    self.selector.unregister(leash)
                with leash, contextlib.suppress(OSError):
                    leash.sendall(b"%d\n" % code)

    def fork(self) -> socket.socket | None:
        order, attached, _, _ = self.orders.recvmsg(ORDER_BYTES, socket.CMSG_SPACE(8))
        if not order:
            for process in self.leashes:
                self.kill(process)
            sys.exit()
        connection, leash = (socket.socket(fileno=it) for it in array.array("i", attached[0][2]))
        try:
            with warnings.catch_warnings():
                # OpenBLAS has threads, and takes care of them.
                warnings.simplefilter("ignore")
                process = os.fork()
        except OSError as error:
            print(f"cluster: cannot start a process: {error}", file=sys.stderr)
            connection.close()
            leash.close()
            return None
        if not process:
            leash.close()
            connection.set_inheritable(False)
            self.leave(Path(os.fsdecode(order.rstrip(b"\0"))))
            return connection
        connection.close()
        self.leashes[process] = leash
        self.selector.register(leash, selectors.EVENT_READ, process)
        with contextlib.suppress(OSError):
            leash.sendall(b"%d\n" % process)
        return None

    def leave(self, folder: Path) -> None:
        """Makes this copy the process of the model in a folder."""
        signal.set_wakeup_fd(-1)
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)
        for one in (self.orders, *self.leashes.values()):
            os.close(one.detach())
        for pipe in (self.wishes, self.ends, self.end):
            os.close(pipe)
        folder = writable(folder, self.code.name)
        os.chdir(folder)
        os.environ.update(SM_MODEL_DIR=str(folder), CLUSTER_DATA_MODEL=str(folder))
        add_code(self.code, folder)
        forget_shadowed(folder, sys.modules.keys() - self.own)
        if random := sys.modules.get("numpy.random"):
            random.seed()
        sys.meta_path.insert(0, Wishes(self.wish))


def serve(orders: socket.socket) -> socket.socket:
    """Returns in the process of each model, in its folder, with the socket for its requests."""
    parent = Parent(orders)
    image = os.environ.get("COHORT_IMAGE", "")
    parent.share(["numpy", *(name for start, name in OF_IMAGES.items() if image.startswith(start))])
    orders.sendall(struct.pack("<I", os.getpid()))
    return parent.run()
