"""Tests the check that fails CI when a test is skipped without an allowed reason."""

import subprocess
import sys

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
    ],
)
def test_a_skip_fails_in_ci_unless_it_has_a_reason(tmp_path, capsys, allowed, in_ci, code):
    (tmp_path / "report").write_text(JUNIT_REPORT)
    (tmp_path / "allowed").write_text(allowed)
    assert skips.main(tmp_path / "report", tmp_path / "allowed", in_ci) == code
    assert capsys.readouterr().out.startswith("hides: SKIPPED: no sshd\n")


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
