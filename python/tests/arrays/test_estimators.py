"""Tests that the default handlers match request columns to a scikit-learn model's features by name."""

import json
import pickle
import sys

import numpy
import pandas
import pytest
from sklearn.compose import make_column_transformer
from sklearn.impute import SimpleImputer
from sklearn.linear_model import LinearRegression, LogisticRegression
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import OneHotEncoder

from cohort.serving.handler import Handler

pytestmark = pytest.mark.filterwarnings("ignore:X does not have valid feature names")
ROWS = pandas.DataFrame({"age": [1, 2, 3, 5], "net income": [70, 10, 40, 20]})
TARGETS = 1000 * ROWS["age"] + ROWS["net income"]


@pytest.fixture
def serve(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", [*sys.path])

    def serve(model, script=""):
        (tmp_path / "model.pkl").write_bytes(pickle.dumps(model))
        if script:
            (tmp_path / "inference.py").write_text(script)
        return Handler(tmp_path)

    return serve


def send_request(handler, body, kind="text/csv", **extra_fields):
    """Returns the parsed response (or the status and message of an error), and the response headers."""
    head = {"content_type": kind, "accept": "", **extra_fields}
    ((status, (text, _)),) = handler.answer([(head, body.encode())])
    return json.loads(text) if status == 200 else f"{status} {text}", head.get("reply", {})


@pytest.mark.parametrize(
    ("kind", "body"),
    [
        ("text/csv", "4,50.5"),
        ("text/csv", "net income,age\n50.5,4"),
        ("text/csv", "ID;NET_INCOME;AGE\nx;50,5;4"),
        ("text/csv; exact=1; header=present", "age,net income\n4,50.5\n"),
        ("application/json", '{"instances": [[4, 50.5]]}'),
        ("application/json", '{"instances": [{"net income": 50.5, "age": 4}]}'),
        ("application/jsonlines", '{"net income": 50.5, "age": 4}'),
    ],
)
def test_columns_are_found_by_name(serve, kind, body):
    assert send_request(serve(LinearRegression().fit(ROWS, TARGETS)), body, kind)[
        0
    ] == pytest.approx([4050.5])


def test_columns_are_matched_by_position_only_if_one_side_has_no_names(serve):
    handler = serve(LinearRegression().fit(ROWS.to_numpy(), TARGETS))
    response, headers = send_request(handler, "x,y\n4,50")
    assert response == pytest.approx([4050]) and "position" in headers["notes"]
    assert send_request(handler, "4,50")[1] == {}

    handler = serve(LinearRegression().fit(ROWS, TARGETS))
    assert send_request(handler, "4,50")[1] == {}
    error = send_request(handler, "x,y\n4,50")[0]
    assert error.startswith("400") and "`x`, `y`, expected `age`, `net income`" in error

    error = send_request(handler, "age,y\n4,50")[0]
    assert error.startswith("400") and "net income" in error


def test_a_numeric_header_is_not_read_as_data(serve):
    handler = serve(LinearRegression().fit(ROWS.set_axis(["2019", "2020"], axis=1), TARGETS))
    assert send_request(handler, "2020,2019\n50,4")[0] == pytest.approx([4050])


def test_a_pipeline_gets_raw_strings_and_unknown_categories_are_counted(serve):
    rows = pandas.DataFrame({"id": range(4), "code": ["007", "7", "NA", None], "size": 1.0})
    encoder = OneHotEncoder(handle_unknown="ignore")
    text_pipeline = make_pipeline(
        SimpleImputer(strategy="constant", missing_values=numpy.nan), encoder
    )
    columns = make_column_transformer((text_pipeline, ["code"]), ("passthrough", ["size"]))
    handler = serve(make_pipeline(columns, LinearRegression()).fit(rows, [10, 20, 30, 60]))

    response, headers = send_request(handler, "size,code\n1,007\n1,7\n1,NA\n1,\n1,new")
    assert response == pytest.approx([10, 20, 30, 60, 30])
    assert headers["unknown_categories"] == "code=1"


def test_the_layout_describes_the_inputs_and_outputs(serve):
    model = LogisticRegression().fit(ROWS, ["no", "no", "yes", "yes"])
    description = send_request(serve(model), "", is_layout=True)[0]
    assert [column["name"] for column in description["layout"]["columns"]] == list(ROWS)
    assert description["answers"] == {
        "kind": "classification",
        "class": 0,
        "classes": ["no", "yes"],
    }

    custom_handler = serve(model, "def input_fn(body, kind): pass")
    assert (
        send_request(custom_handler, "", is_layout=True)[0].startswith("404")
        and not custom_handler.reads_header
    )


def test_a_predict_fn_gets_the_columns_in_the_order_of_its_model(serve):
    script = "def predict_fn(rows, model): return rows"
    handler = serve(LinearRegression().fit(ROWS, TARGETS), script)
    assert send_request(handler, "net income,age\n50,4") == ([[4, 50]], {})
    assert send_request(handler, "earned,years\n50,4")[0].startswith("400 found the columns")
    response, headers = send_request(handler, "id,age,net income\n1,4,50")
    assert response == [[1, 4, 50]] and "positions count" in headers["notes"]


def test_feature_attributes_of_a_custom_class_are_ignored(serve):
    script = """
class Model:
    feature_names, n_features_in_ = ["a", "b", "a * b"], 3
    def predict(self, rows): return rows.prod(axis=1)
def model_fn(folder): return Model()
"""
    handler = serve(None, script)
    assert (send_request(handler, "2,3")[0], handler.layout) == ([6], None)


@pytest.mark.parametrize(
    ("kind", "body"),
    [
        ("text/csv", "9,70\n1,10\n4,20"),
        ("text/csv", "net income;age\n70;9\n10;1,0\n20;4"),
        ("application/json", "[[9, 70], [1, 10], [4, 20]]"),
    ],
)
@pytest.mark.parametrize("is_picked", [False, True])
def test_unknown_numeric_categories_are_counted(serve, kind, body, is_picked):
    encoder = OneHotEncoder(handle_unknown="ignore")
    if is_picked:
        encoder = make_column_transformer((encoder, ["age"]), remainder="passthrough")
    handler = serve(make_pipeline(encoder, LinearRegression()).fit(ROWS, TARGETS))

    response, headers = send_request(handler, body, kind)
    assert (len(response), headers.get("unknown_categories")) == (3, "age=2")
    assert send_request(handler, "5,40")[1] == {}
