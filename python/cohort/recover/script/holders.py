"""Decides where a script's state can be. A holder is an object or a variable with named values."""

from __future__ import annotations

import argparse
import dis
import functools
import os
import pickle
import random
import re
import sys
from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from types import CellType, CodeType, FunctionType, MethodType, ModuleType, SimpleNamespace
from typing import Any

import numpy
import torch

# The objects of these packages save their own state, or have none that matters.
FRAMEWORKS = {
    "accelerate",
    "deepspeed",
    "lightning",
    "lightning_fabric",
    "pytorch_lightning",
    "torch",
    "torchdata",
    "transformers",
}
# The modules that are defined here belong to the training loop. Those of other packages are layers.
WRAPPER_PREFIXES = (
    "deepspeed",
    "lightning",
    "pytorch_lightning",
    "torch._dynamo",
    "torch.distributed",
    "torch.jit",
    "torch.nn.modules.module",
    "torch.nn.parallel",
)
# Only the contents of these modules matter. With LoRA, they are the majority.
CONTAINER_TYPES = (torch.nn.ModuleDict, torch.nn.ModuleList, torch.nn.ParameterDict)
MODULE_TABLES = ("_parameters", "_buffers", "_modules")
HOOK_TABLES = ("_forward_pre_hooks", "_forward_hooks", "_backward_hooks")
LIBRARY_FOLDERS = (os.path.dirname(os.__file__), str(Path(__file__).parents[2]) + os.sep, "<frozen")
GENERATOR_TYPES = (random.Random, numpy.random.Generator, numpy.random.RandomState, torch.Generator)


def package_of(kind: type) -> str:
    return str(kind.__module__).partition(".")[0]


def is_script_file(path: str | None) -> bool:
    return bool(path and not path.startswith(LIBRARY_FOLDERS) and "-packages/" not in path)


def _source_file(kind: type) -> str | None:
    return getattr(sys.modules.get(kind.__module__), "__file__", None)


@functools.cache
def is_script_class(kind: type) -> bool:
    if package_of(kind) in FRAMEWORKS:
        return False
    return kind.__module__ == "__main__" or is_script_file(_source_file(kind))


@functools.cache
def _attributes_in_source(kind: type) -> set[str]:
    """Returns the attributes that a class's own code uses. `inspect.getsource` would slow a warm start."""
    try:
        text = Path(_source_file(kind) or "").read_text(errors="replace")
    except OSError:
        return set()

    definitions = re.split(r"\n(?=class |def )", text)
    source = next((it for it in definitions if re.match(rf"class {kind.__name__}\b", it)), text)
    return set(re.findall(r"self\.(\w+)", source))


@functools.cache
def _framework_attributes(kind: type) -> set[str]:
    """Returns the attributes that a class inherits from a framework, which manages them."""
    names: set[str] = set()
    is_module = issubclass(kind, torch.nn.Module)
    for base in kind.__mro__:
        is_layer = is_module and not base.__module__.startswith(WRAPPER_PREFIXES)
        if package_of(base) in FRAMEWORKS and not is_layer:
            names |= _attributes_in_source(base) | vars(base).keys()
    return names - {"training", "_hparams"}


class Holder:
    """A place with named values. The base class has none, and stands for an object that is not inspected."""

    is_variable = False
    # Whether `read` makes new values each time, so that changing them in place would have no effect.
    returns_copies = False

    def __init__(self, owner: Any) -> None:
        self.owner = owner
        self.identity: object = id(owner)

    def read(self) -> dict[str, Any]:
        return {}

    def views(self) -> list[Collection[Any]] | None:
        """Returns live collections that change whenever the result of `read` does, if there are any."""
        return []

    def write(self, name: str, value: Any) -> None:
        setattr(self.owner, name, value)

    def delete(self, name: str) -> None:
        delattr(self.owner, name)

    def neighbours(self) -> Iterator[tuple[str, Any]]:
        """Yields further objects and holders to visit, with their paths. A leading dot makes a path relative."""
        owner = self.owner
        if isinstance(owner, MethodType):
            yield ".__self__", owner.__self__
        if isinstance(owner, (MethodType, staticmethod, classmethod)):
            yield ".__func__", owner.__func__
        elif isinstance(owner, property):
            yield ".fget", owner.fget
        elif isinstance(owner, FunctionType):
            yield ".__wrapped__", vars(owner).get("__wrapped__")
            if is_script_file(owner.__code__.co_filename):
                yield from _variables_of(owner)


class SelectedAttributes(Holder):
    """Some attributes of an object whose other attributes are no state."""

    def __init__(self, owner: Any, names: Iterable[str]) -> None:
        super().__init__(owner)
        self._names = list(names)

    def read(self) -> dict[str, Any]:
        return {it: getattr(self.owner, it) for it in self._names if hasattr(self.owner, it)}

    def views(self) -> None:
        return None


class Attributes(Holder):
    """An object's attributes, except those of a framework."""

    def read(self) -> dict[str, Any]:
        kind: type = type(self.owner)
        skipped = _framework_attributes(kind)
        return {name: it for name, it in list(vars(self.owner).items()) if name not in skipped}

    def views(self) -> list[Collection[Any]]:
        return [vars(self.owner).values()]

    def write(self, name: str, value: Any) -> None:
        vars(self.owner)[name] = value

    def neighbours(self) -> Iterator[tuple[str, Any]]:
        for base in filter(is_script_class, type(self.owner).__mro__):
            yield f"class {base.__name__}", base


class ModuleAttributes(Attributes):
    """A module's attributes, parameters, buffers and children."""

    def __init__(self, owner: Any, skipped_buffers: Collection[str] | None) -> None:
        """`skipped_buffers` is None unless the module is part of the model that the library saves."""
        super().__init__(owner)
        self._is_container = type(owner) in CONTAINER_TYPES
        self._is_in_model = skipped_buffers is not None
        self._skipped_buffers = skipped_buffers or ()

    def is_weight(self, name: str) -> bool:
        """Returns whether a tensor is one of possibly thousands, which are too many to copy."""
        parameters, buffers, _ = self._tables()
        return name in parameters or name in buffers and not self._is_in_model

    def _tables(self, names: Iterable[str] = MODULE_TABLES) -> list[Any]:
        return [vars(self.owner).get(it, {}) for it in names]

    def read(self) -> dict[str, Any]:
        values = {} if self._is_container else super().read()
        for table in self._tables():
            values.update(table.items())
        return {name: it for name, it in values.items() if name not in self._skipped_buffers}

    def views(self) -> list[Collection[Any]]:
        views = [] if self._is_container else super().views()
        return views + [it.values() for it in self._tables() if len(it)]

    def write(self, name: str, value: Any) -> None:
        setattr(self.owner, name, value)

    def hook_tables(self) -> list[Any]:
        return [] if self._is_container else self._tables(HOOK_TABLES)

    def neighbours(self) -> Iterator[tuple[str, Any]]:
        yield from super().neighbours()
        for table in self.hook_tables():
            yield from ((".hook", it) for it in table.values())


class ClassAttributes(Holder):
    def read(self) -> dict[str, Any]:
        attributes = vars(self.owner).items()
        return {name: it for name, it in attributes if callable(it) or not name.startswith("__")}

    def views(self) -> list[Collection[Any]]:
        return [vars(self.owner).values()]


class ClosureVariable(Holder):
    is_variable = True

    def read(self) -> dict[str, Any]:
        try:
            return {"": self.owner.cell_contents}
        except ValueError:
            return {}

    def views(self) -> None:
        return None

    def write(self, name: str, value: Any) -> None:
        self.owner.cell_contents = value

    def delete(self, name: str) -> None:
        del self.owner.cell_contents


class GlobalVariable(Holder):
    is_variable = True

    def __init__(self, namespace: dict[str, Any], name: str) -> None:
        super().__init__(namespace)
        self.identity = id(namespace), name
        self._name = name

    def read(self) -> dict[str, Any]:
        return {"": self.owner[self._name]} if self._name in self.owner else {}

    def views(self) -> None:
        return None

    def write(self, name: str, value: Any) -> None:
        self.owner[self._name] = value

    def delete(self, name: str) -> None:
        del self.owner[self._name]


class StateDict(Holder):
    """An optimizer, a scheduler or another object of a library that has `state_dict`."""

    returns_copies = True

    def read(self) -> dict[str, Any]:
        return {"": self.owner.state_dict()}

    def views(self) -> None:
        return None

    def write(self, name: str, value: Any) -> None:
        self.owner.load_state_dict(value)


class GeneratorState(StateDict):
    """A random number generator."""

    def read(self) -> dict[str, Any]:
        owner = self.owner
        if isinstance(owner, torch.Generator):
            return {"": owner.get_state().numpy().tobytes()}
        if isinstance(owner, numpy.random.Generator):
            return {"": pickle.dumps(owner.bit_generator.state)}
        return {"": pickle.dumps(owner.__getstate__())}

    def write(self, name: str, value: Any) -> None:
        owner = self.owner
        if isinstance(owner, torch.Generator):
            owner.set_state(torch.frombuffer(bytearray(value), dtype=torch.uint8))
        elif isinstance(owner, numpy.random.Generator):
            owner.bit_generator.state = pickle.loads(value)
        else:
            owner.__setstate__(pickle.loads(value))


def _names_in(code: CodeType) -> Iterator[str]:
    yield from code.co_names
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _names_in(constant)


def _assigned_globals(code: CodeType) -> set[str]:
    if dis.opmap["STORE_GLOBAL"] not in code.co_code[::2]:
        return set()
    return {it.argval for it in dis.get_instructions(code) if it.opname == "STORE_GLOBAL"}


def _variables_of(function: FunctionType) -> Iterator[tuple[str, Holder]]:
    """Yields the variables that a function uses, including those in other modules of the script."""
    code = function.__code__
    scope = function.__qualname__.rpartition("<locals>.")[2]
    cells: tuple[CellType, ...] = function.__closure__ or ()
    for name, cell in zip(code.co_freevars, cells, strict=True):
        yield f"{scope}:{name}", ClosureVariable(cell)

    names = [it for it in dict.fromkeys(_names_in(code)) if not it.startswith("__")]
    namespaces = [function.__globals__]
    for value in map(function.__globals__.get, names):
        if type(value) is ModuleType and is_script_file(vars(value).get("__file__")):
            namespaces.append(vars(value))

    assigned = _assigned_globals(code)
    for namespace in namespaces:
        module = namespace.get("__name__")
        prefix = "" if module in ("__main__", "__mp_main__") else f"{module}."
        for name in names:
            if name in namespace or name in assigned:
                yield prefix + name, GlobalVariable(namespace, name)


def holder_for(value: Any, packages: Collection[str]) -> Holder:
    """Chooses how to inspect an object that is no module. The classes of `packages` count as the script's."""
    kind: type = type(value)
    if isinstance(value, type):
        return ClassAttributes(value) if is_script_class(value) else Holder(value)
    if kind in GENERATOR_TYPES:
        return GeneratorState(value)
    if kind is functools.partial:
        return SelectedAttributes(value, ["func", "args", "keywords"])

    is_own = is_script_class(kind) or package_of(kind) in packages
    has_state_dict = hasattr(kind, "state_dict") and hasattr(kind, "load_state_dict")
    is_foreign = package_of(kind) == "torch" or package_of(kind) not in FRAMEWORKS
    is_optimizer = isinstance(value, (torch.optim.Optimizer, torch.optim.lr_scheduler.LRScheduler))
    if is_optimizer or has_state_dict and is_foreign and not (is_own or hasattr(kind, "__iter__")):
        return StateDict(value)

    if is_own or kind in (SimpleNamespace, argparse.Namespace):
        with suppress(TypeError):
            vars(value)
            return Attributes(value)
        return SelectedAttributes(value, getattr(kind, "__slots__", ()))
    return Holder(value)


def packages_of(objects: Iterable[object]) -> set[str]:
    """Returns the packages that extend a framework with these objects' classes, as TRL extends the Trainer."""
    packages = {package_of(base) for it in objects for base in type(it).__mro__}
    return packages - FRAMEWORKS - sys.stdlib_module_names
