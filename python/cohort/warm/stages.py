"""Replays recorded imports (stages) in the warm server, tracking what each one reads and changes."""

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
from types import ModuleType
from typing import Any

from . import gpu, process
from .files import FileEffects
from .libraries import is_installed, module_attributes, replace, top_level_package
from .record import changes, random_state

# Only Python code's reads of the environment can be tracked, so assume that native libraries read all of these.
# NCCL reads its own only when a communicator is created, which never happens in the server.
NATIVE_VARIABLE_PREFIXES = tuple(
    """OMP_ GOMP_ KMP_ MKL OPENBLAS_ GOTO_ BLIS_ NUMEXPR_ NPY_ TORCH_ PYTORCH_ ATEN_ C10_ CAFFE2_ DNNL_
    ONEDNN_ FBGEMM_ KINETO_ GLOG_ GLOO_ CUDA_ CUBLAS_ CUDNN_ HIP_ HSA_ ARROW_ MALLOC_
    PROTOCOL_BUFFERS_""".split()  # noqa: SIM905
)
# The GPU driver reads these on first use, which never happens in the server.
GPU_DRIVER_VARIABLES = ("CUDA_VISIBLE_DEVICES", "CUDA_DEVICE_ORDER", "HIP_VISIBLE_DEVICES")
# jemalloc restarts its background thread after a fork.
HARMLESS_THREADS = ("jemalloc_bg_thd",)
HARMLESS_FILES = ("/dev/null", "/dev/urandom")


def set_lightning_rank(module: ModuleType) -> None:
    module.rank_zero_only.rank = module._get_rank() or 0


def set_metrics_rank(module: ModuleType) -> None:
    module.rank_zero_only.rank = int(os.environ.get("LOCAL_RANK", "0"))


# These modules read the rank at import time, so each fork must set it again.
RANK_FIXUPS: dict[str, Callable[[Any], None]] = {
    "lightning.fabric.utilities.rank_zero": set_lightning_rank,
    "lightning_fabric.utilities.rank_zero": set_lightning_rank,
    "torchmetrics.utilities.prints": set_metrics_rank,
}


class NotPreloadable(BaseException):
    """An import cannot be preloaded. Derives from `BaseException`, because libraries catch `Exception`."""


@dataclasses.dataclass
class ImportStage:
    """An import that the server has replayed, with its inputs and side effects."""

    # The recording from `record.py`.
    record: dict[str, Any]
    # The environment before the import.
    variables: dict[str, str]
    # The environment variables that the import read, the prefixes of those it may have read, and those it wrote.
    read: set[str] = dataclasses.field(default_factory=set)
    prefixes: tuple[str, ...] = ()
    written: dict[str, str | None] = dataclasses.field(default_factory=dict)
    modules: list[str] = dataclasses.field(default_factory=list)
    # The entries that the import added to `sys.path`, and the warning filters that it prepended and appended.
    path: list[str] = dataclasses.field(default_factory=list)
    filters: tuple[list[Any], list[Any]] = ([], [])
    files: FileEffects = dataclasses.field(default_factory=FileEffects)
    gpu_answers: gpu.GpuAnswers = dataclasses.field(default_factory=dict)

    @property
    def name(self) -> str:
        return str(self.record["name"])

    def differences(self, variables: dict[str, str]) -> list[str]:
        """Returns the changed variables that could affect this import."""
        return sorted(filter(self.may_read, changes(self.variables, variables)))

    def may_read(self, name: str) -> bool:
        return name in self.read or (
            name.startswith(self.prefixes) and name not in GPU_DRIVER_VARIABLES
        )

    def computed(self, script: str) -> list[str]:
        """Returns the variables affecting this import that the script's source sets to a non-literal value."""
        return [
            name
            for name, value in self.record["own"].items()
            if value is not None and name in script and self.may_read(name)
            if f'"{value}"' not in script and f"'{value}'" not in script
        ]


def variables_at(
    initial: dict[str, str],
    earlier_stages: list[ImportStage],
    script_variables: Mapping[str, str | None],
) -> dict[str, str]:
    """Returns the environment after applying the changes of `earlier_stages`, and then `script_variables`, to `initial`."""
    variables: dict[str, str | None] = dict(initial)
    for updates in (*(stage.written for stage in earlier_stages), script_variables):
        variables.update(updates)
    return {name: value for name, value in variables.items() if value is not None}


def run(
    record: dict[str, Any], initial_variables: dict[str, str], earlier_stages: list[ImportStage]
) -> ImportStage:
    """Imports under the recorded conditions. After `NotPreloadable`, this process is unusable."""
    stage = ImportStage(record, variables_at(initial_variables, earlier_stages, record["own"]))
    process.replace_environment(stage.variables)
    path = [*record["path"], *(entry for previous in earlier_stages for entry in previous.path)]
    sys.path[:] = path
    logging.root.handlers[:] = [logging.NullHandler()] * record["has_logging"]

    modules = set(sys.modules)
    filters = list(warnings.filters)
    effects_before = snapshot_side_effects()
    random_before = random_state()
    try:
        os.chdir(record["folder"])
        with (
            forbid_user_imports(record["path"]),
            track_environment_reads(stage),
            stage.files.track(),
            gpu.answer_in_children(stage.gpu_answers),
        ):
            importlib.import_module(stage.name)
    except Exception as error:  # noqa: BLE001
        raise NotPreloadable(f"fails without the program ({type(error).__name__})") from None

    # Importing Lightning draws random numbers. Skipping that would change the numbers that a seeded script gets.
    if record["may_be_seeded"] and random_state() != random_before:
        raise NotPreloadable("draws from `random`, which the program may have seeded")
    check_threads()
    for effect, current in snapshot_side_effects().items():
        if current != effects_before[effect]:
            raise NotPreloadable(effect)

    if output := stage.files.find_unrepeatable_output():
        raise NotPreloadable(f"creates {output}")
    for earlier in earlier_stages:
        # A fork gets these files only when it reaches the earlier stage.
        for output in earlier.files.outputs:
            stage.files.inputs.pop(output, None)
        # The server itself has changed these since the earlier stage.
        for output in stage.files.outputs:
            earlier.files.inputs.pop(output, None)

    stage.modules = [name for name in sys.modules if name not in modules]
    stage.written = changes(stage.variables, os.environ.copy())
    stage.path = [entry for entry in sys.path if entry not in path]

    first_old_filter = next(
        (index for index, entry in enumerate(warnings.filters) if entry in filters),
        len(warnings.filters),
    )
    appended_filters = [
        entry for entry in warnings.filters[first_old_filter:] if entry not in filters
    ]
    stage.filters = list(warnings.filters[:first_old_filter]), appended_filters

    if any(
        "-packages/" in file and file.endswith(".so") for file in map(module_file, stage.modules)
    ):
        stage.prefixes += NATIVE_VARIABLE_PREFIXES
    return stage


def module_file(module: str) -> str:
    return str(module_attributes(sys.modules.get(module)).get("__file__") or "")


def snapshot_side_effects() -> dict[str, object]:
    """Captures state that forks would share, or would acquire at a different time than a cold process."""
    files = set()
    for descriptor in os.listdir("/proc/self/fd"):
        with contextlib.suppress(OSError):
            files.add(os.readlink(f"/proc/self/fd/{descriptor}"))

    cuda = sys.modules.get("torch.cuda")
    has_driver = any(file.startswith(("/dev/nvidia", "/dev/kfd", "/dev/dri")) for file in files)
    return {
        "uses the GPU": has_driver or bool(cuda and cuda.is_initialized()),
        "keeps a file open": files.difference(HARMLESS_FILES),
        "sets a signal handler": [
            signal.getsignal(signum) for signum in sorted(signal.valid_signals())
        ],
        "configures logging": list(logging.root.handlers),
    }


def check_threads() -> None:
    def count_threads() -> int:
        names = []
        for thread in os.listdir("/proc/self/task"):
            with contextlib.suppress(OSError):
                names += process.read_proc_lines(f"task/{thread}/comm")
        return sum(name not in HARMLESS_THREADS for name in names)

    if count_threads() > 1:
        # Fork once and recount: OpenBLAS stops its threads before a fork, and restarts them on demand.
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")
            child = os.fork()
        if child == 0:
            os._exit(0)
        os.waitpid(child, 0)
        if count_threads() > 1:
            raise NotPreloadable("starts a thread")


@contextlib.contextmanager
def forbid_user_imports(path: list[str]) -> Iterator[None]:
    """Prevents the server from importing any user code."""
    load = sys.modules["_frozen_importlib"]._load_unlocked

    def load_unlocked(spec: Any) -> Any:
        is_user_code = spec.has_location and not is_installed(spec.origin)
        # PyTorch generates modules in a folder of its own.
        if is_user_code and os.path.dirname(spec.origin) not in set(sys.path).difference(path):
            raise NotPreloadable(f"imports {spec.origin}")
        return load(spec)

    undo = replace("_frozen_importlib", "_load_unlocked", load_unlocked)
    try:
        yield
    finally:
        undo()


@contextlib.contextmanager
def track_environment_reads(stage: ImportStage) -> Iterator[None]:
    environ_type: Any = os._Environ
    original_get = environ_type.__getitem__
    original_iter = environ_type.__iter__
    # Code that iterates over the environment reads these names next. Those reads are not tracked, because such code
    # uses only a few of the values.
    iterated_names: list[str] = []

    def calling_module() -> str:
        frame = sys._getframe(2)
        wrapper_modules = ("os", "collections.abc", "_collections_abc", "cohort_local_rank")
        while frame.f_globals.get("__name__") in wrapper_modules and frame.f_back:
            frame = frame.f_back
        return str(frame.f_globals.get("__name__"))

    def tracked_iter(self: Any) -> Iterator[Any]:
        iterated_names[:] = reversed(list(original_iter(self)))
        # Assume that the package wants its own prefix, as tqdm does with TQDM_*.
        stage.prefixes += (top_level_package(calling_module()).upper() + "_",)
        return reversed(list(iterated_names))

    def tracked_get(self: Any, name: Any) -> Any:
        if iterated_names and iterated_names[-1] == name:
            iterated_names.pop()
        elif calling_module() not in RANK_FIXUPS:
            stage.read.add(os.fsdecode(name))
        return original_get(self, name)

    environ_type.__getitem__, environ_type.__iter__ = tracked_get, tracked_iter
    try:
        yield
    finally:
        environ_type.__getitem__, environ_type.__iter__ = original_get, original_iter
