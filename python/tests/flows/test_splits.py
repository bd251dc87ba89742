"""Tests how `automl` splits a table with copies, groups and times, and how it reads ids, classes and weights."""

import json

import numpy
import pytest
import test_draft
from test_draft import csv_with_target, day, noise, to_csv, warning_kinds

from cohort.algorithms.automl import sampling
from cohort.algorithms.automl.search import SET_ASIDE, assign_folds
from cohort.files import InputError
from cohort.flows.settings import tomllib

# The fixture that prepares a table.
run = test_draft.run


def random_rows(count, seed=0):
    """Returns three measurements and a random class."""
    rng = numpy.random.default_rng(seed)
    return [(*rng.normal(50, 10, 3).round(3).tolist(), rng.integers(2)) for _ in range(count)]


def with_ids(rows, header="id,a,b,c,y", make_id=lambda index: index):
    return to_csv(header, ((make_id(index), *row) for index, row in enumerate(rows)))


def folds_of(data):
    context = data.train.context
    copies, groups = context.get("copy"), context.get("group")
    has_classes = bool(data.classes)
    return assign_folds(data.train.labels, has_classes, data.method, data.ranks, 0, copies, groups)


def assert_rows_stay_together(data, columns=slice(None)):
    def distinct(features):
        return {row.tobytes() for row in features[:, columns]}

    train = data.train.features
    assert distinct(train).isdisjoint(distinct(data.test.features))
    folds = folds_of(data)
    for fold in range(folds.max() + 1):
        is_fitted = (folds != fold) & (folds != SET_ASIDE)
        assert distinct(train[folds == fold]).isdisjoint(distinct(train[is_fitted]))


@pytest.mark.parametrize("repeats", [2, 12])
def test_copies_under_new_ids_stay_together(run, repeats):
    text = with_ids(random_rows(100) * repeats)
    data = run(text)
    assert_rows_stay_together(data)
    assert len(data.test.labels) == 20 * repeats
    assert warning_kinds(data) == {("id", "identifier"), ("", "duplicates")}

    # A flow from an earlier release says nothing about copies.
    steps = [{"type": "drop", "columns": ["id"]}, {"type": "split", "method": "stratified"}]
    assert_rows_stay_together(run(text, flow=json.dumps({"steps": steps})))


def test_copies_are_found_beside_a_serial_number_that_is_kept(run):
    serials = numpy.random.default_rng(0).integers(10**9, size=200)
    data = run(with_ids(random_rows(100) * 2, "claim,a,b,c,y", serials.__getitem__))
    assert_rows_stay_together(data, slice(1, None))


def test_copies_are_found_beside_the_name_of_their_export(run):
    data = run(with_ids(random_rows(100) * 2, "export,a,b,c,y", lambda index: "AB"[index // 100]))
    assert_rows_stay_together(data, slice(1, None))


def test_copies_with_another_target_stay_together(run):
    rows = [row[:3] for row in random_rows(100)] * 2
    assert_rows_stay_together(
        run(with_ids((*it, y) for it, y in zip(rows, noise(200), strict=True)))
    )


def test_copies_in_a_large_table_stay_together(run, monkeypatch):
    monkeypatch.setattr(sampling, "SHARD_ROW_RANGE", (400, 400))
    data = run(with_ids(random_rows(1500) * 2))
    train = data.shards.load(range(data.shards.count), "features")
    assert data.report["rows"] == {"source": 3000, "train": 2400, "test": 600}
    assert {it.tobytes() for it in train}.isdisjoint(it.tobytes() for it in data.test.features)


def test_copies_in_other_groups_leave_the_test(run):
    rows = random_rows(200)
    text = with_ids(rows + rows[:60], "user,a,b,c,y", lambda index: f"u{index // 2}")
    data = run(text, split_group="user")
    assert_rows_stay_together(data)
    assert "so the test loses" in data.report["warnings"][0]["message"]


def categorical_rows(shape, count, seed=0):
    rng = numpy.random.default_rng(seed)
    cells = rng.integers(shape, size=(count, len(shape)))
    labels = cells.sum(axis=1) + rng.normal(size=count) > sum(shape) / 2
    return [(*(f"v{it}" for it in row), y) for row, y in zip(cells, labels, strict=True)]


@pytest.mark.parametrize("shape", [(2, 2, 4), (25, 2), (200,), (5, 5, 5, 5), (2,) * 8])
def test_rows_that_are_equal_by_chance_are_no_copies(run, shape):
    header = ",".join(f"x{it}" for it in range(len(shape))) + ",y"
    source, test = (to_csv(header, categorical_rows(shape, 1500, it)) for it in (0, 1))
    names = header.removesuffix(",y")
    for data in (run(source, keep=names), run(source, test, keep=names)):
        assert "copy" not in data.train.context and ("", "duplicates") not in warning_kinds(data)


def test_one_hot_columns_are_no_copies(run):
    rng = numpy.random.default_rng(0)
    cells = numpy.eye(5, dtype=int)[rng.integers(5, size=(2000, 3))].reshape(2000, -1)
    rows = ((*row, row[0] ^ row[5]) for row in cells)
    assert not warning_kinds(run(to_csv(",".join("abcdefghijklmnoy"), rows)))


def test_a_categorical_table_that_was_imported_twice_has_copies(run):
    data = run(with_ids(categorical_rows((4, 4, 3), 300) * 2))
    _, sizes = numpy.unique(data.train.context["copy"], return_counts=True)
    assert set(sizes) == {2} and len(sizes) == 240


def test_a_few_copies_in_a_test_table_are_marked(run):
    rows = random_rows(200)
    data = run(with_ids(rows), with_ids(rows[:3] + random_rows(50, 1), make_id=lambda it: 900 + it))
    assert numpy.flatnonzero(data.test_copies).tolist() == [0, 1, 2]
    assert ("", "duplicates") in warning_kinds(data)


def visits(name, first=0):
    """Returns five visits of 60 patients, who each have their own measurements."""
    jitter = iter(noise(900))
    rows = (
        (f"p{first + index}", *(round(it + next(jitter) / 5, 3) for it in row[:3]), row[3])
        for index, row in enumerate(random_rows(60, first))
        for _ in range(5)
    )
    return to_csv(f"{name},a,b,c,y", rows)


def candidates(data):
    return [(it.kind, it.name) for it in data.split_candidates]


def test_an_entity_is_noticed_under_any_name_even_if_it_is_dropped(run):
    assert candidates(run(visits("ref"), ignore="ref")) == [("group", "ref")]
    assert candidates(run(visits("ref"), split_group="ref")) == []

    towns = ((f"t{index % 30}", *row) for index, row in enumerate(random_rows(300)))
    assert candidates(run(to_csv("town,a,b,c,y", towns))) == []


@pytest.mark.parametrize("settings", [{}, {"ignore": "ref"}])
def test_an_entity_matters_only_if_the_test_table_shares_it(run, settings):
    assert candidates(run(visits("ref"), visits("ref", 30), **settings)) == [("group", "ref")]
    assert candidates(run(visits("ref"), visits("ref", 60), **settings)) == []
    data = run(visits("ref"), visits("ref", 30), split_group="ref")
    assert ("", "group") in warning_kinds(data)


@pytest.mark.parametrize("stagger", [0, 3])
def test_a_split_by_group_and_time_keeps_both_apart(run, stagger):
    # The target encodes the group and the time.
    rows = [
        (f"u{user}", day(time), 1000 * user + time + 0.5)
        for user in range(40)
        for time in range(stagger * user, stagger * user + 20)
    ]
    text = to_csv(
        "user,day,x,y", ((*it[:2], x, it[2]) for it, x in zip(rows, noise(800), strict=True))
    )
    data = run(text, split_group="user", split_time="day")
    folds = folds_of(data)
    labels = data.train.labels

    for earlier, later in [(labels, data.test.labels), (labels[folds == -1], labels[folds == 0])]:
        assert set(earlier // 1000).isdisjoint(later // 1000)
        assert (earlier % 1000).max() < (later % 1000).min()
        assert len(later) / (len(later) + len(earlier)) == pytest.approx(0.2, abs=0.04)
    assert ("", "split") in warning_kinds(data)
    assert len(run(text, text, split_group="user", split_time="day").train.labels) == 800


@pytest.mark.parametrize("spelling", ["{}", "{}.0", "{}e0", "{:02}"])
def test_the_spelling_of_a_number_decides_neither_class_nor_id(run, spelling):
    rows = (
        (spelling.format(1000 + it), x, spelling.format(it % 3)) for it, x in enumerate(noise(90))
    )
    data = run(to_csv("n,x,y", rows))
    assert data.target.problem == "multiclass" and warning_kinds(data) == {("n", "identifier")}

    quantities = csv_with_target([spelling.format(it * 7 % 120) for it in range(300)])
    assert run(quantities).target.problem == "regression"
    with pytest.raises(InputError, match="looks like an id"):
        run(csv_with_target([spelling.format(it) for it in range(40)]))


@pytest.mark.parametrize(
    ("cells", "classes"),
    [
        (["12E3", "14E1", "27E2"], ["12E3", "14E1", "27E2"]),
        (["02134", "10115"], ["02134", "10115"]),
        (["1", "01", "1.0", "2", "2e0"], [1, 2]),
    ],
)
def test_codes_keep_their_spelling_and_equal_numbers_are_one_class(run, cells, classes):
    text = csv_with_target(cells * 20)
    data = run(text)
    assert data.classes == classes
    assert run(text, text, flow=json.dumps(tomllib.loads(data.file))).classes == classes


@pytest.mark.parametrize(
    ("name", "values", "is_id"),
    [
        ("rownames", lambda rng: numpy.sort(rng.choice(900, 300, replace=False)), True),
        ("rownames", lambda rng: rng.choice(900, 300, replace=False), True),
        ("booking", lambda rng: numpy.sort(rng.choice(10**7, 300, replace=False)), True),
        ("price", lambda rng: rng.choice(10**7, 300, replace=False), False),
        ("population", lambda rng: numpy.sort(rng.lognormal(14, 1, 300).astype(int)), False),
        ("timestamp", lambda rng: 1_700_000_000 + 60 * numpy.arange(300), False),
    ],
)
def test_an_id_with_gaps_is_dropped(run, name, values, is_id):
    cells = values(numpy.random.default_rng(0))
    data = run(with_ids(random_rows(300), f"{name},a,b,c,y", cells.__getitem__))
    assert (name not in data.report["needed"]) == is_id


@pytest.mark.parametrize(
    ("cells", "positive", "expected"),
    [
        (["a", "b", "b"], "", "a"),
        (["a", "b", "b"], "b", "b"),
        (["0", "1", "1"], "1.0", 1),
        ([True, False], "True", "true"),
    ],
)
def test_the_positive_class(run, cells, positive, expected):
    assert run(csv_with_target(cells * 20), positive=positive).report["positive"] == expected


@pytest.mark.parametrize(
    ("last_weight", "settings", "expected"),
    [
        (1, {"positive": "c"}, "expected one of `0`, `1`"),
        (1, {"positive": "1", "problem": "regression"}, "needs a target with two classes"),
        (1, {"weight": "v"}, "there is no column `v`"),
        (1, {"weight": "y"}, "cannot be the weight"),
        (-1, {"weight": "w"}, "missing or negative in 1 row"),
        ("", {"weight": "w"}, "missing or negative in 1 row"),
        (1, {"weight": "w", "test": "a,b,c,y\n1,2,3,0\n"}, "the test table: .*`w`"),
        (1, {"weight": "w", "test": "w,a,b,c,y\n-1,1,2,3,0\n"}, "the test table: the weight"),
    ],
)
def test_a_bad_positive_class_or_weight_is_refused(run, last_weight, settings, expected):
    weights = [*[1, 2] * 30, last_weight]
    with pytest.raises(InputError, match=expected):
        run(with_ids(random_rows(61), "w,a,b,c,y", weights.__getitem__), **settings)


def test_a_quantity_on_a_grid_is_no_id(run):
    rows = ((5 * index, x, 10 * index + 400 * x) for index, x in enumerate(noise(200)))
    data = run(to_csv("dose,x,y", rows))
    assert data.report["needed"] == ["dose", "x"] and ("dose", "identifier") in warning_kinds(data)


def test_a_saved_flow_warns_that_decimals_are_classes(run):
    text = csv_with_target([1.0, 2.0, 3.0] * 20)
    assert warning_kinds(run(text, flow="{}")) == {("y", "classes")}


def test_a_weight_is_no_feature_and_zero_drops_the_row(run):
    text = with_ids(random_rows(90), "w,a,b,c,y", lambda index: index % 3)
    for data in (run(text, text, weight="w"), run(text, text, weight="w", flow="{}")):
        assert data.report["needed"] == ["a", "b", "c"]
        for part in (data.train, data.test):
            assert part.context["weight"].tolist() == [1, 2] * 30
