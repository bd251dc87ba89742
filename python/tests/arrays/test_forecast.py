"""The steps, features and quantiles of forecasts. `tests/cluster/forecast.rs` trains and serves one."""

import calendar
from dataclasses import replace
from datetime import UTC, datetime, timedelta

import numpy
import pytest

from cohort.algorithms.automl.forecast.forecaster import Forecaster, margins_of
from cohort.algorithms.automl.forecast.frequency import Frequency, find
from cohort.algorithms.automl.forecast.lags import Lags, Questions
from cohort.algorithms.automl.forecast.prepared import tabulate
from cohort.algorithms.automl.forecast.rows import divide, steps_needed
from cohort.algorithms.automl.forecast.series import Points, Series
from cohort.algorithms.automl.target import Target
from cohort.files import Refusal

DAILY = Frequency.parse("1D")


def every(**length):
    return lambda start, count: [start + at * timedelta(**length) for at in range(count)]


def weekdays(start, count):
    return [it for it in every(days=1)(start, 2 * count) if it.weekday() < 5][:count]


def months(length, day):
    def made(start, count):
        places = (divmod(12 * start.year + start.month + length * at, 12) for at in range(count))
        return [
            start.replace(year, month + 1, min(day, calendar.monthrange(year, month + 1)[1]))
            for year, month in places
        ]

    return made


CALENDARS = [
    ("10 seconds", every(seconds=10)),
    ("1 minute", every(minutes=1)),
    ("15 minutes", every(minutes=15)),
    ("1 hour", every(hours=1)),
    ("6 hours", every(hours=6)),
    ("1 day", every(days=1)),
    ("1 business day", weekdays),
    ("1 week", every(weeks=1)),
    ("4 weeks", every(weeks=4)),
    ("30 days", every(days=30)),
    *(("1 month", months(1, day)) for day in (1, 15, 28, 30, 31)),
    *(("1 quarter", months(3, day)) for day in (1, 31)),
    *(("1 year", months(12, day)) for day in (1, 31)),
]


def stamps(times):
    return numpy.array([int(it.timestamp()) for it in times])


def points(times, values=None):
    values = numpy.arange(len(times), dtype=float) if values is None else values
    return Points.of([()], numpy.zeros(len(times), int), numpy.asarray(times), values)


@pytest.mark.parametrize(("name", "made"), CALENDARS)
def test_shuffled_times_with_gaps_give_their_step_and_go_on_as_the_calendar_does(name, made):
    for seed in range(30):
        draw = numpy.random.default_rng(seed)
        start = datetime(1950, 1, 1, tzinfo=UTC) + timedelta(hours=int(draw.integers(700_000)))
        count = int(draw.integers(24, 90))
        times = stamps(made(start, count + 14))
        kept = numpy.flatnonzero(draw.random(count) > 0.2 * (seed % 2))
        shuffled = draw.permutation(kept)
        for given in ("", name):
            found = find([times[kept]], given, "t")
            (series,), said = points(times[shuffled], 1.0 * shuffled).series(found)
            assert (str(found), said) == (name, []), seed
            known = numpy.flatnonzero(~numpy.isnan(series.values))
            assert list(series.values[known]) == list(kept) == list(known + kept[0])
            ahead = series.times(found, len(series.values) + numpy.arange(14))
            assert list(ahead) == list(times[kept[-1] + 1 :][:14]), seed


def test_late_clocks_and_summer_time_keep_the_step():
    late = 3600 * numpy.arange(200) + numpy.random.default_rng(0).integers(20, size=200)
    assert str(find([late], "", "t")) == "1 hour"
    days = numpy.arange(400)
    assert str(find([86_400 * days - 3600 * (days % 365 > 180)], "", "t")) == "1 day"


def test_irregular_times_need_a_frequency_and_are_then_averaged():
    times = numpy.unique(numpy.random.default_rng(0).integers(30 * 86_400, size=500))
    with pytest.raises(Refusal, match=r"irregular.*--frequency"):
        find([times], "", "t")
    (series,), (said,) = points(times, 1.0 * times).series(find([times], "D", "t"))
    assert list(series.values) == [times[times // 86_400 == it].mean() for it in range(30)]
    assert "500 rows give 30 values" in said
    with pytest.raises(Refusal, match="hardly any times"):
        find([604_800 * numpy.arange(50)], "1D", "t")
    with pytest.raises(Refusal, match="between the steps"):
        points(3600 * numpy.arange(100)).series(DAILY)


def test_only_many_repeated_times_with_other_values_are_a_conflict():
    times = 86_400 * numpy.arange(200)
    assert not points(numpy.tile(times, 2), numpy.tile(1.0 * times, 2)).conflict()
    assert "several values at 1970-01-01" in points(numpy.tile(times, 2)).conflict()
    once = points(numpy.append(times, 0))
    (series,), (said,) = once.series(DAILY)
    assert (once.conflict(), series.values[0], "averaged" in said) == ("", 100, True)


def panel(draw, horizon):
    found = []
    for at, length in enumerate([steps_needed(horizon), *draw.integers(1, 500, 4)]):
        values = draw.normal(size=length).cumsum() * 10.0**at
        values[:-1][draw.random(length - 1) < 0.1 * bool(at)] = numpy.nan
        found.append(Series((str(at),), values, 86_400 * int(draw.integers(1000)), 0))
    return found


@pytest.mark.parametrize("seed", range(20))
def test_no_feature_sees_the_future_or_another_series(seed):
    draw = numpy.random.default_rng(seed)
    horizon = int(draw.integers(1, 40))
    series, lags = panel(draw, horizon), Lags.of(DAILY, horizon, int(draw.integers(5, 2000)))
    origins = [int(draw.integers(len(it.values))) for it in series]
    whole = lags(DAILY, series, Questions.every(range(len(series)), origins, horizon))
    for at, (own, origin) in enumerate(zip(series, origins, strict=True)):
        known = replace(own, values=own.values[: origin + 1])
        alone = lags(DAILY, [known], Questions.every([0], [origin], horizon))
        for name, cells in vars(alone).items():
            numpy.testing.assert_array_equal(cells, vars(whole)[name][at * horizon :][:horizon])


@pytest.mark.parametrize("seed", range(20))
def test_training_validation_and_test_follow_each_other(seed):
    draw = numpy.random.default_rng(seed)
    horizon, rows = int(draw.integers(1, 40)), int(draw.integers(500, 20_000))
    series = panel(draw, horizon)
    parts = divide(series, Lags.of(DAILY, horizon, 500), rows, seed)
    assert len(parts.train.steps) + len(parts.validation.steps) <= rows
    for at, own in enumerate(series):
        seen = -1
        for asked in (parts.train, parts.validation, parts.test):
            is_own = asked.owners[asked.which] == at
            origins, steps = asked.origins[asked.which][is_own], asked.steps[is_own]
            assert (origins >= seen).all()
            assert ((steps >= 1) & (steps <= horizon)).all()
            seen = (origins + steps).max(initial=seen)
        assert seen < len(own.values)
    assert parts.test.origins[0] == len(series[0].values) - horizon - 1


def test_the_test_changes_nothing_that_is_trained_on_and_a_trend_goes_on():
    def prepared(values):
        forecaster = Forecaster(["t", "y"], "date", DAILY, Lags.of(DAILY, 20, 180), [0.5], True)
        return tabulate(forecaster, [Series((), values, 0, 0)], Target("y", "", "mae"), 4000, 0)

    days = numpy.arange(200)
    values = 3.0 * days + 40 * (days % 7 == 2)
    one, other = prepared(values), prepared(numpy.where(days < 180, values, 5))
    numpy.testing.assert_array_equal(one.train.features, other.train.features)
    numpy.testing.assert_array_equal(one.train.labels, other.train.labels)
    numpy.testing.assert_array_equal(one.test.features, other.test.features)
    scores = one.forecaster.scores(one.tested.lagged, numpy.zeros(20))
    assert scores == pytest.approx(values[180:], abs=0.01)
    assert list(one.tested.lagged.naive) == list(numpy.tile(values[173:180], 3)[:20])


@pytest.mark.parametrize("count", [300, 20_000])
def test_quantiles_widen_with_the_errors_of_their_step(count):
    draw = numpy.random.default_rng(0)
    steps = draw.integers(1, 31, count)
    errors = 0.1 * draw.normal(size=count) * steps**0.5
    margins = numpy.array(margins_of(errors, steps, 30, [0.1, 0.5, 0.9], True))
    expected = 0.128 * numpy.arange(1, 31)[:, None] ** 0.5 * [-1, 0, 1]
    assert margins == pytest.approx(expected, rel=0.3)


def test_a_short_request_is_completed_only_with_earlier_values(tmp_path):
    forecaster = Forecaster(["t", "y"], "date", DAILY, Lags(3, [7], []), [0.5], True)
    forecaster.save(tmp_path, [Series((), numpy.arange(500.0), 0, 0)])
    again, known = Forecaster.read(tmp_path)
    assert again == forecaster
    for day, expected in (
        (500, [498, 499, -1]),
        (501, [499, numpy.nan, -1]),
        (490, [488, 489, -1]),
    ):
        found = again.completed(Series((), numpy.array([-1.0]), day * 86_400, 0), known[()])
        numpy.testing.assert_array_equal(found.values[-3:], expected)
        assert found.times(DAILY, len(found.values)) == (day + 1) * 86_400
    late = Series((), numpy.array([-1.0]), 900 * 86_400, 0)
    assert again.completed(late, known[()]) is late
