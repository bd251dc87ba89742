"""The scenarios of `accelerate.rs`. Usage: scenarios.py CLUSTER_BINARY SCENARIO.

The cluster starts all processes, so that it chooses their ports.
"""

import subprocess
import sys
import time
from pathlib import Path

CLUSTER, SCENARIO = sys.argv[1:]


def cluster(*arguments):
    result = subprocess.run([CLUSTER, *arguments], capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout


def run_script(name, *options):
    command = [sys.executable, "-B", Path(__file__).with_name(name), Path.cwd()]
    return cluster("run", "--cold", "--env=OMP_NUM_THREADS=1", *options, "--", *command)


def wait_until(condition):
    deadline = time.monotonic() + 180
    while not condition():
        assert time.monotonic() < deadline, cluster("logs", "loop")
        time.sleep(0.2)


def every_step():
    for processes in (1, 2):
        output = run_script("every_step.py", f"--ranks={processes}")
        assert output.count("equal: shuffled") == processes, output


def kill_and_stop():
    run_script("loop.py", "--name=loop", "--ranks=2", "--detach")
    wait_until(Path("step-2").exists)
    wait_until(lambda: '"step"' in cluster("--json", "checkpoints", "loop"))
    Path("may-kill").touch()

    wait_until(Path("step-4").exists)
    cluster("stop", "loop")
    wait_until(lambda: '"phase":"stopped"' in cluster("--json", "get", "command", "loop"))
    assert "restored step 1 " in cluster("logs", "loop")
    output = cluster("resume", "loop", "--attach")
    assert output.count("equal from step 4") == 2, output


globals()[SCENARIO]()
