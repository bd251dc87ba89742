"""The models of a repository: their versions, and the checks of their tensors."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from ..formats import Refused
from ..script import Unusable, is_litter
from . import backends, config, tensors
from .tensors import Arrays


def reshaped(array: Any, old: list[int], new: list[int], is_batch: bool) -> Any:
    """The variable sizes keep their order."""
    sizes = (size for size, dim in zip(array.shape[is_batch:], old, strict=True) if dim == -1)
    rest = [next(sizes) if dim == -1 else dim for dim in new]
    return array.reshape([*array.shape[:is_batch], *rest])


class Model:
    """One version. `folder`: that of all versions."""

    def __init__(self, repository: Repository, name: str, version: int, path: Path) -> None:
        self.repository, self.name, self.version, self.path = repository, name, version, path
        self.folder = repository.folders[name]
        self.config = config.read(self.folder, name)
        self.backend = backends.load(self)
        self.is_batch: bool = self.config["max_batch_size"] > 0
        self.inputs = {it["name"]: it for it in self.config["input"]}
        self.outputs = {it["name"]: it for it in self.config["output"]}
        if not self.outputs:
            raise Unusable(f"expected a {config.FILE} with `input` and `output`")

    def describe(self, tensor: config.Config) -> dict[str, Any]:
        kind, shape = tensors.OF_CONFIG[tensor["data_type"]], [-1] * self.is_batch + tensor["dims"]
        return {"name": tensor["name"], "datatype": kind, "shape": shape}

    def check_names(self, what: str, names: Any, known: Any) -> None:
        for name in names:
            if name not in known:
                text = f"model `{self.name}` has no {what} `{name:.80}`"
                raise Refused(400, f"{text}: expected {', '.join(known)}")

    def fit(self, name: str, array: Any) -> Any:
        """An input as the backend gets it."""
        own, start = self.inputs[name], f"input `{name}` of model `{self.name}` has"
        _, kind, shape = self.describe(own).values()
        if tensors.type_of(array) != kind:
            raise Refused(400, f"{start} the type {tensors.type_of(array)}, expected {kind}")
        pairs = zip(array.shape, shape, strict=False)
        if array.ndim != len(shape) or any(dim not in (size, -1) for size, dim in pairs):
            remark = ", with the batch first" if self.is_batch else ""
            raise Refused(400, f"{start} the shape {list(array.shape)}, expected {shape}{remark}")
        if self.is_batch and not 0 < len(array) <= (most := self.config["max_batch_size"]):
            raise Refused(400, f"{start} a batch of {len(array)}, expected 1 to {most}")
        if "reshape" in own:
            return reshaped(array, own["dims"], own["reshape"].get("shape", []), self.is_batch)
        return array

    def infer(self, arrays: Arrays, wanted: list[str], about: dict[str, Any]) -> Arrays:
        """The `wanted` outputs, or all. `about`: the request's `request_id` and `parameters`."""
        self.check_names("input", arrays, self.inputs)
        self.check_names("output", wanted, self.outputs)
        for name, one in self.inputs.items():
            if name not in arrays and not one.get("optional"):
                raise Refused(400, f"model `{self.name}` needs the input `{name}`")
        arrays = {name: self.fit(name, array) for name, array in arrays.items()}
        if self.is_batch and len(sizes := set(map(len, arrays.values()))) > 1:
            text = f"the inputs of model `{self.name}` have batches of {sorted(sizes)}"
            raise Refused(400, f"{text}, expected one size")
        wanted = wanted or list(self.outputs)
        found = self.backend.run(arrays, wanted, about)
        # As in Triton, a Python model may leave an output out.
        found = {name: tensors.normal(found[name]) for name in wanted if name in found}
        for name, array in found.items():
            if "reshape" in (own := self.outputs[name]):
                shape = own["reshape"].get("shape", [])
                found[name] = reshaped(array, shape, own["dims"], self.is_batch)
        return found


class Repository:
    """Loads each model when it is first needed."""

    def __init__(self, root: Path) -> None:
        def is_model(path: Path) -> bool:
            paths = path.iterdir() if path.is_dir() and not is_litter(path.name) else ()
            return any(it.name == config.FILE or it.name.isdecimal() for it in paths)

        self.root, self.loaded = root, dict[str, dict[int, Model]]()
        self.folders = {path.name: path for path in sorted(root.iterdir()) if is_model(path)}
        if is_model(root) and ((root / config.FILE).exists() or not self.folders):
            self.folders = {config.read(root)["name"]: root}
        if not self.folders:
            raise Unusable(f"found no model for Triton: expected NAME/{config.FILE} and NAME/1/")

    def versions(self, name: str) -> dict[int, Model]:
        if name not in self.folders:
            raise Refused(404, f"no model `{name:.80}`: expected {', '.join(self.folders)}")
        if name not in self.loaded:
            self.loaded[name] = {}
            try:
                paths = config.versions(self.folders[name], config.read(self.folders[name], name))
                self.loaded[name] = {at: Model(self, name, at, path) for at, path in paths.items()}
            except (Unusable, Refused) as error:
                raise Unusable(f"model `{name}`: {error.args[-1]}") from error.__cause__
            finally:
                if not self.loaded[name]:
                    del self.loaded[name]
        if not self.loaded[name]:
            raise Unusable(f"`{name}` needs itself to be loaded")
        return self.loaded[name]

    def find(self, name: str, version: int = -1) -> Model:
        """-1 is the newest version."""
        versions = self.versions(name)
        if version != -1 and version not in versions:
            raise Refused(404, f"model `{name}` serves the versions {[*versions]}, not {version}")
        return versions[max(versions) if version == -1 else version]
