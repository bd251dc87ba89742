"""Tests the intervals, the second scores and the deployment check, mostly by running whole `automl` jobs."""

import json
import os
import subprocess
import sys

import numpy
import pandas
import pytest
from sklearn import metrics

from cohort.algorithms.automl import families, space
from cohort.algorithms.automl.check import Baseline, compare
from cohort.algorithms.automl.ensemble import Batch, Ensemble, load_predictor
from cohort.algorithms.automl.features import DenseEncoder
from cohort.algorithms.automl.intervals import Bootstrap, Predictions, score_intervals


def train(base, table, test=None, **settings):
    """Runs a job, and returns its report and its final metrics."""
    for channel, rows in {"train": table, "test": test}.items():
        if rows is not None:
            (base / "input/data" / channel).mkdir(parents=True)
            rows.to_csv(base / "input/data" / channel / "rows.csv", index=False)
    (base / "input/config").mkdir()
    settings = {"target": "y", "time": "0", "trials": "1"} | settings
    (base / "input/config/hyperparameters.json").write_text(json.dumps(settings))

    metrics_file = base / "metrics.jsonl"
    environment = {"SAGEMAKER_BASE_DIR": str(base), "CLUSTER_METRICS_FILE": str(metrics_file)}
    command = [sys.executable, "-m", "cohort.algorithms.automl"]
    subprocess.run(command, env=os.environ | environment | {"COHORT_THREADS": "1"}, check=True)
    report = json.loads((base / "model/report.json").read_text())
    return report, json.loads(metrics_file.read_text().splitlines()[-1])


def measurements(count, seed=0):
    values = numpy.random.default_rng(seed).normal(size=(count, 4)).round(4)
    return pandas.DataFrame(values, columns=list("abcy"))


def test_a_model_that_only_recognizes_patients_fails_the_check(tmp_path):
    patients = numpy.arange(900) // 6
    table = measurements(150).iloc[patients].reset_index(drop=True)
    table[list("abc")] += measurements(900, 1)[list("abc")] / 30
    table = table.assign(y=table["y"] > 0, patient_id=patients)
    report, job_metrics = train(tmp_path, table, ignore="patient_id")

    (split,) = report["other_splits"]
    assert split["flag"] == "--split-group patient_id"
    assert job_metrics["group:auc"] == split["score"] < 0.6 and job_metrics["score"] > 0.9
    assert job_metrics["gain"] > 0.5 and job_metrics["checked_gain"] == 0
    assert (tmp_path / "model/failed-check.txt").read_text() == report["check"]["reason"]


def test_a_wandering_level_fails_the_check_on_later_rows(tmp_path):
    table = measurements(400).assign(day=pandas.date_range("2022-01-01", periods=400))
    report, job_metrics = train(tmp_path, table.assign(y=table["y"].cumsum()))
    assert [it["flag"] for it in report["other_splits"]] == ["--split-time day"]
    assert job_metrics["time:r2"] < 0.3 and job_metrics["score"] > 0.8
    assert not job_metrics["check_passed"] and job_metrics["checked_gain"] <= 0
    assert report["check"]["reason"].startswith("on later rows by ")


def test_signal_passes_without_a_second_score_despite_groups_and_dates(tmp_path):
    table = measurements(600).assign(day=pandas.date_range("2022-01-01", periods=600))
    table = table.assign(y=table.eval("a + b + y"), user_id=numpy.arange(600) % 100)
    report, job_metrics = train(tmp_path, table)
    assert not report["warnings"] and not (tmp_path / "model/failed-check.txt").exists()
    assert job_metrics["checked_gain"] == job_metrics["gain"] > 0.4
    assert job_metrics["score_low"] < job_metrics["score"] < job_metrics["score_high"]


def test_copies_in_a_test_table_do_not_pass_the_check(tmp_path):
    table = measurements(300).iloc[numpy.arange(1500) % 300].assign(id=range(1500))
    test = pandas.concat([table[:200], measurements(60, 1).assign(id=0)])
    report, job_metrics = train(tmp_path, table, test, trials="5")
    assert report["other_splits"][0]["kind"] == "copies" and not job_metrics["check_passed"]


def test_rows_without_weight_are_dropped_with_a_warning(tmp_path):
    table = measurements(300).assign(w=[0] * 3 + [1] * 297)
    report, _ = train(tmp_path, table, weight="w")
    assert any("is 0 in 3 rows" in it["message"] for it in report["warnings"])


def test_a_negative_weight_is_located(tmp_path, capfd):
    table = measurements(300).assign(w=[1] * 6 + [-1] + [1] * 293)
    with pytest.raises(subprocess.CalledProcessError):
        train(tmp_path, table, weight="w")
    assert "in 1 row, first in data row 7" in "".join(capfd.readouterr())


def test_scores_follow_the_positive_class_and_the_weights(tmp_path):
    table = measurements(600).eval("w = 1 + 9 * (c > 0)\ny = (a + y > -1) * 1", engine="python")
    test = table[400:]
    report, _ = train(tmp_path, table[:400], test, positive="1", weight="w", metric="f1")

    model, _ = Ensemble.read(tmp_path / "model")
    probabilities = model.predictor(tmp_path / "model")(test[list("abc")].to_numpy("float32"))
    for name in ("f1", "precision", "recall", "accuracy"):
        score = getattr(metrics, f"{name}_score")
        expected = score(test["y"], model.guesses(probabilities), sample_weight=test["w"])
        assert report["test"][name] == pytest.approx(expected)

    always_positive = metrics.f1_score(test["y"], numpy.ones(200), sample_weight=test["w"])
    assert report["check"]["baseline"]["score"] == pytest.approx(always_positive)
    charts = json.loads((tmp_path / "model/pictures.json").read_text())
    assert [it["label"] for it in charts[1]["curves"]] == ["1"]
    assert report["intervals"].keys() == report["test"].keys()


@pytest.mark.parametrize("family", families.FIT_BY_FAMILY)
def test_every_family_follows_the_heavier_rows(family):
    # Each row occurs with both targets, and the weights decide which is right.
    features = numpy.random.default_rng(0).normal(size=(300, 1)).repeat(2, 0).astype("float32")
    is_heavy = numpy.arange(600) % 2 == 0
    labels = ((features[:, 0] > 0) == is_heavy).astype(int)
    weights = numpy.where(is_heavy, 1.9, 0.1)
    rows = Batch(features, DenseEncoder.fit(features, [0]))

    settings = {name: default for name, (default, _) in space.SEARCH_SPACES[family].items()}
    settings |= {"learning_rate": 0.2} if family in space.LEARNING_RATE_FACTORS else {}
    fold = families.Fold(rows, labels, rows, labels, 2, 0, 30, numpy.inf, weights, weights)
    content, _ = families.fit(family, fold, settings)
    probabilities = load_predictor(family, content, True)(rows)[:, 0]
    assert probabilities[features[:, 0] > 0].mean() > 0.8


def test_a_good_recall_of_the_frequent_class_passes(tmp_path):
    table = measurements(300).eval("y = (a + b > -1) * 1", engine="python")
    _, job_metrics = train(tmp_path, table, positive="1", metric="recall")
    assert job_metrics["gain"] <= 0 and job_metrics["checked_gain"] > 0.5


def random_answers(class_count, count=300):
    rng = numpy.random.default_rng(0)
    labels = rng.integers(class_count, size=count)
    values = rng.dirichlet([1] * class_count, count) + 0.3 * numpy.eye(class_count)[labels]
    values /= values.sum(axis=1, keepdims=True)
    weights = rng.uniform(0.5, 2, count)
    positive = 1 if class_count == 2 else None
    return Predictions(labels, values, values.argmax(1), weights, numpy.arange(count), positive)


@pytest.mark.parametrize("class_count", [2, 4])
def test_resampled_scores_are_those_of_scikit_learn(class_count):
    rows = random_answers(class_count)
    bootstrap = Bootstrap(rows)
    scores = bootstrap.metrics(rows)
    average = "binary" if class_count == 2 else "macro"
    probabilities = rows.values[:, 1] if class_count == 2 else rows.values

    for draw in range(5):
        weights = {"sample_weight": rows.weights * bootstrap.draws[draw, bootstrap.blocks]}
        f1 = metrics.f1_score(rows.labels, rows.guesses, average=average, **weights)
        assert scores["f1"][draw] == pytest.approx(f1)
        log_loss = metrics.log_loss(rows.labels, rows.values, **weights)
        assert scores["log_loss"][draw] == pytest.approx(log_loss)
        auc = metrics.roc_auc_score(
            rows.labels, probabilities, multi_class="ovr", average="weighted", **weights
        )
        # The AUC of a resample is a linear approximation.
        assert scores["auc"][draw] == pytest.approx(auc, abs=0.01 if draw else 1e-9)


def test_copies_do_not_narrow_an_interval():
    rows = random_answers(2)
    copied = score_intervals(rows.select(numpy.arange(1500) % 300))
    for metric, interval in score_intervals(rows).items():
        assert copied[metric] == pytest.approx(interval)


def test_a_perfect_ranking_of_two_positive_rows_in_twelve_proves_little():
    labels = (numpy.arange(12) < 2).astype(int)
    values = numpy.eye(2)[labels]
    rows = Predictions(labels, values, labels, numpy.ones(12), numpy.arange(12), 1)
    baseline = Baseline("the most frequent class", numpy.array([0.8, 0.2]), 0)
    assert compare(rows, "auc", [baseline]).verdict == "tie"
    assert score_intervals(rows)["accuracy"] == [0.75, 1]
