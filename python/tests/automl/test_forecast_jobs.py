"""Trains forecasts with the real libraries, and sends requests to the saved models."""

import json
import os
import subprocess
import sys

import numpy
import pandas
import pytest

from cohort.algorithms.automl.forecast.serve import Served
from cohort.serving import tables
from cohort.serving.formats import CSV, JSON, RequestError

HORIZON = 7


def run_job(base, table, **settings):
    for folder in ("input/config", "input/data/train"):
        (base / folder).mkdir(parents=True)
    defaults = {"target": "sold", "time": "0", "trials": "1", "horizon": str(HORIZON)}
    if "shop" in table:
        defaults["series_columns"] = "shop"
    (base / "input/config/hyperparameters.json").write_text(json.dumps(defaults | settings))
    table.to_csv(base / "input/data/train/table.csv", index=False)

    environment = os.environ | {"SAGEMAKER_BASE_DIR": str(base), "COHORT_THREADS": "1"}
    command = [sys.executable, "-m", "cohort.algorithms.automl"]
    return subprocess.run(command, env=environment, capture_output=True, text=True, check=False)


class Model:
    def __init__(self, base, table, **settings):
        job = run_job(base, table, **settings)
        assert job.returncode == 0, job.stdout + job.stderr
        self.report = json.loads((base / "model/report.json").read_text())
        self.server = Served()
        self.connection = self.server.load(base / "model")

    def ask(self, body, content_type):
        tables.take_headers()
        rows = self.server.decode(body.encode(), content_type, self.connection)
        response, _ = self.server.encode(rows, JSON, self.connection)
        return pandas.DataFrame(json.loads(response)["predictions"])

    def predict(self, table):
        return self.ask(table.to_csv(index=False), CSV)


def daily_table(values):
    days = pandas.date_range("2024-01-01", periods=values.shape[1]).strftime("%Y-%m-%d")
    shops = (
        pandas.DataFrame({"shop": f"s{index}", "day": days, "sold": sold})
        for index, sold in enumerate(values)
    )
    return pandas.concat(shops, ignore_index=True)


def promoted_sales():
    """Returns six shops whose sales depend on the price and on events. Most days have no event."""
    rng = numpy.random.default_rng(0)
    shape = (6, 150)
    price = rng.choice([10, 10, 10, 8, 7], shape)
    event = rng.choice(["", "fair", "strike"], shape, p=[0.8, 0.1, 0.1])
    usual = rng.uniform(100, 400, (6, 1)) * (1 + 0.3 * (numpy.arange(150) % 7 > 4))
    event_factor = numpy.select([event == "fair", event == "strike"], [1.6, 0.5], 1)
    sold = rng.poisson(usual * (10 / price) ** 1.5 * event_factor)
    return daily_table(sold).assign(price=price.ravel(), event=event.ravel())


SALES = promoted_sales()
DAYS = sorted(set(SALES["day"]))


def request_from(day):
    """Returns the sales table as it was known before `day`."""
    return SALES.assign(sold=SALES["sold"].astype("Int64").mask(SALES["day"] >= day))


LATEST_REQUEST = request_from(DAYS[-HORIZON])


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    """A model whose training table already has the future rows."""
    return Model(tmp_path_factory.mktemp("known"), LATEST_REQUEST, known="price,event")


def mean_error(predictions):
    rows = predictions.merge(SALES)
    assert len(rows) == 6 * HORIZON
    return (rows["score"] - rows["sold"]).abs().mean()


def test_known_columns_halve_the_error_on_later_days(model, tmp_path):
    history = LATEST_REQUEST.dropna()
    history_only = Model(tmp_path, history)
    assert any("--known" in note for note in history_only.report["notes"])
    assert mean_error(model.predict(LATEST_REQUEST)) < mean_error(history_only.predict(history)) / 2

    assert model.report["check"]["verdict"] == "better"
    assert model.report["warnings"] == []
    importances = dict(model.report["importances"])
    assert min(importances["price"], importances["event"]) > 0.1


def test_a_request_gets_the_score_of_the_test(model):
    predictions = model.predict(request_from(DAYS[-2 * HORIZON]).sample(frac=1, random_state=0))
    assert mean_error(predictions) == pytest.approx(model.report["test"]["mae"], rel=1e-4)
    for name, score in model.report["test"].items():
        low, high = model.report["intervals"][name]
        assert low < score < high, name


def test_a_short_request_is_completed_with_the_stored_known_values(model):
    short_request = LATEST_REQUEST[LATEST_REQUEST["day"] >= DAYS[-HORIZON - 1]]
    pandas.testing.assert_frame_equal(model.predict(short_request), model.predict(LATEST_REQUEST))

    example = json.dumps({"instances": model.report["example_rows"]})
    assert list(model.ask(example, JSON)["day"]) == DAYS[-HORIZON:]


def test_a_future_value_moves_the_forecast_of_its_step(model):
    def last_day(**cells):
        request = LATEST_REQUEST.copy()
        request.loc[request["day"] == DAYS[-1], list(cells)] = list(cells.values())
        return model.predict(request)["score"].to_numpy()[HORIZON - 1 :: HORIZON]

    usual = last_day(price=10, event="")
    assert (last_day(price=7, event="") > 1.3 * usual).all()
    assert (last_day(price=10, event="strike") < 0.8 * usual).all()

    last_day(price=10, event="flood")
    assert tables.take_headers()["unknown_categories"] == "event=6"


@pytest.mark.parametrize(
    ("rows", "message"),
    [
        (LATEST_REQUEST.dropna(), f"`s0` has no row for {DAYS[-HORIZON]}.* to {DAYS[-1]}"),
        (LATEST_REQUEST[:-1], f"`s5` has no row for {DAYS[-1]}.*`price`, `event`"),
        (
            LATEST_REQUEST.assign(price=SALES["price"].mask(SALES["day"] == DAYS[-2])),
            f"`s0` has no `price` for {DAYS[-2]}",
        ),
        (LATEST_REQUEST.drop(columns="price"), "price"),
    ],
)
def test_a_request_without_the_future_values_is_refused(model, rows, message):
    with pytest.raises(RequestError, match=message) as error:
        model.predict(rows)
    assert error.value.args[0] == 400


@pytest.mark.parametrize(
    ("known", "message"),
    [("sold", "other than the target"), ("cost", "`cost`"), ("planned", "is empty in all rows")],
)
def test_unusable_known_columns_are_refused(tmp_path, known, message):
    table = LATEST_REQUEST.assign(planned=SALES["price"].mask(LATEST_REQUEST["sold"].notna()))
    job = run_job(tmp_path, table, known=known, draft_only="true")
    assert job.returncode == 1 and message in job.stderr, job.stderr


def test_a_random_walk_is_forecast_by_its_last_value_and_ties(tmp_path):
    prices = (500 + numpy.random.default_rng(1).normal(size=(10, 200)).cumsum(axis=1)).round(2)
    table = daily_table(prices)
    model = Model(tmp_path, table)

    baseline = model.report["baseline"]
    last_value_error = abs(prices[:, -HORIZON:] - prices[:, -HORIZON - 1, None]).mean()
    assert baseline["name"] == "the last value"
    assert baseline["test"]["mae"] == pytest.approx(last_value_error)
    assert model.report["seasonal_baseline"]["test"]["mae"] > last_value_error

    assert (model.report["check"]["verdict"], model.report["check"]["passed"]) == ("tie", True)
    assert [it["name"] for it in model.report["candidates"] if it["weight"]] == ["last-value"]
    assert list(model.predict(table)["score"]) == list(prices[:, -1].repeat(HORIZON))


def test_sparse_demand_is_forecast_as_zero_but_a_busy_new_shop_is_not(tmp_path):
    rng = numpy.random.default_rng(2)
    table = daily_table((rng.random((12, 120)) < 0.2) * rng.integers(1, 9, (12, 120)))
    model = Model(tmp_path, table)
    assert model.report["baseline"]["name"] == "always 0"
    assert "--metric rmse" in model.report["warnings"][0]["message"]
    assert model.report["test"]["mae"] == model.report["baseline"]["test"]["mae"]

    predictions = model.predict(table)
    assert (predictions["score"] == 0).all() and predictions["p90"].mean() > 1
    busy_shop = daily_table(rng.poisson(50, (1, 60))).assign(shop="new")
    assert model.predict(busy_shop)["score"].between(45, 55).all()


def test_a_model_that_follows_a_finished_trend_fails_the_check(tmp_path):
    trend = 5.0 * numpy.arange(120).clip(max=119 - HORIZON)
    table = daily_table(trend + numpy.random.default_rng(3).normal(100, 1, (1, 120)))
    check = Model(tmp_path, table.drop(columns="shop")).report["check"]
    assert (check["verdict"], check["passed"]) == ("worse", False)
    assert check["baseline"]["name"] == "the last value"
