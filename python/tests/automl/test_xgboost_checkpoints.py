"""Runs the `xgboost` algorithm, whose library only this folder's environment has."""

import json
import os
import re
import subprocess
import sys
from pathlib import Path

import numpy
import pytest
import xgboost

ENTRY_POINT = Path(__file__).parents[3] / "frontends/sagemaker/src/xgboost.py"
PROGRAM = """
import itertools, runpy, sys, time
from cohort.algorithms.partitioned import partitions
from cohort.algorithms.xgboost import large_tables
partitions.MIN_PARTITION_BYTES = large_tables.PAGE_BYTES = 10_000
# Every round is due for a checkpoint.
time.monotonic = itertools.count(step=60).__next__
runpy.run_path(sys.argv[1], run_name="cohort.algorithms.xgboost.__main__")
"""


def train(base, **settings):
    settings |= {"objective": "reg:squarederror", "tree_method": "hist", "max_bin": "8"}
    (base / "input/config/hyperparameters.json").write_text(json.dumps(settings))
    environment = os.environ | {"SAGEMAKER_BASE_DIR": str(base), "OMP_NUM_THREADS": "1"}
    environment["CLUSTER_METRICS_FILE"] = str(base / "metrics")
    command = [sys.executable, "-c", PROGRAM, ENTRY_POINT]
    return subprocess.check_output(command, env=environment, text=True)


def retrain_on_other_bins(checkpoint, features, labels):
    """Moves a checkpoint's splits off this run's bins, as another instance count can."""
    saved = xgboost.Booster(model_file=bytearray(checkpoint.read_bytes()))
    rows = xgboost.DMatrix(
        features, labels, feature_types=saved.feature_types, enable_categorical=True
    )
    model = xgboost.train({"max_bin": 11, "nthread": 1}, rows, saved.num_boosted_rounds())
    model.set_attr(**saved.attributes())
    checkpoint.write_bytes(model.save_raw("json"))


@pytest.mark.parametrize("data_loading", ["partitioned", "external"])
@pytest.mark.parametrize("has_same_bins", [False, True])
def test_a_resumed_run_reports_the_true_error_of_its_model(tmp_path, data_loading, has_same_bins):
    for folder in ("input/config", "input/data/train"):
        (tmp_path / folder).mkdir(parents=True)
    features = numpy.random.default_rng(0).normal(size=(3000, 3))
    features[:, 0] = features[:, 0] > 0
    labels = features.sum(axis=1)
    lines = [f"{sum(row)},{'ab'[int(row[0])]},{row[1]},{row[2]}\n" for row in features]
    (tmp_path / "input/data/train/t.csv").write_text("label,kind,x,y\n" + "".join(lines))

    train(tmp_path, num_round="5", data_loading=data_loading)
    if not has_same_bins:
        retrain_on_other_bins(tmp_path / "checkpoints/xgboost-checkpoint", features, labels)
    log = train(tmp_path, num_round="6", data_loading=data_loading)
    assert "continuing from the checkpoint after round 5" in log

    model = xgboost.Booster(model_file=bytearray((tmp_path / "model/xgboost-model").read_bytes()))
    true_error = numpy.sqrt(numpy.mean((model.inplace_predict(features) - labels) ** 2))
    reported_error = float(re.findall(r"train-rmse:([\d.]+)", log)[0])
    assert reported_error == pytest.approx(true_error, abs=1e-4)
    assert ("keeps the raw values" in log) != has_same_bins
