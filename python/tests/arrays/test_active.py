"""Active learning: the model's labels are as accurate as promised, or people label the items."""

import json
import random

import numpy
import pytest

from cohort.labeling.active import Learner, lower_bound
from cohort.labeling.task import Item, Label, Task

TASK = Task("a", "text-classes", ("no", "yes"), "a", accuracy=0.9)


def run(learner, truth, given_up=()):
    """Returns the labels of people, and the last round."""
    labels, state, asked = {}, None, []
    while (last := learner.step(labels, state)).ask:
        asked += last.ask
        labels |= {at: Label(int(truth[at]), 0, True, 0) for at in last.ask if at not in given_up}
        state = json.loads(json.dumps(last.state))
    assert sorted([*asked, *last.labels]) == list(range(len(truth)))
    assert not any(it.is_human for it in last.labels.values())
    return labels, last


def texts(count):
    dice = random.Random(1)
    truth = [dice.randrange(2) for _ in range(count)]
    words = [["awful", "dull", "poor", "film", "the"], ["great", "fun", "superb", "film", "the"]]
    lines = [" ".join(dice.choices(words[it], k=2)) for it in truth]
    return [Item(at, {}, text) for at, text in enumerate(lines)], truth


def test_the_model_labels_most_texts_and_people_the_ambiguous_ones():
    items, truth = texts(1500)
    labels, last = run(Learner(TASK, items), truth, given_up=range(0, 1500, 100))
    right = numpy.mean([it.value == truth[at] for at, it in last.labels.items()])
    assert len(labels) < 600 and right >= 0.9 and last.accuracy > last.bound >= 0.9


@pytest.mark.parametrize("case", ["few", "noise", "one class"])
def test_people_label_all_if_no_model_can(case):
    items, truth = texts(150 if case == "few" else 500)
    truth = {"few": truth, "noise": sorted(truth), "one class": [0] * 500}[case]
    labels, last = run(Learner(TASK, items), truth)
    assert (len(labels), last.accuracy) == (len(items), None)


def test_a_model_just_below_the_wanted_accuracy_rarely_passes():
    class Overconfident(Learner):
        def predict(self, taught):
            return classes, numpy.ones(len(truth)), margin

    dice, passed = numpy.random.default_rng(1), 0
    items, truth = [Item(at, {}) for at in range(1000)], numpy.arange(1000) % 2
    for _ in range(100):
        classes, margin = truth ^ (dice.random(1000) > 0.89), dice.random(1000)
        passed += bool(run(Overconfident(TASK, items), truth)[1].labels)
    assert passed <= 5
    # Without errors, the bound is the n-th root of the risk.
    assert lower_bound(59, 59, 0.05) == pytest.approx(0.05 ** (1 / 59))
