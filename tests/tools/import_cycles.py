"""Fails if more than three Rust files import each other in a cycle.

It reads paths in the text. Tests do not count, nor does a file's use of a module that contains it,
nor a name that a file only hands on with `pub use`. Usage: import_cycles.py [WORKSPACE]
"""

import re
import sys
from collections.abc import Iterator
from pathlib import Path

FILES_MAX = 3
NOT_CODE = re.compile(r"""//[^\n]*|\bb?r(#*)".*?"\1|"(?:\\.|[^"\\])*"|'\\?.'""", re.DOTALL)
TESTS = re.compile(r"^#\[cfg\(test\)\]\n[^;{]*mod \w+ \{.*?^\}", re.DOTALL | re.MULTILINE)
USE = re.compile(r"(pub\S* )?\buse ([^;]*);")
Module = tuple[str, ...]


def paths(text: str) -> Iterator[Module]:
    """All paths that a file names."""
    text = TESTS.sub("", NOT_CODE.sub(" ", text))
    body = re.sub(r"\bmod \w+;", "", USE.sub("", text))
    for is_public, tree in USE.findall(text):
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
    for found in re.findall(r"(?<![\w:])[a-z_]\w*(?:::\w+)+", body):
        yield tuple(found.split("::"))


def target(module: Module, path: Module, files: dict[Module, Path]) -> Module:
    """The innermost file on a path that begins in `module`."""
    for name in path:
        if name in ("crate", "super"):
            module = module[:-1] if name == "super" else ()
        elif (*module, name) in files:
            module += (name,)
        elif name != "self":
            break
    return module


def cycles(source: Path) -> set[frozenset[Path]]:
    """The groups of a crate's files in which each reaches all others."""
    files = {}
    for file in source.rglob("*.rs"):
        module = file.relative_to(source).with_suffix("").parts
        if not any(re.fullmatch(r"(\w+_)?tests|testing", name) for name in module):
            files[module[:-1] if module[-1] in ("mod", "lib", "main") else module] = file
    reached = {}
    for module, file in files.items():
        used = {target(module, path, files) for path in paths(file.read_text())}
        reached[module] = {it for it in used if it != module[: len(it)]}
    for middle, further in reached.items():
        for found in reached.values():
            if middle in found:
                found |= further
    return {frozenset(files[it] for it in reached[of] if of in reached[it]) for of in files}


def main() -> None:
    root = Path(sys.argv[1]) if len(sys.argv) > 1 else Path(__file__).parents[2]
    members = re.search(r"members = \[(.*?)\]", (root / "Cargo.toml").read_text(), re.DOTALL)
    assert members, "Cargo.toml has no `members`"
    sources = [it for crate in members[1].split('"')[1::2] for it in root.glob(f"{crate}/src")]
    large = [it for source in sources for it in cycles(source) if len(it) > FILES_MAX]
    for cycle in large:
        names = " ".join(sorted(str(file.relative_to(root)) for file in cycle))
        print(f"error: {len(cycle)} files import each other, expected at most {FILES_MAX}: {names}")
    if large:
        sys.exit("Move what they share into a file that imports none of them.")


if __name__ == "__main__":
    main()
