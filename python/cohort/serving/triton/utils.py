"""Emulates `triton_python_backend_utils`, the module that Triton's Python models import."""

from __future__ import annotations

import contextlib
import json
import sys
from collections.abc import Iterable, Iterator
from types import SimpleNamespace
from typing import Any

import numpy

from ..formats import RequestError
from . import tensors
from .config import Config

# Maps TritonError codes to HTTP statuses. 503 is avoided, because the gateway would retry the request.
HTTP_STATUS_BY_CODE = {2: 404, 3: 400, 5: 501, 6: 400}
# The stack of backends that are currently executing, innermost last.
ACTIVE_BACKENDS: list[Any] = []


@contextlib.contextmanager
def model_import_scope(backend: Any) -> Iterator[None]:
    """Makes only this model's files importable, emulating Triton's separate process for each model."""

    def swap_modules(old_backend: Any, new_backend: Any) -> None:
        if old_backend:
            folders = (str(old_backend.model.path), str(old_backend.model.folder))
            names = {
                it.stem
                for it in (*old_backend.model.path.iterdir(), *old_backend.model.folder.iterdir())
            }
            for name in [it for it in sys.modules if it.partition(".")[0] in names]:
                if folders[1] in repr(sys.modules[name]):
                    old_backend.modules[name] = sys.modules.pop(name)
            sys.path[:] = [it for it in sys.path if it not in folders]
        if new_backend:
            sys.path += [str(new_backend.model.path), str(new_backend.model.folder)]
            sys.modules.update(new_backend.modules)

    outer = ACTIVE_BACKENDS[-1] if ACTIVE_BACKENDS else None
    swap_modules(outer, backend)
    ACTIVE_BACKENDS.append(backend)
    try:
        yield
    finally:
        swap_modules(ACTIVE_BACKENDS.pop(), outer)


class TritonModelException(Exception):
    def message(self) -> str:
        return str(self)


class TritonError:
    UNKNOWN, INTERNAL, NOT_FOUND, INVALID_ARG, UNAVAILABLE, UNSUPPORTED, ALREADY_EXISTS = range(7)

    def __init__(self, message: str, code: int = INTERNAL) -> None:
        self.message = lambda: str(message)
        self.code = lambda: code


class Tensor:
    def __init__(self, name: str, array: numpy.ndarray) -> None:
        if (
            not isinstance(array, numpy.ndarray)
            or tensors.datatype_of(array) not in tensors.DATATYPES
        ):
            actual_type = getattr(array, "dtype", type(array).__name__)
            raise TritonModelException(f"tensor `{name}` is {actual_type}, expected a NumPy array")
        data = tensors.normalized_copy(array)
        self.name = lambda: name
        self.as_numpy = lambda: data
        self.shape = lambda: list(data.shape)
        self.is_cpu = lambda: True
        self.to_dlpack = data.__dlpack__


class InferenceResponse:
    def __init__(
        self, output_tensors: Iterable[Tensor] = (), error: TritonError | None = None
    ) -> None:
        self.output_tensors = lambda: list(output_tensors)
        self.error = lambda: error
        self.has_error = lambda: error is not None


class InferenceRequest:
    def __init__(
        self, inputs: list[Tensor], requested_output_names: list[str], **options: Any
    ) -> None:
        self.inputs = lambda: inputs
        self.requested_output_names = lambda: requested_output_names
        parameters = options.get("parameters") or {}
        self.parameters = lambda: (
            parameters if isinstance(parameters, str) else json.dumps(parameters)
        )
        self.request_id = lambda: options.get("request_id", "")
        self.is_cancelled = lambda: False
        self._model = options.get("model_name"), options.get("model_version", -1)

    def exec(self) -> InferenceResponse:
        """Calls another model of the repository."""
        arrays = {it.name(): it.as_numpy() for it in self.inputs()}
        request_info = {
            "request_id": self.request_id(),
            "parameters": json.loads(self.parameters()),
        }
        try:
            model = ACTIVE_BACKENDS[-1].model.repository.find(*self._model)
            outputs = model.infer(arrays, list(self.requested_output_names()), request_info)
        except Exception as error:  # noqa: BLE001
            message = error.args[1] if isinstance(error, RequestError) else repr(error)
            return InferenceResponse(error=TritonError(message))
        return InferenceResponse([Tensor(name, it) for name, it in outputs.items()])


def get_input_config_by_name(model_config: Config, name: str) -> Config | None:
    return next((it for it in model_config["input"] if it["name"] == name), None)


def get_output_config_by_name(model_config: Config, name: str) -> Config | None:
    return next((it for it in model_config["output"] if it["name"] == name), None)


def get_input_tensor_by_name(inference_request: InferenceRequest, name: str) -> Tensor | None:
    return next((it for it in inference_request.inputs() if it.name() == name), None)


def get_output_tensor_by_name(inference_response: InferenceResponse, name: str) -> Tensor | None:
    return next((it for it in inference_response.output_tensors() if it.name() == name), None)


def triton_string_to_numpy(triton_type_string: str) -> Any:
    return tensors.NUMPY_DTYPES[tensors.DATATYPE_BY_CONFIG_TYPE[triton_type_string]].type


Logger = SimpleNamespace(log_verbose=lambda _: None, INFO=0, WARNING=1, ERROR=2, VERBOSE=3)
Logger.log = lambda message, level=0: print(message, file=sys.stderr)
Logger.log_info = Logger.log_warn = Logger.log_error = Logger.log
