"""Runs a Lightning program on three workers of one slot. A rank hangs, and then a worker is drained.

Usage: elastic.py CLUSTER FOLDER
"""

import os
import subprocess
import sys
import time
from pathlib import Path


def train(folder):
    import programs

    faults = {"forward 5": (1, "hang"), "forward 6": (0, "stop")}
    programs.lightning(programs.TrainingLog(folder, faults))
    if os.environ["WORLD_SIZE"] == "1":
        sampler = programs.DistributedSampler(programs.SampleDataset(), 1, 0)
        del os.environ["CLUSTER_CHECKPOINT_DIR"]
        programs.lightning(programs.TrainingLog(folder / "plain", {}), batch=6, sampler=sampler)
        programs.assert_same_results(folder, folder / "plain")


def main(cluster, folder):
    options = ["--recover", "--ranks", "1..3", "--hang-min", "5s", "--retries", "0"]
    command = [cluster, "run", *options, "--", sys.executable, __file__, "train", folder]
    code_folder = folder / "code"
    code_folder.mkdir()
    with open(folder / "output.txt", "w") as file:
        job = subprocess.Popen(command, cwd=code_folder, stdout=file, stderr=file)

    deadline = time.monotonic() + 400
    while job.poll() is None and not (folder / "forward 6").exists():
        assert time.monotonic() < deadline, (folder / "output.txt").read_text()
        time.sleep(0.1)
    subprocess.run([cluster, "drain", "w3"], check=True)
    exit_code = job.wait(400)

    output = (folder / "output.txt").read_text()
    assert exit_code == 0, output
    assert "saved step 5 after a hang" in output, output
    # Two workers are left, but two processes cannot share three batches.
    assert "keeps the global batch of 6 on 1 process" in output, output
    assert "cannot be kept" not in output, output


if __name__ == "__main__":
    if sys.argv[1] == "train":
        train(Path(sys.argv[2]))
    else:
        main(sys.argv[1], Path(sys.argv[2]))
