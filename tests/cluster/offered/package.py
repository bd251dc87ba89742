"""Prints the public API of the package in `sys.argv[1]`. Parsing the sources avoids a dependency on PyTorch."""

import ast
import sys
from pathlib import Path

ROOT = Path(sys.argv[1])


def parse_statements(path):
    return ast.parse(path.read_text()).body


def public_items(name, node):
    yield name
    if isinstance(node, ast.FunctionDef):
        for argument in node.args.args + node.args.kwonlyargs:
            if argument.arg not in ("self", "cls"):
                yield f"{name} {argument.arg}="

    for member in node.body if isinstance(node, ast.ClassDef) else ():
        member_name = (
            member.target.id if isinstance(member, ast.AnnAssign) else getattr(member, "name", "_")
        )
        if member_name == "__init__" or not member_name.startswith("_"):
            yield from public_items(
                name if member_name == "__init__" else f"{name}.{member_name}", member
            )


for package, folder, sources in [("cohort", ".", "client"), ("cohort.torch", "torch", "torch")]:
    nodes = [
        statement
        for path in sorted((ROOT / sources).glob("*.py"))
        for statement in parse_statements(path)
    ]
    definitions = {
        statement.name: statement
        for statement in nodes
        if isinstance(statement, (ast.FunctionDef, ast.ClassDef))
    }
    for statement in parse_statements(ROOT / folder / "__init__.py"):
        if isinstance(statement, ast.Assign) and ast.unparse(statement.targets[0]) == "__all__":
            for name in ast.literal_eval(statement.value):
                print(*public_items(f"{package}.{name}", definitions.get(name)), sep="\n")
