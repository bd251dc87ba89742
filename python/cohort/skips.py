"""Lists the tests that skipped themselves, and fails in CI unless each has a recorded reason.

Usage: python -m cohort.skips REPORT ALLOWED, with a JUnit report of nextest or pytest, and `tests/skips.toml`.
"""

import os
import subprocess
import sys
import tomllib
from pathlib import Path
from xml.etree import ElementTree


def find_skipped_tests(report: str) -> dict[str, str]:
    """Maps each test that pytest skipped, or that printed `SKIPPED`, to its reason."""
    root = ElementTree.fromstring(report)
    cases = list(root.iter("testcase"))
    if root.find("testsuite[@name='pytest']") is not None:
        return {
            case.attrib["name"]: f"SKIPPED: {skip.text}"
            for case in cases
            for skip in case.iter("skipped")
        }

    if not any(case.find("system-out") is not None for case in cases):
        raise ValueError("the report has no output of tests: set `store-success-output`")
    return {
        case.attrib["name"]: line[line.index("SKIPPED") :]
        for case in cases
        for line in "\n".join(case.itertext()).splitlines()
        if "SKIPPED" in line
    }


def find_accepted_reasons(conditions: dict[str, str], folder: Path) -> list[str]:
    """Returns the reasons that any test may give on this host: those whose shell command succeeds."""
    return [
        reason
        for reason, command in conditions.items()
        if subprocess.call(["sh", "-c", command], cwd=folder, stderr=subprocess.DEVNULL) == 0
    ]


def main(report: Path, allowlist: Path, in_ci: bool) -> int:
    """Prints the skipped tests, and returns the exit code."""
    reasons = tomllib.loads(allowlist.read_text())
    accepted_reasons = find_accepted_reasons(reasons.pop("accepted-if", {}), allowlist.parent)
    skipped_tests = find_skipped_tests(report.read_text())
    for name, line in skipped_tests.items():
        print(f"{name}: {line}")

    unexplained = [
        name
        for name, line in skipped_tests.items()
        if not reasons.get(name) and not any(reason in line for reason in accepted_reasons)
    ]
    if in_ci and unexplained:
        print(f"error: install what these tests need, or give the reason in {allowlist}:")
        print(*unexplained, sep="\n")
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main(Path(sys.argv[1]), Path(sys.argv[2]), bool(os.environ.get("CI"))))
