"""Checks that PyTorch's FSDP2 example survives a spot notice and a killed host, and prints the lines that it needs.

Usage: benches/faults/public_fsdp.py CLUSTER VENV FOLDER

FOLDER is distributed/FSDP2 of github.com/pytorch/examples (tested at 77f55b9), and is not modified. The final weights
must equal, bit for bit, those of an undisturbed run under torchrun, which has none of the recovery lines.
"""

import argparse
import difflib
import itertools
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import results
from harness.cluster import wait_until
from harness.hosts import HostCluster, kill_all
from watched import ENVIRONMENT, TIMEOUT_SECONDS, torchrun

STEPS = 16
SAVE_STEPS = 5
NOTICE_STEP = 2
KILL_STEP = 12

# Each edit is a regular expression and its replacement. These let both runs use CPUs, last longer and log their steps.
TEST_EDITS = {
    r"if not verify_min_gpu_count.*": "if False:",
    r", device_id=device": "",
    # The example never initialises its blocks, so their weights would be whatever was in memory, even NaN.
    r"model.reset_parameters\(\)": r"""\g<0>
        for layer in model.layers:
            layer.reset_parameters()""",
    r"for _ in range\(10\):": rf"""for step in range(1, {STEPS + 1}):
        print(f"rank {{os.environ['RANK']}} pid {{os.getpid()}} begins step {{step}}.", flush=True)""",
}
RECOVERY_EDITS = {
    r"import torch\n": r"import cohort.torch\n\g<0>",
    r"for step in range\(1,": """recovery = cohort.torch.Checkpointer(model, optim)
    for step in range(recovery.load() + 1,""",
    r"optim.zero_grad\(\)": rf"""\g<0>
        if cohort.torch.should_save(step, every_steps={SAVE_STEPS}):
            recovery.save(step)""",
}
COMPARE_WEIGHTS = """import sys, torch
actual, expected = map(torch.load, sys.argv[1:])
assert expected
torch.testing.assert_close(actual, expected, rtol=0, atol=0)
"""


def copy_with_edits(source: Path, target: Path, edits: dict[str, str]) -> None:
    """Copies the example's folder, edits its script, and prints the difference."""
    original = (source / "example.py").read_text()
    edited = original
    for pattern, replacement in edits.items():
        edited, count = re.subn(pattern, replacement, edited)
        if count != 1:
            sys.exit(f"example.py matches `{pattern}` {count} times, not once: use commit 77f55b9")

    shutil.copytree(source, target)
    (target / "example.py").write_text(edited)
    difference = difflib.unified_diff(
        original.splitlines(), edited.splitlines(), source.name, target.name, n=0, lineterm=""
    )
    print(*difference, sep="\n", flush=True)


def train_with_faults(cluster: HostCluster, python: str, folder: Path) -> list[int]:
    """Returns the number of steps that each restart has repeated, including an interrupted one."""
    command = [*cluster.base_command, "run", "--shared-folder", "--ranks=2"]
    command += ["--env=OMP_NUM_THREADS=1", "--", python, "example.py"]
    run_process = cluster.spawn("run", command, "run.log", cwd=folder)

    def started_steps(rank: int) -> list[tuple[int, int]]:
        output = (cluster.folder / "run.log").read_text()
        matches = re.findall(rf"rank {rank} pid (\d+) begins step (\d+)\.", output)
        return [(int(pid), int(step)) for pid, step in matches]

    def wait_for_host(rank: int, wanted_step: int) -> list[int]:
        def find_pid() -> int | None:
            assert run_process.poll() is None, "the command has ended"
            return next((pid for pid, step in started_steps(rank) if step == wanted_step), None)

        return cluster.host_processes(wait_until(f"step {wanted_step}", find_pid, pause=0.02))

    worker, *_ = wait_for_host(1, NOTICE_STEP)
    os.kill(worker, signal.SIGTERM)
    kill_all(wait_for_host(0, KILL_STEP))
    assert run_process.wait(TIMEOUT_SECONDS) == 0, "the command has failed"

    # Rank 1's log is complete, because its worker was never killed.
    return [
        last_step + 1 - first_step
        for (old_pid, last_step), (new_pid, first_step) in itertools.pairwise(started_steps(1))
        if new_pid != old_pid
    ]


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("cluster", type=os.path.abspath)
    parser.add_argument("venv", type=os.path.abspath)
    parser.add_argument("example", type=Path, help="distributed/FSDP2 of pytorch/examples")
    parser.add_argument("--keep", type=Path, help="a new folder for the logs, which stays")
    args = parser.parse_args()

    python = f"{args.venv}/bin/python"
    os.environ.update(ENVIRONMENT)
    with tempfile.TemporaryDirectory(prefix="cohort-public.") as temp_dir:
        folder = (args.keep or Path(temp_dir)).resolve()
        copy_with_edits(args.example, folder / "undisturbed", TEST_EDITS)
        copy_with_edits(folder / "undisturbed", folder / "recovering", RECOVERY_EDITS)

        with HostCluster(args.cluster, folder, hosts=4, slots=1) as cluster:
            repeated_steps = train_with_faults(cluster, python, folder / "recovering")
            assert len(repeated_steps) == 2, f"expected 2 restarts, found {len(repeated_steps)}"
        results.figure("steps repeated after the notice", repeated_steps[0], at_most=0)
        results.figure("steps repeated after the kill", repeated_steps[1], at_most=SAVE_STEPS + 1)

        command = [*torchrun(args.venv, 2), "--max-restarts=0", "example.py"]
        subprocess.run(command, cwd=folder / "undisturbed", stdout=subprocess.DEVNULL, check=True)

        weight_files = sorted(folder.glob("*/checkpoints/*/*/model_state_dict.pt"))
        comparison = subprocess.run([python, "-c", COMPARE_WEIGHTS, *weight_files], check=False)
        results.check("the weights equal those of the undisturbed run", comparison.returncode == 0)
    results.finish()


if __name__ == "__main__":
    main()
