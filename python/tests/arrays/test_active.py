"""Tests active learning: the model's labels meet the target accuracy, or else the items go to human labelers."""

import json
import random

import numpy
import pytest

from cohort.labeling.active import ActiveLearner, lower_bound
from cohort.labeling.task import Item, Label, Task

TASK = Task("a", "text-classes", ("no", "yes"), "a", accuracy=0.9)


def run_labeling(learner, truth, unanswered_indices=()):
    """Runs active learning to completion. Returns the simulated human labels and the last round."""
    labels = {}
    state = None
    requested = []
    while (last_round := learner.step(labels, state)).ask:
        requested += last_round.ask
        labels |= {
            index: Label(int(truth[index]), 0, True, 0)
            for index in last_round.ask
            if index not in unanswered_indices
        }
        state = json.loads(json.dumps(last_round.state))

    assert sorted([*requested, *last_round.labels]) == list(range(len(truth)))
    assert not any(label.is_human for label in last_round.labels.values())
    return labels, last_round


def make_reviews(count):
    rng = random.Random(1)
    truth = [rng.randrange(2) for _ in range(count)]
    words = [["awful", "dull", "poor", "film", "the"], ["great", "fun", "superb", "film", "the"]]
    lines = [" ".join(rng.choices(words[label], k=2)) for label in truth]
    return [Item(index, {}, text) for index, text in enumerate(lines)], truth


def test_the_model_labels_most_texts_and_people_the_ambiguous_ones():
    items, truth = make_reviews(1500)
    labels, last_round = run_labeling(
        ActiveLearner(TASK, items), truth, unanswered_indices=range(0, 1500, 100)
    )
    accuracy = numpy.mean(
        [label.value == truth[index] for index, label in last_round.labels.items()]
    )
    assert len(labels) < 600 and accuracy >= 0.9 and last_round.accuracy > last_round.bound >= 0.9


@pytest.mark.parametrize("case", ["few", "noise", "one class"])
def test_people_label_everything_if_no_model_is_good_enough(case):
    items, truth = make_reviews(150 if case == "few" else 500)
    truth = {"few": truth, "noise": sorted(truth), "one class": [0] * 500}[case]
    labels, last_round = run_labeling(ActiveLearner(TASK, items), truth)
    assert (len(labels), last_round.accuracy) == (len(items), None)


def test_a_model_just_below_the_target_accuracy_rarely_passes():
    class OverconfidentLearner(ActiveLearner):
        def predict(self, taught):
            return classes, numpy.ones(len(truth)), margin

    rng = numpy.random.default_rng(1)
    pass_count = 0
    items = [Item(index, {}) for index in range(1000)]
    truth = numpy.arange(1000) % 2
    for _ in range(100):
        classes = truth ^ (rng.random(1000) > 0.89)
        margin = rng.random(1000)
        pass_count += bool(run_labeling(OverconfidentLearner(TASK, items), truth)[1].labels)
    assert pass_count <= 5

    # If all n samples are correct, the lower bound is the n-th root of the significance level.
    assert lower_bound(59, 59, 0.05) == pytest.approx(0.05 ** (1 / 59))
