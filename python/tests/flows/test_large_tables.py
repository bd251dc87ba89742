"""Tests how `automl` samples a large table and plans its final fit. The size limits are scaled down."""

import json
import math

import numpy
import pytest
import test_draft
from test_draft import DEFAULTS, day, to_csv

from cohort.algorithms.automl import checkpoint, measures, sampling
from cohort.algorithms.automl.forecast import recent
from cohort.algorithms.automl.forecast.prepared import prepare_forecast
from cohort.algorithms.automl.prepared import prepare
from cohort.algorithms.automl.refit import Refit
from cohort.algorithms.automl.sampling import StratifiedSampler
from cohort.algorithms.automl.search import Candidate, FitResult, Search, assign_folds
from cohort.files import InputError

ROWS = 5000
SHARD_ROWS = 400

# The fixture that prepares a table.
run = test_draft.run


@pytest.fixture(autouse=True)
def small_limits(monkeypatch):
    monkeypatch.setattr(sampling, "SHARD_ROW_RANGE", (SHARD_ROWS, SHARD_ROWS))
    monkeypatch.setattr(sampling, "CHUNK_CELLS", 3000)


def sorted_csv(count=ROWS):
    """Returns rows that are sorted by time, group and class. The last ten have a rare class."""
    labels = ["a"] * (count // 2) + ["b"] * (count // 2 - 10) + ["rare"] * 10
    rows = ((row, day(row // 10), f"shop {row // 50}", labels[row]) for row in range(count))
    return to_csv("row,day,shop,y", rows)


def flow(method="stratified", seed=0, **split):
    steps = [
        {"type": "split", "method": method, "test": 0.2, **split},
        {"type": "drop", "columns": ["day"]},
    ]
    return json.dumps({"seed": seed, "steps": steps})


def all_training_rows(data):
    return data.shards.load(range(data.shards.count), "features")


@pytest.mark.parametrize("seed", range(10))
def test_parts_are_equal_and_do_not_depend_on_chunks(seed):
    rng = numpy.random.default_rng(seed)
    strata = rng.choice(4, 3000, p=rng.dirichlet([0.3] * 4))
    sizes = numpy.bincount(strata, minlength=4)
    whole, chunked = (StratifiedSampler(sizes, 200, seed) for _ in range(2))

    parts = whole.assign_parts(strata)
    chunks = numpy.split(strata, sorted(rng.integers(3000, size=40)))
    assert (numpy.hstack([chunked.assign_parts(it) for it in chunks]) == parts).all()
    for stratum in numpy.flatnonzero(sizes):
        part_sizes = numpy.bincount(parts[strata == stratum])
        assert numpy.ptp(part_sizes) <= 1 and part_sizes.min() >= min(5, sizes[stratum])


def test_a_table_at_the_limit_is_not_sampled(run):
    data = run(sorted_csv(4 * SHARD_ROWS), flow=flow())
    assert "sampling" not in data.report and len(data.train.labels) == 1280


def test_a_sample_of_sorted_rows_is_even_and_keeps_rare_classes(run):
    data = run(sorted_csv(), flow=flow())
    assert data.report["rows"] == {"source": ROWS, "train": 4000, "test": 1000}
    assert data.report["sampling"]["search_rows"] == len(data.train.labels) < 1.1 * SHARD_ROWS
    assert [(it.labels == 2).sum() for it in (data.train, data.test)] == [8, 2]

    weights = data.train.weights(data.train.labels)
    rows_per_decile, _ = numpy.histogram(data.train.features[:, 0], 10, weights=weights)
    assert rows_per_decile == pytest.approx([40] * 10, abs=4)


def test_the_seed_determines_the_sample(run):
    first, again, other = (
        run(sorted_csv(), flow=flow("time", seed, column="day")).train.features.tolist()
        for seed in (1, 1, 2)
    )
    assert first == again != other


def test_the_shards_hold_exactly_the_training_rows(run, monkeypatch):
    sampled = run(sorted_csv(), flow=flow())
    monkeypatch.undo()
    whole = run(sorted_csv(), flow=flow())

    assert sampled.features.categories == whole.features.categories
    assert (numpy.unique(all_training_rows(sampled), axis=0) == whole.train.features).all()
    assert set(sampled.test.features[:, 0]) < set(whole.test.features[:, 0])


@pytest.mark.parametrize(("method", "column", "size"), [("time", "day", 10), ("group", "shop", 50)])
def test_times_and_groups_stay_apart(run, method, column, size):
    data = run(sorted_csv(), flow=flow(method, column=column))
    folds = assign_folds(data.train.labels, False, data.method, data.ranks, 0)
    sample = data.train.features

    for fitted, held_out in [
        (all_training_rows(data), data.test.features),
        (sample[folds != 0], sample[folds == 0]),
    ]:
        assert set(fitted[:, 0] // size).isdisjoint(held_out[:, 0] // size)
        assert method != "time" or fitted[:, 0].max() < held_out[:, 0].min()


def test_a_large_test_table_is_sampled_and_compared_with_all_training_rows(run):
    data = run(sorted_csv(), sorted_csv(), flow=flow())
    assert data.report["rows"]["test"] == ROWS and len(data.test.labels) < 110
    assert set(data.test.labels) == {0, 1, 2}
    assert any("100% of the test rows" in it["message"] for it in data.report["warnings"])


def test_a_test_table_keeps_its_quoted_missing_and_respelled_cells(run):
    texts = ['"a,\n""b"""', "", "Paris"]
    source = to_csv("x,y", ((texts[row % 3], row % 2) for row in range(60)))
    data = run(source, source)
    numpy.testing.assert_array_equal(data.test.features, data.train.features)

    codes = to_csv("x,y", ((["02134", "10115", "94110"][row % 3], row % 2) for row in range(60)))
    assert run(codes, "x,y\n2134,1\n10115,0\n").test.features.tolist() == [[0], [1]]


def test_a_huge_target_is_found_outside_the_sample(run):
    rows = ((row % 7, 1e39 if row == 1234 else row / 3) for row in range(ROWS))
    with pytest.raises(InputError, match="reaches 1e"):
        run(to_csv("x,y", rows))


def test_weighted_scores_equal_those_of_repeated_rows():
    labels, predicted = numpy.random.default_rng(0).integers(3, size=(2, 50))
    repeats = numpy.array([40, 40, 1])[labels]
    priors = numpy.ones(3) / 3
    expected = measures.classification_metrics(
        labels.repeat(repeats), predicted.repeat(repeats), priors
    )
    assert measures.classification_metrics(
        labels, predicted, priors, repeats / 40
    ) == pytest.approx(expected)


def fit_result(rounds, seconds):
    return FitResult(numpy.zeros(1), numpy.zeros((1, 1)), numpy.zeros((1, 1)), rounds, seconds)


def finished_search():
    search = Search(8, 1, True, 2, 0, lambda pieces: 1000, True)
    for trial, family in enumerate(["lightgbm", "network"]):
        search.candidates.append(Candidate(trial, family, {}, {0: fit_result(100, 1)}, loss=1))
    return search


def plan_refit(search, shard_count, seconds=math.inf):
    refit = Refit(search, list(zip(search.candidates, [0.7, 0.3], strict=True)), shard_count, 1)
    refit.plan(seconds, 1)
    return refit


def simulate(refit, seconds=math.inf):
    """Runs the fits on a simulated clock, and returns their tasks."""
    tasks = []
    while task := refit.next_task(seconds):
        refit.record(task, fit_result(task.rounds, len(task.shards)))
        seconds -= len(task.shards)
        tasks.append(task)
    assert seconds >= 0
    return tasks


@pytest.mark.parametrize("shard_count", [1, 4, 5, 33, 101, 256])
def test_without_a_time_limit_the_ensemble_covers_all_shards(shard_count):
    tasks = simulate(plan_refit(finished_search(), shard_count))
    assert {shard for it in tasks for shard in it.shards} == set(range(shard_count))
    assert max(len(it.shards) for it in tasks) <= 4 and len(tasks) <= 66


@pytest.mark.parametrize(
    ("seconds", "max_shards", "limit", "text"),
    [
        (math.inf, 256, None, "used all 4,000 training rows"),
        (6, 256, "time", "the final fit used"),
        (1, 256, "time", "not refitted, and uses 350 of the 4,000"),
        (math.inf, 5, "model_size", "too large"),
    ],
)
def test_the_report_counts_the_rows_and_gives_the_reason(
    run, monkeypatch, seconds, max_shards, limit, text
):
    monkeypatch.setattr(sampling, "MAX_SHARDS", max_shards)
    data = run(sorted_csv(), flow=flow())
    refit = plan_refit(finished_search(), data.shards.count, seconds)
    used_shards = [shard for it in simulate(refit, seconds) for shard in it.shards]
    used_rows = set(data.shards.load(used_shards, "features")[:, 0])

    assert text in refit.add_to_report(data, 350)
    assert data.report["sampling"]["limited_by"] == limit
    assert data.report["sampling"]["final_rows"] == (len(used_rows) or 350)


@pytest.mark.parametrize("outcome", ["out of memory", fit_result(20, 1)])
def test_a_failed_or_unfinished_fit_does_not_replace_the_searched_model(outcome):
    search = finished_search()
    refit = plan_refit(search, 10)
    refit.record(refit.next_task(math.inf), outcome)
    assert [it.rounds for it in search.candidates[0].saved()] == [100]


def test_a_checkpoint_keeps_finished_refits(tmp_path):
    search = finished_search()
    refit = plan_refit(search, 10)
    refit.record(refit.next_task(math.inf), fit_result(200, 1))
    checkpoint.save(tmp_path, search, "same", 1)

    resumed = finished_search()
    resumed.candidates = []
    checkpoint.restore(tmp_path, resumed, "same")
    assert simulate(plan_refit(resumed, 10)) == simulate(refit)


@pytest.mark.parametrize("shops", [1, 2])
def test_a_forecast_keeps_the_latest_rows_of_each_series(tmp_path, monkeypatch, shops):
    monkeypatch.setattr(recent, "MAX_HISTORY_ROWS", 100 * shops)
    rows = ((shop, day(step + 500 * shop), step) for shop in range(shops) for step in range(300))
    source = tmp_path / "sales.csv"
    source.write_text(to_csv("shop,day,y", rows))
    (tmp_path / "model").mkdir()

    settings = DEFAULTS | {"target": "y", "problem": None, "metric": None, "horizon": 3}
    settings["series_columns"] = "shop" if shops > 1 else ""
    data = prepare(prepare_forecast, settings, 0, {"source": source}, tmp_path / "model")
    assert [it.values.tolist() for it in data.series] == [list(range(200, 300))] * shops
    assert "the latest 100 of each series" in data.report["warnings"][0]["message"]
