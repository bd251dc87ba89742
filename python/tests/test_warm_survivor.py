"""A process that exits early after a lost peer loses nothing that it has written."""

import gzip
import subprocess
import sys

import pytest

SCRIPT = """
import atexit, gzip, sys
from cohort.warm import survivor
atexit.register(print, "full shutdown")
atexit.register(survivor.exit_early_if_peer_is_lost)
log = {opener}(sys.argv[1], "wt")
log.write("step 7")
raise RuntimeError("gloo: Connection closed by peer")
"""


@pytest.mark.parametrize(
    ("opener", "reader", "output"),
    [("open", open, ""), ("gzip.open", gzip.open, "full shutdown\n")],
)
def test_open_files_are_complete(tmp_path, opener, reader, output):
    command = [sys.executable, "-c", SCRIPT.format(opener=opener), tmp_path / "log"]
    result = subprocess.run(command, capture_output=True, text=True, check=False)

    assert (result.returncode, result.stdout) == (1, output), result.stderr
    with reader(tmp_path / "log", "rt") as log:
        assert log.read() == "step 7"


def test_frozen_standard_output_is_flushed(tmp_path, monkeypatch):
    # A warm server freezes its objects, and its forks inherit them.
    script = "import gc; gc.freeze()" + SCRIPT.format(opener="open")
    script = script.replace("raise ", "atexit.register(print, 'last line')\nraise ")
    monkeypatch.delenv("PYTHONUNBUFFERED", raising=False)
    command = [sys.executable, "-c", script, tmp_path / "log"]
    result = subprocess.run(command, capture_output=True, text=True, check=False)

    assert (result.returncode, result.stdout) == (1, "last line\n"), result.stderr
