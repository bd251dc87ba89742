"""Finds the user's script among the files of a model, and calls its functions."""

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

USUAL = "inference.py"
FUNCTIONS = ("model_fn", "input_fn", "predict_fn", "output_fn", "transform_fn")
# Those of TensorFlow Serving and of TorchServe.
FOREIGN = ("input_handler", "output_handler", "handler", "handle")
NAMES = "|".join((*FUNCTIONS, "input_handler", "output_handler"))
DEFINITION = re.compile(rf"^(?:def |from \S+ import .*\b)?(?:{NAMES})\b".encode(), re.MULTILINE)
# What tools leave in a folder.
LITTER = ("__MACOSX", "__pycache__", "site-packages")


class Unusable(Exception):
    """Why a model cannot be served, in words for its owner."""


def is_litter(name: str) -> bool:
    return name.startswith(".") or name in LITTER


def files_of(folder: Path) -> list[Path]:
    """The files that are not hidden, relative to the folder, the shallowest first."""
    found = []
    for place, folders, names in os.walk(folder):
        folders[:] = [name for name in folders if not is_litter(name)]
        paths = [Path(place, name) for name in names if not is_litter(name)]
        found += [path.relative_to(folder) for path in paths if path.is_file()]
    return sorted(found, key=lambda path: (len(path.parts), path))


def listed(paths: list[Path]) -> str:
    more = f" and {len(paths) - 10} more" if len(paths) > 10 else ""
    return (", ".join(map(str, paths[:10])) or "none") + more


def in_model(path: str) -> str:
    """A path of the container, relative to the model. The script's archive becomes `code`."""
    path = re.sub(r"^(file://)?/opt/ml/(model(/|$)|(?=code(/|$)))", "", path)
    return str(PurePosixPath(path))


def find(folder: Path, variables: Mapping[str, str], is_strict: bool) -> Path | None:
    """The script, relative to the folder. `is_strict`: one with another name is an error."""
    # The SDK sets these to empty texts if there is no script.
    named = variables.get("SAGEMAKER_PROGRAM", "").strip('" ')
    source = in_model(variables.get("SAGEMAKER_SUBMIT_DIRECTORY", "").strip('" ') or "code")
    name = in_model(named or USUAL)
    module = name.removesuffix(".py")
    names = [name, f"{module}.py", f"{module.replace('.', '/')}.py", f"{module}/__init__.py"]
    for place in (source, "code", "."):
        for path in (Path(place, one) for one in names if named or one == USUAL):
            if not path.is_absolute() and path.suffix == ".py" and (folder / path).is_file():
                return path
    scripts = [path for path in files_of(folder) if path.suffix == ".py"]
    handlers = [path for path in scripts if DEFINITION.search((folder / path).read_bytes())]
    endings = tuple(f"/{one}" for one in names)
    found = [path for path in (scripts if named else handlers) if f"/{path}".endswith(endings)]
    # As at the top, `code` comes before the folder around it.
    found = [path for path in found if path.parent / "code" / path.name not in found]
    if len(found) == 1:
        return found[0]
    if found:
        raise Unusable(f"found several scripts: {listed(found)}; name one in SAGEMAKER_PROGRAM")
    if named:
        raise Unusable(
            f"SAGEMAKER_PROGRAM names {named}, but the model has these scripts: {listed(scripts)}; "
            "pack it into the folder code, or name its archive in SAGEMAKER_SUBMIT_DIRECTORY"
        )
    if handlers:
        text = (
            f"found functions such as model_fn in {listed(handlers)}, but no {USUAL}; "
            "rename the script, or name it in SAGEMAKER_PROGRAM"
        )
        if is_strict:
            raise Unusable(text)
        print(f"cluster: {text}", file=sys.stderr)
    return None


def model_folder(folder: Path, script: Path | None) -> Path:
    """The folder without those that only wrap the model and its script."""
    for name in script.parts[:-1] if script else ():
        others = [one for one in os.listdir(folder) if one != name and not is_litter(one)]
        if others or name == "code":
            break
        folder /= name
    return folder


@functools.cache
def forget_bytecode() -> None:
    """Every model is at /opt/ml, so with PYTHONPYCACHEPREFIX it would get the code of another one with the same size and time."""
    usual = SourceFileLoader.path_stats

    def path_stats(loader: SourceFileLoader, path: str) -> Mapping[str, Any]:
        if path.startswith("/opt/ml/"):
            # Python then compiles the source, and writes nothing.
            raise OSError
        return usual(loader, path)

    SourceFileLoader.path_stats = path_stats  # type: ignore[method-assign, assignment]


def run(script: Path, folder: Path) -> ModuleType:
    """Imports the script of the model in `folder`."""
    if sys.pycache_prefix:
        forget_bytecode()
    place = script.parent if script.name == "__init__.py" else script.with_suffix("")
    sys.path[:0] = map(str, dict.fromkeys((place.parent, folder / "code", folder)))
    spec = importlib.util.spec_from_file_location(place.name, script)
    assert spec and spec.loader, "the name ends with .py"
    module = sys.modules[place.name] = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    if not any(hasattr(module, name) for name in FUNCTIONS):
        text = f"{script.name} has none of the functions {', '.join(FUNCTIONS)}"
        if foreign := [name for name in FOREIGN if inspect.isfunction(getattr(module, name, None))]:
            raise Unusable(f"{text}; its function {foreign[0]} is for another server")
        print(f"cluster: {text}", file=sys.stderr)
    return module


def adapt(function: Callable[..., Any], count: int, context: Any) -> Callable[..., Any]:
    """A function of the user for `count` arguments. It may take the context as one more."""
    kinds = (inspect.Parameter.POSITIONAL_ONLY, inspect.Parameter.POSITIONAL_OR_KEYWORD)
    parameters = inspect.signature(function).parameters.values()
    more = []
    for one in [one for one in parameters if one.kind in kinds][count:]:
        is_context = context is not None and one.name in ("context", "ctx")
        if one.default is not one.empty and not is_context:
            break
        more.append(context)
    return (lambda *arguments: function(*arguments, *more)) if more else function


class Context:
    """What TorchServe tells a function about the model and the request."""

    def __init__(self, folder: Path) -> None:
        gpu = 0 if os.environ.get("CUDA_VISIBLE_DEVICES") else None
        self.system_properties = {"model_dir": str(folder), "gpu_id": gpu, "batch_size": 1}
        self.model_name, self.manifest = "model", {"model": {"modelName": "model"}}
        self.request_processor = [self]
        kinds = ("counter", "error", "metric", "percent", "size", "time")
        self.metrics = SimpleNamespace(**{f"add_{kind}": lambda *_, **__: None for kind in kinds})
        self.begin({})

    def begin(self, headers: dict[str, str]) -> None:
        self.headers = headers
        self.status: int | None = None
        self.answer_headers: dict[str, str] = {}

    def get_request_properties(self) -> dict[str, str]:
        return self.headers

    def get_request_property(self, key: str) -> str | None:
        return {name.lower(): value for name, value in self.headers.items()}.get(key.lower())

    def get_all_request_header(self, idx: int) -> dict[str, str]:
        return self.headers

    def get_request_header(self, idx: int, key: str) -> str | None:
        return self.get_request_property(key)

    def set_response_header(self, idx: int, key: str, value: str) -> None:
        self.answer_headers[key.lower()] = str(value)

    def set_response_content_type(self, idx: int, value: str) -> None:
        self.set_response_header(idx, "content-type", value)

    def set_response_status(self, code: int = 200, phrase: str = "", idx: int = 0) -> None:
        self.status = int(code)
