"""Finds the tests that the changes since a commit affect, and prints them as shell variables for `tests/run`.

Usage: affected.py COMMIT

A changed crate affects its own tests, and the end-to-end tests that `tests/areas.toml` lists for the changed files.
Uncommitted and untracked files count as changed.
"""

import json
import re
import shlex
import subprocess
import sys
import tomllib
from dataclasses import dataclass, field
from pathlib import Path

END_TO_END_TESTS = "tests/cluster/"
# The package of the `cluster` program, which also owns the end-to-end tests.
PROGRAM = "cohort"
PYTHON_FOLDERS = ("python/cohort/", "python/tests/")
# Files that decide how every crate is built or tested.
WORKSPACE_FILES = ("Cargo.", "clippy.toml", ".config/", "tests/run", "tests/tools/")
# Files that a crate uses from outside its folder.
OUTSIDE_FILES = {
    "tests/gpu/": [
        "cohort-algorithms",
        "cohort-collective",
        "cohort-cuda",
        "cohort-gpu-bench",
        "cohort-inference",
        "cohort-ops",
        "cohort-trainer",
    ],
    "tests/export.py": ["cohort-algorithms"],
    "tests/import.py": ["cohort-algorithms"],
    "tests/cluster/reference_pages/golden.rs": [PROGRAM],
    "docs/reference/commands.md": [PROGRAM],
    "docs/reference/ignored-settings.md": ["cohort-sagemaker"],
    "docs/reference/sagemaker-operations.md": ["cohort-sagemaker"],
    "examples/": [PROGRAM, "cohort-algorithms", "cohort-data"],
    "cluster.toml": ["cohort-api"],
}


@dataclass(frozen=True)
class Workspace:
    """The crates, end-to-end modules and areas of the repository."""

    packages: dict[str, str]  # by folder, with a final slash
    modules: dict[str, str]  # the Rust source of each
    areas: dict[str, list[str]]
    tools: dict[str, list[str]]


@dataclass
class Affected:
    """The packages and end-to-end modules to test, and the tools to install for them."""

    packages: set[str] = field(default_factory=set)
    modules: set[str] = field(default_factory=set)
    tools: set[str] = field(default_factory=set)


def longest_prefix(path: str, prefixes: list[str]) -> str | None:
    """Returns the longest of the prefixes that `path` starts with."""
    return max((prefix for prefix in prefixes if path.startswith(prefix)), key=len, default=None)


def module_of(path: str) -> str:
    """Returns the top-level module that a file of the end-to-end tests is named after."""
    return Path(path.removeprefix(END_TO_END_TESTS).split("/")[0]).stem


def affected_packages(path: str, workspace: Workspace) -> list[str]:
    """Returns the packages whose own tests a change to `path` affects."""
    if path.startswith(WORKSPACE_FILES):
        return list(workspace.packages.values())
    if prefix := longest_prefix(path, list(OUTSIDE_FILES)):
        return OUTSIDE_FILES[prefix]
    if path.startswith(PYTHON_FOLDERS):
        return []
    folder = longest_prefix(path, list(workspace.packages))
    return [workspace.packages[folder]] if folder else []


def affected_modules(path: str, workspace: Workspace) -> set[str]:
    """Returns the end-to-end modules that a change to `path` affects."""
    if path.startswith(END_TO_END_TESTS):
        module = module_of(path)
        if module in workspace.modules:
            use = re.compile(rf"crate::({{[^;]*\b)?{module}\b|cluster/{module}/")
            return {module} | {
                name for name, source in workspace.modules.items() if use.search(source)
            }
    folder = longest_prefix(path, list(workspace.packages))
    if folder and path.startswith(f"{folder}tests/"):
        return set()
    area = longest_prefix(path, list(workspace.areas))
    return set(workspace.areas[area]) if area else set(workspace.modules)


def find_affected(paths: list[str], workspace: Workspace) -> Affected:
    """Returns everything that changes to `paths` affect."""
    affected = Affected()
    for path in paths:
        affected.packages.update(affected_packages(path, workspace))
        affected.modules.update(affected_modules(path, workspace))
        if path.endswith((".py", "ruff.toml")) or path.startswith(PYTHON_FOLDERS):
            affected.tools.update(["lints", "mlflow", "pytest", "rights"])

    if affected.modules or "cohort-checkpoint" in affected.packages:
        affected.tools.add("moto")
    for tool, modules in workspace.tools.items():
        if affected.modules.intersection(modules):
            affected.tools.add(tool)
    return affected


def run(*command: str) -> str:
    """Returns the output of a command, or exits after the command has printed its error."""
    result = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=False)
    if result.returncode:
        sys.exit(result.returncode)
    return result.stdout


def read_workspace(crates: list[dict]) -> Workspace:
    """Reads the workspace from the current folder and cargo's metadata."""
    settings = tomllib.loads(Path("tests/areas.toml").read_text())
    modules: dict[str, str] = {}
    for path in Path(END_TO_END_TESTS).rglob("*.rs"):
        module = module_of(str(path))
        if module not in ("main", "common"):
            modules[module] = modules.get(module, "") + path.read_text()
    for name, listed in (settings["areas"] | settings["tools"]).items():
        if unknown := sorted(set(listed) - modules.keys()):
            sys.exit(
                f"error: tests/areas.toml: `{name}` lists {unknown}, expected modules of {END_TO_END_TESTS}"
            )

    root = Path.cwd().resolve()
    packages = {
        f"{Path(crate['manifest_path']).parent.relative_to(root)}/": crate["name"]
        for crate in crates
    }
    return Workspace(packages, modules, settings["areas"], settings["tools"])


def read_crates() -> list[dict]:
    """Returns cargo's metadata of each crate."""
    return json.loads(run("cargo", "metadata", "--no-deps", "--format-version", "1"))["packages"]


def cargo_arguments(affected: Affected, crates: list[dict]) -> list[str]:
    """Returns the arguments with which cargo builds only the affected tests."""
    # With the program's package, the dependencies get the same features as in a build of the workspace.
    arguments = ["-p", PROGRAM]
    for crate in crates:
        if crate["name"] not in affected.packages:
            continue
        arguments += ["-p", crate["name"]]
        for target in crate["targets"]:
            [kind] = target["kind"]
            if kind == "lib" and "--lib" not in arguments:
                arguments.append("--lib")
            elif kind in ("bin", "test"):
                arguments += [f"--{kind}", target["name"]]
    if affected.modules:
        arguments += ["--test", "cluster"]
    return arguments


def test_filter(affected: Affected) -> str:
    """Returns the affected tests as a filterset of nextest."""
    filters = [
        f"(package(={name}) & not binary_id(=cohort::cluster))"
        for name in sorted(affected.packages)
    ]
    if affected.modules:
        filters.append(
            f"(binary_id(=cohort::cluster) & test(/^({'|'.join(sorted(affected.modules))})::/))"
        )
    return " | ".join(filters)


def main(commit: str) -> None:
    """Prints the shell variables."""
    changed = run("git", "diff", "-z", "--name-only", "--no-renames", commit, "--")
    untracked = run("git", "ls-files", "-z", "--others", "--exclude-standard")
    paths = (changed + untracked).split("\0")[:-1]
    crates = read_crates()
    affected = find_affected(paths, read_workspace(crates))

    rust_files = [path for path in paths if path.endswith(".rs") and Path(path).exists()]
    print(f"affected_tests={shlex.quote(test_filter(affected))}")
    print(f"affected_targets=({shlex.join(cargo_arguments(affected, crates))})")
    print(f"affected_tools=({shlex.join(sorted(affected.tools))})")
    print(f"changed_rust_files=({shlex.join(rust_files)})")


if __name__ == "__main__":
    main(sys.argv[1])
