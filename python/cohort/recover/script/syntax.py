"""Reads the source of the script's functions, and looks up what its expressions refer to. It runs none of that code."""

from __future__ import annotations

import ast
import functools
import inspect
import re
import sys
import tokenize
from collections.abc import Iterable, Iterator
from types import CodeType, FunctionType, ModuleType
from typing import Any, NamedTuple

from .holders import FRAMEWORKS, ClosureVariable, is_script_class, is_script_file, package_of

# Calls into these packages compute or report something, or change state that is kept.
HARMLESS_PACKAGES = FRAMEWORKS | {
    *("builtins", "collections", "copy", "datetime", "functools", "gc", "itertools", "json"),
    *("math", "posixpath", "random", "re", "statistics", "time"),
    *("einops", "numpy", "peft", "scipy", "sklearn", "tqdm"),
}
REPORTING_CALL = re.compile(r"log|log_\w+|add_scalar|alert|debug|info|warn|warning|write|flush")
# A search follows this many nested calls, which also ends a recursion.
MAX_HELPER_DEPTH = 3


@functools.cache
def _parse(code: CodeType) -> list[ast.AST]:
    """Returns all syntax nodes of a function, or none if it has no source."""
    try:
        source = inspect.getsource(code)
        return list(ast.walk(ast.parse(f"if 1:\n{source}" if source[0].isspace() else source)))
    except (OSError, SyntaxError, tokenize.TokenError):
        return []


def as_function(value: Any) -> FunctionType | None:
    if type(value) in (staticmethod, classmethod):
        value = value.__func__
    elif type(value) is property:
        value = value.fget
    if type(value) is FunctionType:
        value = inspect.unwrap(value)
    return value if type(value) is FunctionType else None


def _is_script_object(value: object) -> bool:
    kind: type = type(value)
    return is_script_class(kind)


class Scope:
    """Looks up the objects that a function's expressions refer to. None stands for an unknown one."""

    def __init__(self, function: FunctionType, instance: object, depth: int = 0) -> None:
        self.code = function.__code__
        self.instance = instance
        self.depth = depth
        self.nodes = _parse(self.code) if depth <= MAX_HELPER_DEPTH else []
        self._globals = function.__globals__
        self._cells = dict(zip(self.code.co_freevars, function.__closure__ or (), strict=True))
        self._locals: dict[str, Any] = dict.fromkeys(self.code.co_varnames)
        self._locals.update(self=instance, cls=instance)

        for node in self.nodes:
            if isinstance(node, (ast.Import, ast.ImportFrom)):
                for alias in node.names:
                    # The package is enough to judge a call.
                    package = (getattr(node, "module", None) or alias.name).partition(".")[0]
                    self._locals[alias.asname or alias.name] = sys.modules.get(package)

    @property
    def body(self) -> list[ast.stmt]:
        return next((it.body for it in self.nodes if isinstance(it, ast.FunctionDef)), [])

    def helper(self, statement: ast.AST) -> Scope | None:
        """Returns the script's function that a statement calls, if the statement is only that call."""
        call = as_call(statement)
        function = as_function(self.value(call.func)) if call else None
        if call and function and is_script_file(function.__code__.co_filename):
            return Scope(function, self.place(call.func)[0], self.depth + 1)
        return None

    def place(self, node: ast.AST) -> tuple[Any, object]:
        """Returns the object, dictionary or cell that holds an expression's value, and the name in it."""
        if isinstance(node, ast.Attribute):
            return self.value(node.value), node.attr
        if isinstance(node, ast.Subscript) and isinstance(node.slice, ast.Constant):
            return self.value(node.value), node.slice.value
        if isinstance(node, ast.Name):
            namespace = self._locals if node.id in self._locals else self._globals
            return self._cells.get(node.id, namespace), node.id
        if isinstance(node, ast.Call):
            # These are `hasattr(self, "ready")`, the same with `getattr`, and `flags.get("ready")`.
            name = called_name(node)
            arguments = [getattr(node.func, "value", node.func)] if name == "get" else []
            arguments += node.args
            if name in ("get", "getattr", "hasattr") and len(arguments) > 1:
                return self.value(arguments[0]), getattr(arguments[1], "value", None)
        return None, None

    def value(self, node: ast.AST) -> Any:
        owner, name = self.place(node)
        if isinstance(node, ast.Name) and name in self._cells:
            return ClosureVariable(owner).read().get("")
        if type(owner) is dict:
            return owner.get(name)
        return inspect.getattr_static(owner, str(name), None)

    def refers_to(self, node: ast.AST, owner: object, name: str) -> bool:
        found, found_name = self.place(node)
        return found is owner and found_name == name

    def is_foreign(self, node: ast.AST) -> bool:
        """Returns whether an expression belongs to a library whose state is not kept."""
        owner = self.value(node.value) if isinstance(node, ast.Attribute) else self.value(node)
        if owner is None:
            return isinstance(node, ast.Attribute) and self.is_foreign(node.value)

        if isinstance(owner, ModuleType):
            module = owner.__name__
        elif inspect.isroutine(owner) or isinstance(owner, type):
            module = str(getattr(owner, "__module__", None) or "builtins")
        elif owner is self.instance or _is_script_object(owner):
            return False
        else:
            module = type(owner).__module__
        is_own = is_script_file(getattr(sys.modules.get(module), "__file__", None))
        return not is_own and module.partition(".")[0] not in HARMLESS_PACKAGES


def as_call(statement: ast.AST) -> ast.Call | None:
    if isinstance(statement, ast.Expr) and isinstance(statement.value, ast.Call):
        return statement.value
    return None


def called_name(node: ast.AST) -> str:
    function = getattr(node, "func", None)
    return str(getattr(function, "attr", getattr(function, "id", "")))


class Branch(NamedTuple):
    """A block that runs only if `condition` has the value `runs_if`. Otherwise `other_block` runs."""

    condition: ast.expr
    runs_if: bool
    block: list[ast.stmt]
    other_block: list[ast.stmt]


def branches(scope: Scope) -> Iterator[Branch]:
    """Yields each block that depends on a condition, including the code after an early return."""
    for node in scope.nodes:
        if isinstance(node, ast.If):
            yield Branch(node.test, True, node.body, node.orelse)
            yield Branch(node.test, False, node.orelse, node.body)

        body = getattr(node, "body", None)
        if isinstance(body, list):
            for index, statement in enumerate(body):
                if isinstance(statement, ast.If) and isinstance(statement.body[-1], ast.Return):
                    yield Branch(statement.test, False, body[index + 1 :], statement.body[:-1])


def follow_calls(
    scope: Scope, nodes: Iterable[ast.AST], visited: set[FunctionType]
) -> Iterator[tuple[Scope, ast.AST]]:
    """Yields the nodes, and those of the script's functions that they call."""
    for node in nodes:
        yield scope, node

        if isinstance(node, ast.Call) and (function := as_function(scope.value(node.func))):
            path = function.__code__.co_filename
            if function not in visited and (is_script_file(path) or path == scope.code.co_filename):
                visited.add(function)
                callee = Scope(function, scope.place(node.func)[0])
                yield from follow_calls(callee, callee.nodes, visited)


def is_store(node: ast.AST) -> bool:
    return isinstance(getattr(node, "ctx", None), ast.Store)


def walk_all(parts: Iterable[ast.AST]) -> set[ast.AST]:
    return {node for part in parts for node in ast.walk(part)}


def scopes_naming(owner: object, name: str, objects: Iterable[object]) -> Iterator[Scope]:
    for instance in [owner, *objects]:
        if type(instance) is FunctionType:
            members = [instance] if is_script_file(instance.__code__.co_filename) else []
        elif instance is owner or _is_script_object(instance):
            kind = instance if isinstance(instance, type) else type(instance)
            bases = [it for it in kind.__mro__ if package_of(it) not in HARMLESS_PACKAGES]
            members = [it for base in bases for it in vars(base).values()]
        else:
            continue

        for function in filter(None, map(as_function, members)):
            code = function.__code__
            if name in code.co_names + code.co_freevars + code.co_consts:
                yield Scope(function, instance)
