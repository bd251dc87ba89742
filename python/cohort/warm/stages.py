"""The server repeats the recorded imports, and notes what each has read and changed."""

from __future__ import annotations

import contextlib
import dataclasses
import importlib
import logging
import os
import signal
import sys
import warnings
from collections.abc import Callable, Iterator, Mapping
from typing import Any

from . import process
from .libraries import attributes, is_installed, replace, top
from .record import changes, random_state

# Only reads by Python code can be seen. Compiled libraries may read these.
COMPILED = tuple(
    """OMP_ GOMP_ KMP_ MKL OPENBLAS_ GOTO_ BLIS_ NUMEXPR_ NPY_ TORCH_ PYTORCH_ ATEN_ C10_ CAFFE2_ DNNL_
    ONEDNN_ FBGEMM_ KINETO_ GLOG_ NCCL_ GLOO_ CUDA_ CUBLAS_ CUDNN_ HIP_ HSA_ ARROW_ MALLOC_
    PROTOCOL_BUFFERS_""".split()  # noqa: SIM905
)
# The driver reads these when it is first used, which is never in the server.
OF_DRIVER = ("CUDA_VISIBLE_DEVICES", "CUDA_DEVICE_ORDER", "HIP_VISIBLE_DEVICES")
# It starts again after a fork.
HARMLESS_THREADS = ("jemalloc_bg_thd",)
HARMLESS_FILES = ("/dev/null", "/dev/urandom")


def set_lightning_rank(module: Any) -> None:
    module.rank_zero_only.rank = module._get_rank() or 0


def set_metrics_rank(module: Any) -> None:
    module.rank_zero_only.rank = int(os.environ.get("LOCAL_RANK", "0"))


# These modules read the rank when they are imported. A copy does that again.
REPAIRS: dict[str, Callable[[Any], None]] = {
    "lightning.fabric.utilities.rank_zero": set_lightning_rank,
    "lightning_fabric.utilities.rank_zero": set_lightning_rank,
    "torchmetrics.utilities.prints": set_metrics_rank,
}


class Unfit(BaseException):
    """Why an import cannot be done in advance. Libraries catch any `Exception`."""


@dataclasses.dataclass
class Stage:
    """One import that the server has done."""

    # As `record.py` has written it.
    record: dict[str, Any]
    # All variables before it.
    variables: dict[str, str]
    read: set[str] = dataclasses.field(default_factory=set)
    prefixes: tuple[str, ...] = ()
    written: dict[str, str | None] = dataclasses.field(default_factory=dict)
    modules: list[str] = dataclasses.field(default_factory=list)
    # What it has added to `sys.path`, and before and behind the filters of warnings.
    path: list[str] = dataclasses.field(default_factory=list)
    filters: tuple[list[Any], list[Any]] = ([], [])

    @property
    def name(self) -> str:
        return str(self.record["name"])

    def differences(self, variables: dict[str, str]) -> list[str]:
        """The variables with which this import could have had another result."""
        return sorted(filter(self.may_read, changes(self.variables, variables)))

    def may_read(self, name: str) -> bool:
        return name in self.read or (name.startswith(self.prefixes) and name not in OF_DRIVER)

    def computed(self, script: str) -> list[str]:
        """Those of them that the text of a script sets, but not to a literal."""
        return [
            name
            for name, value in self.record["own"].items()
            if value is not None and name in script and self.may_read(name)
            if f'"{value}"' not in script and f"'{value}'" not in script
        ]


def variables_at(
    start: dict[str, str], earlier: list[Stage], own: Mapping[str, str | None]
) -> dict[str, str]:
    """The variables of a process after the `earlier` stages, if the program has set its `own`."""
    found: dict[str, str | None] = dict(start)
    for changed in (*(stage.written for stage in earlier), own):
        found.update(changed)
    return {name: value for name, value in found.items() if value is not None}


def run(record: dict[str, Any], start: dict[str, str], earlier: list[Stage]) -> Stage:
    """Imports under the recorded conditions. After `Unfit`, this process is of no use."""
    stage = Stage(record, variables_at(start, earlier, record["own"]))
    process.set_variables(stage.variables)
    path = [*record["path"], *(entry for it in earlier for entry in it.path)]
    sys.path[:] = path
    logging.root.handlers[:] = [logging.NullHandler()] * record["has_logging"]
    modules, filters, before = set(sys.modules), list(warnings.filters), effects()
    drawn = random_state()
    try:
        os.chdir(record["folder"])
        with only_installed(record["path"]), noting_reads(stage):
            importlib.import_module(stage.name)
    except Exception as error:  # noqa: BLE001
        raise Unfit(f"fails without the program ({type(error).__name__})") from None
    # Lightning's does. Without it, the program would get other numbers from its seed.
    if record["may_be_seeded"] and random_state() != drawn:
        raise Unfit("draws from `random`, which the program may have seeded")
    check_threads()
    for what, now in effects().items():
        if now != before[what]:
            raise Unfit(what)
    stage.modules = [name for name in sys.modules if name not in modules]
    stage.written = changes(stage.variables, os.environ.copy())
    stage.path = [entry for entry in sys.path if entry not in path]
    old = next(
        (at for at, it in enumerate(warnings.filters) if it in filters), len(warnings.filters)
    )
    behind = [it for it in warnings.filters[old:] if it not in filters]
    stage.filters = list(warnings.filters[:old]), behind
    if any("-packages/" in it and it.endswith(".so") for it in map(file_of, stage.modules)):
        stage.prefixes += COMPILED
    return stage


def file_of(module: str) -> str:
    return str(attributes(sys.modules.get(module)).get("__file__") or "")


def effects() -> dict[str, object]:
    """What copies would share, or get at another time than a cold process."""
    files = set()
    for number in os.listdir("/proc/self/fd"):
        with contextlib.suppress(OSError):
            files.add(os.readlink(f"/proc/self/fd/{number}"))
    cuda = sys.modules.get("torch.cuda")
    has_driver = any(it.startswith(("/dev/nvidia", "/dev/kfd", "/dev/dri")) for it in files)
    return {
        "uses the GPU": has_driver or bool(cuda and cuda.is_initialized()),
        "keeps a file open": files.difference(HARMLESS_FILES),
        "sets a signal handler": [signal.getsignal(it) for it in sorted(signal.valid_signals())],
        "configures logging": list(logging.root.handlers),
    }


def check_threads() -> None:
    def count() -> int:
        names = []
        for thread in os.listdir("/proc/self/task"):
            with contextlib.suppress(OSError):
                names += process.lines(f"task/{thread}/comm")
        return sum(name not in HARMLESS_THREADS for name in names)

    if count() > 1:
        # OpenBLAS ends its threads before a fork, and starts them when it needs them.
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")
            child = os.fork()
        if child == 0:
            os._exit(0)
        os.waitpid(child, 0)
        if count() > 1:
            raise Unfit("starts a thread")


@contextlib.contextmanager
def only_installed(path: list[str]) -> Iterator[None]:
    """The server runs no code of the user."""
    load = sys.modules["_frozen_importlib"]._load_unlocked

    def load_unlocked(spec: Any) -> Any:
        is_foreign = spec.has_location and not is_installed(spec.origin)
        # PyTorch generates modules in a folder of its own.
        if is_foreign and os.path.dirname(spec.origin) not in set(sys.path).difference(path):
            raise Unfit(f"imports {spec.origin}")
        return load(spec)

    undo = replace("_frozen_importlib", "_load_unlocked", load_unlocked)
    try:
        yield
    finally:
        undo()


@contextlib.contextmanager
def noting_reads(stage: Stage) -> Iterator[None]:
    kind: Any = os._Environ
    get, iterate = kind.__getitem__, kind.__iter__
    # Who goes through all variables reads these next, but wants only some.
    listed: list[str] = []

    def reader() -> str:
        frame = sys._getframe(2)
        between = ("os", "collections.abc", "_collections_abc", "cohort_local_rank")
        while frame.f_globals.get("__name__") in between and frame.f_back:
            frame = frame.f_back
        return str(frame.f_globals.get("__name__"))

    def noting_iterate(self: Any) -> Iterator[Any]:
        listed[:] = reversed(list(iterate(self)))
        # Such as tqdm, which wants TQDM_*.
        stage.prefixes += (top(reader()).upper() + "_",)
        return reversed(list(listed))

    def noting_get(self: Any, name: Any) -> Any:
        if listed and listed[-1] == name:
            listed.pop()
        elif reader() not in REPAIRS:
            stage.read.add(os.fsdecode(name))
        return get(self, name)

    kind.__getitem__, kind.__iter__ = noting_get, noting_iterate
    try:
        yield
    finally:
        kind.__getitem__, kind.__iter__ = get, iterate
