"""Finds the flags that guard lazy setup, as in `if not self.ready: wandb.init(); self.ready = True`.

Such setup ends with the process, so the restarted script must repeat it. No tracked value shows it, so this module
reads the code that the flag guards. Counters and paths can be such guards too. If repeating the code could change
the result, the flag is restored instead.
"""

from __future__ import annotations

import ast
import enum
import re
from collections.abc import Iterable

from . import kill_counters
from .syntax import (
    REPORTING_CALL,
    Branch,
    Scope,
    as_function,
    branches,
    called_name,
    follow_calls,
    is_store,
    scopes_naming,
)

# These count as setup on any object, because the type of a local variable is unknown.
SETUP_CALL = re.compile(r"open|mkdir|touch|init|init_trackers|connect|login|start|start_run|watch")
# PyTorch's in-place operations end in an underscore.
UPDATING_CALL = re.compile(r"(?!requires_grad_)[a-z]\w*_|add_param_group|load_state_dict|step")
CONTAINER_CALL = re.compile(r"append|appendleft|extend|insert|pop|popleft|remove|rotate")
# Numbers and paths are usually training state, so only these calls count as the setup that they guard.
CLEAR_SETUP_CALL = re.compile(
    r"mkdir|makedirs|mkdtemp|init|init_trackers|connect|login|start|start_run|watch"
)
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


# The nodes of a block and of the functions that it calls, each with its function's scope.
GuardedCode = list[tuple[Scope, ast.AST]]


def _guarded_code(scope: Scope, branch: Branch) -> GuardedCode:
    # A function is followed only at its first call, so the order must be the same in every process.
    nodes = (it for statement in branch.block for it in ast.walk(statement))
    return list(follow_calls(scope, nodes, set()))


def _is_setup(scope: Scope, node: ast.AST) -> bool:
    if isinstance(node, ast.Subscript) and is_store(node):
        return scope.is_foreign(node.value)
    if not isinstance(node, ast.Call) or REPORTING_CALL.fullmatch(called_name(node)):
        return False
    is_unknown = as_function(scope.value(node.func)) is None
    return (
        scope.is_foreign(node.func) or is_unknown and bool(SETUP_CALL.fullmatch(called_name(node)))
    )


def _is_local(scope: Scope, node: ast.AST) -> bool:
    return isinstance(node, ast.Name) and node.id in scope.code.co_varnames + scope.code.co_cellvars


def _is_update(scope: Scope, node: ast.AST, owner: object, name: str) -> bool:
    """Returns whether running a node again would change restored state a second time. The guard does not count."""

    def is_other_state(target: ast.AST) -> bool:
        is_guard = scope.refers_to(target, owner, name)
        return not (is_guard or _is_local(scope, target) or scope.is_foreign(target))

    if isinstance(node, ast.AugAssign):
        return is_other_state(node.target)
    if isinstance(node, ast.Assign):
        sources = {ast.unparse(it) for it in ast.walk(node.value) if isinstance(it, ast.expr)}
        return any(ast.unparse(it) in sources and is_other_state(it) for it in node.targets)
    if isinstance(node, ast.Attribute):
        return node.attr == "data" and is_store(node)
    if isinstance(node, ast.Call) and CONTAINER_CALL.fullmatch(called_name(node)):
        return isinstance(node.func, ast.Attribute) and is_other_state(node.func.value)
    return bool(UPDATING_CALL.fullmatch(called_name(node)))


def _has_other_trigger(condition: ast.AST, runs_if: bool, guard_uses: set[ast.AST]) -> bool:
    """Returns whether a block can run although its guard is set, as in `if self.path is None or has_improved`."""
    if isinstance(condition, ast.UnaryOp) and isinstance(condition.op, ast.Not):
        return _has_other_trigger(condition.operand, not runs_if, guard_uses)
    if not isinstance(condition, ast.BoolOp):
        return False

    guard_tests = [it for it in condition.values if not guard_uses.isdisjoint(ast.walk(it))]
    is_any_enough = isinstance(condition.op, ast.Or) == runs_if
    if is_any_enough and len(guard_tests) < len(condition.values):
        return True
    return any(_has_other_trigger(it, runs_if, guard_uses) for it in guard_tests)


def _may_change_result(
    branch: Branch, guarded: GuardedCode, guard_uses: set[ast.AST], owner: object, name: str
) -> bool:
    """Returns whether running the guarded block once more could change the result of training."""
    if _has_other_trigger(branch.condition, branch.runs_if, guard_uses):
        return True
    return any(_is_update(inner, it, owner, name) for inner, it in guarded)


def find_role(owner: object, name: str, objects: Iterable[object]) -> FlagRole:
    """Judges the flag `name` of an object, dictionary or cell by the code of the script's `objects`."""
    reads: set[ast.AST] = set()
    conditions: set[ast.AST] = set()
    # Other instances of the class have the same code, and a model may have thousands.
    others = (it for it in objects if type(it) is not type(owner))
    for scope in scopes_naming(owner, name, others):
        uses = {it for it in scope.nodes if scope.refers_to(it, owner, name)}
        reads.update(it for it in uses if not is_store(it))

        for branch in branches(scope):
            if not branch.block or uses.isdisjoint(ast.walk(branch.condition)):
                continue

            guarded = _guarded_code(scope, branch)
            # A setup flag is set in the guarded code, or by the statement that follows it.
            next_line = (branch.block[-1].end_lineno or 0) + 1
            is_set = any(is_store(it) and vars(it)["lineno"] == next_line for it in uses) or any(
                is_store(it) and inner.refers_to(it, owner, name) for inner, it in guarded
            )
            if is_set and any(_is_setup(inner, it) for inner, it in guarded):
                if _may_change_result(branch, guarded, uses, owner, name):
                    return FlagRole.BOTH
                conditions.update(ast.walk(branch.condition))

    if not conditions:
        return FlagRole.STATE
    # A flag that waits for a step or a score, and that other code reads, stands for a phase of training.
    return FlagRole.BOTH if _is_delayed(conditions) and reads - conditions else FlagRole.SETUP


def _is_delayed(conditions: Iterable[ast.AST]) -> bool:
    comparisons = [ast.unparse(it) for it in conditions if isinstance(it, ast.Compare)]
    return any(not re.search(r"(?i)rank|process_index| is | in ", it) for it in comparisons)


def _find_reads(scope: Scope, owner: object, name: str) -> set[ast.AST]:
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
        if (may_be_alias or scope.refers_to(node, owner, name)) and not is_store(node):
            reads.add(node)

        is_increment = isinstance(node, ast.Assign) and all(
            scope.refers_to(it, owner, name) for it in node.targets
        )
        if is_increment or called_name(node) == "print":
            ignored.update(ast.walk(node))
    return reads - ignored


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


def _is_clear_setup(scope: Scope, node: ast.AST) -> bool:
    is_clear = isinstance(node, ast.Subscript) or CLEAR_SETUP_CALL.fullmatch(called_name(node))
    return bool(is_clear) and _is_setup(scope, node)


def find_value_role(
    owner: object, name: str, objects: Iterable[object], is_number: bool
) -> FlagRole:
    """Like `find_role`, for a number, a string or a path."""
    others = (it for it in objects if type(it) is not type(owner))
    scopes = list(scopes_naming(owner, name, others))
    reads = {it for scope in scopes for it in _find_reads(scope, owner, name)}

    conditions: set[ast.AST] = set()
    is_set_by_setup = False
    for scope in scopes:
        for branch in branches(scope):
            is_tested = not reads.isdisjoint(ast.walk(branch.condition))
            if not is_tested or kill_counters.kills(scope, branch.block):
                continue

            guarded = _guarded_code(scope, branch)
            is_set = any(is_store(it) and inner.refers_to(it, owner, name) for inner, it in guarded)
            has_setup = any(_is_clear_setup(inner, it) for inner, it in guarded)
            if has_setup and _tests_first_use(branch.condition, reads, is_set):
                if _may_change_result(branch, guarded, reads, owner, name):
                    return FlagRole.BOTH
                conditions.update(ast.walk(branch.condition))
                is_set_by_setup |= is_set

    other_reads = reads - conditions
    if is_number and kill_counters.is_kill_counter(scopes, owner, name, other_reads):
        return FlagRole.KILL_COUNTER
    if not conditions:
        return FlagRole.STATE

    # Other code may read a path, because the repeated setup gives it a new one.
    is_renewed = is_set_by_setup and not is_number and not _is_delayed(conditions)
    return FlagRole.SETUP if is_renewed or not other_reads else FlagRole.BOTH
