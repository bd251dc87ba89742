"""Tests the flow (a file of table preparation steps) that `automl` generates, the rows that the flow produces, and
the targets that `automl` rejects.
"""

import datetime
import json
import random
import tempfile
from importlib import resources
from pathlib import Path

import numpy
import pytest

from cohort.algorithms.automl.prepared import prepare, prepare_table
from cohort.algorithms.flow.serve import Served
from cohort.algorithms.job import resolve_hyperparameters
from cohort.files import InputError
from cohort.flows.settings import tomllib

SCHEMA = resources.files("cohort.algorithms.automl").joinpath("schema.toml").read_text()
DEFAULTS = resolve_hyperparameters(tomllib.loads(SCHEMA)["hyperparameters"], {})


def to_csv(header, rows):
    return "\n".join([header, *(",".join(map(str, row)) for row in rows)]) + "\n"


def day(number):
    return datetime.date(2024, 1, 1) + datetime.timedelta(number)


def noise(count):
    rng = random.Random(count)
    return [round(rng.gauss(0, 1), 6) for _ in range(count)]


def csv_with_target(values):
    return to_csv("x,y", zip(noise(len(values) + 1), values, strict=False))


def warning_kinds(prepared):
    return {(warning["column"], warning["kind"]) for warning in prepared.report["warnings"]}


@pytest.fixture
def run(tmp_path):
    def run(source, test=None, **settings):
        folder = Path(tempfile.mkdtemp(dir=tmp_path))
        paths = {}
        for name, text in {"source": source, "test": test}.items():
            if text:
                paths[name] = folder / f"{name}.csv"
                options = settings.get("read_options", {}).get(name, {})
                paths[name].write_text(text, options.get("encoding"))

        run.model = folder / "model"
        run.model.mkdir()
        defaults = DEFAULTS | {"target": "y", "problem": None, "metric": None}
        return prepare(prepare_table, defaults | settings, 0, paths, run.model)

    return run


def test_only_a_resumed_job_reads_a_delta_table_as_plain_files(tmp_path):
    delta, model = tmp_path / "orders", tmp_path / "model"
    (delta / "_delta_log").mkdir(parents=True)
    model.mkdir()
    (delta / "a.csv").write_text("x,y\n" + "".join(f"{it},{it % 7}\n" for it in range(60)))
    settings = DEFAULTS | {"target": "y", "problem": None, "metric": None, "keep": "x"}

    for paths in ({"source": delta}, {"source": delta / "a.csv", "test": delta}):
        with pytest.raises(InputError, match="is a Delta table"):
            prepare(prepare_table, settings, 0, paths, model)

    resumed = settings | {"plain_tables": ["source"]}
    assert prepare(prepare_table, resumed, 0, {"source": delta}, model).report["rows"]["train"]


def test_declared_encodings_apply_to_both_tables(run):
    text = "x,y\n" + "".join(f"{it % 7},{'£€'[it % 2]}5\n" for it in range(60))
    options = {"encoding": "cp1252"}
    data = run(text, text, read_options={"source": options, "test": options})
    assert data.classes == ["£5", "€5"] and set(data.test.labels) == {0, 1}
    assert tomllib.loads(data.file)["source"]["encoding"] == "cp1252"


@pytest.mark.parametrize(
    ("values", "settings", "expected"),
    [
        (["a", "b"] * 20, {"target": "z"}, "there is no column `z`"),
        (["a"] * 40, {}, "has only one value"),
        (["a", "b"] * 3, {}, "has a value in 6 rows, expected at least 20"),
        ([f"u{it}" for it in range(40)], {}, "looks like an id"),
        (range(40), {}, "looks like an id.*--problem regression"),
        ([day(it % 2) for it in range(40)], {}, "has dates"),
        (["a", "b", "c"] * 20, {"problem": "binary"}, "has 3 classes"),
        (["a", "b"] * 20, {"metric": "r2"}, "does not consist of numbers"),
        ([*noise(200), "lots"], {}, "does not consist of numbers.*lots"),
        ([it * 1e200 for it in noise(41)], {}, "expected numbers up to 3e"),
        (["a", "b"] * 20, {"test": "x,y\n1,a.\n2,b.\n"}, "no test row has a class"),
    ],
)
def test_an_unlearnable_target_is_rejected(run, values, settings, expected):
    with pytest.raises(InputError, match=expected):
        run(csv_with_target(values), **settings)


@pytest.mark.parametrize(
    ("values", "problem", "classes"),
    [
        ([0.5, 1.5] * 20, "binary", [0.5, 1.5]),
        (["True", "False"] * 20, "binary", ["false", "true"]),
        ([10, 9, 8] * 20, "multiclass", [8, 9, 10]),
        (noise(41), "regression", None),
    ],
)
def test_a_test_table_uses_the_training_label_encoding(run, values, problem, classes):
    prepared = run(csv_with_target(values), csv_with_target(values))
    assert (prepared.target.problem, prepared.classes) == (problem, classes)
    assert prepared.test.labels.tolist() == prepared.train.labels.tolist()
    assert warning_kinds(prepared) == {("", "duplicates")}


def test_a_raw_table_is_cleaned_and_requests_are_prepared_like_its_rows(run):
    rng = random.Random(0)
    rows = []
    for index in range(600):
        y = rng.choice(["no", "yes"])
        price = rng.uniform(1, 3000)
        note = " ".join(rng.choices(["late", "quiet", "room", "dog", "cot"], k=5))
        codes = rng.choice(["02134", "10115"]), rng.randrange(5), rng.randrange(11)
        guests = rng.choice([1, 2, 3, ""]) if index else "two"
        is_member = rng.random() < 0.5
        dates = (day(rng.randrange(300)) for _ in range(2))
        refund = price * (y == "yes")
        rows.append(
            (index, *dates, f'"${price:,.2f}"', *codes, guests, is_member, note, refund, 1, y)
        )

    header = "id,booked,arrival,price,zip,store_id,uv_index,guests,member,note,refund,hotel,y"
    prepared = run(to_csv(header, rows + rows[:9]))
    assert warning_kinds(prepared) == {
        ("refund", "leak"),
        ("id", "identifier"),
        ("hotel", "constant"),
        ("guests", "type"),
        ("", "duplicates"),
    }
    assert prepared.report["rows"] == {"source": 609, "train": 480, "test": 120}
    sizes = {
        name: prepared.features.sizes[columns[0]] for name, columns in prepared.origins.items()
    }
    assert {name: size for name, size in sizes.items() if size} == {
        "zip": 2,
        "store_id": 5,
        "member": 2,
    }

    # Simulate a spreadsheet that dropped the leading zero of a postcode.
    flow = Served()
    body = to_csv(header, rows).replace(",02134,", ",2134,")
    request_features = prepared.features.encode_rows(
        flow.decode(body.encode(), "text/csv", flow.load(run.model))
    )
    table_features = numpy.vstack([prepared.train.features, prepared.test.features])
    assert sorted(row.tobytes() for row in request_features) == sorted(
        row.tobytes() for row in table_features
    )

    rerun = run(to_csv(header, rows + rows[:9]), flow=json.dumps(tomllib.loads(prepared.file)))
    assert rerun.test.features.tobytes() == prepared.test.features.tobytes()
    assert ("refund", "leak") in warning_kinds(rerun)


def test_coincidentally_equal_rows_are_not_deduplicated(run):
    rng = random.Random(0)
    rows = [(rng.randrange(20, 80), int(rng.random() < 0.05)) for _ in range(600)]
    counts = run(to_csv("age,y", rows)).report["rows"]
    assert counts["train"] + counts["test"] == 600


def test_a_rare_flag_is_not_constant(run):
    flags = (f"{int(it == 0)},{int(it == 1)},{int(it == 2)}" for it in range(40_000))
    prepared = run(to_csv("a,b,c,y", zip(flags, noise(40_000), strict=True)))
    assert list(prepared.origins) == ["a", "b", "c"]


def test_leakage_through_a_date_difference_is_reported(run):
    rng = random.Random(0)
    cases = [(index, rng.choice([-3, 3])) for index in range(200)]
    text = to_csv(
        "due,closed,y", [(day(index), day(index + delay), delay > 0) for index, delay in cases]
    )
    assert warning_kinds(run(text)) == {("days from due to closed", "leak")}
    assert not warning_kinds(run(text, keep="due,closed"))


def test_a_time_split_holds_out_the_latest_rows_despite_an_invalid_date(run):
    rows = [(day(it), it + 0.5) for it in random.Random(0).sample(range(200), 200)]
    prepared = run(to_csv("d,y", [*rows, ("soon", 0.25)]), split_time="d")
    assert prepared.train.labels.max() < prepared.test.labels.min()
    assert prepared.ranks.tolist() == prepared.train.labels.astype(int).tolist()


def test_groups_stay_together_even_if_a_later_step_materializes_the_rows(run):
    text = to_csv(
        "user,x,y", [(f"u{index % 25}", it, index % 25) for index, it in enumerate(noise(100))]
    )
    flow = tomllib.loads(run(text, split_group="user").file)
    flow["steps"].append({"type": "duplicates"})
    prepared = run(text, flow=json.dumps(flow))
    assert list(prepared.origins) == ["x"] and not {*prepared.train.labels} & {
        *prepared.test.labels
    }
    assert (
        len({*zip(prepared.ranks, prepared.train.labels, strict=True)})
        == len({*prepared.ranks})
        == 20
    )


def test_a_test_table_is_read_like_a_request(run):
    text = to_csv("store_id,y", [(it % 3, "ab"[it % 2]) for it in range(40)])
    prepared = run(text, "store_id,y\n1.0,b\n7,c\n")
    assert prepared.test.labels.tolist() == [1, -1] and ("y", "classes") in warning_kinds(prepared)
    assert numpy.isnan(prepared.test.features[:, 0]).tolist() == [False, True]

    with pytest.raises(InputError, match=r"the test table: .*expected a whole number"):
        run(text, "store_id,y\n1.5,a\n")
