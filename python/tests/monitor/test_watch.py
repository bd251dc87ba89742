"""Dates, answers and the features behind a flow."""

import csv
import json
from datetime import UTC, date, datetime, timedelta

import numpy as np
import pytest

from cohort.monitor import analyzer, dates
from cohort.monitor.profile import Profile

TODAY = datetime.now(UTC).date()
NAMES = ["day", "price", "items"]
COLUMNS = [
    {"name": k, "type": v} for k, v in zip(NAMES, ["date", "number", "integer"], strict=True)
]


def orders(seed, rows=300, newest=TODAY - timedelta(700), days=300):
    rng = np.random.default_rng(seed)
    ages, prices, items = (
        rng.integers(0, days, rows),
        rng.lognormal(4, 0.4, rows),
        rng.integers(1, 9, rows),
    )
    return [
        (newest - timedelta(int(a)), round(p, 2), int(n))
        for a, p, n in zip(ages, prices, items, strict=True)
    ]


class Shop:
    """An endpoint with a flow, and a model that has learnt its rows by heart."""

    def __init__(self, work, server, season=0.0):
        self.work, self.rows, self.rate = work, orders(0), 1.0
        known = np.array([self.features(it) for it in self.rows])
        noise = np.random.default_rng(1).normal(0, 15, len(known))
        labels = known[:, 1] + season * known[:, 0] + noise > 55 + season * 6
        ensemble = pytest.importorskip("sklearn.ensemble")
        self.forest = ensemble.RandomForestClassifier(30, random_state=0).fit(known, labels)
        stated = {"kind": "classification", "score": "score", "classes": [0, 1]}
        layout = {
            "columns": [*COLUMNS, {"name": "id", "type": "text"}, {"name": "y", "type": "integer"}]
        }
        server.layout = {
            "layout": layout,
            "needed": [0, 1, 2],
            "label": 4,
            "answers": stated,
            "has_features": True,
        }
        server.model = lambda body: self.answers(self.parsed(body))
        server.flow = lambda body: json.dumps(
            {
                "instances": [
                    dict(zip(["month", "euros", "items"], self.features(it), strict=True))
                    for it in self.parsed(body)
                ]
            }
        )
        self.settings = {"watched_endpoint": "e", "AWS_ENDPOINT_URL": server.url}
        columns = dict(zip(NAMES, zip(*self.rows, strict=True), strict=True))
        columns["price"] = [f"${it:,.2f}" for it in columns["price"]]
        self.file = work.csv(
            {"y": labels.astype(int), "id": [f"n{it}x" for it in range(300)], **columns}
        )
        self.baseline = work.run(analyzer, self.file, **self.settings)

    @staticmethod
    def parsed(body):
        rows = csv.DictReader(body.splitlines())
        return [
            (date.fromisoformat(it["day"]), float(it["price"]), int(it["items"])) for it in rows
        ]

    def features(self, row):
        return [row[0].month, row[1] * self.rate, row[2]]

    def answers(self, rows):
        return "\n".join(
            map(str, self.forest.predict_proba([self.features(it) for it in rows])[:, 1])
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


def names(result, key="violations"):
    return {it["name"] for it in result["summary"][key]}


def changed(rows):
    return [(day + timedelta(150), 3 * price, items) for day, price, items in rows]


def test_later_dates_and_higher_prices_are_named_with_the_answers(work, server):
    shop = Shop(work, server)
    same = shop.check(shop.rows)
    assert (names(same), names(same, "warnings"), names(same, "untested")) == (set(), set(), {"id"})
    result = shop.check(changed(shop.rows))
    assert names(result) - {"month"} == {"day", "price", "answers", "euros"}
    assert "(+150 days)" in (result.folder / "report.html").read_text()


def test_few_of_100_windows_without_a_change_raise_an_alarm(work, server):
    shop, alarms = Shop(work, server), 0
    for seed in range(1, 101):
        # New rows, in every other window with the dates of these days.
        when = {"newest": TODAY, "days": 3} if seed % 2 else {}
        alarms += bool(names(shop.check(orders(seed, [100, 300, 1000][seed % 3], **when))))
    assert alarms <= 5


def test_answers_and_features_can_drift_alone(work, server):
    shop = Shop(work, server)
    assert names(shop.check(shop.rows, "0.99\n" * 300)) == {"answers"}
    answers, shop.rate = shop.answers(shop.rows), 100
    assert names(shop.check(shop.rows, answers)) == {"euros"}
    assert "one value for each row" in json.dumps(shop.check(shop.rows, "1")["summary"]["untested"])


def test_answers_that_follow_the_calendar_are_only_a_warning(work, server):
    shop = Shop(work, server, season=100)
    result = shop.check(orders(1, newest=TODAY, days=1))
    assert (names(result), names(result, "warnings")) == (set(), {"answers"})


def test_a_baseline_of_an_earlier_release_raises_no_new_alarm(work, server):
    shop = Shop(work, server)
    common = {"common": {"num_present": 300, "num_missing": 0}, "distinct_count": 190}
    texts = [
        {"name": it, "inferred_type": "String", "string_statistics": common} for it in NAMES[:2]
    ]
    statistics = {"dataset": {"item_count": 300, "columns": NAMES, "label": "y"}}
    statistics["features"] = [*texts, shop.baseline.features()["items"]]
    rules = [
        {"name": it["name"], "inferred_type": it["inferred_type"], "completeness": 1}
        for it in statistics["features"]
    ]
    (shop.baseline.folder / "statistics.json").write_text(json.dumps(statistics))
    (shop.baseline.folder / "constraints.json").write_text(json.dumps({"features": rules}))
    first = shop.check(shop.rows)
    assert first["summary"]["is_reference"] and names(first) == set()
    assert names(first, "untested") == {"day", "price", "answers", "the flow's features"}
    later = {"reference_uri": f"s3:/{first.folder}"}
    same = shop.check(orders(1), shop.answers(shop.rows), **later)
    assert names(same) | names(same, "warnings") | names(same, "untested") == set()
    result = shop.check(changed(shop.rows), **later)
    assert names(result) == set() and not result["summary"]["is_reference"]
    assert names(result, "warnings") - {"month"} == {"day", "price", "answers", "euros"}

    # If the data of the baseline are still there, the first run can compare already.
    result = shop.check(changed(shop.rows), baseline_data_uri=shop.file)
    assert names(result) == set() and result["summary"]["is_reference"]
    assert names(result, "warnings") - {"month"} == {"day", "price", "answers", "euros"}
    same = shop.check(orders(1), reference_uri=f"s3:/{result.folder}")
    assert names(same) | names(same, "warnings") | names(same, "untested") == set()
    shop.file.write_text(shop.file.read_text().replace(",1\n", ",2\n"))
    assert "answers" in names(shop.check(shop.rows, baseline_data_uri=shop.file), "untested")


def test_a_model_that_cannot_answer_the_baseline_is_compared_with_the_first_window(work, server):
    server.model = lambda _: int("it takes only JSON")
    settings = {"watched_endpoint": "e", "AWS_ENDPOINT_URL": server.url, "end_time": "2026-01-01"}
    baseline = work.run(analyzer, work.csv({"x": range(200)}), **settings)
    assert "cannot answer the baseline" in baseline["summary"]["notes"][0]

    def window(answer, **more):
        requests = work.lines(work.request(str(it), answer) for it in range(200))
        return work.run(analyzer, requests, baseline, **settings, **more)

    first = window("yes")
    assert names(first, "untested") == {"answers"}
    assert names(window("no", reference_uri=f"s3:/{first.folder}")) == {"answers"}
    assert window("no", reference_uri="s3://gone")["summary"]["is_reference"]


@pytest.mark.parametrize(
    ("old", "new", "age", "drifts"),
    [
        # In days from the request: the dates of the baseline, those of the window, and the
        # baseline's age.
        ((-900, -600), (-900, -600), 0, False),
        ((-900, -600), (-750, -450), 0, True),
        ((-900, -600), (-750, -450), 150, False),
        ((-900, -600), (-1050, -750), 150, True),
        ((-900, -600), (0, 0), 0, False),
        ((-900, -600), (-30, 5), 0, False),
        ((-900, -600), (-100, -100), 0, True),
        ((-300, 0), (-150, 150), 0, True),
        ((-60, 30), (0, 90), 60, False),
        # Days of signing up, and days of birth.
        ((-3000, -700), (-3000, 0), 0, False),
        ((-25000, -7000), (0, 0), 0, True),
    ],
)
def test_dates_may_advance_with_the_clock(old, new, age, drifts):
    def spread(days):
        points, counts = np.unique(np.linspace(*days, 300).round() * dates.DAY, return_counts=True)
        return Profile("day", "Fractional", 300, 0, points=points, weights=counts.astype(float))

    found, _ = dates.between(spread(old), spread(new), dates.Clock(-age * dates.DAY, 0, 0))
    assert found.distance > 0.3 if drifts else found.distance < 0.01


@pytest.mark.parametrize(
    "number",
    [datetime.timestamp, lambda it: round(it.timestamp() * 1000), lambda it: f"{it:%Y%m%d}"],
)
def test_times_that_are_numbers_may_advance_with_the_clock(work, number):
    now = datetime.now(UTC)

    def table(newest, days):
        ages = np.linspace(0, days, 200) - newest
        return work.csv({"at": [number(now - timedelta(it)) for it in ages], "x": range(200)})

    baseline = work.run(analyzer, table(-400, 300))
    window = {"start_time": now.isoformat(), "end_time": now.isoformat()}
    assert names(work.run(analyzer, table(0, 1), baseline, **window)) == set()
    for newest in (-250, 150):
        assert names(work.run(analyzer, table(newest, 300), baseline, **window)) == {"at"}
