"""Times the restart of a two-process JAX program, and checks that one which saves at a stop still can.

Usage: python jax_restarts.py CLUSTER, with a Python that has JAX. Takes about two minutes.
"""

import argparse
import os
import signal
import sys
import tempfile
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from harness.cluster import Cluster, wait_until

TRAINING_SCRIPT = """
import itertools, os, time
from pathlib import Path
import jax
from jax.experimental import multihost_utils

rank = int(os.environ["RANK"])
{before}
address = os.environ["JAX_COORDINATOR_ADDRESS"]
jax.distributed.initialize(num_processes=2, process_id=rank, coordinator_bind_address=address)
marks = Path(os.environ["MARKS"])

for step in itertools.count():
    assert multihost_utils.process_allgather(jax.numpy.ones(1)).sum() == 2
    if {should_save}:
        time.sleep(3)
        (marks / f"saved-{{rank}}").write_text(str(step))
        break
    if step == 1:
        (marks / f"g{{os.environ['COHORT_GENERATION']}}-r{{rank}}-{{os.getpid()}}").touch()
    time.sleep({pause})
"""
DEFAULTS = {"before": "", "should_save": "False", "pause": "0.05"}
# Only the first generation is unpatched, so that the final stop does not take another minute.
UNDO_PATCHES = """
if os.environ["COHORT_GENERATION"] == "1":
    state = jax._src.distributed.State
    for name in ("initialize_preemption_sync_manager", "shutdown"):
        setattr(state, name, getattr(state, name).__wrapped__)
"""
CASES = {
    "unpatched": {"before": UNDO_PATCHES},
    "plain": {},
    # The survivor is not in a collective, so only SIGTERM can end it.
    "busy": {"pause": "1000 * step"},
    "saving": {"should_save": "multihost_utils.reached_preemption_sync_point(step)"},
    # As with Orbax, the script's source does not name the function.
    "saving-library": {
        "should_save": "getattr(multihost_utils, 'reached_' + 'preemption_sync_point')(step)"
    },
}


def wait_for_step(marks: Path, generation: int) -> int:
    """Waits until both ranks of a generation are training, and returns the PID of rank 1."""
    wait_until("a step", lambda: len(list(marks.glob(f"g{generation}-*"))) == 2, 0.05)
    [mark] = marks.glob(f"g{generation}-r1-*")
    return int(mark.name.rpartition("-")[2])


def run_case(cluster: Cluster, name: str) -> None:
    folder = cluster.folder / name
    folder.mkdir()
    (folder / "train.py").write_text(TRAINING_SCRIPT.format(**DEFAULTS | CASES[name]))
    options = [f"--name={name}", "--ranks=2", f"--env=MARKS={folder}", "--env=JAX_PLATFORMS=cpu"]
    cluster.run("run", "-d", *options, "--", sys.executable, "train.py", cwd=folder)

    os.kill(wait_for_step(folder, 1), signal.SIGKILL)
    killed_at = time.monotonic()
    pid = wait_for_step(folder, 2)
    seconds = time.monotonic() - killed_at
    print(f"{name}: the next step came {seconds:.1f} s after the kill", flush=True)

    assert seconds < 50 or name == "unpatched", "the restart has waited for stop_timeout"

    cluster.run("stop", name)
    wait_until("the exit", lambda: not Path(f"/proc/{pid}").exists())
    if "should_save" in CASES[name]:
        steps = {(folder / f"saved-{rank}").read_text() for rank in range(2)}
        assert len(steps) == 1, steps
        print(f"{name}: at a stop, both ranks saved step {steps.pop()}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("program", help="the `cluster` binary")
    parser.add_argument("--cases", nargs="+", choices=list(CASES), default=list(CASES))
    args = parser.parse_args()

    with tempfile.TemporaryDirectory() as folder:
        cluster = Cluster(args.program, Path(folder), "--dir", f"{folder}/cluster")
        with cluster.up("--slots=2"):
            for name in args.cases:
                run_case(cluster, name)


if __name__ == "__main__":
    main()
