"""The module `triton_python_backend_utils` of Python models."""

from __future__ import annotations

import contextlib
import json
import sys
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any

import numpy

from ..formats import Refused
from . import tensors
from .config import Config

# HTTP's status for some codes of TritonError. 503 would make the gateway send the request again.
STATUSES = {2: 404, 3: 400, 5: 501, 6: 400}
# The backends of the models that run, the innermost last.
RUNNING: list[Any] = []


@contextlib.contextmanager
def entered(backend: Any) -> Iterator[None]:
    """In Triton, each model has a process. Here, only its own files can be imported meanwhile."""

    def switch(old: Any, new: Any) -> None:
        if old:
            folders = (str(old.model.path), str(old.model.folder))
            names = {it.stem for it in (*old.model.path.iterdir(), *old.model.folder.iterdir())}
            for name in [it for it in sys.modules if it.partition(".")[0] in names]:
                if folders[1] in repr(sys.modules[name]):
                    old.modules[name] = sys.modules.pop(name)
            sys.path[:] = [it for it in sys.path if it not in folders]
        if new:
            sys.path += [str(new.model.path), str(new.model.folder)]
            sys.modules.update(new.modules)

    outer = RUNNING[-1] if RUNNING else None
    switch(outer, backend)
    RUNNING.append(backend)
    try:
        yield
    finally:
        switch(RUNNING.pop(), outer)


class TritonModelException(Exception):
    def message(self) -> str:
        return str(self)


class TritonError:
    UNKNOWN, INTERNAL, NOT_FOUND, INVALID_ARG, UNAVAILABLE, UNSUPPORTED, ALREADY_EXISTS = range(7)

    def __init__(self, message: str, code: int = INTERNAL) -> None:
        self.message, self.code = lambda: str(message), lambda: code


class Tensor:
    def __init__(self, name: str, array: Any) -> None:
        if not isinstance(array, numpy.ndarray) or tensors.type_of(array) not in tensors.NAMES:
            found = getattr(array, "dtype", type(array).__name__)
            raise TritonModelException(f"tensor `{name}` is {found}, expected an array of NumPy")
        own = tensors.normal(array)
        self.name, self.as_numpy, self.shape = lambda: name, lambda: own, lambda: list(own.shape)
        self.is_cpu, self.to_dlpack = lambda: True, own.__dlpack__


class InferenceResponse:
    def __init__(self, output_tensors: Any = (), error: Any = None) -> None:
        self.output_tensors = lambda: list(output_tensors)
        self.error, self.has_error = lambda: error, lambda: error is not None


class InferenceRequest:
    def __init__(
        self, inputs: list[Tensor], requested_output_names: list[str], **more: Any
    ) -> None:
        self.inputs, self.requested_output_names = lambda: inputs, lambda: requested_output_names
        given = more.get("parameters") or {}
        self.parameters = lambda: given if isinstance(given, str) else json.dumps(given)
        self.request_id, self.is_cancelled = lambda: more.get("request_id", ""), lambda: False
        self._model = more.get("model_name"), more.get("model_version", -1)

    def exec(self) -> InferenceResponse:
        """Calls another model of the repository."""
        arrays = {it.name(): it.as_numpy() for it in self.inputs()}
        about = {"request_id": self.request_id(), "parameters": json.loads(self.parameters())}
        try:
            model = RUNNING[-1].model.repository.find(*self._model)
            found = model.infer(arrays, list(self.requested_output_names()), about)
        except Exception as error:  # noqa: BLE001
            text = error.args[1] if isinstance(error, Refused) else repr(error)
            return InferenceResponse(error=TritonError(text))
        return InferenceResponse([Tensor(name, it) for name, it in found.items()])


def get_input_config_by_name(model_config: Config, name: str) -> Config | None:
    return next((it for it in model_config["input"] if it["name"] == name), None)


def get_output_config_by_name(model_config: Config, name: str) -> Config | None:
    return next((it for it in model_config["output"] if it["name"] == name), None)


def get_input_tensor_by_name(inference_request: InferenceRequest, name: str) -> Tensor | None:
    return next((it for it in inference_request.inputs() if it.name() == name), None)


def get_output_tensor_by_name(inference_response: InferenceResponse, name: str) -> Tensor | None:
    return next((it for it in inference_response.output_tensors() if it.name() == name), None)


def triton_string_to_numpy(triton_type_string: str) -> Any:
    return tensors.TYPES[tensors.OF_CONFIG[triton_type_string]].type


Logger = SimpleNamespace(log_verbose=lambda _: None, INFO=0, WARNING=1, ERROR=2, VERBOSE=3)
Logger.log = lambda message, level=0: print(message, file=sys.stderr)
Logger.log_info = Logger.log_warn = Logger.log_error = Logger.log
