"""A JAX program that saves at a notice survives SIGTERM, even before its first check for preemption."""

import signal
import subprocess
import sys

import pytest

# Like JAX, the mock installs its handler without Python's `signal` module.
MOCK_JAX = """
import ctypes, signal, types

class State:
    def initialize_preemption_sync_manager(self):
        ctypes.CDLL(None).signal(signal.SIGTERM, ctypes.c_void_p(signal.SIG_IGN))
        self.preemption_sync_manager = types.SimpleNamespace(reached_sync_point=bool)

    def shutdown(self): ...

def reached_preemption_sync_point(step): ...
"""
SCRIPT = """
import signal, sys
sys.path.insert(0, sys.path[0] + "/site-packages")
import jax
from cohort.warm import jax_exit

jax_exit.adapt(jax)
state = jax.State()
{before}
state.initialize_preemption_sync_manager()
{after}
signal.raise_signal(15)
"""
CASES = {
    "never checks": ("import subprocess", "import json", -signal.SIGTERM),
    "script checks": ("", "def check(): jax.reached_preemption_sync_point(1)", 0),
    "library checks": ("import trainer.saving", "", 0),
    "library is imported late": ("", "import trainer.saving", 0),
    "Orbax is imported at the save": ("", "def save(): import orbax.checkpoint", 0),
    "has checked": ("", "state.preemption_sync_manager.reached_sync_point(1)", 0),
    "another rank has the handler": ("", "if False: signal.signal(signal.SIGTERM, print)", 0),
    "own handler stays": ("", "signal.signal(15, lambda *_: exit(7)); import trainer.saving", 7),
}


@pytest.mark.parametrize(("before", "after", "status"), CASES.values(), ids=CASES)
def test_exit_status_after_sigterm(tmp_path, before, after, status):
    packages = tmp_path / "site-packages"
    (packages / "trainer").mkdir(parents=True)
    (packages / "trainer/saving.py").write_text("def reached_preemption(step): ...")
    (packages / "jax.py").write_text(MOCK_JAX)
    script = tmp_path / "train.py"
    script.write_text(SCRIPT.format(before=before, after=after))

    result = subprocess.run([sys.executable, script], capture_output=True, text=True, check=False)

    assert result.returncode == status, result.stderr
