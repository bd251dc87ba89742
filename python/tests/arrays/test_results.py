"""Compares the final metrics of tree models with scikit-learn's."""

import numpy
import pytest
from sklearn import metrics

from cohort.algorithms.results import Evaluation


@pytest.mark.parametrize("classes", [2, 4])
def test_auc_matches_scikit_learn_with_ties_and_weights(classes):
    rng = numpy.random.default_rng(classes)
    for weights in (None, rng.random(300)):
        labels = rng.integers(classes, size=300)
        scores = rng.integers(1, 5, (300, classes)) + numpy.eye(classes)[labels]
        scores /= scores.sum(axis=1, keepdims=True)

        options = {"multi_class": "ovr", "average": "weighted", "sample_weight": weights}
        expected = metrics.roc_auc_score(labels, scores if classes > 2 else scores[:, 1], **options)
        assert Evaluation("test", labels, scores, weights).metrics()["auc"] == pytest.approx(
            expected
        )


def test_the_plotted_roc_curve_is_downsampled_and_keeps_its_area():
    rng = numpy.random.default_rng(1)
    labels = rng.integers(2, size=20_000)
    scores = (labels + rng.normal(size=20_000)).clip(-4, 4) / 8 + 0.5

    _, roc = Evaluation("test", labels, numpy.column_stack([1 - scores, scores])).build_charts(
        ["no", "yes"]
    )
    (curve,) = roc["curves"]
    points = numpy.array(curve["points"])
    assert (curve["label"], points[[0, -1]].tolist()) == ("yes", [[0, 0], [1, 1]])
    assert len(points) <= 500
    assert metrics.auc(*points.T) == pytest.approx(curve["area"], abs=1e-3)


def test_one_class_has_no_auc():
    evaluation = Evaluation("test", numpy.ones(2), numpy.array([[0.2, 0.8], [0.6, 0.4]]))
    assert evaluation.metrics() == {"accuracy": 0.5}
    assert [plot["type"] for plot in evaluation.build_charts(["a", "b"])] == ["confusion"]


def test_regression_metrics():
    labels = numpy.array([1.0, 2, 6])
    predictions = numpy.array([2.0, 2, 3])
    expected = {"rmse": (10 / 3) ** 0.5, "mae": 4 / 3, "r2": metrics.r2_score(labels, predictions)}
    assert Evaluation("test", labels, predictions).metrics() == pytest.approx(expected)
