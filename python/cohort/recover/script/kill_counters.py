"""Recognizes a counter that exists only to kill its own process, as in a test of recovery.

If such a counter were restored, the restarted script would kill itself again.
"""

from __future__ import annotations

import ast
import re

from .syntax import REPORTING_CALL, Scope, as_call, branches, called_name, walk_all

EXIT_CALL = re.compile(r"raise_signal|abort|_exit")
SIGNAL_CALL = re.compile(r"kill|killpg")
OWN_PID_CALL = re.compile(r"getpid|getppid|getpgrp|getpgid")
# These run once before training, so an assignment in them only initializes a counter.
INITIALIZER = re.compile(r"__init__|__post_init__|setup|on_init_end|on_(train|fit)_(begin|start)")


def _only_reports(scope: Scope, statement: ast.AST) -> bool:
    """Returns whether a statement does no more than print or log."""
    if isinstance(statement, ast.If):
        return all(_only_reports(scope, it) for it in statement.body + statement.orelse)
    if helper := scope.helper(statement):
        return bool(helper.body) and all(_only_reports(helper, it) for it in helper.body)
    if call := as_call(statement):
        name = called_name(call)
        return name == "print" or bool(REPORTING_CALL.fullmatch(name))

    is_docstring = isinstance(statement, ast.Expr) and isinstance(statement.value, ast.Constant)
    return is_docstring or isinstance(statement, (ast.Import, ast.ImportFrom))


def _find_reporting_code(scope: Scope) -> set[ast.AST]:
    return walk_all(it for it in scope.nodes if _only_reports(scope, it))


def _find_killing_code(scope: Scope) -> set[ast.AST]:
    """Returns the nodes of the conditions and blocks that end the process, and of calls like `maybe_kill(count)`."""
    parts: list[ast.AST] = []
    for branch in branches(scope):
        other_actions = [it for it in branch.other_block if not _only_reports(scope, it)]
        has_other_effect = not all(isinstance(it, (ast.Pass, ast.Return)) for it in other_actions)
        if kills(scope, branch.block) and not has_other_effect:
            parts += [branch.condition, *branch.block]

    for node in scope.nodes:
        if (helper := scope.helper(node)) and _uses_arguments_only_to_kill(helper):
            parts.append(node)
    return walk_all(parts)


def _uses_arguments_only_to_kill(scope: Scope) -> bool:
    parameters = {it.arg for it in scope.nodes if isinstance(it, ast.arg)} - {"self", "cls"}
    uses = {it for it in scope.nodes if isinstance(it, ast.Name) and it.id in parameters}
    killing_code = _find_killing_code(scope)
    return bool(uses & killing_code) and uses <= killing_code | _find_reporting_code(scope)


def _always_kills(scope: Scope, block: list[ast.stmt]) -> bool:
    for statement in block:
        if helper := scope.helper(statement):
            if _always_kills(helper, helper.body):
                return True
        elif (call := as_call(statement)) and _ends_own_process(scope, call):
            return True
        elif scope.depth and any(isinstance(it, ast.Return) for it in ast.walk(statement)):
            return False
    return False


def kills(scope: Scope, block: list[ast.stmt]) -> bool:
    """Returns whether a block ends the process, or only decides whether to end it."""
    if _always_kills(scope, block):
        return True

    actions = [it for it in block if not _only_reports(scope, it)]
    if not actions:
        return False

    first, *rest = actions
    if isinstance(first, ast.If) and not first.orelse:
        if isinstance(first.body[0], ast.Return):
            return kills(scope, rest)
        return not rest and kills(scope, first.body)

    helper = scope.helper(first)
    return not rest and helper is not None and kills(helper, helper.body)


def _ends_own_process(scope: Scope, call: ast.Call) -> bool:
    # `self.simulator.abort()` ends something else.
    if re.match(r"self\.\w+\.", ast.unparse(call.func)):
        return False
    if not SIGNAL_CALL.fullmatch(called_name(call)):
        return bool(EXIT_CALL.fullmatch(called_name(call)))

    targets_own_group = bool(call.args) and ast.unparse(call.args[0]) == "0"
    return targets_own_group or any(OWN_PID_CALL.fullmatch(called_name(it)) for it in scope.nodes)


def _resets(scope: Scope, owner: object, name: str) -> bool:
    """Returns whether a function does more to a counter than count, as for the patience of early stopping."""
    return not INITIALIZER.fullmatch(scope.code.co_name) and any(
        isinstance(node, ast.Assign)
        and not isinstance(node.value, ast.BinOp)
        and any(scope.refers_to(target, owner, name) for target in node.targets)
        for node in scope.nodes
    )


def is_kill_counter(scopes: list[Scope], owner: object, name: str, reads: set[ast.AST]) -> bool:
    """Returns whether all `reads` of the number `name` only report it, or decide when to kill the process."""
    killing_code = {it for scope in scopes for it in _find_killing_code(scope)}
    if reads.isdisjoint(killing_code) or any(_resets(it, owner, name) for it in scopes):
        return False

    reporting_code = {it for scope in scopes for it in _find_reporting_code(scope)}
    return reads <= killing_code | reporting_code
