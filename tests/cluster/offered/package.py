"""Prints what the package in the folder `sys.argv[1]` offers. It reads the sources, so it needs no PyTorch."""

import ast
import sys
from pathlib import Path

ROOT = Path(sys.argv[1])


def statements(path):
    return ast.parse(path.read_text()).body


def items(name, node):
    yield name
    if isinstance(node, ast.FunctionDef):
        for it in node.args.args + node.args.kwonlyargs:
            if it.arg not in ("self", "cls"):
                yield f"{name} {it.arg}="
    for member in node.body if isinstance(node, ast.ClassDef) else ():
        own = (
            member.target.id if isinstance(member, ast.AnnAssign) else getattr(member, "name", "_")
        )
        if own == "__init__" or not own.startswith("_"):
            yield from items(name if own == "__init__" else f"{name}.{own}", member)


for package, folder, sources in [("cohort", ".", "client"), ("cohort.torch", "torch", "torch")]:
    nodes = [it for path in sorted((ROOT / sources).glob("*.py")) for it in statements(path)]
    defined = {it.name: it for it in nodes if isinstance(it, (ast.FunctionDef, ast.ClassDef))}
    for it in statements(ROOT / folder / "__init__.py"):
        if isinstance(it, ast.Assign) and ast.unparse(it.targets[0]) == "__all__":
            for name in ast.literal_eval(it.value):
                print(*items(f"{package}.{name}", defined.get(name)), sep="\n")
