"""The hyperparameters of libraries, and the preparation of their requests."""

import json
import math
import random
import tomllib
from importlib import resources

import pytest

from cohort import boosting
from cohort.algorithms import job, pictures
from cohort.algorithms.preparation import Preparation, category
from cohort.serving.formats import Refused, read_rows

PEOPLE = Preparation(["id", "age", "buys", "city"], 4, 2, [1, 3], [None, ["7", "a, b"]], ["n", "y"])


def rules(folder):
    text = resources.files(f"cohort.algorithms.{folder}").joinpath("schema.toml").read_text()
    return tomllib.loads(text)["hyperparameters"]


@pytest.mark.parametrize(
    ("kind", "body"),
    [
        ("text/csv", '1.5,"a, b"\n,07\n2,new'),
        ("text/csv", 'x,1.5,"a, b"\r\nx,NA,7.0\r\n\r\nx,2,'),
        ("text/csv", "x;1,5;y;a, b\nx;;n;7\nx;2;n;new"),
        ("text/csv", '\ufeffcity,more,age\n"a, b",0,1.5\n7,0,\nnew,0,2'),
        ("application/json", '{"instances": [[1.5, "a, b"], {"features": [null, 7]}, [2, null]]}'),
        ("application/jsonlines", '{"city": "a, b", "age": 1.5}\n["", "7"]\n\n[2, 8]'),
    ],
)
def test_all_forms_of_a_request_give_the_same_rows(kind, body):
    found = PEOPLE.request(body.encode(), kind).tolist()
    assert json.dumps(found) == json.dumps([[1.5, 1.0], [math.nan, 0.0], [2.0, math.nan]])


@pytest.mark.parametrize(
    ("body", "words"),
    [
        ("1,a\nold,a", "row 2: column `age` has `old`"),
        ("1", "found 1 columns, expected 2"),
        ("1,a\n1,2,a", "from 2 to 3 columns"),
        ("age,city,age\n1,a,2", "two columns are named `age`"),
        ("inf,a", "expected a number"),
        ("\n", "no rows"),
    ],
)
def test_a_wrong_request_is_told_why(body, words):
    with pytest.raises(Refused, match=words):
        PEOPLE.request(body.encode(), "text/csv")


@pytest.mark.parametrize("read", [Preparation([], 2, 0, [1], [None], None).request, read_rows])
def test_a_blank_line_in_one_column_shifts_no_answer(read):
    for body in (b'1\n""\n3', b'1\r\r\n""\r\r\n3\r\r\n\n'):
        assert json.dumps(read(body, "text/csv").tolist()) == "[[1.0], [NaN], [3.0]]"
    for body, line in ((b"1\n\n3", 2), (b"\r\n2\r\n", 1), (b"1\r2\r \r4", 3)):
        with pytest.raises(Refused, match=f"line {line} is blank"):
            read(body, "text/csv")


def test_any_body_is_answered_or_refused():
    draw = random.Random(1)
    pieces = [*'1,;"[]{}:\n\r\0 ', "age", "city", '"age"', '"features"', "null", "1e999"]
    for _ in range(3000):
        body = "".join(draw.choices(pieces, k=draw.randint(0, 9))).encode()
        for kind in ("text/csv", "application/json", "application/jsonlines"):
            try:
                assert PEOPLE.request(body, kind).shape[1] == 2
            except Refused as refused:
                assert refused.args[0] == 400


def test_long_numbers_stay_different_categories():
    assert category("9007199254740993") != category("9007199254740992")


def test_hyperparameters_get_their_types_and_all_mistakes_are_named():
    found = job.resolve(rules("lightgbm"), {"num_leaves": "8.0", "is_unbalance": "True"})
    assert [found[it] for it in ("num_leaves", "is_unbalance", "metric")] == [8, True, None]
    with pytest.raises(ValueError, match="did you mean `max_depth`.*`2`, expected a number from"):
        job.resolve(rules("lightgbm"), {"max_dept": "1", "learning_rate": "2"})


def test_the_schema_of_xgboost_has_what_its_image_takes():
    listed = rules("xgboost")
    assert boosting.RULES.keys() - listed.keys() == {"_tuning_objective_metric"}
    for name, rule in listed.items():
        for value in [*rule.get("range", ()), *rule.get("options", ())]:
            assert boosting.obeys(str(value), boosting.RULES.get(name, "")), (name, value)


def test_a_confusion_matrix_joins_the_rarest_classes():
    truth = [*range(60), *range(11, 60)]
    found = pictures.confusion("test", truth, truth, list(map(str, range(60))))
    assert found["labels"] == [*map(str, range(11, 60)), "others"]
    assert [found["counts"][at][at] for at in (0, -1)] == [2, 11]
