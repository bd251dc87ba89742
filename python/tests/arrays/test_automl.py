"""Tests the decisions of the AutoML search, using simulated model fits."""

import math
import random
import subprocess
import sys

import numpy
import pytest

from cohort.algorithms.automl import checkpoint, measures, mixing, space
from cohort.algorithms.automl.draft import format_flow
from cohort.algorithms.automl.search import (
    ALL_ROWS,
    MAX_RETAINED_CANDIDATES,
    FitResult,
    Search,
    assign_folds,
)
from cohort.flows.settings import tomllib


def make_search(trials, is_timed, folds=8, refits=False):
    return Search(folds, folds, refits, trials, 0, lambda pieces: 1000, is_timed)


def simulate(search, parallelism, seconds, cost, rng):
    """Runs a search on a simulated clock and returns the elapsed time. A fit takes about `cost`, up to its time
    limit.
    """
    now = 0.0
    running = []
    for is_search_phase in (True, False):
        while True:
            while len(running) < parallelism and (
                task := search.next(seconds - now, parallelism)
                if is_search_phase
                else search.next_final_task(seconds - now)
            ):
                duration = min(task.seconds, cost * rng.uniform(0.2, 4))
                running.append((now + duration, duration, task))
            if not running:
                break

            running.sort(key=lambda it: it[0])
            now, duration, task = running.pop(0)
            fit = FitResult(numpy.zeros(1), numpy.zeros((1, 1)), numpy.zeros((1, 1)), 100, duration)
            if candidate := search.record(task, fit):
                candidate.loss = random.Random(str(candidate.settings)).random()
                search.kept()

        if is_search_phase:
            search.complete([(best, 0.5) for best in search.kept()[:2]])
    return now


@pytest.mark.parametrize("seed", range(60))
def test_the_search_uses_its_time_budget_without_exceeding_it(seed):
    rng = random.Random(seed)
    parallelism = rng.choice([1, 2, 3, 8, 64])
    seconds = rng.choice([10, 60, 3600])
    pilot_seconds = seconds / 10 * rng.choice([1, 0.3, 0.03, 0.003])
    search = make_search(200, True)
    search.plan(pilot_seconds, rng.choice([10, 10_000]), seconds, parallelism)
    elapsed = simulate(search, parallelism, seconds, search.cost, rng)

    assert elapsed <= seconds * 1.01
    assert len(search.ranked_candidates()) >= 3
    assert elapsed > seconds / 2 or len(search.ranked_candidates()) == 200


def test_without_a_time_limit_trials_do_not_depend_on_parallelism_or_speed():
    results = []
    for parallelism in (1, 3, 100):
        search = make_search(60, False)
        simulate(search, parallelism, math.inf, 1, random.Random(parallelism))
        results.append(
            (
                [candidate.settings for candidate in search.candidates],
                [candidate.name for candidate in search.kept()],
            )
        )
    assert results[0] == results[1] == results[2]
    assert len(results[0][0]) == 60 and MAX_RETAINED_CANDIDATES <= len(
        results[0][1]
    ) <= MAX_RETAINED_CANDIDATES + len(space.INITIAL_CANDIDATES)


def test_after_a_split_by_time_the_chosen_candidates_are_fitted_on_all_rows():
    search = make_search(3, False, folds=1, refits=True)
    simulate(search, 2, math.inf, 1, random.Random(0))
    assert [sorted(candidate.fits) for candidate in search.kept()] == [
        [ALL_ROWS, 0],
        [ALL_ROWS, 0],
        [0],
    ]


def test_a_checkpoint_continues_only_the_same_training(tmp_path):
    uninterrupted, interrupted, resumed, unrelated = (
        make_search(trials, False) for trials in (30, 20, 30, 30)
    )
    for search in (uninterrupted, interrupted):
        simulate(search, 2, math.inf, 1, random.Random(0))
    checkpoint.save(tmp_path, interrupted, "same", 12.5)

    assert (checkpoint.restore(tmp_path, unrelated, "other"), unrelated.candidates) == (0, [])
    assert checkpoint.restore(tmp_path, resumed, "same") == 12.5
    simulate(resumed, 2, math.inf, 1, random.Random(1))
    assert [candidate.settings for candidate in resumed.kept()] == [
        candidate.settings for candidate in uninterrupted.kept()
    ]


@pytest.mark.parametrize("seed", range(20))
@pytest.mark.parametrize("method", ["random", "group", "time"])
def test_each_fold_trains_on_each_class_and_keeps_groups_and_times_apart(seed, method):
    rng = numpy.random.default_rng(seed)
    labels = numpy.append(rng.integers(3, size=300), 3)
    group_or_time_ids = rng.integers(rng.integers(5, 60), size=301)
    folds = assign_folds(labels, True, method, group_or_time_ids, seed)

    for fold in range(folds.max() + 1):
        is_held_out = folds == fold
        assert is_held_out.any() and set(labels[~is_held_out]) == {0, 1, 2, 3}
        # The only row of class 3 is always trained on.
        held_out = group_or_time_ids[:-1][is_held_out[:-1]]
        training = group_or_time_ids[:-1][~is_held_out[:-1]]
        assert method != "group" or not set(held_out) & set(training)
        assert method != "time" or held_out.min() > training.max()


@pytest.mark.parametrize("metric", ["auc", "accuracy", "log_loss"])
def test_the_ensemble_combines_independent_candidates_and_drops_a_useless_one(metric):
    rng = numpy.random.default_rng(0)
    truth = rng.random(3000)
    labels = (rng.random(3000) < truth).astype(int)
    outputs = [(truth + rng.normal(0, 0.2, 3000)).clip(0.01, 0.99) for _ in range(2)] + [1 - truth]
    first, second, useless = mixing.fit_ensemble_weights(
        [output[:, None] for output in outputs], labels, metric
    )
    assert min(first, second) > 0.3 and useless < 0.1


def test_a_rare_class_is_predicted_more_often_if_that_improves_the_metric():
    labels = numpy.array([1] * 90 + [0] * 10)
    rare = numpy.where(labels == 0, 0.3, 0.05)
    predictions = numpy.column_stack([rare, 1 - rare])
    class_shares = numpy.array([0.1, 0.9])
    assert (
        measures.classification_metrics(labels, predictions.argmax(axis=1), class_shares)["f1"] == 0
    )

    predicted = (
        predictions * measures.tune_class_factors("f1", labels, predictions, class_shares)
    ).argmax(axis=1)
    assert measures.classification_metrics(labels, predicted, class_shares)["f1"] == 1
    assert measures.tune_class_factors("auc", labels, predictions, class_shares) is None


def test_special_characters_are_escaped_in_the_generated_flow():
    name = 'a "b"\n[[steps]]\\ \x1b\x7f é😀 # c'
    flow = {"target": name, "seed": 1, "source": {"uri": name, "types": {name: "text"}}}
    flow["steps"] = [{"type": "drop", "columns": [name]}]
    assert tomllib.loads(format_flow(flow, ["why"])) == flow


def test_a_crash_and_bad_input_have_different_exit_codes():
    # Outside a job, the module crashes on a missing environment variable.
    command = [sys.executable, "-m", "cohort.algorithms.automl"]
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    assert (result.returncode, result.stderr[:9]) == (70, "Traceback")
