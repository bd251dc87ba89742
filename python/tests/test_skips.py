import subprocess
import sys

import pytest

from cohort import skips

REPORT = """<testsuites><testsuite>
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
    (tmp_path / "report").write_text(REPORT)
    (tmp_path / "allowed").write_text(allowed)
    assert skips.main(tmp_path / "report", tmp_path / "allowed", in_ci) == code
    assert capsys.readouterr().out.startswith("hides: SKIPPED: no sshd\n")


def test_a_report_without_output_proves_nothing():
    with pytest.raises(ValueError, match="no output"):
        skips.skipped('<testsuites><testcase name="a"/></testsuites>')


def test_skips_of_pytest_count_also_for_a_whole_file(tmp_path):
    skip = "import pytest; pytest.importorskip('not_there')"
    (tmp_path / "test_file.py").write_text(skip)
    (tmp_path / "test_two.py").write_text(f"def test_runs(): pass\ndef test_hides(): {skip}")
    subprocess.run([sys.executable, "-m", "pytest", "--junitxml=report"], cwd=tmp_path, check=True)
    found = skips.skipped((tmp_path / "report").read_text())
    assert sorted(found) == ["test_file", "test_hides"]
    assert all("not_there" in reason for reason in found.values())
