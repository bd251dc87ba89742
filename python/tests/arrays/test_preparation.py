"""Tests hyperparameters and the preparation of training tables and requests for library algorithms such as
LightGBM.
"""

import copy
import json
import math
import random
import threading
import tomllib
from concurrent.futures import ThreadPoolExecutor
from importlib import resources
from types import SimpleNamespace

import pytest

from cohort import boosting
from cohort.algorithms import job, pictures, tables
from cohort.algorithms.job import Channel
from cohort.algorithms.preparation import Preparation
from cohort.serving.formats import RequestError, read_rows
from cohort.serving.tables import take_headers

# A preparation in the format that release a4043d3 stored. Column 2 of 4 is the label, and columns 1 and 3 are the
# features.
LEGACY_PREPARATION = Preparation(
    ["id", "age", "buys", "city"], 4, 2, [1, 3], [None, ["7", "a, b"]], ["n", "y"]
)


@pytest.fixture
def train(tmp_path):
    """Reads a file for training. Returns the stored preparation, the rows and the log.

    A preparation describes how columns become features. `is_requested` marks a job created through the SageMaker
    API.
    """

    def train(
        content,
        is_requested=False,
        target=tables.AUTO,
        name="train.csv",
        content_type="",
        **options,
    ):
        path = tmp_path / name
        log = []
        path.parent.mkdir(exist_ok=True)
        path.write_bytes(content if isinstance(content, bytes) else content.encode())

        channels = {"train": Channel("train", tmp_path, content_type, False)}
        mock_job = SimpleNamespace(log=log.append, is_requested=is_requested, channels=channels)
        reader = tables.TableReader(options, target, lambda it: [it], mock_job)
        rows = reader.read("train", [path], tmp_path)
        reader.preparation.save(tmp_path)
        take_headers()
        return Preparation.load(tmp_path), rows, "\n".join(log)

    return train


def parse_request(preparation, body, kind="text/csv"):
    return json.loads(
        json.dumps(preparation.request(body.encode(), kind).tolist()).replace("NaN", "null")
    )


def test_a_table_of_strings_needs_a_known_name_or_its_header_setting(train):
    text = "plan,town\nbasic,Bern\nplus,Bonn\n"
    with pytest.raises(SystemExit, match="header=present"):
        train(text, label="1")

    assert len(train(text, label="plan")[1].labels) == 2
    for header, row_count in (("present", 2), ("absent", 3)):
        _, rows, _ = train(text, content_type=f"text/csv; header={header}", label="1")
        assert len(rows.labels) == row_count


def test_a_spreadsheet_export_and_its_requests_parse_to_the_same_values(train):
    text = (
        "Flats\n\nArea;Town;Rent\n" + "980;Тверь;7,5\n1.250;Москва;12,5\n" * 10 + "Total;;200,0\n"
    )
    text = text.replace("Total;;200,0", "22.300;Total;200,0")
    model, rows, log = train(
        text.encode("cp1251"), content_type="text/csv; charset=cp1251", label="rent"
    )

    assert rows.features[:2].tolist() == [[980, 1], [1250, 0]]
    assert rows.labels.tolist() == [7.5, 12.5] * 10
    assert "total" in log.lower()

    assert parse_request(model, "TOWN;AREA\nМосква;1.250") == [[1250, 0]]
    assert parse_request(model, '{"Area": 1.25, "Town": "Тверь"}', "application/json") == [
        [1.25, 1]
    ]


@pytest.mark.parametrize("declared", ["code", "1"])
def test_codes_stay_text_as_categories_and_as_classes(train, declared):
    text = "code,region,label\n" + "38.1,NA,007\n38.10,EU,07\n38.100,,7\n" * 3
    model, rows, _ = train(text, categorical_columns=declared)
    assert model.categories == [["38.1", "38.10", "38.100"], ["EU", "NA"]]
    assert (model.labels, rows.labels[:3].tolist()) == (["007", "07", "7"], [0, 1, 2])
    assert parse_request(model, "38.10,NA\n38.1,") == [[1, 1], [0, None]]


@pytest.mark.parametrize("time", ["", " 10:30"])
def test_dates_as_categories_get_a_warning(train, time):
    text = "day,label\n" + "".join(f"2024-01-{day}{time},{day % 2}\n" for day in range(10, 20))
    (warning,) = [it for it in train(text)[2].splitlines() if it.startswith("warning:")]
    assert all(it in warning for it in ("`day`", "10 categories", "`dates`", "ignored_columns"))
    assert "warning:" not in train(text, categorical_columns="day")[2]


def test_unknown_categories_are_counted_but_case_variants_are_not(train):
    model, _, _ = train("größe,town,label\n" + "S,Bern,1\nM,Köln,0\n" * 5 + "S,BERN,1\n")
    assert model.categories == [["M", "S"], ["Bern", "Köln"]]
    assert parse_request(model, "S,BERN\nXL,Rom\n,Oslo") == [[1, 0], [None, None], [None, None]]
    assert take_headers()["unknown_categories"] == "gr%C3%B6%C3%9Fe=1, town=2"
    assert take_headers() == {}


def test_integer_and_boolean_columns_still_accept_other_numeric_values(train):
    model, _, _ = train("n,flag,label\n1,true,True\n2,false,False\n")
    assert (model.labels, parse_request(model, "1.5,1\n2,False")) == ([0, 1], [[1.5, 1], [2, 0]])
    assert parse_request(LEGACY_PREPARATION, "True,7") == [[1, 0]]


def test_only_sagemaker_jobs_read_zero_padded_codes_as_numbers_and_ignore_partitions(train):
    text = "1.5,01\n2.5,02\n"
    name = "year=2024/part.csv"
    assert train(text, is_requested=True, name=name)[1].features.tolist() == [[1], [2]]
    model, rows, _ = train("label,month\n" + text, name=name)
    assert (model.categories, rows.features.tolist()) == (
        [["01", "02"], None],
        [[0, 2024], [1, 2024]],
    )


@pytest.mark.parametrize(
    ("line", "target", "words"),
    [
        ("1,5 kg", tables.AUTO, r"line 12.*categorical_columns"),
        (",5", tables.AUTO, "line 12: the label is empty"),
        ("many,5", tables.NUMBERS, "`many`.*line 12"),
        ("1,1e39", tables.AUTO, "line 12: column `size`"),
    ],
)
def test_an_invalid_cell_is_reported_with_its_line(train, line, target, words):
    with pytest.raises(SystemExit, match=words):
        train("label,size\n" + "1,2\n0,3\n" * 5 + line, target=target)


def test_instances_with_different_files_agree_on_column_types(tmp_path):
    texts = ["label,code,size\n1,007,NA\n0,7,NA\n", "label,code,size\n1,7,2\n0,8,2.5\n"]
    barrier = threading.Barrier(2, timeout=60)
    shared = [None, None]

    def read(rank):
        def gather(value):
            shared[rank] = copy.deepcopy(value)
            barrier.wait()
            gathered = copy.deepcopy(shared)
            barrier.wait()
            return gathered

        (path := tmp_path / f"{rank}.csv").write_text(texts[rank])
        mock_job = SimpleNamespace(log=print, is_requested=False)
        reader = tables.TableReader({}, tables.AUTO, gather, mock_job)
        rows = reader.read("train", [path], tmp_path)
        return reader.preparation.categories, json.dumps(rows.features.tolist())

    with ThreadPoolExecutor(2) as pool:
        first, second = pool.map(read, range(2))

    assert first == ([["007", "7", "8"], None], "[[0.0, NaN], [1.0, NaN]]")
    assert second == (first[0], "[[1.0, 2.0], [2.0, 2.5]]")


def hyperparameter_schema(folder):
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
def test_a_legacy_model_still_reads_every_request_format(kind, body):
    rows = LEGACY_PREPARATION.request(body.encode(), kind).tolist()
    assert json.dumps(rows) == json.dumps([[1.5, 1.0], [math.nan, 0.0], [2.0, math.nan]])


@pytest.mark.parametrize(
    ("body", "words"),
    [
        ("1,a\nold,a", "column `age`: it has `old`.*line 2"),
        ("$7,a", "earlier release cannot read amounts"),
        ("7 %;a", "earlier release cannot read amounts"),
        ("1", "found 1 columns, expected 2"),
        ("1,a\n1,2,a", "has 2 cells, expected 3"),
        ("age,city,age\n1,a,2", "two columns named `age`"),
        ("inf,a", "expected a number"),
        ("\n", "no rows"),
    ],
)
def test_an_invalid_request_gets_a_specific_error(body, words):
    with pytest.raises(RequestError, match=words):
        LEGACY_PREPARATION.request(body.encode(), "text/csv")


@pytest.mark.parametrize("read", [Preparation([], 2, 0, [1], [None], None).request, read_rows])
def test_a_blank_line_in_a_single_column_is_a_missing_value(read):
    for body in (b'1\n""\n3', b'1\r\r\n""\r\r\n3\r\r\n\n'):
        assert json.dumps(read(body, "text/csv").tolist()) == "[[1.0], [NaN], [3.0]]"

    for body, line in ((b"1\n\n3", 2), (b"\r\n2\r\n", 1), (b"1\r2\r \r4", 3)):
        take_headers()
        rows = read(body, "text/csv")
        assert len(rows) == len(body.splitlines()) and math.isnan(rows[line - 1, 0])
        assert f"missing value: request, line {line}" in take_headers()["notes"]


def test_a_legacy_model_does_not_parse_thousands_separators():
    model = Preparation([], 3, 0, [1, 2], [None, None], None)
    assert parse_request(model, "1.250;2,5") == parse_request(model, "1,250;2.5") == [[1.25, 2.5]]
    # The other cells in a column do not affect how a number is parsed.
    assert parse_request(model, "2,5;1.5\n1.250;1,250\n7.5;NA") == [
        [2.5, 1.5],
        [1.25, 1.25],
        [7.5, None],
    ]


def test_an_empty_last_cell_is_a_missing_value():
    assert json.dumps(read_rows(b"1,\n2,", "text/csv").tolist()) == "[[1.0, NaN], [2.0, NaN]]"


def test_a_random_body_is_parsed_or_rejected_with_400():
    rng = random.Random(1)
    fragments = [*'1,;"[]{}:\n\r\0 ', "age", "city", '"age"', '"features"', "null", "1e999"]
    for _ in range(3000):
        body = "".join(rng.choices(fragments, k=rng.randint(0, 9))).encode()
        for kind in ("text/csv", "application/json", "application/jsonlines"):
            try:
                assert LEGACY_PREPARATION.request(body, kind).shape[1] == 2
            except RequestError as error:
                assert error.args[0] == 400


def test_long_numbers_stay_different_categories(train):
    model, _, _ = train(
        "id,label\n9007199254740993,a\n9007199254740992,b", categorical_columns="id"
    )
    assert parse_request(model, "[[9007199254740993], [9007199254740992]]", "application/json") == [
        [1],
        [0],
    ]


def test_hyperparameters_are_typed_and_all_errors_are_reported():
    resolved = job.resolve_hyperparameters(
        hyperparameter_schema("lightgbm"), {"num_leaves": "8.0", "is_unbalance": "True"}
    )
    assert [resolved[it] for it in ("num_leaves", "is_unbalance", "metric")] == [8, True, None]
    with pytest.raises(ValueError, match="did you mean `max_depth`.*`2`, expected a number from"):
        job.resolve_hyperparameters(
            hyperparameter_schema("lightgbm"), {"max_dept": "1", "learning_rate": "2"}
        )


def test_the_xgboost_schema_matches_what_its_image_accepts():
    schema = hyperparameter_schema("xgboost")
    assert boosting.PARAMETER_RULES.keys() - schema.keys() == {"_tuning_objective_metric"}
    for name, rule in schema.items():
        for value in [*rule.get("range", ()), *rule.get("options", ())]:
            assert boosting.satisfies_rule(str(value), boosting.PARAMETER_RULES.get(name, "")), (
                name,
                value,
            )


def test_a_confusion_matrix_merges_the_rarest_classes():
    truth = [*range(60), *range(11, 60)]
    matrix = pictures.confusion_matrix_chart("test", truth, truth, list(map(str, range(60))))
    assert matrix["labels"] == [*map(str, range(11, 60)), "others"]
    assert [matrix["counts"][index][index] for index in (0, -1)] == [2, 11]


def test_a_data_frame_index_in_a_request_is_ignored():
    rows = read_rows(b",b,a\n0,1,2\n1,3,4\n", "text/csv", names=["a", "b"])
    assert rows.tolist() == [[2, 1], [4, 3]]
