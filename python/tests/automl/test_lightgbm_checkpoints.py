"""Runs the `lightgbm` algorithm, whose library only this folder's environment has."""

import json
import os
import subprocess
import sys

PROGRAM = """
import itertools, time
from cohort.algorithms.partitioned import partitions, reader
reader.MAX_WHOLE_BYTES = partitions.MIN_PARTITION_BYTES = 1000
# Every round is due for a checkpoint.
time.monotonic = itertools.count(step=60).__next__
import cohort.algorithms.lightgbm.__main__
"""


def train(base, **settings):
    (base / "input/config/hyperparameters.json").write_text(json.dumps(settings))
    environment = os.environ | {"SAGEMAKER_BASE_DIR": str(base), "COHORT_THREADS": "1"}
    return subprocess.check_output([sys.executable, "-c", PROGRAM], env=environment, text=True)


def test_a_large_table_with_notes_resumes_from_a_whole_table_checkpoint(tmp_path):
    for folder in ("input/config", "input/data/train"):
        (tmp_path / folder).mkdir(parents=True)
    part = "label,size\n" + "".join(f"{row % 2},{row}\n" for row in range(50))
    (tmp_path / "input/data/train/t.csv").write_text(part * 10)

    train(tmp_path, num_boost_round="2", data_loading="whole")
    assert "continuing from the checkpoint after round 2" in train(tmp_path, num_boost_round="3")
