"""The decisions of the search, with fits that are made up."""

import math
import random
import subprocess
import sys

import numpy
import pytest

from cohort.algorithms.automl import checkpoint, measures, mixing, space
from cohort.algorithms.automl.draft import written
from cohort.algorithms.automl.search import ALL_ROWS, KEPT, Fit, Search, folds_of
from cohort.flows.settings import tomllib


def search_of(trials, is_timed, folds=8, refits=False):
    return Search(folds, folds, refits, trials, 0, lambda pieces: 1000, is_timed)


def simulate(search, lanes, seconds, cost, draw):
    """Returns the time at the end. A fit takes about `cost`, or what it is allowed."""
    now, running = 0.0, []
    for is_first in (True, False):
        while True:
            while len(running) < lanes and (
                task := search.next(seconds - now, lanes)
                if is_first
                else search.next_of_chosen(seconds - now)
            ):
                took = min(task.seconds, cost * draw.uniform(0.2, 4))
                running.append((now + took, took, task))
            if not running:
                break
            running.sort(key=lambda it: it[0])
            now, took, task = running.pop(0)
            fit = Fit(numpy.zeros(1), numpy.zeros((1, 1)), numpy.zeros((1, 1)), 100, took)
            if candidate := search.record(task, fit):
                candidate.loss = random.Random(str(candidate.settings)).random()
                search.kept()
        if is_first:
            search.complete([(it, 0.5) for it in search.kept()[:2]])
    return now


@pytest.mark.parametrize("seed", range(60))
def test_the_search_keeps_its_time_and_uses_it(seed):
    draw = random.Random(seed)
    lanes, seconds = draw.choice([1, 2, 3, 8, 64]), draw.choice([10, 60, 3600])
    pilot, search = seconds / 10 * draw.choice([1, 0.3, 0.03, 0.003]), search_of(200, True)
    search.plan(pilot, draw.choice([10, 10_000]), seconds, lanes)
    ended = simulate(search, lanes, seconds, search.cost, draw)
    assert ended <= seconds * 1.01
    assert len(search.ranked()) >= 3
    assert ended > seconds / 2 or len(search.ranked()) == 200


def test_without_a_time_the_trials_do_not_depend_on_the_lanes_or_their_speed():
    found = []
    for lanes in (1, 3, 100):
        search = search_of(60, False)
        simulate(search, lanes, math.inf, 1, random.Random(lanes))
        found.append(([it.settings for it in search.candidates], [it.name for it in search.kept()]))
    assert found[0] == found[1] == found[2]
    assert len(found[0][0]) == 60 and KEPT <= len(found[0][1]) <= KEPT + len(space.FIRST)


def test_after_a_split_by_time_the_chosen_candidates_are_fitted_on_all_rows():
    search = search_of(3, False, folds=1, refits=True)
    simulate(search, 2, math.inf, 1, random.Random(0))
    assert [sorted(it.fits) for it in search.kept()] == [[ALL_ROWS, 0], [ALL_ROWS, 0], [0]]


def test_a_checkpoint_continues_only_the_same_training(tmp_path):
    whole, first, second, other = (search_of(it, False) for it in (30, 20, 30, 30))
    for search in (whole, first):
        simulate(search, 2, math.inf, 1, random.Random(0))
    checkpoint.save(tmp_path, first, "same", 12.5)
    assert (checkpoint.restore(tmp_path, other, "other"), other.candidates) == (0, [])
    assert checkpoint.restore(tmp_path, second, "same") == 12.5
    simulate(second, 2, math.inf, 1, random.Random(1))
    assert [it.settings for it in second.kept()] == [it.settings for it in whole.kept()]


@pytest.mark.parametrize("seed", range(20))
@pytest.mark.parametrize("method", ["random", "group", "time"])
def test_each_fold_trains_on_each_class_and_keeps_groups_and_times_apart(seed, method):
    draw = numpy.random.default_rng(seed)
    labels = numpy.append(draw.integers(3, size=300), 3)
    ranks = draw.integers(draw.integers(5, 60), size=301)
    folds = folds_of(labels, True, method, ranks, seed)
    for fold in range(folds.max() + 1):
        is_held = folds == fold
        assert is_held.any() and set(labels[~is_held]) == {0, 1, 2, 3}
        # The only row of class 3 is always trained on.
        held, trained = ranks[:-1][is_held[:-1]], ranks[:-1][~is_held[:-1]]
        assert method != "group" or not set(held) & set(trained)
        assert method != "time" or held.min() > trained.max()


@pytest.mark.parametrize("metric", ["auc", "accuracy", "log_loss"])
def test_candidates_with_independent_errors_are_mixed_and_a_useless_one_is_not(metric):
    draw = numpy.random.default_rng(0)
    truth = draw.random(3000)
    labels = (draw.random(3000) < truth).astype(int)
    outputs = [(truth + draw.normal(0, 0.2, 3000)).clip(0.01, 0.99) for _ in range(2)] + [1 - truth]
    first, second, useless = mixing.weights([it[:, None] for it in outputs], labels, metric)
    assert min(first, second) > 0.3 and useless < 0.1


def test_a_rare_class_is_predicted_more_often_if_the_metric_gains():
    labels = numpy.array([1] * 90 + [0] * 10)
    rare = numpy.where(labels == 0, 0.3, 0.05)
    predictions, shares = numpy.column_stack([rare, 1 - rare]), numpy.array([0.1, 0.9])
    assert measures.of_guesses(labels, predictions.argmax(axis=1), shares)["f1"] == 0
    guesses = (predictions * measures.factors("f1", labels, predictions, shares)).argmax(axis=1)
    assert measures.of_guesses(labels, guesses, shares)["f1"] == 1
    assert measures.factors("auc", labels, predictions, shares) is None


def test_any_name_stays_text_in_the_drafted_flow():
    name = 'a "b"\n[[steps]]\\ \x1b\x7f é😀 # c'
    flow = {"target": name, "seed": 1, "source": {"uri": name, "types": {name: "text"}}}
    flow["steps"] = [{"type": "drop", "columns": [name]}]
    assert tomllib.loads(written(flow, ["why"])) == flow


def test_a_crash_has_another_exit_code_than_bad_input():
    # Outside of a job, it fails on a missing variable.
    words = [sys.executable, "-m", "cohort.algorithms.automl"]
    ended = subprocess.run(words, capture_output=True, text=True, check=False)
    assert (ended.returncode, ended.stderr[:9]) == (70, "Traceback")
