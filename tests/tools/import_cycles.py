"""Fails if more than three Rust files import each other in a cycle.

Imports are found by scanning the source text. The check ignores tests, imports of an ancestor module, and names
that are only re-exported with `pub use`.

Usage: import_cycles.py [WORKSPACE]
"""

import re
import sys
from collections.abc import Iterator
from pathlib import Path

MAX_CYCLE_FILES = 3
COMMENTS_AND_LITERALS = re.compile(
    r"""//[^\n]*|\bb?r(#*)".*?"\1|"(?:\\.|[^"\\])*"|'\\?.'""", re.DOTALL
)
TEST_MODULE = re.compile(r"^#\[cfg\(test\)\]\n[^;{]*mod \w+ \{.*?^\}", re.DOTALL | re.MULTILINE)
USE_STATEMENT = re.compile(r"(pub\S* )?\buse ([^;]*);")
Module = tuple[str, ...]


def referenced_paths(text: str) -> Iterator[Module]:
    """Yields every Rust path that the source refers to."""
    text = TEST_MODULE.sub("", COMMENTS_AND_LITERALS.sub(" ", text))
    body = re.sub(r"\bmod \w+;", "", USE_STATEMENT.sub("", text))

    for is_public, tree in USE_STATEMENT.findall(text):
        prefixes: list[Module] = [()]
        path: Module = ()
        for token in re.findall(r"\w+|[{},]", re.sub(r" as \w+", "", tree) + ","):
            if token not in "{},":
                path += (token,)
                continue
            if token == "{":
                prefixes.append(prefixes[-1] + path)
            elif path and (not is_public or re.search(rf"\b{path[-1]}\b", body)):
                yield prefixes[-1] + path
            if token == "}":
                prefixes.pop()
            path = ()

    for qualified_path in re.findall(r"(?<![\w:])[a-z_]\w*(?:::\w+)+", body):
        yield tuple(qualified_path.split("::"))


def resolve_module(module: Module, path: Module, files: dict[Module, Path]) -> Module:
    """Resolves `path`, relative to `module`, to the innermost module that has its own file."""
    for name in path:
        if name in ("crate", "super"):
            module = module[:-1] if name == "super" else ()
        elif (*module, name) in files:
            module += (name,)
        elif name != "self":
            break
    return module


def find_cycles(source_dir: Path) -> set[frozenset[Path]]:
    """Returns the strongly connected components of a crate's import graph."""
    files = {}
    for file in source_dir.rglob("*.rs"):
        module = file.relative_to(source_dir).with_suffix("").parts
        if not any(re.fullmatch(r"(\w+_)?tests|testing", name) for name in module):
            files[module[:-1] if module[-1] in ("mod", "lib", "main") else module] = file

    reachable = {}
    for module, file in files.items():
        imports = {
            resolve_module(module, path, files) for path in referenced_paths(file.read_text())
        }
        # Ignore imports of the module itself and of its ancestors.
        reachable[module] = {it for it in imports if it != module[: len(it)]}

    # Compute the transitive closure (Warshall's algorithm).
    for intermediate, indirect_targets in reachable.items():
        for targets in reachable.values():
            if intermediate in targets:
                targets |= indirect_targets
    return {
        frozenset(files[it] for it in reachable[start] if start in reachable[it]) for start in files
    }


def main() -> None:
    root = Path(sys.argv[1]) if len(sys.argv) > 1 else Path(__file__).parents[2]
    members = re.search(r"members = \[(.*?)\]", (root / "Cargo.toml").read_text(), re.DOTALL)
    assert members, "Cargo.toml has no `members`"
    sources = [it for crate in members[1].split('"')[1::2] for it in root.glob(f"{crate}/src")]

    large_cycles = [
        it for source_dir in sources for it in find_cycles(source_dir) if len(it) > MAX_CYCLE_FILES
    ]
    for cycle in large_cycles:
        names = " ".join(sorted(str(file.relative_to(root)) for file in cycle))
        print(
            f"error: {len(cycle)} files import each other, expected at most {MAX_CYCLE_FILES}: {names}"
        )
    if large_cycles:
        sys.exit("Move what they share into a file that imports none of them.")


if __name__ == "__main__":
    main()
