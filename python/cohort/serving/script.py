"""Finds and imports the user's inference script among a model's files."""

from __future__ import annotations

import functools
import importlib.util
import inspect
import os
import re
import sys
from collections.abc import Callable, Mapping
from importlib.machinery import SourceFileLoader
from pathlib import Path, PurePosixPath
from types import ModuleType, SimpleNamespace
from typing import Any

DEFAULT_SCRIPT = "inference.py"
HANDLER_FUNCTIONS = ("model_fn", "input_fn", "predict_fn", "output_fn", "transform_fn")
# The functions of AWS's TensorFlow image.
TFS_FUNCTIONS = ("input_handler", "output_handler", "handler")
TORCHSERVE_FUNCTION = "handle"
HANDLER_NAMES_REGEX = "|".join((*HANDLER_FUNCTIONS, "input_handler", "output_handler"))
HANDLER_DEFINITION = re.compile(
    rf"^(?:def |from \S+ import .*\b)?(?:{HANDLER_NAMES_REGEX})\b".encode(), re.MULTILINE
)
# Folders that tools leave behind.
IGNORED_FOLDERS = ("__MACOSX", "__pycache__", "site-packages")
# If several hosts save a file with different content, all versions but one get this suffix.
CONFLICT_COPY = re.compile(r".*\.conflict-[0-9a-f]{12}")


class Unusable(Exception):
    """A model cannot be served. The message is written for the model's owner."""


def is_ignored(name: str) -> bool:
    return name.startswith(".") or name in IGNORED_FOLDERS or bool(CONFLICT_COPY.fullmatch(name))


def list_files(folder: Path) -> list[Path]:
    """Lists the non-hidden files under `folder` as relative paths, shallowest first."""
    files = []
    for directory, folders, names in os.walk(folder):
        folders[:] = [name for name in folders if not is_ignored(name)]
        paths = [Path(directory, name) for name in names if not is_ignored(name)]
        files += [path.relative_to(folder) for path in paths if path.is_file()]
    return sorted(files, key=lambda path: (len(path.parts), path))


def format_paths(paths: list[Path]) -> str:
    suffix = f" and {len(paths) - 10} more" if len(paths) > 10 else ""
    return (", ".join(map(str, paths[:10])) or "none") + suffix


def to_model_relative_path(path: str) -> str:
    """Makes a container path relative to the model folder. `/opt/ml/code` becomes `code`."""
    path = re.sub(r"^(file://)?/opt/ml/(model(/|$)|(?=code(/|$)))", "", path)
    return str(PurePosixPath(path))


def find(folder: Path, variables: Mapping[str, str]) -> Path | None:
    """Returns the inference script's path relative to `folder`, or None if the model has no handlers."""
    # The SageMaker SDK sets these to empty strings if there is no script.
    explicit_name = variables.get("SAGEMAKER_PROGRAM", "").strip('" ')
    submit_directory = to_model_relative_path(
        variables.get("SAGEMAKER_SUBMIT_DIRECTORY", "").strip('" ') or "code"
    )
    name = to_model_relative_path(explicit_name or DEFAULT_SCRIPT)
    module = name.removesuffix(".py")
    candidates = [name, f"{module}.py", f"{module.replace('.', '/')}.py", f"{module}/__init__.py"]

    for directory in (submit_directory, "code", "."):
        for path in (
            Path(directory, candidate)
            for candidate in candidates
            if explicit_name or candidate == DEFAULT_SCRIPT
        ):
            if not path.is_absolute() and path.suffix == ".py" and (folder / path).is_file():
                return path

    scripts = [path for path in list_files(folder) if path.suffix == ".py"]
    handlers = [path for path in scripts if HANDLER_DEFINITION.search((folder / path).read_bytes())]
    suffixes = tuple(f"/{candidate}" for candidate in candidates)
    matches = [
        path for path in (scripts if explicit_name else handlers) if f"/{path}".endswith(suffixes)
    ]
    # As at the top level, a script in `code` takes precedence over one in the parent folder.
    matches = [path for path in matches if path.parent / "code" / path.name not in matches]

    if len(matches) == 1:
        return matches[0]
    if matches:
        raise Unusable(
            f"found several scripts: {format_paths(matches)}; specify one in SAGEMAKER_PROGRAM"
        )
    if explicit_name:
        raise Unusable(
            f"SAGEMAKER_PROGRAM is set to {explicit_name}, but the model has these scripts: {format_paths(scripts)}; "
            "pack it into the `code` folder, or specify its archive in SAGEMAKER_SUBMIT_DIRECTORY"
        )

    if handlers:
        raise Unusable(
            f"found functions such as model_fn in {format_paths(handlers)}, but no {DEFAULT_SCRIPT}; "
            "rename the script, or specify it in SAGEMAKER_PROGRAM"
        )
    return None


def model_folder(folder: Path, script: Path | None) -> Path:
    """Returns the model's root, skipping folders that only wrap the model and its script."""
    for name in script.parts[:-1] if script else ():
        siblings = [
            entry for entry in os.listdir(folder) if entry != name and not is_ignored(entry)
        ]
        if siblings or name == "code":
            break
        folder /= name
    return folder


@functools.cache
def disable_bytecode_cache() -> None:
    """Disables cached bytecode under /opt/ml.

    Every model is mounted there, so with PYTHONPYCACHEPREFIX a script could get the bytecode of another model's
    script with the same size and mtime.
    """
    original_path_stats = SourceFileLoader.path_stats

    def path_stats(loader: SourceFileLoader, path: str) -> Mapping[str, Any]:
        if path.startswith("/opt/ml/"):
            # Python then compiles the source, and writes nothing.
            raise OSError
        return original_path_stats(loader, path)

    SourceFileLoader.path_stats = path_stats  # type: ignore[method-assign, assignment]


def run(script: Path, folder: Path, is_tensorflow: bool = False) -> ModuleType:
    """Imports the script of the model in `folder`."""
    if sys.pycache_prefix:
        disable_bytecode_cache()

    module_path = script.parent if script.name == "__init__.py" else script.with_suffix("")
    sys.path[:0] = map(str, dict.fromkeys((module_path.parent, folder / "code", folder)))
    if is_tensorflow:
        # The SDK puts the `dependencies` of a TensorFlowModel here.
        sys.path.insert(0, str(folder / "code" / "lib"))

    spec = importlib.util.spec_from_file_location(module_path.name, script)
    assert spec and spec.loader, "the name ends with .py"
    module = sys.modules[module_path.name] = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)

    other_functions = [
        name
        for name in (*TFS_FUNCTIONS, TORCHSERVE_FUNCTION)
        if inspect.isfunction(getattr(module, name, None))
    ]
    if any(hasattr(module, name) for name in HANDLER_FUNCTIONS):
        if unused := [name for name in other_functions if name.endswith("_handler")]:
            message = (
                f"{script.name} has functions such as model_fn, so its {unused[0]} is not called"
            )
            print(f"cluster: {message}", file=sys.stderr)
    elif not (is_tensorflow and has_tfs_functions(module)):
        message = f"{script.name} has none of the functions {', '.join(HANDLER_FUNCTIONS)}"
        if other_functions:
            raise Unusable(f"{message}; its function {other_functions[0]} is for another server")
        print(f"cluster: {message}", file=sys.stderr)
    return module


def has_tfs_functions(module: ModuleType | None) -> bool:
    """Returns whether a script is written for AWS's TensorFlow image, and not for its other images."""
    if any(hasattr(module, name) for name in HANDLER_FUNCTIONS):
        return False
    return any(callable(getattr(module, name, None)) for name in TFS_FUNCTIONS)


def bind_context(
    function: Callable[..., Any], count: int, context: TorchServeContext | None
) -> Callable[..., Any]:
    """Wraps a user's function to take `count` arguments, passing `context` too if the function expects it."""
    positional_kinds = (inspect.Parameter.POSITIONAL_ONLY, inspect.Parameter.POSITIONAL_OR_KEYWORD)
    parameters = inspect.signature(function).parameters.values()

    extra_args = []
    for parameter in [parameter for parameter in parameters if parameter.kind in positional_kinds][
        count:
    ]:
        is_context = context is not None and parameter.name in ("context", "ctx")
        if parameter.default is not parameter.empty and not is_context:
            break
        extra_args.append(context)
    return (lambda *arguments: function(*arguments, *extra_args)) if extra_args else function


class TorchServeContext:
    """Emulates the context object in which TorchServe describes the model and the request."""

    def __init__(self, folder: Path) -> None:
        gpu = 0 if os.environ.get("CUDA_VISIBLE_DEVICES") else None
        self.system_properties = {"model_dir": str(folder), "gpu_id": gpu, "batch_size": 1}
        self.model_name = "model"
        self.manifest = {"model": {"modelName": "model"}}
        self.request_processor = [self]
        metric_kinds = ("counter", "error", "metric", "percent", "size", "time")
        self.metrics = SimpleNamespace(
            **{f"add_{kind}": lambda *_, **__: None for kind in metric_kinds}
        )
        self.begin({})

    def begin(self, headers: dict[str, str]) -> None:
        self.headers = headers
        self.status: int | None = None
        self.response_headers: dict[str, str] = {}

    def get_request_properties(self) -> dict[str, str]:
        return self.headers

    def get_request_property(self, key: str) -> str | None:
        return {name.lower(): value for name, value in self.headers.items()}.get(key.lower())

    def get_all_request_header(self, idx: int) -> dict[str, str]:
        return self.headers

    def get_request_header(self, idx: int, key: str) -> str | None:
        return self.get_request_property(key)

    def set_response_header(self, idx: int, key: str, value: str) -> None:
        self.response_headers[key.lower()] = str(value)

    def set_response_content_type(self, idx: int, value: str) -> None:
        self.set_response_header(idx, "content-type", value)

    def set_response_status(self, code: int = 200, phrase: str = "", idx: int = 0) -> None:
        self.status = int(code)
