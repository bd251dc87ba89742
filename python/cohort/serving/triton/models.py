"""Loads the model versions in a Triton repository and validates their tensors."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from pathlib import Path
from typing import TYPE_CHECKING, Any

from ..formats import RequestError
from ..script import Unusable, is_ignored
from . import backends, config, tensors
from .tensors import NamedArrays

if TYPE_CHECKING:
    import numpy


def apply_reshape(
    array: numpy.ndarray, old_dims: list[int], new_dims: list[int], is_batch: bool
) -> Any:
    """Applies a config's `reshape`. Variable dimensions (-1) keep their order."""
    variable_sizes = (
        size for size, dim in zip(array.shape[is_batch:], old_dims, strict=True) if dim == -1
    )
    new_shape = [next(variable_sizes) if dim == -1 else dim for dim in new_dims]
    return array.reshape([*array.shape[:is_batch], *new_shape])


class Model:
    """A single version of a model. `path` is this version's folder, and `folder` holds all versions."""

    def __init__(self, repository: ModelRepository, name: str, version: int, path: Path) -> None:
        self.repository = repository
        self.name = name
        self.version = version
        self.path = path
        self.folder = repository.folders[name]
        self.config = config.read(self.folder, name)
        self.backend = backends.load(self)
        self.is_batch: bool = self.config["max_batch_size"] > 0
        self.inputs = {tensor["name"]: tensor for tensor in self.config["input"]}
        self.outputs = {tensor["name"]: tensor for tensor in self.config["output"]}
        if not self.outputs:
            raise Unusable(f"expected a {config.CONFIG_FILE} with `input` and `output`")

    def describe(self, tensor: config.Config) -> dict[str, Any]:
        data_type = tensors.DATATYPE_BY_CONFIG_TYPE[tensor["data_type"]]
        shape = [-1] * self.is_batch + tensor["dims"]
        return {"name": tensor["name"], "datatype": data_type, "shape": shape}

    def check_names(
        self, direction: str, names: Iterable[str], valid_names: Collection[str]
    ) -> None:
        for name in names:
            if name not in valid_names:
                message = f"model `{self.name}` has no {direction} `{name:.80}`"
                raise RequestError(400, f"{message}: expected {', '.join(valid_names)}")

    def fit(self, name: str, array: numpy.ndarray) -> Any:
        """Validates an input and reshapes it for the backend."""
        tensor_config = self.inputs[name]
        prefix = f"input `{name}` of model `{self.name}` has"
        _, data_type, shape = self.describe(tensor_config).values()
        if tensors.datatype_of(array) != data_type:
            raise RequestError(
                400, f"{prefix} the type {tensors.datatype_of(array)}, expected {data_type}"
            )

        pairs = zip(array.shape, shape, strict=False)
        if array.ndim != len(shape) or any(dim not in (size, -1) for size, dim in pairs):
            hint = ", with the batch dimension first" if self.is_batch else ""
            raise RequestError(
                400, f"{prefix} the shape {list(array.shape)}, expected {shape}{hint}"
            )
        if self.is_batch and not 0 < len(array) <= (
            max_batch_size := self.config["max_batch_size"]
        ):
            raise RequestError(
                400, f"{prefix} a batch of {len(array)}, expected 1 to {max_batch_size}"
            )

        if "reshape" in tensor_config:
            return apply_reshape(
                array,
                tensor_config["dims"],
                tensor_config["reshape"].get("shape", []),
                self.is_batch,
            )
        return array

    def infer(
        self, arrays: NamedArrays, output_names: list[str], request_info: dict[str, Any]
    ) -> NamedArrays:
        """Computes the outputs in `output_names`, or all outputs if it is empty.

        `request_info` holds the request's `request_id` and `parameters`.
        """
        self.check_names("input", arrays, self.inputs)
        self.check_names("output", output_names, self.outputs)
        for name, input_config in self.inputs.items():
            if name not in arrays and not input_config.get("optional"):
                raise RequestError(400, f"model `{self.name}` needs the input `{name}`")

        arrays = {name: self.fit(name, array) for name, array in arrays.items()}
        if self.is_batch and len(sizes := set(map(len, arrays.values()))) > 1:
            message = f"the inputs of model `{self.name}` have batches of {sorted(sizes)}"
            raise RequestError(400, f"{message}, expected the same batch size")

        output_names = output_names or list(self.outputs)
        outputs = self.backend.run(arrays, output_names, request_info)

        # As in Triton, a Python model may leave an output out.
        outputs = {
            name: tensors.normalized_copy(outputs[name]) for name in output_names if name in outputs
        }
        for name, array in outputs.items():
            if "reshape" in (tensor_config := self.outputs[name]):
                shape = tensor_config["reshape"].get("shape", [])
                outputs[name] = apply_reshape(array, shape, tensor_config["dims"], self.is_batch)
        return outputs


class ModelRepository:
    """Loads each model when it is first needed."""

    def __init__(self, root: Path) -> None:
        def is_model(path: Path) -> bool:
            paths = path.iterdir() if path.is_dir() and not is_ignored(path.name) else ()
            return any(
                entry.name == config.CONFIG_FILE or entry.name.isdecimal() for entry in paths
            )

        self.root = root
        self.loaded_models = dict[str, dict[int, Model]]()
        self.folders = {path.name: path for path in sorted(root.iterdir()) if is_model(path)}
        if is_model(root) and ((root / config.CONFIG_FILE).exists() or not self.folders):
            self.folders = {config.read(root)["name"]: root}
        if not self.folders:
            raise Unusable(
                f"found no model for Triton: expected NAME/{config.CONFIG_FILE} and NAME/1/"
            )

    def versions(self, name: str) -> dict[int, Model]:
        if name not in self.folders:
            raise RequestError(404, f"no model `{name:.80}`: expected {', '.join(self.folders)}")

        if name not in self.loaded_models:
            # An empty entry marks the model as loading, which reveals circular dependencies.
            self.loaded_models[name] = {}
            try:
                paths = config.select_versions(
                    self.folders[name], config.read(self.folders[name], name)
                )
                self.loaded_models[name] = {
                    version: Model(self, name, version, path) for version, path in paths.items()
                }
            except (Unusable, RequestError) as error:
                raise Unusable(f"model `{name}`: {error.args[-1]}") from error.__cause__
            finally:
                if not self.loaded_models[name]:
                    del self.loaded_models[name]

        if not self.loaded_models[name]:
            raise Unusable(f"`{name}` has a circular dependency on itself")
        return self.loaded_models[name]

    def find(self, name: str, version: int = -1) -> Model:
        """Returns a version of a model, where -1 means the latest."""
        versions = self.versions(name)
        if version != -1 and version not in versions:
            raise RequestError(
                404, f"model `{name}` serves the versions {[*versions]}, not {version}"
            )
        return versions[max(versions) if version == -1 else version]
