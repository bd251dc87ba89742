"""Tests forecast frequencies, features and quantiles. `tests/cluster/forecast.rs` trains and serves a forecaster
end to end.
"""

import calendar
import json
from dataclasses import replace
from datetime import UTC, datetime, timedelta

import numpy
import pytest

from cohort.algorithms.automl.forecast import evaluation
from cohort.algorithms.automl.forecast.forecaster import Forecaster, compute_quantile_margins
from cohort.algorithms.automl.forecast.frequency import Frequency, infer_frequency
from cohort.algorithms.automl.forecast.known import KnownColumn, KnownRows
from cohort.algorithms.automl.forecast.lags import ForecastQueries, LagFeaturizer
from cohort.algorithms.automl.forecast.prepared import build_search_data
from cohort.algorithms.automl.forecast.rows import min_series_length, split_series
from cohort.algorithms.automl.forecast.series import Observations, Series
from cohort.algorithms.automl.target import Target
from cohort.files import InputError

DAILY = Frequency.parse("1D")


def fixed_interval(**interval):
    return lambda start, count: [start + index * timedelta(**interval) for index in range(count)]


def weekdays(start, count):
    return [it for it in fixed_interval(days=1)(start, 2 * count) if it.weekday() < 5][:count]


def month_interval(month_count, day):
    def generate(start, count):
        year_months = (
            divmod(12 * start.year + start.month + month_count * index, 12)
            for index in range(count)
        )
        return [
            start.replace(year, month + 1, min(day, calendar.monthrange(year, month + 1)[1]))
            for year, month in year_months
        ]

    return generate


CALENDARS = [
    ("10 seconds", fixed_interval(seconds=10)),
    ("1 minute", fixed_interval(minutes=1)),
    ("15 minutes", fixed_interval(minutes=15)),
    ("1 hour", fixed_interval(hours=1)),
    ("6 hours", fixed_interval(hours=6)),
    ("1 day", fixed_interval(days=1)),
    ("1 business day", weekdays),
    ("1 week", fixed_interval(weeks=1)),
    ("4 weeks", fixed_interval(weeks=4)),
    ("30 days", fixed_interval(days=30)),
    *(("1 month", month_interval(1, day)) for day in (1, 15, 28, 30, 31)),
    *(("1 quarter", month_interval(3, day)) for day in (1, 31)),
    *(("1 year", month_interval(12, day)) for day in (1, 31)),
]


def to_timestamps(times):
    return numpy.array([int(it.timestamp()) for it in times])


def make_points(times, values=None):
    values = numpy.arange(len(times), dtype=float) if values is None else values
    return Observations.of([()], numpy.zeros(len(times), int), numpy.asarray(times), values)


@pytest.mark.parametrize(("name", "made"), CALENDARS)
def test_frequency_is_inferred_from_shuffled_times_with_gaps_and_follows_the_calendar(name, made):
    for seed in range(30):
        rng = numpy.random.default_rng(seed)
        start = datetime(1950, 1, 1, tzinfo=UTC) + timedelta(hours=int(rng.integers(700_000)))
        count = int(rng.integers(24, 90))
        times = to_timestamps(made(start, count + 14))
        kept_indices = numpy.flatnonzero(rng.random(count) > 0.2 * (seed % 2))
        shuffled = rng.permutation(kept_indices)

        for requested in ("", name):
            frequency = infer_frequency([times[kept_indices]], requested, "t")
            (series,), notes = make_points(times[shuffled], 1.0 * shuffled).series(frequency)
            assert (str(frequency), notes) == (name, []), seed

            observed = numpy.flatnonzero(~numpy.isnan(series.values))
            assert (
                list(series.values[observed])
                == list(kept_indices)
                == list(observed + kept_indices[0])
            )
            future_times = series.times(frequency, len(series.values) + numpy.arange(14))
            assert list(future_times) == list(times[kept_indices[-1] + 1 :][:14]), seed


def test_clock_jitter_and_daylight_saving_do_not_change_the_frequency():
    jittered = 3600 * numpy.arange(200) + numpy.random.default_rng(0).integers(20, size=200)
    assert str(infer_frequency([jittered], "", "t")) == "1 hour"
    days = numpy.arange(400)
    assert str(infer_frequency([86_400 * days - 3600 * (days % 365 > 180)], "", "t")) == "1 day"


def test_irregular_times_need_a_frequency_and_are_then_averaged():
    times = numpy.unique(numpy.random.default_rng(0).integers(30 * 86_400, size=500))
    with pytest.raises(InputError, match=r"irregular.*--frequency"):
        infer_frequency([times], "", "t")

    (series,), (note,) = make_points(times, 1.0 * times).series(infer_frequency([times], "D", "t"))
    assert list(series.values) == [times[times // 86_400 == it].mean() for it in range(30)]
    assert "500 rows are merged into 30 values" in note

    with pytest.raises(InputError, match="almost no timestamps in"):
        infer_frequency([604_800 * numpy.arange(50)], "1D", "t")
    with pytest.raises(InputError, match="between the steps"):
        make_points(3600 * numpy.arange(100)).series(DAILY)


def test_summed_steps_add_their_values_and_keep_their_gaps():
    days = numpy.delete(numpy.arange(30), 5)
    times = (86_400 * days[:, None] + 3600 * numpy.array([1, 7, 12])).ravel()
    points = make_points(times, numpy.full(len(times), 2.0))
    (series,), notes = points.series(infer_frequency([times], "D", "t"), sums_values=True)
    assert numpy.isnan(series.values[5]) and (series.values[days] == 6).all() and not notes


def test_duplicate_times_conflict_only_if_many_have_different_values():
    times = 86_400 * numpy.arange(200)
    assert not make_points(numpy.tile(times, 2), numpy.tile(1.0 * times, 2)).describe_conflict()
    assert "several values at 1970-01-01" in make_points(numpy.tile(times, 2)).describe_conflict()

    one_duplicate = make_points(numpy.append(times, 0))
    (series,), (note,) = one_duplicate.series(DAILY)
    assert (one_duplicate.describe_conflict(), series.values[0], "averaged" in note) == (
        "",
        100,
        True,
    )


def random_series(rng, horizon):
    all_series = []
    for index, length in enumerate([min_series_length(horizon), *rng.integers(1, 500, 4)]):
        values = rng.normal(size=length).cumsum() * 10.0**index
        values[:-1][rng.random(length - 1) < 0.1 * bool(index)] = numpy.nan
        all_series.append(Series((str(index),), values, 86_400 * int(rng.integers(1000)), 0))
    return all_series


@pytest.mark.parametrize("seed", range(20))
def test_no_feature_sees_the_future_or_another_series(seed):
    rng = numpy.random.default_rng(seed)
    horizon = int(rng.integers(1, 40))
    series = random_series(rng, horizon)
    lags = LagFeaturizer.of(DAILY, horizon, int(rng.integers(5, 2000)))
    origins = [int(rng.integers(len(it.values))) for it in series]
    batch_features = lags(
        DAILY, series, ForecastQueries.every(range(len(series)), origins, horizon)
    )

    for index, (one_series, origin) in enumerate(zip(series, origins, strict=True)):
        history = replace(one_series, values=one_series.values[: origin + 1])
        single_features = lags(DAILY, [history], ForecastQueries.every([0], [origin], horizon))
        for name, cells in vars(single_features).items():
            numpy.testing.assert_array_equal(
                cells, vars(batch_features)[name][index * horizon :][:horizon]
            )


@pytest.mark.parametrize("seed", range(20))
def test_training_validation_and_test_splits_are_in_time_order(seed):
    rng = numpy.random.default_rng(seed)
    horizon = int(rng.integers(1, 40))
    rows = int(rng.integers(500, 20_000))
    series = random_series(rng, horizon)
    parts = split_series(series, LagFeaturizer.of(DAILY, horizon, 500), rows, seed)
    assert len(parts.train.steps) + len(parts.validation.steps) <= rows

    for index, one_series in enumerate(series):
        last_used = -1
        for split in (parts.train, parts.validation, parts.test):
            is_this_series = split.owners[split.which] == index
            origins = split.origins[split.which][is_this_series]
            steps = split.steps[is_this_series]
            assert (origins >= last_used).all()
            assert ((steps >= 1) & (steps <= horizon)).all()
            last_used = (origins + steps).max(initial=last_used)
        assert last_used < len(one_series.values)

    assert parts.test.origins[0] == len(series[0].values) - horizon - 1


def test_holdout_values_do_not_leak_into_training_and_trends_are_extrapolated():
    def prepare(values):
        forecaster = Forecaster(
            ["t", "y"], "date", DAILY, LagFeaturizer.of(DAILY, 20, 180), [0.5], True
        )
        return build_search_data(
            forecaster, [Series((), values, 0, 0)], Target("y", "", "mae"), 4000, 0
        )

    days = numpy.arange(200)
    values = 3.0 * days + 40 * (days % 7 == 2)
    original = prepare(values)
    altered = prepare(numpy.where(days < 180, values, 5))
    numpy.testing.assert_array_equal(original.train.features, altered.train.features)
    numpy.testing.assert_array_equal(original.train.labels, altered.train.labels)
    numpy.testing.assert_array_equal(original.test.features, altered.test.features)

    scores = original.forecaster.scores(original.tested.lagged, numpy.zeros(20))
    assert scores == pytest.approx(values[180:], abs=0.01)
    assert list(original.tested.lagged.simple_forecast("last-season")) == list(
        numpy.tile(values[173:180], 3)[:20]
    )


@pytest.mark.parametrize("count", [300, 20_000])
def test_quantiles_widen_with_the_errors_of_their_step(count):
    rng = numpy.random.default_rng(0)
    steps = rng.integers(1, 31, count)
    errors = 0.1 * rng.normal(size=count) * steps**0.5
    margins = numpy.array(compute_quantile_margins(errors, steps, 30, [0.1, 0.5, 0.9], True))
    expected = 0.128 * numpy.arange(1, 31)[:, None] ** 0.5 * [-1, 0, 1]
    assert margins == pytest.approx(expected, rel=0.3)


def test_a_short_request_is_completed_only_with_earlier_values(tmp_path):
    forecaster = Forecaster(["t", "y"], "date", DAILY, LagFeaturizer(3, [7], []), [0.5], True)
    forecaster.save(tmp_path, [Series((), numpy.arange(500.0), 0, 0)])
    restored, stored_series = Forecaster.read(tmp_path)
    assert restored == forecaster

    # A stored model may lack these fields.
    model_file = tmp_path / "forecast.json"
    fields = json.loads(model_file.read_text())
    for name in ("known", "method", "sums_values"):
        del fields[name]
    model_file.write_text(json.dumps(fields))
    assert Forecaster.read(tmp_path)[0] == forecaster

    for day, expected in (
        (500, [498, 499, -1]),
        (501, [499, numpy.nan, -1]),
        (490, [488, 489, -1]),
    ):
        completed = restored.completed(
            Series((), numpy.array([-1.0]), day * 86_400, 0), stored_series[()]
        )
        numpy.testing.assert_array_equal(completed.values[-3:], expected)
        assert completed.times(DAILY, len(completed.values)) == (day + 1) * 86_400

    distant_request = Series((), numpy.array([-1.0]), 900 * 86_400, 0)
    assert restored.completed(distant_request, stored_series[()]) is distant_request


KNOWN_COLUMNS = [KnownColumn("price", None, False), KnownColumn("event", ["", "fair"], True)]


@pytest.mark.parametrize("seed", range(10))
def test_known_features_see_no_later_target_and_no_other_series(seed):
    rng = numpy.random.default_rng(seed)
    horizon = int(rng.integers(1, 40))
    series = [
        replace(it, known=1.0 * rng.integers(2, size=(len(it.values) + horizon, 2)))
        for it in random_series(rng, horizon)
    ]
    lags = LagFeaturizer.of(DAILY, horizon, int(rng.integers(5, 2000)))
    forecaster = Forecaster(["t", "y"], "date", DAILY, lags, [0.5], True, known=KNOWN_COLUMNS)
    origins = [int(rng.integers(len(it.values))) for it in series]
    queries = ForecastQueries.every(range(len(series)), origins, horizon)
    together = forecaster.featurize(series, queries).known
    assert together.shape[1] == sum(len(it.feature_categories) for it in KNOWN_COLUMNS)

    for index, (item, origin) in enumerate(zip(series, origins, strict=True)):
        history = replace(
            item, values=item.values[: origin + 1], known=item.known[: origin + 1 + horizon]
        )
        alone = forecaster.featurize([history], ForecastQueries.every([0], [origin], horizon))
        numpy.testing.assert_array_equal(alone.known, together[index * horizon :][:horizon])


def test_known_values_in_one_step_are_merged():
    hours = numpy.array([0, 5, 50, 60, 200])
    cells = numpy.array([[2, 0], [4, 1], [7, 0], [numpy.nan, 0], [9, 0]])
    rows = KnownRows(KNOWN_COLUMNS, [()], numpy.zeros(5, int), 3600 * hours, cells)
    history = Series((), numpy.ones(2), 0, 0)

    (series,) = rows.attach([history], replace(DAILY, is_rounded=True), 1)
    numpy.testing.assert_array_equal(series.known, [[3, 1], [numpy.nan, numpy.nan], [7, 0]])


def random_walks(rng, count):
    return 100 + rng.normal(size=(count, 200)).cumsum(axis=1)


def random_walks_that_move_together(rng, count):
    return random_walks(rng, count) + rng.normal(size=200).cumsum()


def noisy_weeks(rng, count):
    return 100 + 20 * (numpy.arange(200) % 7 > 4) + 3 * rng.normal(size=(count, 200))


def score_simple_method(values, method, horizon=10):
    """Returns the scored test and validation splits, and the horizon."""
    lags = LagFeaturizer.of(DAILY, horizon, 190)
    forecaster = Forecaster(["s", "t", "y"], "date", DAILY, lags, [0.5], True)
    series = [Series((str(index),), it, 0, 0) for index, it in enumerate(values)]
    data = build_search_data(forecaster, series, Target("y", "", "mae"), 2000, 0)

    def scored(split):
        scores = split.lagged.simple_forecast(method)
        return evaluation.ScoredSplit(split, scores, scores[:, None], [0.5])

    return scored(data.tested), scored(data.validation), horizon


@pytest.mark.parametrize(
    ("generate", "count", "method"),
    [
        (random_walks, 1, "last-value"),
        (random_walks, 20, "last-value"),
        (random_walks_that_move_together, 20, "last-value"),
        (noisy_weeks, 1, "last-season"),
    ],
)
def test_intervals_cover_the_expected_error_without_being_too_wide(generate, count, method):
    runs = [
        score_simple_method(generate(numpy.random.default_rng(seed), count), method)
        for seed in range(60)
    ]
    errors = numpy.array([test.metrics("mae")["mae"] for test, _, _ in runs])
    low, high = numpy.array([evaluation.score_intervals(*it)["mae"] for it in runs]).T

    assert ((low < errors.mean()) & (errors.mean() < high)).mean() >= 0.85
    ideal_width = 2 * 1.96 * numpy.log(errors).std()
    assert numpy.median(numpy.log(high / low)) < 1.6 * ideal_width


@pytest.mark.parametrize(
    ("generate", "method", "verdict", "baseline"),
    [
        (random_walks, "last-value", "tie", "the last value"),
        (random_walks, "long-term-mean", "worse", "the last value"),
        (noisy_weeks, "last-value", "worse", "the last season"),
        (lambda rng, count: 9 + rng.normal(size=(count, 200)), "long-term-mean", "better", None),
        (
            lambda rng, count: 5.0 * (rng.random((count, 200)) < 0.2),
            "long-term-mean",
            "worse",
            "always 0",
        ),
    ],
)
def test_the_check_uses_the_strongest_baseline(generate, method, verdict, baseline):
    splits = score_simple_method(generate(numpy.random.default_rng(0), 40), method)
    check = evaluation.check_against_baseline(*splits, has_season=True, metric="mae")
    assert (check["verdict"], check["passed"]) == (verdict, verdict != "worse")
    assert baseline in (None, check["baseline"]["name"])


def test_a_forecast_far_behind_its_baseline_fails_even_if_that_may_be_chance(monkeypatch):
    monkeypatch.setattr(evaluation, "comparison_margin", lambda *_: 1.0)
    splits = score_simple_method(random_walks(numpy.random.default_rng(0), 40), "long-term-mean")
    check = evaluation.check_against_baseline(*splits, has_season=True, metric="mae")
    assert not check["passed"] and "is much worse than" in check["reason"]
    assert evaluation.is_far_behind("mae", 5.1, 4) and not evaluation.is_far_behind("mae", 4.9, 4)
    assert evaluation.is_far_behind("r2", 0.8, 0.9) and not evaluation.is_far_behind("r2", 0.9, 0.8)
