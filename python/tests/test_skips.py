"""Tests the check that fails CI when a test is skipped without an allowed reason."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from cohort import skips

JUNIT_REPORT = """<testsuites><testsuite>
<testcase name="runs"><system-out>ok</system-out></testcase>
<testcase name="hides"><system-out>ok</system-out>
<system-err>test hides ... SKIPPED: no sshd</system-err></testcase>
</testsuite></testsuites>"""


@pytest.mark.parametrize(
    ("allowed", "in_ci", "code"),
    [
        ("", True, 1),
        ("", False, 0),
        ('hides = "needs root"', True, 0),
        ('hides = ""', True, 1),
        ('runs = "needs root"', True, 1),
        ('accepted-if."no sshd" = "test -f allowed"', True, 0),
        ('accepted-if."no sshd" = "false"', True, 1),
        ('accepted-if."needs root" = "true"', True, 1),
    ],
)
def test_a_skip_fails_in_ci_unless_it_has_a_reason(tmp_path, capsys, allowed, in_ci, code):
    (tmp_path / "report").write_text(JUNIT_REPORT)
    (tmp_path / "allowed").write_text(allowed)
    assert skips.main(tmp_path / "report", tmp_path / "allowed", in_ci) == code
    assert capsys.readouterr().out.startswith("hides: SKIPPED: no sshd\n")


@pytest.mark.parametrize(
    ("user_id", "has_namespaces", "reason", "code"),
    [
        (0, False, "needs root", 1),
        (0, False, "needs user namespaces", 1),
        (1000, True, "needs root", 0),
        (1000, True, "needs user namespaces", 1),
        (1000, False, "needs user namespaces", 0),
    ],
)
def test_ci_accepts_a_missing_permission_only_from_a_user_who_lacks_it(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    user_id: int,
    has_namespaces: bool,
    reason: str,
    code: int,
) -> None:
    mock_programs = {"id": f"echo {user_id}", "unshare": "true" if has_namespaces else "false"}
    for name, script in mock_programs.items():
        (tmp_path / name).write_text(f"#!/bin/sh\n{script}\n")
        (tmp_path / name).chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)

    (tmp_path / "report").write_text(JUNIT_REPORT.replace("no sshd", f"this test {reason}"))
    allowlist = Path(__file__).parents[2] / "tests/skips.toml"
    assert skips.main(tmp_path / "report", allowlist, in_ci=True) == code


def test_a_report_without_captured_output_is_rejected():
    with pytest.raises(ValueError, match="no output"):
        skips.find_skipped_tests('<testsuites><testcase name="a"/></testsuites>')


def test_pytest_skips_of_tests_and_whole_files_are_detected(tmp_path):
    skip_statement = "import pytest; pytest.importorskip('not_there')"
    (tmp_path / "test_file.py").write_text(skip_statement)
    (tmp_path / "test_two.py").write_text(
        f"def test_runs(): pass\ndef test_hides(): {skip_statement}"
    )
    subprocess.run([sys.executable, "-m", "pytest", "--junitxml=report"], cwd=tmp_path, check=True)

    skip_reasons = skips.find_skipped_tests((tmp_path / "report").read_text())
    assert sorted(skip_reasons) == ["test_file", "test_hides"]
    assert all("not_there" in reason for reason in skip_reasons.values())
