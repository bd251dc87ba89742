"""Tests drift monitoring of dates, predictions, and the features that a preprocessing flow produces.

A window is the set of captured requests that one monitor run checks. Reports call the predictions `answers`.
"""

import csv
import json
from datetime import UTC, date, datetime, timedelta

import numpy as np
import pytest

from cohort.monitor import analyzer, dates
from cohort.monitor.profile import ColumnProfile

TODAY = datetime.now(UTC).date()
COLUMN_NAMES = ["day", "price", "items"]
COLUMNS = [
    {"name": k, "type": v} for k, v in zip(COLUMN_NAMES, ["date", "number", "integer"], strict=True)
]


def make_orders(seed, rows=300, newest=TODAY - timedelta(700), days=300):
    rng = np.random.default_rng(seed)
    ages = rng.integers(0, days, rows)
    prices = rng.lognormal(4, 0.4, rows)
    items = rng.integers(1, 9, rows)
    return [
        (newest - timedelta(int(a)), round(p, 2), int(n))
        for a, p, n in zip(ages, prices, items, strict=True)
    ]


class MockShopEndpoint:
    """A mock endpoint with a preprocessing flow and a model that has memorized its training rows."""

    def __init__(self, work, server, season=0.0):
        self.work = work
        self.rows = make_orders(0)
        # The exchange rate that converts a price to the `euros` feature.
        self.rate = 1.0
        training_features = np.array([self.features(row) for row in self.rows])
        noise = np.random.default_rng(1).normal(0, 15, len(training_features))
        labels = (
            training_features[:, 1] + season * training_features[:, 0] + noise > 55 + season * 6
        )
        ensemble = pytest.importorskip("sklearn.ensemble")
        self.forest = ensemble.RandomForestClassifier(30, random_state=0).fit(
            training_features, labels
        )

        output_schema = {"kind": "classification", "score": "score", "classes": [0, 1]}
        layout = {
            "columns": [*COLUMNS, {"name": "id", "type": "text"}, {"name": "y", "type": "integer"}]
        }
        server.layout = {
            "layout": layout,
            "needed": [0, 1, 2],
            "label": 4,
            "answers": output_schema,
            "has_features": True,
        }

        server.model = lambda body: self.answers(self.parsed(body))
        server.flow = lambda body: json.dumps(
            {
                "instances": [
                    dict(zip(["month", "euros", "items"], self.features(row), strict=True))
                    for row in self.parsed(body)
                ]
            }
        )

        self.settings = {"watched_endpoint": "e", "AWS_ENDPOINT_URL": server.url}
        columns = dict(zip(COLUMN_NAMES, zip(*self.rows, strict=True), strict=True))
        columns["price"] = [f"${it:,.2f}" for it in columns["price"]]
        self.file = work.csv(
            {"y": labels.astype(int), "id": [f"n{it}x" for it in range(300)], **columns}
        )
        self.baseline = work.run(analyzer, self.file, **self.settings)

    @staticmethod
    def parsed(body):
        rows = csv.DictReader(body.splitlines())
        return [
            (date.fromisoformat(row["day"]), float(row["price"]), int(row["items"])) for row in rows
        ]

    def features(self, row):
        return [row[0].month, row[1] * self.rate, row[2]]

    def answers(self, rows):
        return "\n".join(
            map(str, self.forest.predict_proba([self.features(row) for row in rows])[:, 1])
        )

    def check(self, rows, answers=None, **settings):
        body = "\n".join(f"{day},${price:.2f},{items}" for day, price, items in rows)
        window = self.work.lines([self.work.request(body, answers or self.answers(rows))])
        now = datetime.now(UTC).isoformat()
        return self.work.run(
            analyzer,
            window,
            self.baseline,
            start_time=now,
            end_time=now,
            **self.settings,
            **settings,
        )


def flagged_names(result, key="violations"):
    return {entry["name"] for entry in result["summary"][key]}


def with_drift(rows):
    return [(day + timedelta(150), 3 * price, items) for day, price, items in rows]


def test_drift_is_reported_for_dates_prices_and_predictions(work, server):
    shop = MockShopEndpoint(work, server)
    unchanged_result = shop.check(shop.rows)
    assert (
        flagged_names(unchanged_result),
        flagged_names(unchanged_result, "warnings"),
        flagged_names(unchanged_result, "untested"),
    ) == (set(), set(), {"id"})

    result = shop.check(with_drift(shop.rows))
    assert flagged_names(result) - {"month"} == {"day", "price", "answers", "euros"}
    assert "(+150 days)" in (result.folder / "report.html").read_text()


def test_few_of_100_windows_without_a_change_raise_an_alarm(work, server):
    shop = MockShopEndpoint(work, server)
    alarms = 0
    for seed in range(1, 101):
        # Each window has fresh rows, and every other window has current dates.
        date_options = {"newest": TODAY, "days": 3} if seed % 2 else {}
        alarms += bool(
            flagged_names(shop.check(make_orders(seed, [100, 300, 1000][seed % 3], **date_options)))
        )
    assert alarms <= 5


def test_predictions_and_features_can_drift_independently(work, server):
    shop = MockShopEndpoint(work, server)
    assert flagged_names(shop.check(shop.rows, "0.99\n" * 300)) == {"answers"}
    responses = shop.answers(shop.rows)
    shop.rate = 100
    assert flagged_names(shop.check(shop.rows, responses)) == {"euros"}
    assert "one value for each row" in json.dumps(shop.check(shop.rows, "1")["summary"]["untested"])


def test_seasonal_prediction_drift_is_only_a_warning(work, server):
    shop = MockShopEndpoint(work, server, season=100)
    result = shop.check(make_orders(1, newest=TODAY, days=1))
    assert (flagged_names(result), flagged_names(result, "warnings")) == (set(), {"answers"})


def test_a_baseline_of_an_earlier_release_raises_no_new_alarm(work, server):
    shop = MockShopEndpoint(work, server)
    common = {"common": {"num_present": 300, "num_missing": 0}, "distinct_count": 190}
    string_features = [
        {"name": name, "inferred_type": "String", "string_statistics": common}
        for name in COLUMN_NAMES[:2]
    ]
    statistics = {"dataset": {"item_count": 300, "columns": COLUMN_NAMES, "label": "y"}}
    statistics["features"] = [*string_features, shop.baseline.features()["items"]]
    rules = [
        {"name": feature["name"], "inferred_type": feature["inferred_type"], "completeness": 1}
        for feature in statistics["features"]
    ]
    (shop.baseline.folder / "statistics.json").write_text(json.dumps(statistics))
    (shop.baseline.folder / "constraints.json").write_text(json.dumps({"features": rules}))

    first_window = shop.check(shop.rows)
    assert first_window["summary"]["is_reference"] and flagged_names(first_window) == set()
    assert flagged_names(first_window, "untested") == {
        "day",
        "price",
        "answers",
        "the flow's features",
    }

    with_reference = {"reference_uri": f"s3:/{first_window.folder}"}
    unchanged_result = shop.check(make_orders(1), shop.answers(shop.rows), **with_reference)
    assert (
        flagged_names(unchanged_result)
        | flagged_names(unchanged_result, "warnings")
        | flagged_names(unchanged_result, "untested")
        == set()
    )

    result = shop.check(with_drift(shop.rows), **with_reference)
    assert flagged_names(result) == set() and not result["summary"]["is_reference"]
    assert flagged_names(result, "warnings") - {"month"} == {"day", "price", "answers", "euros"}

    # If the baseline's data still exists, even the first run has something to compare with.
    result = shop.check(with_drift(shop.rows), baseline_data_uri=shop.file)
    assert flagged_names(result) == set() and result["summary"]["is_reference"]
    assert flagged_names(result, "warnings") - {"month"} == {"day", "price", "answers", "euros"}

    unchanged_result = shop.check(make_orders(1), reference_uri=f"s3:/{result.folder}")
    assert (
        flagged_names(unchanged_result)
        | flagged_names(unchanged_result, "warnings")
        | flagged_names(unchanged_result, "untested")
        == set()
    )

    shop.file.write_text(shop.file.read_text().replace(",1\n", ",2\n"))
    assert "answers" in flagged_names(
        shop.check(shop.rows, baseline_data_uri=shop.file), "untested"
    )


def test_a_model_that_cannot_score_the_baseline_is_compared_with_the_first_window(work, server):
    # This model raises ValueError on every request.
    server.model = lambda _: int("it takes only JSON")
    settings = {"watched_endpoint": "e", "AWS_ENDPOINT_URL": server.url, "end_time": "2026-01-01"}
    baseline = work.run(analyzer, work.csv({"x": range(200)}), **settings)
    assert "cannot predict on the baseline" in baseline["summary"]["notes"][0]

    def check_window(response, **extra):
        requests = work.lines(work.request(str(it), response) for it in range(200))
        return work.run(analyzer, requests, baseline, **settings, **extra)

    first_window = check_window("yes")
    assert flagged_names(first_window, "untested") == {"answers"}
    assert flagged_names(check_window("no", reference_uri=f"s3:/{first_window.folder}")) == {
        "answers"
    }
    assert check_window("no", reference_uri="s3://gone")["summary"]["is_reference"]


@pytest.mark.parametrize(
    ("old", "new", "age", "drifts"),
    [
        # The baseline's date range, the window's date range, and the baseline's age, all in days relative to the
        # request.
        ((-900, -600), (-900, -600), 0, False),
        ((-900, -600), (-750, -450), 0, True),
        ((-900, -600), (-750, -450), 150, False),
        ((-900, -600), (-1050, -750), 150, True),
        ((-900, -600), (0, 0), 0, False),
        ((-900, -600), (-30, 5), 0, False),
        ((-900, -600), (-100, -100), 0, True),
        ((-300, 0), (-150, 150), 0, True),
        ((-60, 30), (0, 90), 60, False),
        # Sign-up dates, then birth dates.
        ((-3000, -700), (-3000, 0), 0, False),
        ((-25000, -7000), (0, 0), 0, True),
    ],
)
def test_dates_may_advance_with_the_clock(old, new, age, drifts):
    def uniform_profile(days):
        points, counts = np.unique(np.linspace(*days, 300).round() * dates.DAY, return_counts=True)
        return ColumnProfile(
            "day", "Fractional", 300, 0, points=points, weights=counts.astype(float)
        )

    measured_drift, _ = dates.date_drift(
        uniform_profile(old), uniform_profile(new), dates.WindowTimes(-age * dates.DAY, 0, 0)
    )
    assert measured_drift.distance > 0.3 if drifts else measured_drift.distance < 0.01


@pytest.mark.parametrize(
    "number",
    [datetime.timestamp, lambda it: round(it.timestamp() * 1000), lambda it: f"{it:%Y%m%d}"],
)
def test_numeric_timestamps_may_advance_with_the_clock(work, number):
    now = datetime.now(UTC)

    def times_csv(newest, days):
        ages = np.linspace(0, days, 200) - newest
        return work.csv({"at": [number(now - timedelta(it)) for it in ages], "x": range(200)})

    baseline = work.run(analyzer, times_csv(-400, 300))
    window = {"start_time": now.isoformat(), "end_time": now.isoformat()}
    assert flagged_names(work.run(analyzer, times_csv(0, 1), baseline, **window)) == set()
    for newest in (-250, 150):
        assert flagged_names(work.run(analyzer, times_csv(newest, 300), baseline, **window)) == {
            "at"
        }
