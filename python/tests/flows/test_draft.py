"""The flow that `automl` drafts, the rows that it gives, and the targets that it refuses."""

import datetime
import json
import random
import tempfile
from importlib import resources
from pathlib import Path

import numpy
import pytest

from cohort.algorithms.automl.prepared import attempt, prepare
from cohort.algorithms.flow.serve import Served
from cohort.algorithms.job import resolve
from cohort.files import Refusal
from cohort.flows.settings import tomllib

SCHEMA = resources.files("cohort.algorithms.automl").joinpath("schema.toml").read_text()
DEFAULTS = resolve(tomllib.loads(SCHEMA)["hyperparameters"], {})


def table(header, rows):
    return "\n".join([header, *(",".join(map(str, row)) for row in rows)]) + "\n"


def day(number):
    return datetime.date(2024, 1, 1) + datetime.timedelta(number)


def noise(count):
    draw = random.Random(count)
    return [round(draw.gauss(0, 1), 6) for _ in range(count)]


def with_target(values):
    return table("x,y", zip(noise(len(values) + 1), values, strict=False))


def warned(found):
    return {(it["column"], it["kind"]) for it in found.report["warnings"]}


@pytest.fixture
def run(tmp_path):
    def run(source, test=None, **settings):
        folder, paths = Path(tempfile.mkdtemp(dir=tmp_path)), {}
        for name, text in {"source": source, "test": test}.items():
            if text:
                paths[name] = folder / f"{name}.csv"
                paths[name].write_text(text)
        run.model = folder / "model"
        run.model.mkdir()
        usual = DEFAULTS | {"target": "y", "problem": None, "metric": None}
        return prepare(attempt, usual | settings, 0, paths, run.model)

    return run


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
        (["a", "b"] * 20, {"test": "x,y\n1,a.\n2,b.\n"}, "no row of the test has a class"),
    ],
)
def test_a_target_from_which_nothing_can_be_learnt_is_refused(run, values, settings, expected):
    with pytest.raises(Refusal, match=expected):
        run(with_target(values), **settings)


@pytest.mark.parametrize(
    ("values", "problem", "classes"),
    [
        ([0.5, 1.5] * 20, "binary", [0.5, 1.5]),
        (["True", "False"] * 20, "binary", ["false", "true"]),
        ([10, 9, 8] * 20, "multiclass", [8, 9, 10]),
        (noise(41), "regression", None),
    ],
)
def test_the_labels_of_a_test_table_are_those_of_training(run, values, problem, classes):
    found = run(with_target(values), with_target(values))
    assert (found.target.problem, found.classes) == (problem, classes)
    assert found.test.labels.tolist() == found.train.labels.tolist()
    assert warned(found) == {("", "duplicates")}


def test_a_raw_table_is_cleaned_and_requests_are_prepared_like_its_rows(run):
    draw, rows = random.Random(0), []
    for at in range(600):
        y, price = draw.choice(["no", "yes"]), draw.uniform(1, 3000)
        note = " ".join(draw.choices(["late", "quiet", "room", "dog", "cot"], k=5))
        codes = draw.choice(["02134", "10115"]), draw.randrange(5), draw.randrange(11)
        guests, is_member = draw.choice([1, 2, 3, ""]) if at else "two", draw.random() < 0.5
        dates, refund = (day(draw.randrange(300)) for _ in range(2)), price * (y == "yes")
        rows.append((at, *dates, f'"${price:,.2f}"', *codes, guests, is_member, note, refund, 1, y))
    header = "id,booked,arrival,price,zip,store_id,uv_index,guests,member,note,refund,hotel,y"
    found = run(table(header, rows + rows[:9]))
    assert warned(found) == {
        ("refund", "leak"),
        ("id", "identifier"),
        ("hotel", "constant"),
        ("guests", "type"),
        ("", "duplicates"),
    }
    assert found.report["rows"] == {"source": 609, "train": 480, "test": 120}
    sizes = {name: found.features.sizes[own[0]] for name, own in found.origins.items()}
    assert {name: it for name, it in sizes.items() if it} == {"zip": 2, "store_id": 5, "member": 2}

    # A spreadsheet has taken the zero from the postcodes.
    flow, body = Served(), table(header, rows).replace(",02134,", ",2134,")
    asked = found.features.of_rows(flow.decode(body.encode(), "text/csv", flow.load(run.model)))
    known = numpy.vstack([found.train.features, found.test.features])
    assert sorted(it.tobytes() for it in asked) == sorted(it.tobytes() for it in known)

    again = run(table(header, rows + rows[:9]), flow=json.dumps(tomllib.loads(found.file)))
    assert again.test.features.tobytes() == found.test.features.tobytes()
    assert ("refund", "leak") in warned(again)


def test_equal_rows_stay_if_they_are_different_cases(run):
    draw = random.Random(0)
    rows = [(draw.randrange(20, 80), int(draw.random() < 0.05)) for _ in range(600)]
    counts = run(table("age,y", rows)).report["rows"]
    assert counts["train"] + counts["test"] == 600


def test_a_rare_flag_is_not_constant(run):
    flags = (f"{int(it == 0)},{int(it == 1)},{int(it == 2)}" for it in range(40_000))
    found = run(table("a,b,c,y", zip(flags, noise(40_000), strict=True)))
    assert list(found.origins) == ["a", "b", "c"]


def test_a_leak_in_the_days_between_two_dates_is_named(run):
    draw = random.Random(0)
    cases = [(at, draw.choice([-3, 3])) for at in range(200)]
    text = table("due,closed,y", [(day(at), day(at + late), late > 0) for at, late in cases])
    assert warned(run(text)) == {("days from due to closed", "leak")}
    assert not warned(run(text, keep="due,closed"))


def test_a_split_by_time_tests_the_latest_rows_even_if_a_cell_is_no_date(run):
    rows = [(day(it), it + 0.5) for it in random.Random(0).sample(range(200), 200)]
    found = run(table("d,y", [*rows, ("soon", 0.25)]), split_time="d")
    assert found.train.labels.max() < found.test.labels.min()
    assert found.ranks.tolist() == found.train.labels.astype(int).tolist()


def test_groups_stay_together_also_if_a_later_step_stores_the_rows(run):
    text = table("user,x,y", [(f"u{at % 25}", it, at % 25) for at, it in enumerate(noise(100))])
    flow = tomllib.loads(run(text, split_group="user").file)
    flow["steps"].append({"type": "duplicates"})
    found = run(text, flow=json.dumps(flow))
    assert list(found.origins) == ["x"] and not {*found.train.labels} & {*found.test.labels}
    assert len({*zip(found.ranks, found.train.labels, strict=True)}) == len({*found.ranks}) == 20


def test_a_test_table_is_read_like_a_request(run):
    text = table("store_id,y", [(it % 3, "ab"[it % 2]) for it in range(40)])
    found = run(text, "store_id,y\n1.0,b\n7,c\n")
    assert found.test.labels.tolist() == [1, -1] and ("y", "classes") in warned(found)
    assert numpy.isnan(found.test.features[:, 0]).tolist() == [False, True]
    with pytest.raises(Refusal, match=r"the test table: .*expected a whole number"):
        run(text, "store_id,y\n1.5,a\n")
