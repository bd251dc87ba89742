"""Runs whole `automl` jobs with the real libraries, on tables that count as large because the limits are lowered."""

import json
import os
import socket
import subprocess
import sys

import numpy
import pytest

from cohort.algorithms.automl.checkpoint import CHECKPOINT_FILE
from cohort.algorithms.automl.ensemble import Ensemble
from cohort.algorithms.job import STOPPED_EXIT_CODE

# Equal ensemble weights make every model family take part in the final fit. Two folds save time.
PROGRAM = """
from cohort.algorithms.automl import mixing, sampling, search
sampling.SHARD_ROW_RANGE = (500, 500)
search.FOLD_COUNT = 2
mixing.fit_ensemble_weights = lambda outputs, *_: [1 / len(outputs)] * len(outputs)
import cohort.algorithms.automl.__main__
"""
STOP_AFTER_ONE_TRIAL = """
from cohort.algorithms.automl.training import Training
find = Training.find
def find_and_stop(self, pool):
    self.job.is_stopping = lambda: bool(self.search.ranked_candidates())
    return find(self, pool)
Training.find = find_and_stop
"""


def start_job(base, rows, settings, program=PROGRAM, **environment):
    for folder in ("input/config", "input/data/train"):
        (base / folder).mkdir(parents=True, exist_ok=True)
    hyperparameters = {"target": "y", "time": "0"} | settings
    (base / "input/config/hyperparameters.json").write_text(json.dumps(hyperparameters))
    numpy.savetxt(base / "input/data/train/t.csv", rows, "%.6g", ",", header="a,b,y", comments="")

    environment |= {"SAGEMAKER_BASE_DIR": str(base), "COHORT_THREADS": "1"}
    command = [sys.executable, "-c", program]
    return subprocess.Popen(
        command, env=os.environ | environment, stdout=subprocess.PIPE, text=True
    )


def finish_job(process, exit_code=0):
    log, _ = process.communicate()
    assert process.returncode == exit_code, log
    return log


def read_report(base):
    return json.loads((base / "model/report.json").read_text())


def read_members(base):
    return {it.name: it.read_bytes() for it in (base / "model/members").iterdir()}


def sorted_regression_rows(count):
    a, b, noise = numpy.random.default_rng(0).normal(size=(3, count))
    target = 1000 + 50 * (a + b + noise)
    return numpy.column_stack([a, b, target])[target.argsort()]


def test_every_family_is_refitted_on_all_rows(tmp_path):
    finish_job(start_job(tmp_path, sorted_regression_rows(3000), {"trials": "6"}))
    report = read_report(tmp_path)
    assert list(report["sampling"]["member_rows"].values()) == [2400] * 6
    # The best possible score is 2/3.
    assert report["test"]["r2"] > 0.55


def test_the_probability_of_an_oversampled_class_is_corrected(tmp_path):
    features = numpy.random.default_rng(0).normal(size=(10_000, 2))
    rows = numpy.column_stack([features, numpy.arange(10_000) < 50])
    finish_job(start_job(tmp_path, rows, {"trials": "1", "time": "600"}))

    model, _ = Ensemble.read(tmp_path / "model")
    probabilities = model.predictor(tmp_path / "model")(features.astype("float32"))
    assert probabilities[:, 1].mean() == pytest.approx(0.005, rel=0.25)
    assert read_report(tmp_path)["baseline"]["test"]["accuracy"] == pytest.approx(0.995, abs=0.001)


def test_a_resumed_job_and_two_instances_give_the_same_model(tmp_path):
    rows = sorted_regression_rows(30_000)
    settings = {"trials": "1"}

    stopped = start_job(tmp_path / "resumed", rows, settings)
    next(line for line in stopped.stdout if line.startswith("refitting"))
    stopped.terminate()
    finish_job(stopped, STOPPED_EXIT_CODE)
    resumed_log = finish_job(start_job(tmp_path / "resumed", rows, settings))

    with socket.create_server(("127.0.0.1", 0)) as probe:
        port = probe.getsockname()[1]
    peers = {"WORLD_SIZE": "2", "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(port)}
    instances = [start_job(tmp_path / rank, rows, settings, RANK=rank, **peers) for rank in "01"]
    full_log, _ = map(finish_job, instances)

    assert 0 < resumed_log.count("refitting") < full_log.count("refitting")
    assert read_members(tmp_path / "resumed") == read_members(tmp_path / "0")


def test_a_search_from_before_sampling_resumes_on_the_whole_table(tmp_path):
    rows = sorted_regression_rows(2100)
    settings = {"trials": "2"}
    without_sampling = STOP_AFTER_ONE_TRIAL + PROGRAM.replace("500", "5000")
    finish_job(start_job(tmp_path, rows, settings, without_sampling), STOPPED_EXIT_CODE)

    path = tmp_path / "checkpoints" / CHECKPOINT_FILE
    arrays = dict(numpy.load(path))
    state = json.loads(str(arrays["state"]))
    assert state.pop("may_sample")
    for candidate in state["candidates"]:
        assert not candidate.pop("refit_shards")
    numpy.savez(path, **arrays | {"state": json.dumps(state)})

    log = finish_job(start_job(tmp_path, rows, settings))
    assert "continuing" in log and "sampling" not in read_report(tmp_path)
