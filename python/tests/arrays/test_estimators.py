"""The default handlers find the columns of scikit-learn's models by their names."""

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
SUMS = 1000 * ROWS["age"] + ROWS["net income"]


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


def ask(handler, body, kind="text/csv", **more):
    """The answer or its status with the text, and its headers."""
    head = {"content_type": kind, "accept": "", **more}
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
    assert ask(serve(LinearRegression().fit(ROWS, SUMS)), body, kind)[0] == pytest.approx([4050.5])


def test_positions_count_with_a_note_only_if_no_name_matches(serve):
    for rows in (ROWS.to_numpy(), ROWS):
        handler = serve(LinearRegression().fit(rows, SUMS))
        answer, headers = ask(handler, "x,y\n4,50")
        assert answer == pytest.approx([4050]) and "position" in headers["notes"]
        assert ask(handler, "4,50")[1] == {}
    refusal = ask(handler, "age,y\n4,50")[0]
    assert refusal.startswith("400") and "net income" in refusal


def test_names_that_are_numbers_are_no_row(serve):
    handler = serve(LinearRegression().fit(ROWS.set_axis(["2019", "2020"], axis=1), SUMS))
    assert ask(handler, "2020,2019\n50,4")[0] == pytest.approx([4050])


def test_a_pipeline_gets_its_texts_and_unknown_ones_are_counted(serve):
    rows = pandas.DataFrame({"id": range(4), "code": ["007", "7", "NA", None], "size": 1.0})
    encoder = OneHotEncoder(handle_unknown="ignore")
    texts = make_pipeline(SimpleImputer(strategy="constant", missing_values=numpy.nan), encoder)
    columns = make_column_transformer((texts, ["code"]), ("passthrough", ["size"]))
    handler = serve(make_pipeline(columns, LinearRegression()).fit(rows, [10, 20, 30, 60]))
    answer, headers = ask(handler, "size,code\n1,007\n1,7\n1,NA\n1,\n1,new")
    assert answer == pytest.approx([10, 20, 30, 60, 30])
    assert headers["unknown_categories"] == "code=1"


def test_the_layout_says_what_the_model_takes_and_answers(serve):
    model = LogisticRegression().fit(ROWS, ["no", "no", "yes", "yes"])
    found = ask(serve(model), "", is_layout=True)[0]
    assert [column["name"] for column in found["layout"]["columns"]] == list(ROWS)
    assert found["answers"] == {"kind": "classification", "class": 0, "classes": ["no", "yes"]}
    own = serve(model, "def input_fn(body, kind): pass")
    assert ask(own, "", is_layout=True)[0].startswith("404") and not own.reads_header


def test_a_predict_fn_gets_the_columns_in_the_order_of_its_model(serve):
    script = "def predict_fn(rows, model): return rows"
    handler = serve(LinearRegression().fit(ROWS, SUMS), script)
    assert ask(handler, "net income,age\n50,4") == ([[4, 50]], {})
    answer, headers = ask(handler, "id,age,net income\n1,4,50")
    assert answer == [[1, 4, 50]] and "positions count" in headers["notes"]


def test_the_attributes_of_a_class_of_the_user_mean_nothing(serve):
    script = """
class Model:
    feature_names, n_features_in_ = ["a", "b", "a * b"], 3
    def predict(self, rows): return rows.prod(axis=1)
def model_fn(folder): return Model()
"""
    handler = serve(None, script)
    assert (ask(handler, "2,3")[0], handler.layout) == ([6], None)


@pytest.mark.parametrize(
    ("kind", "body"),
    [
        ("text/csv", "9,70\n1,10\n4,20"),
        ("text/csv", "net income;age\n70;9\n10;1,0\n20;4"),
        ("application/json", "[[9, 70], [1, 10], [4, 20]]"),
    ],
)
@pytest.mark.parametrize("is_picked", [False, True])
def test_unknown_categories_that_are_numbers_are_counted(serve, kind, body, is_picked):
    encoder = OneHotEncoder(handle_unknown="ignore")
    if is_picked:
        encoder = make_column_transformer((encoder, ["age"]), remainder="passthrough")
    handler = serve(make_pipeline(encoder, LinearRegression()).fit(ROWS, SUMS))
    answer, headers = ask(handler, body, kind)
    assert (len(answer), headers.get("unknown_categories")) == (3, "age=2")
    assert ask(handler, "5,40")[1] == {}
