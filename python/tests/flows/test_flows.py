"""Tests flows, which are lists of table preparation steps. Covers each step, splits, previews, and serving a fitted
flow as a model.
"""

import csv
import json
import random
import sqlite3
import statistics
from pathlib import Path

import duckdb
import pytest

from cohort.algorithms.flow.serve import Served
from cohort.files import InputError
from cohort.flows.__main__ import main, run
from cohort.flows.preview import Previewer
from cohort.flows.settings import load_step_schema
from cohort.reading import zones
from cohort.serving import tables
from cohort.serving.formats import RequestError

SMALL = "n,t,d\n1,b a,2024-01-01 10:30\n2,B,2024-03-31\n,b a,\n9,,2024-12-31\n"
TOWNS = "t,size,n\nB,5,x\nc,6,y\n"


def table(header, rows):
    return "\n".join([header, *(",".join(map(str, row)) for row in rows)]) + "\n"


def customers(count=400):
    rng = random.Random(1)
    rows = [
        (index, rng.choice(["", rng.gauss(50, 9)]), f"g{rng.randrange(20)}", int(index % 5 == 0))
        for index in range(count)
    ]
    return table("id,x,g,y", rows)


class Flows:
    def __init__(self, folder):
        self.folder = folder
        self.run_count = 0

    def flow(self, text, steps, **options):
        paths = {"source": self.folder / "source.csv", "towns": self.folder / "towns.csv"}
        paths["source"].write_text(text)
        paths["towns"].write_text(TOWNS)
        return {"source": {}, "tables": {"towns": {}}, "steps": steps, **options}, paths

    def run(self, text, *steps, **options):
        """Runs a flow and returns the rows of each output split, including the header."""
        self.run_count += 1
        output = self.folder / f"output{self.run_count}"
        self.model = self.folder / "model"
        output.mkdir()
        self.model.mkdir(exist_ok=True)

        self.report = run(*self.flow(text, list(steps), **options), output, self.model)
        return {
            path.stem: list(csv.reader(path.read_text().splitlines()))
            for path in output.glob("*.csv")
        }

    # Sends a request to the model that the last run saved, and returns the response body.
    def ask(self, body, kind="text/csv", accept="text/csv", encoding="utf-8"):
        with pytest.MonkeyPatch.context() as patch:
            patch.chdir(self.model)
            handler = Served()
            model = handler.load(self.model)

        self.layout = handler.layout(model)
        tables.take_headers()
        return handler.encode(
            handler.predict(handler.decode(body.encode(encoding), kind, model), model),
            accept,
            model,
        )[0]


@pytest.fixture
def flows(tmp_path):
    return Flows(tmp_path)


def step(kind, **options):
    return {"type": kind, **options}


def test_numbers_are_written_with_their_shortest_digits(flows):
    rng = random.Random(1)
    numbers = [rng.uniform(-1, 1) * 10.0 ** rng.randint(-20, 20) for _ in range(2000)]
    numbers += [0.0, 1e-3, 3.0, 1e14, 1e20]
    source = table("n", [[f"{it:.17e}"] for it in numbers])
    assert flows.run(source)["data"][1:] == [[repr(it)] for it in numbers]


@pytest.mark.parametrize(
    "values", [[1e20, -1e20, 1.0, 2.0], [0.1] * 7, [1e308, 1.7e308, -1e307], [3e-320, 5e-324]]
)
def test_a_mean_is_exact_at_any_magnitude(flows, values):
    source = table("n,k", [*([f"{it:.17e}", 1] for it in values), ["", 1]])
    filled = flows.run(source, step("fill", columns=["n"], method="mean"))["data"][-1][0]
    assert float(filled) == statistics.mean(values)


# Each case is a step and its expected columns, with a column's values separated by `|`.
CASES = [
    (step("filter", column="n", keep="!=", value=2), {"n": "1||9"}),
    (step("filter", column="n", keep="in", values=["1", 9.0, 2.5]), {"n": "1|9"}),
    (step("filter", column="d", keep=">", value="2024-03-31"), {"n": "9"}),
    (step("filter", keep="sql", condition="n > 1 AND T = 'B' -- why"), {"n": "2"}),
    (step("drop", columns=["n", "d"]), {"t": "b a|B|b a|"}),
    (step("select", columns=["n"]), {"n": "1|2||9"}),
    (step("rename", column="n", to='a "b"'), {'a "b"': "1|2||9"}),
    (step("convert", columns=["d"], to="date"), {"d": "2024-01-01|2024-03-31||2024-12-31"}),
    (step("convert", columns=["n"], to="number"), {"n": "1.0|2.0||9.0"}),
    (step("convert", columns=["n"], to="boolean", invalid="missing"), {"n": "true|||"}),
    (step("formula", name="q", expression="4 / (n - 1)"), {"q": "|4.0||0.5"}),
    (step("join", table="towns", on=["t"]), {"n": "1|2||9", "size": "|5||", "towns_n": "|x||"}),
    (step("join", table="towns", on=["t"], how="inner"), {"n": "2"}),
    (
        step("aggregate", by=["t"], columns=["n"], functions=["sum", "count"]),
        {"t": "B|b a|", "rows": "1|2|1", "n_sum": "2|1|9", "n_count": "1|1|1"},
    ),
    (step("fill", indicator="true"), {"n": "1.0|2.0|2.0|9.0", "n_missing": "0|0|1|0"}),
    (step("fill", method="mean"), {"n": "1.0|2.0|4.0|9.0"}),
    (step("fill", method="most frequent"), {"n": "1|2|1|9", "t": "b a|B|b a|b a"}),
    (step("fill", columns=["n"], method="value", value=0.5), {"n": "1.0|2.0|0.5|9.0"}),
    (step("fill", method="remove rows"), {"n": "1|2"}),
    (step("encode"), {"t_B": "0|1|0|0", "t_b a": "1|0|1|0"}),
    (step("encode", method="ordinal", order=["b a", "z", "B"]), {"t": "0|2|0|"}),
    (step("encode", columns=["t"], method="frequency", top=1), {"t": f"{2 / 3}|0.0|{2 / 3}|"}),
    (step("scale", method="min-max"), {"n": "0.0|0.125||1.0"}),
    (step("scale", method="robust"), {"n": "-0.25|0.0||1.75"}),
    (step("bin", columns=["n"], bins=2), {"n": "0|0||1"}),
    (step("bin", columns=["n"], method="width", bins=8), {"n": "0|0||7"}),
    (
        step("dates", columns=["d"], parts=["weekday", "hour", "day_of_year"]),
        {"d_weekday": "0|6||1", "d_hour": "10|0||0", "d_day_of_year": "1|91||366"},
    ),
    (step("text", columns=["t"], method="extract", pattern=r" (\w)"), {"t": "a||a|"}),
    (step("text", columns=["t"], method="words"), {"t": "b a|B|b a|", "t_words": "2|1|2|"}),
    (step("text", columns=["t"], method="word counts"), {"t_a": "1|0|1|0", "t_b": "1|1|1|0"}),
    (step("outliers", columns=["n"], method="quantiles", share=0.25), {"n": "1.5|2.0||5.5"}),
    (step("outliers", columns=["n"], deviations=1, action="remove rows"), {"n": "1|2|"}),
    (step("duplicates", columns=["t"]), {"n": "1|2|9"}),
    (step("sort", columns=["n"], descending=True), {"n": "9|2|1|"}),
    (
        step("sql", query="SELECT t, size + d.n AS sum FROM data d JOIN towns USING (t);"),
        {"sum": "7"},
    ),
]


@pytest.mark.parametrize(("flow_step", "expected"), CASES, ids=[str(it) for it, _ in CASES])
def test_a_step_gives_its_values_and_so_does_its_model(flows, flow_step, expected):
    header, *rows = flows.run(SMALL, flow_step)["data"]
    rows = [row or [""] for row in rows]
    assert {
        name: "|".join(row[header.index(name)] for row in rows) for name in expected
    } == expected

    if flow_step["type"] in ("aggregate", "sql"):
        assert not list(flows.model.iterdir())
    else:
        predicted_rows = list(csv.reader(flows.ask(SMALL).splitlines()))
        assert len(predicted_rows) == 4 and all(row in predicted_rows for row in rows)


def test_a_join_is_the_same_for_large_tables_and_can_repeat_rows(flows, monkeypatch):
    join = step("join", table="towns", on=["t"])
    small = flows.run(SMALL, join)
    monkeypatch.setattr("cohort.flows.joins.SMALL_ROWS", 0)
    assert flows.run(SMALL, join) == small

    monkeypatch.setitem(globals(), "TOWNS", TOWNS + "B,4,z\n")
    (flows.model / "flow.json").unlink()
    assert [row[3] for row in flows.run(SMALL, join)["data"]] == ["size", "", "5", "4", "", ""]
    assert not (flows.model / "flow.json").exists()


@pytest.mark.parametrize("how", ["left", "inner"])
def test_a_key_that_equals_the_placeholder_of_a_small_join_has_no_match(flows, monkeypatch, how):
    source = "t,n\nc_,1\nc,2\nB,3\n,4\n"
    join = step("join", table="towns", on=["t"], how=how)
    small = flows.run(source, join)
    monkeypatch.setattr("cohort.flows.joins.SMALL_ROWS", 0)
    assert flows.run(source, join) == small


def test_every_step_has_a_case():
    tested = {it["type"] for it, _ in CASES} | {"split", "balance"}
    assert tested == {it["name"] for it in load_step_schema()["steps"]}


@pytest.mark.parametrize("is_split_first", [True, False])
def test_only_the_rows_for_training_are_fitted(flows, is_split_first):
    split = step("split", validation=0.1)
    fitted_steps = [step("fill", columns=["x"], method="mean"), step("scale", columns=["x"])]
    raw = flows.run(customers(), split)
    result = flows.run(
        customers(), *([split, *fitted_steps] if is_split_first else [*fitted_steps, split])
    )
    assert {name: len(rows) - 1 for name, rows in result.items()} == {
        "train": 280,
        "validation": 40,
        "test": 80,
    }

    mean = statistics.mean(float(row[1]) for row in raw["train"][1:] if row[1])
    deviation = statistics.pstdev(float(row[1] or mean) for row in raw["train"][1:])
    for name, rows in raw.items():
        expected = [(float(row[1] or mean) - mean) / deviation for row in rows[1:]]
        assert [float(row[1]) for row in result[name][1:]] == pytest.approx(expected)


def test_splits_and_balance_keep_their_promises(flows):
    def column(rows, name):
        return [row[rows[0].index(name)] for row in rows[1:]]

    stratified = step("split", method="stratified")
    for method, rows_per_class in (("undersample", 64), ("oversample", 256)):
        result = flows.run(customers(), step("balance", method=method), stratified, target="y")
        assert (
            sorted(column(result["train"], "y")) == ["0"] * rows_per_class + ["1"] * rows_per_class
        )
        assert sorted(column(result["test"], "y")) == ["0"] * 64 + ["1"] * 16
        assert not set(column(result["train"], "id")) & set(column(result["test"], "id"))

    result = flows.run(customers(), step("split", method="time", column="id", validation=0.1))
    assert [column(result[it], "id")[0] for it in ("train", "validation", "test")] == [
        "0",
        "280",
        "320",
    ]

    result = flows.run(customers(), step("split", method="group", column="g"))
    assert [len(set(column(result[it], "g"))) for it in ("train", "test")] == [16, 4]

    first, same_seed, other_seed = (
        flows.run(customers(), step("split"), seed=it) for it in (1, 1, 2)
    )
    assert first == same_seed != other_seed


@pytest.mark.parametrize(
    ("steps", "expected"),
    [
        ([step("scale", columns=["t"])], r"step 1 \(scale\): column `t` has the type text"),
        ([step("drop", columns=["dd"])], "there is no column `dd`: did you mean `d`"),
        ([step("filter", column="n", value="1; DROP")], "expected a number"),
        ([step("filter", column="n", value=5)], "no row is left"),
        ([step("convert", columns=["t"], to="number")], r"column `t`: it has `b a` \(row 1\)"),
        ([step("formula", name="a", expression="n - avg(n) OVER ()")], "only on its own row"),
        ([step("formula", name="a", expression="max(n)")], r"step 1 \(formula\)"),
        ([step("formula", name="a", expression="t::INT")], r"step 1 \(formula\)"),
        ([step("formula", name="a", expression="1) FROM range(3")], "no expression"),
        ([step("formula", name="a", expression="n" + " + 1" * 900)], "too many levels"),
        *(
            ([step("formula", name="a", expression=expression)], "depends on when the flow runs")
            for expression in ("today()", "NOW()", "CURRENT_DATE", "current_timestamp", "age(d)")
        ),
        (
            [step("text", columns=["t"], method="replace", pattern="b", **{"with": "\\x"})],
            r"step 1 \(text\)",
        ),
        ([step("sql", query="SELECT 1; SELECT 2")], "expected one SELECT"),
        ([step("sql", query=f"FROM read_text('{__file__}')")], "SQL cannot read files"),
        ([step("join", table="towns", on=["n"])], "give them the same type"),
        ([step("split", test=20)], "expected fractions such as 0.2"),
        ([step("fill"), step("aggregate", by=["t"]), step("split")], "move one of them"),
        (
            [
                step("fill"),
                step("formula", name="g", expression="n"),
                step("split", method="group", column="g"),
            ],
            "cannot be applied here",
        ),
    ],
)
def test_a_mistake_names_its_step(flows, steps, expected):
    with pytest.raises(InputError, match=expected):
        flows.run(SMALL, *steps)


def test_names_and_values_stay_text(flows):
    name = 'x"); DROP TABLE kept0; -- $1 §'
    values = ["it's", "') OR 1=1 --", "It's", "{0} $1 \\"]
    text = table('"' + name.replace('"', '""') + '",place', [(it, 1) for it in values])
    steps = [
        step("filter", column=name, keep="in", values=values),
        step("formula", name="part", expression="place + 1"),
        step("encode"),
    ]

    header, *rows = flows.run(text, *steps)["data"]
    assert header == [f"{name}_{it}" for it in (values[1], "It's", "it's_2", values[3])] + [
        "place",
        "part",
    ]
    assert rows[0] == ["0", "0", "1", "0", "1", "2"]
    assert (
        flows.ask(json.dumps({name: values[3], "place": 2}), "application/json") == "0,0,0,1,2,3\n"
    )


def test_a_request_has_the_form_of_the_source_or_the_standard_one(flows):
    text = "id;price;day;y\n1;1.234,5;31.12.2024;a\n2;7;01.02.2024;b\n"
    flows.run(
        text,
        step("drop", columns=["id"]),
        step("dates", columns=["day"], parts=["month"]),
        target="y",
    )

    for body in (
        "1;1.234;01.02.2024;a",
        "1;1234;01.02.2024",
        "1234,2024-02-01",
        "day,price\n2024-02-01,1234",
    ):
        assert flows.ask(body) == "1234.0,2\n"

    response = flows.ask('{"price": 1.234, "day": null}', "application/json", "application/json")
    assert json.loads(response) == {"instances": [{"price": 1.234, "day_month": None}]}

    for body, expected in (
        ("1,\ncheap,", "`price`: it has `cheap`.*line 2"),
        ("1", "expected 2 columns"),
    ):
        with pytest.raises(RequestError, match=expected) as error:
            flows.ask(body)
        assert error.value.args[0] == 400


def test_a_request_has_one_style_of_numbers(flows):
    flows.run("price;count;y\n1.234,5;1.000;a\n7;2;b\n", target="y")
    for body, expected in (
        ("2543.06,1\n12.3450,2", "2543.06,1\n12.345,2\n"),
        ('"2,5",1\n12.345,2.000', "2.5,1\n12345.0,2000\n"),
        ("12.345;1", "12345.0,1\n"),
        ("2543.06;1\n12.345;1", "2543.06,1\n12.345,1\n"),
    ):
        assert flows.ask(body) == expected

    for body in ("12.345,1", "1.5,2.000"):
        with pytest.raises(RequestError, match="two ways"):
            flows.ask(body)
    with pytest.raises(RequestError, match="add a zero to the fraction"):
        flows.ask('{"price": "2.543", "count": 1}', "application/json")
    assert flows.ask('{"price": "2,5", "count": 1.234}', "application/json") == "2.5,1.234\n"

    options = {"source": {"types": {"x": "text"}}, "target": "y"}
    flows.run("x;y\n1.234,5;a\n", step("convert", columns=["x"], to="number"), **options)
    with pytest.raises(RequestError, match="row 1: column `x`.*`2543.06`"):
        flows.ask("2543.06\n12.345")


WHOLE = "n;size\n1 %;5\n3 %;6\n;5\n"


@pytest.mark.parametrize(
    ("flow_step", "expected"),
    [
        (step("select", columns=["size", "n"]), "5,2.5\n6,3\n"),
        (step("fill", method="value", value=0, indicator="true"), "2.5,0,5,0\n3,0,6,0\n"),
        (step("fill", method="most frequent"), "2.5,5\n3,6\n"),
        (step("scale", columns=["n"], method="min-max"), "0.75,5\n1.0,6\n"),
        (step("convert", columns=["n"], to="number"), "2.5,5\n3.0,6\n"),
        (step("formula", name="n", expression="n * size + 1"), "13.5,5\n19,6\n"),
        (step("encode", columns=["size"]), "2.5,1,0\n3,0,1\n"),
    ],
)
def test_a_fraction_is_not_rounded_where_training_had_whole_numbers(flows, flow_step, expected):
    flows.run(WHOLE, flow_step)
    assert flows.ask("n;size\n2,5 %;5\n3 %;6") == expected
    rows = json.loads(flows.ask("2.5,5\n3,6", accept="application/json"))["instances"]
    assert table("", [it.values() for it in rows]) == "\n" + expected


@pytest.mark.parametrize(
    ("steps", "source"),
    [
        ([step("encode", columns=["n"])], {}),
        ([step("formula", name="n", expression="n // 2")], {}),
        ([step("formula", name="n", expression="DATE '2024-01-01' + n::INTEGER")], {}),
        ([step("convert", columns=["n"], to="text")], {}),
        ([step("join", table="towns", on=["n"], table_on=["size"])], {}),
        ([], {"types": {"n": "integer"}}),
    ],
)
def test_a_fraction_is_refused_where_a_flow_needs_whole_numbers(flows, steps, source):
    flows.run(WHOLE.replace(" %", ""), *steps, source=source)
    with pytest.raises(RequestError, match="`n`.*set its type to `number`"):
        flows.ask("n;size\n2,5;5")


def test_long_integers_keep_their_digits(flows):
    flows.run(f"id,n\n{2**60},1\n")
    assert flows.ask(f"{2**60 + 1},1.5") == f"{2**60 + 1},1.5\n"


def test_a_chain_can_ask_for_the_names(flows):
    flows.run("y,a,b\n1,2,x\n", step("select", columns=["y", "b", "a"]), target="y")
    assert flows.ask("2,x", accept="text/csv; exact=1; header=present") == "b,a\nx,2\n"
    assert flows.ask("2,x", accept="*/*") == "x,2\n"
    assert [tuple(it.values()) for it in flows.layout["outputs"]] == [
        ("b", "text"),
        ("a", "integer"),
    ]


def test_a_table_of_only_strings_needs_a_sign_of_its_header(flows):
    text = "fine,it works\nbad,it broke\n"
    with pytest.raises(InputError, match="set the table's `header`"):
        flows.run(text)
    assert flows.run(text, source={"header": False})["data"][1] == ["fine", "it works"]
    assert flows.run(text, source={"header": True})["data"][1] == ["bad", "it broke"]


def test_a_request_can_name_its_encoding(flows):
    flows.run("t,y\ngroß,a\n", target="y")
    assert flows.ask("groß €", 'text/csv; charset="ISO-8859-1"', encoding="cp1252") == "groß €\n"
    with pytest.raises(RequestError, match="line 1 is not UTF-8"):
        flows.ask("groß", encoding="cp1252")
    with pytest.raises(RequestError, match="`x`"):
        flows.ask("groß", "text/csv;charset=x", encoding="cp1252")


def test_a_preview_shows_a_step_and_warns_of_leaks(flows, tmp_path):
    steps = [
        step("formula", name="late", expression="x > 55"),
        step("fill", columns=["late"], method="remove rows"),
        step("drop", columns="z"),
    ]
    flow, paths = flows.flow(customers(), steps, target="late")
    previewer = Previewer(tmp_path / "preview")

    result = json.loads(json.dumps(previewer.preview(flow, paths), allow_nan=False))
    assert (result["step"], result["error"]["step"], len(result["stages"])) == (2, 3, 3)
    assert [(it["column"], it["kind"]) for it in result["warnings"]] == [("x", "leak")]

    source = previewer.preview(flow, paths, 0)
    first_column = source["profile"][0]
    assert (
        first_column["min"],
        first_column["max"],
        first_column["mean"],
        first_column["distinct"],
    ) == (
        "0",
        "399",
        199.5,
        400,
    )
    assert [it["count"] for it in first_column["bars"]] == [40] * 10 and len(source["rows"]) == 50

    paths["source"].write_text("a,a\n1,2\n")
    assert previewer.preview(flow, paths)["error"]["step"] == 0


def test_a_missing_number_is_missing_in_any_spelling(flows):
    steps = [step("fill", method="value", columns=["x"], value="7")]
    result = flows.run("x\n1.5\n-99\n-99.0\n", *steps, source={"missing": ["-99"]})
    assert result["data"] == [["x"], ["1.5"], ["7.0"], ["7.0"]]
    for value, expected in ((-99.0, "7.0"), (-99, "7.0"), ("-99.00", "7.0"), (-99.5, "-99.5")):
        assert flows.ask(json.dumps({"x": value}), "application/json") == expected + "\n"


def test_a_float_is_refused_for_a_text(flows):
    steps = [step("convert", columns=["x"], to="number", decimal=",")]
    flows.run("x;y\n1,234;a\n", *steps, target="y")
    assert "`decimal` has no effect" in flows.report["notes"][-1]

    flows.run("x;y\n1,234;a\n", *steps, target="y", source={"types": {"x": "text"}})
    assert flows.ask('{"x": "1,234"}', "application/json") == "1.234\n"
    with pytest.raises(RequestError, match=r"`x` is text.*send it in quotes"):
        flows.ask('{"x": 1.234}', "application/json")


def test_a_class_that_training_lacks_keeps_its_label(flows):
    steps = [
        step("formula", name="at", expression="current_step"),
        step("split", method="time", column="at"),
        step("encode", columns=["y"], method="ordinal"),
    ]
    result = flows.run(table("current_step,y", enumerate("acacb")), *steps, target="y")
    assert [it[0] for it in result["train"] + result["test"]] == list("y0202y1")


AMOUNTS = 'price,rate\n"$1,147.93",12 %\n$5.00,3 %\n'


def test_amounts_are_numbers(flows):
    result = flows.run(AMOUNTS, step("formula", name="tax", expression="price * rate"))
    assert result["data"][1:] == [["1147.93", "12", str(1147.93 * 12)], ["5.0", "3", "15.0"]]
    assert flows.ask("$2.50,4 %\n2.5,4") == "2.5,4,10.0\n" * 2


@pytest.mark.parametrize(
    ("steps", "expected"),
    [
        (
            [
                step("text", columns=["price"], method="replace", pattern="[$,]"),
                step("convert", columns=["price"], to="number"),
            ],
            ["1147.93", "5.0"],
        ),
        ([step("formula", name="price", expression="price[2:]")], ["1,147.93", "5.00"]),
        ([step("formula", name="price", expression="(price::TEXT)[2:]")], ["1,147.93", "5.00"]),
        ([step("convert", columns=["price"], to="text")], ["$1,147.93", "$5.00"]),
        ([step("filter", column="price", keep="contains", value=",")], ["$1,147.93"]),
        ([step("sql", query="SELECT price || '!', rate FROM data")], ["$1,147.93!", "$5.00!"]),
    ],
)
def test_steps_take_amounts_as_text_only_on_request(flows, tmp_path, steps, expected):
    with pytest.raises(InputError, match="step 1"):
        flows.run(AMOUNTS, *steps)

    as_text = {"source": {"types": {"price": "text"}}}
    assert [it[0] for it in flows.run(AMOUNTS, *steps, **as_text)["data"][1:]] == expected

    legacy = {"source": {"legacy": True}}
    rows = flows.run(AMOUNTS, *steps, **legacy)["data"][1:]
    assert [it[0] for it in rows] == expected and rows[0][1] == "12 %"
    preview = Previewer(tmp_path / "preview").preview(*flows.flow(AMOUNTS, steps, **legacy))
    assert preview["rows"] == rows
    if steps[0]["type"] != "sql":
        assert next(csv.reader([flows.ask('"$1,147.93",12 %')])) == rows[0]

    # A stored flow keeps its result without either key.
    assert flows.run(AMOUNTS, *steps, reading=2)["data"][1:] == rows
    assert "amounts are text" in flows.report["notes"][0]
    preview = Previewer(tmp_path / "stored").preview(*flows.flow(AMOUNTS, steps, reading=2))
    assert preview["rows"] == rows


def test_a_stored_flow_encodes_amounts_as_text(flows: Flows) -> None:
    encode = step("encode", columns=["price"])
    legacy_result = flows.run(AMOUNTS, encode, source={"legacy": True})
    assert flows.run(AMOUNTS, encode, reading=2) == legacy_result
    assert flows.run(AMOUNTS, encode) != legacy_result


def test_an_unknown_reading_is_refused(flows: Flows) -> None:
    with pytest.raises(InputError, match="expected 2 or 3"):
        flows.run(AMOUNTS, reading=4)


def test_declared_amounts_become_text_without_their_units(flows: Flows) -> None:
    convert = step("convert", columns=["price"], to="text")
    with pytest.raises(InputError, match="declare it in `types`"):
        flows.run(AMOUNTS, convert)

    rows = flows.run(AMOUNTS, convert, source={"types": {"price": "number"}})["data"][1:]
    assert [it[0] for it in rows] == ["1147.93", "5.0"]


def test_a_folder_with_several_splits_is_read_only_on_request(tmp_path: Path) -> None:
    for name in ("data", "output", "model"):
        (tmp_path / name).mkdir()
    for name in ("train-1.csv", "train-2.csv"):
        (tmp_path / "data" / name).write_text("a,b\n1,2\n")
    paths = {"source": tmp_path / "data"}

    def count_rows(**source: str) -> int:
        report = run({"source": source}, paths, tmp_path / "output", tmp_path / "model")
        return int(report["rows"]["data"])

    assert count_rows() == 2

    (tmp_path / "data/test.csv").write_text("a,b\n3,4\n")
    with pytest.raises(InputError, match="several splits, such as `train-1.csv`, `test.csv`"):
        count_rows()
    preview = Previewer(tmp_path / "preview").preview({"source": {}}, paths)
    assert "several splits" in preview["error"]["message"]
    assert count_rows(format="files") == 3

    stored_flow = {"source": {}, "reading": 2}
    assert run(stored_flow, paths, tmp_path / "output", tmp_path / "model")["rows"]["data"] == 3


def test_a_mistake_beside_amounts_is_reported_as_it_is(flows):
    with pytest.raises(InputError, match=r"step 2 \(drop\): there is no column `x`"):
        flows.run(AMOUNTS, step("scale", columns=["price"]), step("drop", columns=["x"]))


@pytest.mark.parametrize(
    ("keys", "expected"),
    [
        ({"reading": 3}, "5.0,3"),
        ({"reading": 2}, "5.0,3"),
        ({"reading": 2, "source": {"legacy": True}}, "$5.00,3 %"),
        # `reading` is the version of the parsing rules. A flow scheduled by release a4043d3 lacks this key.
        ({}, "$5.00,3 %"),
    ],
)
def test_a_stored_flow_keeps_its_reading(tmp_path, monkeypatch, keys, expected):
    (tmp_path / "table.csv").write_text(AMOUNTS)
    (tmp_path / "model").mkdir()
    monkeypatch.setenv("COHORT_FLOW", json.dumps({"source": {}, **keys}))
    for name, path in (("DATA_SOURCE", "table.csv"), ("OUTPUT_DIR", ""), ("MODEL_DIR", "model")):
        monkeypatch.setenv(f"CLUSTER_{name}", str(tmp_path / path))

    main()
    assert (tmp_path / "data.csv").read_text().splitlines()[-1] == expected


def test_a_model_of_a4043d3_reads_requests_as_before(flows):
    """Release a4043d3 wrote this flow file from the rows in `source` below.

    Its steps read `cost` as text, encode `region`, and extract the month of `day`.
    """
    flows.model = flows.folder
    legacy_flow = Path(__file__).with_name("flow-a4043d3.json")
    (flows.model / "flow.json").write_bytes(legacy_flow.read_bytes())
    sqlite3.connect(flows.model / "joined.sqlite").close()

    source = "price;cost;region;day;n;y\n1.234,5;$1,147.93;NA;31/12/2024;1;a\n7;$5.00;EU;01/02/2024;unknown;b\n"
    assert flows.ask(source) == "1234.5,1147.93,0,1,12,1\n7.0,5.0,1,0,2,\n"
    assert flows.ask("1.234;$5;;2024-03-01;NA") == "1234.0,5.0,0,0,3,\n"
    row = {"price": 1.234, "cost": "$5", "region": "NA", "day": None, "n": 2}
    assert flows.ask(json.dumps(row), "application/json") == "1.234,5.0,0,1,,2\n"

    assert (flows.layout["needed"], flows.layout["label"]) == ([0, 1, 2, 3, 4], 5)
    layout = flows.layout["layout"]
    assert (layout["missing"], layout["columns"][3]["date_format"]) == (["unknown"], "%d/%m/%Y")
    assert flows.ask("1;$5;EU;01/02/2024;1") == "1.0,5.0,1,0,2,1\n"


def test_a_model_has_its_layout_and_counts_unknown_categories(flows):
    steps = [
        step("join", table="towns", on=["t"]),
        step("formula", name="low", expression="lower(shop)"),
        step("drop", columns=["id", "t", "size"]),
        step("encode", columns=["shop", "low"], method="ordinal"),
    ]
    flows.run("id;t;shop;y\n1;B;North;1,5\n2;c;South;2\n", *steps, target="y")

    assert flows.ask("SHOP,T\nNORTH,B\nWest,c\nEast,z\n,c\n") == "0,x,0\n,y,\n,,\n,y,\n"
    assert tables.take_headers()["unknown_categories"] == "shop=2, t=1, low=2"
    layout = flows.layout["layout"]
    assert (flows.layout["needed"], flows.layout["label"], layout["separator"]) == ([1, 2], 3, ";")
    assert layout["columns"][2]["categories"] == ["North", "South"]


def test_a_conversion_keeps_the_split_and_names_the_row_of_the_source(flows):
    text = table("n,x", [(index, f"{index} kg") for index in range(50)])
    initial_steps = [step("filter", column="n", keep=">", value=5)]
    initial_steps += [step("text", columns=["x"], method="extract", pattern=r"\d+")]
    convert = step("convert", columns=["x"], to="integer")
    assert flows.run(text, *initial_steps, convert, step("split")) == flows.run(
        text, *initial_steps, step("split")
    )
    with pytest.raises(InputError, match=r"column `x`: it has `6 kg` \(row 7\)"):
        flows.run(text, initial_steps[0], convert)


RIDES = (
    "at,t\n2024-01-08T00:30:00+01:00,B\n2024-07-08T00:30:00+02:00,c\n2024-01-07T18:45:00-05:00,B\n"
)


def test_times_keep_their_zones(flows):
    steps = [
        step("sort", columns=["at"]),
        step("formula", name="h", expression='hour("at") + isodow("at"::DATE) / 10'),
        step("dates", columns=["at"], parts=["hour", "weekday"], keep=True),
        step("drop", columns=["t"]),
    ]
    expected = [
        ["2024-01-08 00:30:00+01:00", "0", "0", "0.1"],
        ["2024-01-07 18:45:00-05:00", "18", "6", "18.7"],
        ["2024-07-08 00:30:00+02:00", "0", "0", "0.1"],
    ]

    assert flows.run(RIDES, *steps)["data"][1:] == expected and not flows.report["notes"]
    assert flows.ask("2024-01-07T18:45:00-05:00") == ",".join(expected[1]) + "\n"

    as_text = {"source": {"types": {"at": "text"}}}
    convert = step("convert", columns=["at"], to="timestamp")
    assert flows.run(RIDES, convert, *steps, **as_text)["data"][1:] == expected
    assert flows.ask("2024-01-07T18:45:00-05:00") == ",".join(expected[1]) + "\n"

    for value, count in (("2024-01-08", 2), ("2024-01-08T00:00:00Z", 1)):
        filtered = flows.run(RIDES, step("filter", column="at", keep=">=", value=value))
        assert len(filtered["data"]) - 1 == count

    result = flows.run(RIDES, steps[2], source={"legacy": True})["data"]
    assert result[1][:3] == ["2024-01-07 23:30:00", "23", "6"]

    for utc_step in (
        step("sql", query="FROM data"),
        step("formula", name="e", expression='epoch("at")'),
    ):
        flows.run(RIDES, utc_step)
        assert "in UTC" in flows.report["notes"][0]


def test_a_joined_time_keeps_its_zone(flows, monkeypatch):
    monkeypatch.setitem(globals(), "TOWNS", RIDES.rpartition("2024-01-07")[0])
    steps = [step("join", table="towns", on=["t"]), step("dates", columns=["at"], parts=["day"])]
    assert flows.run("t\nc\nB\n", *steps)["data"][1:] == [["c", "8"], ["B", "8"]]
    assert flows.ask("c") == "c,8\n"


def test_a_request_without_an_offset_is_in_the_zone_of_the_source():
    cells = ["2024-07-08 00:30:00", "2024-07-07 22:30:00+00:00", "2024-03-31 01:30:00"]
    with duckdb.connect() as db:
        db.execute("SET TimeZone = 'UTC'")
        instant, minutes = zones.split("t", "Europe/Rome")
        query = f"SELECT {instant}::VARCHAR, {minutes} FROM (SELECT unnest(?) AS t)"
        result = db.execute(query, [cells]).fetchall()
    assert result == [("2024-07-07 22:30:00", 120)] * 2 + [("2024-03-31 00:30:00", 60)]
