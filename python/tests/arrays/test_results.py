"""The final metrics of trees, compared with those of scikit-learn."""

import numpy
import pytest
from sklearn import metrics

from cohort.algorithms.results import Measured


@pytest.mark.parametrize("classes", [2, 4])
def test_the_auc_is_that_of_scikit_learn_also_with_ties_and_weights(classes):
    draw = numpy.random.default_rng(classes)
    for weights in (None, draw.random(300)):
        labels = draw.integers(classes, size=300)
        scores = draw.integers(1, 5, (300, classes)) + numpy.eye(classes)[labels]
        scores /= scores.sum(axis=1, keepdims=True)
        options = {"multi_class": "ovr", "average": "weighted", "sample_weight": weights}
        expected = metrics.roc_auc_score(labels, scores if classes > 2 else scores[:, 1], **options)
        assert Measured("test", labels, scores, weights).metrics()["auc"] == pytest.approx(expected)


def test_a_curve_that_is_drawn_has_few_points_and_the_same_area():
    draw = numpy.random.default_rng(1)
    labels = draw.integers(2, size=20_000)
    scores = (labels + draw.normal(size=20_000)).clip(-4, 4) / 8 + 0.5
    _, roc = Measured("test", labels, numpy.column_stack([1 - scores, scores])).drawn(["no", "yes"])
    (curve,) = roc["curves"]
    points = numpy.array(curve["points"])
    assert (curve["label"], points[[0, -1]].tolist()) == ("yes", [[0, 0], [1, 1]])
    assert len(points) <= 500
    assert metrics.auc(*points.T) == pytest.approx(curve["area"], abs=1e-3)


def test_one_class_has_no_auc():
    measured = Measured("test", numpy.ones(2), numpy.array([[0.2, 0.8], [0.6, 0.4]]))
    assert measured.metrics() == {"accuracy": 0.5}
    assert [picture["type"] for picture in measured.drawn(["a", "b"])] == ["confusion"]


def test_the_errors_of_amounts():
    labels, predictions = numpy.array([1.0, 2, 6]), numpy.array([2.0, 2, 3])
    expected = {"rmse": (10 / 3) ** 0.5, "mae": 4 / 3, "r2": metrics.r2_score(labels, predictions)}
    assert Measured("test", labels, predictions).metrics() == pytest.approx(expected)
