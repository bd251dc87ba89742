"""Finds the flags that guard lazy setup, as in `if not self.ready: wandb.init(); self.ready = True`.

Such setup ends with the process, so the restarted script must repeat it. No tracked value shows it, so this module
reads the code that the flag guards. It runs none of that code. Counters and paths can be such guards too, and a
counter may also exist only to kill the process in a test of recovery.
"""

from __future__ import annotations

import ast
import enum
import functools
import inspect
import re
import sys
import tokenize
from collections.abc import Iterable, Iterator
from types import CodeType, FunctionType, ModuleType
from typing import Any

from .holders import FRAMEWORKS, ClosureVariable, is_script_class, is_script_file, package_of

# Calls into these packages compute or report something, or change state that is kept.
HARMLESS_PACKAGES = FRAMEWORKS | {
    *("builtins", "collections", "copy", "datetime", "functools", "gc", "itertools", "json"),
    *("math", "posixpath", "random", "re", "statistics", "time"),
    *("einops", "numpy", "peft", "scipy", "sklearn", "tqdm"),
}
REPORTING_CALL = re.compile(r"log|log_\w+|add_scalar|alert|debug|info|warn|warning|write|flush")
# These count as setup on any object, because the type of a local variable is unknown.
SETUP_CALL = re.compile(r"open|mkdir|touch|init|init_trackers|connect|login|start|start_run|watch")
# PyTorch's in-place operations end in an underscore.
UPDATING_CALL = re.compile(r"(?!requires_grad_)[a-z]\w*_|add_param_group|load_state_dict")
# Numbers and paths are usually training state, so only these calls count as the setup that they guard.
CLEAR_SETUP_CALL = re.compile(
    r"mkdir|makedirs|mkdtemp|init|init_trackers|connect|login|start|start_run|watch"
)
KILL_CALL = re.compile(r"kill|killpg|raise_signal|abort|_exit")
# The search for a kill follows this many nested calls, which also ends a recursion.
MAX_HELPER_DEPTH = 3
# A comparison with another constant waits for a later point of training.
FIRST_USE_VALUES = (None, 0, 1, "")
# The Trainer's own objects, whose attributes have common names such as `epoch`.
TRAINER_OBJECTS = ("args", "state", "control")


class FlagRole(enum.Enum):
    STATE = enum.auto()
    SETUP = enum.auto()
    # The flag guards setup, but training would go wrong without it.
    BOTH = enum.auto()
    KILL_COUNTER = enum.auto()


@functools.cache
def _parse(code: CodeType) -> list[ast.AST]:
    """Returns all syntax nodes of a function, or none if it has no source."""
    try:
        source = inspect.getsource(code)
        return list(ast.walk(ast.parse(f"if 1:\n{source}" if source[0].isspace() else source)))
    except (OSError, SyntaxError, tokenize.TokenError):
        return []


def _as_function(value: Any) -> FunctionType | None:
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


class _Scope:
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

    def helper(self, statement: ast.AST) -> _Scope | None:
        """Returns the script's function that a statement calls, if the statement is only that call."""
        call = _as_call(statement)
        function = _as_function(self.value(call.func)) if call else None
        if call and function and is_script_file(function.__code__.co_filename):
            return _Scope(function, self.place(call.func)[0], self.depth + 1)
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
            name = _called_name(node)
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


def _as_call(statement: ast.AST) -> ast.Call | None:
    if isinstance(statement, ast.Expr) and isinstance(statement.value, ast.Call):
        return statement.value
    return None


def _called_name(node: ast.AST) -> str:
    function = getattr(node, "func", None)
    return str(getattr(function, "attr", getattr(function, "id", "")))


def _branches(scope: _Scope) -> Iterator[tuple[ast.expr, list[ast.stmt]]]:
    """Yields each condition with each block that depends on it, such as the code after an early return."""
    for node in scope.nodes:
        if isinstance(node, ast.If):
            yield node.test, node.body
            yield node.test, node.orelse

        body = getattr(node, "body", None)
        if isinstance(body, list):
            for index, statement in enumerate(body):
                if isinstance(statement, ast.If) and isinstance(statement.body[-1], ast.Return):
                    yield statement.test, body[index + 1 :]


def _follow_calls(
    scope: _Scope, nodes: Iterable[ast.AST], visited: set[FunctionType]
) -> Iterator[tuple[_Scope, ast.AST]]:
    """Yields the nodes, and those of the script's functions that they call."""
    for node in nodes:
        yield scope, node

        if isinstance(node, ast.Call) and (function := _as_function(scope.value(node.func))):
            path = function.__code__.co_filename
            if function not in visited and (is_script_file(path) or path == scope.code.co_filename):
                visited.add(function)
                callee = _Scope(function, scope.place(node.func)[0])
                yield from _follow_calls(callee, callee.nodes, visited)


def _is_store(node: ast.AST) -> bool:
    return isinstance(getattr(node, "ctx", None), ast.Store)


def _is_setup(scope: _Scope, node: ast.AST) -> bool:
    if isinstance(node, ast.Subscript) and _is_store(node):
        return scope.is_foreign(node.value)
    if not isinstance(node, ast.Call) or REPORTING_CALL.fullmatch(_called_name(node)):
        return False
    is_unknown = _as_function(scope.value(node.func)) is None
    return (
        scope.is_foreign(node.func) or is_unknown and bool(SETUP_CALL.fullmatch(_called_name(node)))
    )


def _is_update(node: ast.AST) -> bool:
    """Returns whether running a node again would change restored state a second time."""
    if isinstance(node, ast.AugAssign):
        return not isinstance(node.target, ast.Name)
    if isinstance(node, ast.Attribute):
        return node.attr == "data" and _is_store(node)
    return bool(UPDATING_CALL.fullmatch(_called_name(node)))


def _scopes_naming(owner: object, name: str, objects: Iterable[object]) -> Iterator[_Scope]:
    for instance in [owner, *objects]:
        if type(instance) is FunctionType:
            members = [instance] if is_script_file(instance.__code__.co_filename) else []
        elif instance is owner or _is_script_object(instance):
            kind = instance if isinstance(instance, type) else type(instance)
            bases = [it for it in kind.__mro__ if package_of(it) not in HARMLESS_PACKAGES]
            members = [it for base in bases for it in vars(base).values()]
        else:
            continue

        for function in filter(None, map(_as_function, members)):
            code = function.__code__
            if name in code.co_names + code.co_freevars + code.co_consts:
                yield _Scope(function, instance)


def find_role(owner: object, name: str, objects: Iterable[object]) -> FlagRole:
    """Judges the flag `name` of an object, dictionary or cell by the code of the script's `objects`."""
    reads: set[ast.AST] = set()
    conditions: set[ast.AST] = set()
    # Other instances of the class have the same code, and a model may have thousands.
    others = (it for it in objects if type(it) is not type(owner))
    for scope in _scopes_naming(owner, name, others):
        uses = {it for it in scope.nodes if scope.refers_to(it, owner, name)}
        reads.update(it for it in uses if not _is_store(it))

        for condition, block in _branches(scope):
            if not block or uses.isdisjoint(ast.walk(condition)):
                continue

            nodes = (it for statement in block for it in ast.walk(statement))
            guarded = list(_follow_calls(scope, nodes, set()))
            # A setup flag is set in the guarded code, or by the statement that follows it.
            next_line = (block[-1].end_lineno or 0) + 1
            is_set = any(_is_store(it) and vars(it)["lineno"] == next_line for it in uses) or any(
                _is_store(it) and inner.refers_to(it, owner, name) for inner, it in guarded
            )
            if is_set and any(_is_setup(inner, it) for inner, it in guarded):
                if any(_is_update(it) for _, it in guarded):
                    return FlagRole.BOTH
                conditions.update(ast.walk(condition))

    if not conditions:
        return FlagRole.STATE
    # A flag that waits for a step or a score, and that other code reads, stands for a phase of training.
    return FlagRole.BOTH if _is_delayed(conditions) and reads - conditions else FlagRole.SETUP


def _is_delayed(conditions: Iterable[ast.AST]) -> bool:
    comparisons = [ast.unparse(it) for it in conditions if isinstance(it, ast.Compare)]
    return any(not re.search(r"(?i)rank|process_index| is | in ", it) for it in comparisons)


def _find_reads(scope: _Scope, owner: object, name: str) -> set[ast.AST]:
    """Returns the reads of a value, except those that only print or increment it."""
    reads = set()
    ignored: set[ast.AST] = set()
    for node in scope.nodes:
        # A parameter such as `model` may be the owner.
        may_be_alias = (
            isinstance(node, ast.Attribute)
            and node.attr == name
            and scope.value(node.value) is None
            and ast.unparse(node.value).rpartition(".")[2] not in TRAINER_OBJECTS
        )
        if (may_be_alias or scope.refers_to(node, owner, name)) and not _is_store(node):
            reads.add(node)

        is_increment = isinstance(node, ast.Assign) and all(
            scope.refers_to(it, owner, name) for it in node.targets
        )
        if is_increment or _called_name(node) == "print":
            ignored.update(ast.walk(node))
    return reads - ignored


def _walk(parts: Iterable[ast.AST]) -> set[ast.AST]:
    return {node for part in parts for node in ast.walk(part)}


def _only_reports(scope: _Scope, statement: ast.AST) -> bool:
    """Returns whether a statement does no more than print or log."""
    if isinstance(statement, ast.If):
        return all(_only_reports(scope, it) for it in statement.body + statement.orelse)
    if helper := scope.helper(statement):
        return bool(helper.body) and all(_only_reports(helper, it) for it in helper.body)
    if call := _as_call(statement):
        name = _called_name(call)
        return name == "print" or bool(REPORTING_CALL.fullmatch(name))

    is_docstring = isinstance(statement, ast.Expr) and isinstance(statement.value, ast.Constant)
    return is_docstring or isinstance(statement, (ast.Import, ast.ImportFrom))


def _find_reporting_code(scope: _Scope) -> set[ast.AST]:
    return _walk(it for it in scope.nodes if _only_reports(scope, it))


def _find_killing_code(scope: _Scope) -> set[ast.AST]:
    """Returns the nodes of the conditions and blocks that end the process, and of calls like `maybe_kill(count)`."""
    parts: list[ast.AST] = []
    for condition, block in _branches(scope):
        if _kills(scope, block):
            parts += [condition, *block]

    for node in scope.nodes:
        if (helper := scope.helper(node)) and _uses_arguments_only_to_kill(helper):
            parts.append(node)
    return _walk(parts)


def _uses_arguments_only_to_kill(scope: _Scope) -> bool:
    parameters = {it.arg for it in scope.nodes if isinstance(it, ast.arg)} - {"self", "cls"}
    uses = {it for it in scope.nodes if isinstance(it, ast.Name) and it.id in parameters}
    killing_code = _find_killing_code(scope)
    return bool(uses & killing_code) and uses <= killing_code | _find_reporting_code(scope)


def _always_kills(scope: _Scope, block: list[ast.stmt]) -> bool:
    for statement in block:
        if helper := scope.helper(statement):
            if _always_kills(helper, helper.body):
                return True
        elif (call := _as_call(statement)) and KILL_CALL.fullmatch(_called_name(call)):
            # `self.simulator.kill()` ends another process.
            if not re.match(r"self\.\w+\.", ast.unparse(call.func)):
                return True
        elif scope.depth and any(isinstance(it, ast.Return) for it in ast.walk(statement)):
            return False
    return False


def _kills(scope: _Scope, block: list[ast.stmt]) -> bool:
    """Returns whether a block ends the process, or only decides whether to end it."""
    if _always_kills(scope, block):
        return True

    actions = [it for it in block if not _only_reports(scope, it)]
    if not actions:
        return False

    first, *rest = actions
    if isinstance(first, ast.If) and not first.orelse:
        if isinstance(first.body[0], ast.Return):
            return _kills(scope, rest)
        return not rest and _kills(scope, first.body)

    helper = scope.helper(first)
    return not rest and helper is not None and _kills(helper, helper.body)


def _tests_first_use(condition: ast.AST, reads: set[ast.AST], is_set: bool) -> bool:
    """Accepts `calls == 0` and `not path`, and `epoch != last_epoch` if the block sets the value."""
    if condition in reads or reads.isdisjoint(ast.walk(condition)):
        return True
    if isinstance(condition, (ast.BoolOp, ast.UnaryOp)):
        return all(_tests_first_use(it, reads, is_set) for it in ast.iter_child_nodes(condition))
    if not isinstance(condition, ast.Compare):
        return False

    others = [it for it in (condition.left, *condition.comparators) if it not in reads]
    if len(others) != 1:
        return False
    if isinstance(others[0], ast.Constant):
        return others[0].value in FIRST_USE_VALUES
    return is_set and isinstance(condition.ops[0], (ast.Eq, ast.NotEq))


def _is_clear_setup(scope: _Scope, node: ast.AST) -> bool:
    is_clear = isinstance(node, ast.Subscript) or CLEAR_SETUP_CALL.fullmatch(_called_name(node))
    return bool(is_clear) and _is_setup(scope, node)


def find_value_role(
    owner: object, name: str, objects: Iterable[object], is_number: bool
) -> FlagRole:
    """Like `find_role`, for a number, a string or a path."""
    reads: set[ast.AST] = set()
    killing_code: set[ast.AST] = set()
    reporting_code: set[ast.AST] = set()
    conditions: set[ast.AST] = set()
    is_made_by_setup = False
    others = (it for it in objects if type(it) is not type(owner))
    for scope in _scopes_naming(owner, name, others):
        reads |= _find_reads(scope, owner, name)
        killing_code |= _find_killing_code(scope)
        reporting_code |= _find_reporting_code(scope)

        for condition, block in _branches(scope):
            if reads.isdisjoint(ast.walk(condition)) or _kills(scope, block):
                continue

            nodes = (it for statement in block for it in ast.walk(statement))
            guarded = list(_follow_calls(scope, nodes, set()))
            stores = {
                it for inner, it in guarded if _is_store(it) and inner.refers_to(it, owner, name)
            }
            has_setup = any(_is_clear_setup(inner, it) for inner, it in guarded)
            if has_setup and _tests_first_use(condition, reads, bool(stores)):
                if any(
                    _is_update(it) and getattr(it, "target", None) not in stores
                    for _, it in guarded
                ):
                    return FlagRole.BOTH
                conditions.update(ast.walk(condition))
                is_made_by_setup |= bool(stores) and not is_number

    if is_number and reads & killing_code and reads <= killing_code | reporting_code | conditions:
        return FlagRole.KILL_COUNTER
    if not conditions:
        return FlagRole.STATE
    if reads <= conditions or is_made_by_setup and not _is_delayed(conditions):
        return FlagRole.SETUP
    return FlagRole.BOTH
