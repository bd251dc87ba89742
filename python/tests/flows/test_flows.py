import csv
import json
import random
import statistics

import pytest

from cohort.algorithms.flow.serve import Served
from cohort.files import Refusal
from cohort.flows.__main__ import run
from cohort.flows.preview import Previewer
from cohort.flows.settings import description
from cohort.serving.formats import Refused

SMALL = "n,t,d\n1,b a,2024-01-01 10:30\n2,B,2024-03-31\n,b a,\n9,,2024-12-31\n"
TOWNS = "t,size,n\nB,5,x\nc,6,y\n"


def table(header, rows):
    return "\n".join([header, *(",".join(map(str, row)) for row in rows)]) + "\n"


def customers(count=400):
    draw = random.Random(1)
    rows = [
        (at, draw.choice(["", draw.gauss(50, 9)]), f"g{draw.randrange(20)}", int(at % 5 == 0))
        for at in range(count)
    ]
    return table("id,x,g,y", rows)


class Flows:
    def __init__(self, folder):
        self.folder, self.runs = folder, 0

    def flow(self, text, steps, **keys):
        paths = {"source": self.folder / "source.csv", "towns": self.folder / "towns.csv"}
        paths["source"].write_text(text)
        paths["towns"].write_text(TOWNS)
        return {"source": {}, "tables": {"towns": {}}, "steps": steps, **keys}, paths

    def run(self, text, *steps, **keys):
        """The rows of each part, with the header."""
        self.runs += 1
        output, self.model = self.folder / f"output{self.runs}", self.folder / "model"
        output.mkdir()
        self.model.mkdir(exist_ok=True)
        self.report = run(*self.flow(text, list(steps), **keys), output, self.model)
        return {
            it.stem: list(csv.reader(it.read_text().splitlines())) for it in output.glob("*.csv")
        }

    def ask(self, body, kind="text/csv", accept="text/csv", encoding="utf-8"):
        with pytest.MonkeyPatch.context() as patch:
            patch.chdir(self.model)
            served = Served()
            model = served.load(self.model)
        return served.encode(
            served.predict(served.decode(body.encode(encoding), kind, model), model), accept, model
        )[0]


@pytest.fixture
def flows(tmp_path):
    return Flows(tmp_path)


def step(kind, **keys):
    return {"type": kind, **keys}


def test_numbers_are_written_with_their_shortest_digits(flows):
    draw = random.Random(1)
    numbers = [draw.uniform(-1, 1) * 10.0 ** draw.randint(-20, 20) for _ in range(2000)]
    numbers += [0.0, 1e-3, 3.0, 1e14, 1e20]
    source = table("n", [[f"{it:.17e}"] for it in numbers])
    assert flows.run(source)["data"][1:] == [[repr(it)] for it in numbers]


# A step, and the columns that it gives. Each has its values, separated by `|`.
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


@pytest.mark.parametrize(("given", "expected"), CASES, ids=[str(it) for it, _ in CASES])
def test_a_step_gives_its_values_and_so_does_its_model(flows, given, expected):
    header, *rows = flows.run(SMALL, given)["data"]
    rows = [row or [""] for row in rows]
    assert {
        name: "|".join(row[header.index(name)] for row in rows) for name in expected
    } == expected
    if given["type"] in ("aggregate", "sql"):
        assert not list(flows.model.iterdir())
    else:
        answers = list(csv.reader(flows.ask(SMALL).splitlines()))
        assert len(answers) == 4 and all(row in answers for row in rows)


def test_a_join_is_the_same_for_large_tables_and_can_repeat_rows(flows, monkeypatch):
    join = step("join", table="towns", on=["t"])
    small = flows.run(SMALL, join)
    monkeypatch.setattr("cohort.flows.joins.SMALL_ROWS", 0)
    assert flows.run(SMALL, join) == small
    monkeypatch.setitem(globals(), "TOWNS", TOWNS + "B,4,z\n")
    (flows.model / "flow.json").unlink()
    assert [row[3] for row in flows.run(SMALL, join)["data"]] == ["size", "", "5", "4", "", ""]
    assert not (flows.model / "flow.json").exists()


def test_every_step_has_a_case():
    tested = {it["type"] for it, _ in CASES} | {"split", "balance"}
    assert tested == {it["name"] for it in description()["steps"]}


@pytest.mark.parametrize("is_split_first", [True, False])
def test_only_the_rows_for_training_are_fitted(flows, is_split_first):
    split, fitted = (
        step("split", validation=0.1),
        [step("fill", columns=["x"], method="mean"), step("scale", columns=["x"])],
    )
    raw = flows.run(customers(), split)
    found = flows.run(customers(), *([split, *fitted] if is_split_first else [*fitted, split]))
    assert {name: len(it) - 1 for name, it in found.items()} == {
        "train": 280,
        "validation": 40,
        "test": 80,
    }
    mean = statistics.mean(float(row[1]) for row in raw["train"][1:] if row[1])
    deviation = statistics.pstdev(float(row[1] or mean) for row in raw["train"][1:])
    for name, rows in raw.items():
        expected = [(float(row[1] or mean) - mean) / deviation for row in rows[1:]]
        assert [float(row[1]) for row in found[name][1:]] == pytest.approx(expected)


def test_splits_and_balance_keep_their_promises(flows):
    def column(rows, name):
        return [row[rows[0].index(name)] for row in rows[1:]]

    stratified = step("split", method="stratified")
    for method, each in (("undersample", 64), ("oversample", 256)):
        found = flows.run(customers(), step("balance", method=method), stratified, target="y")
        assert sorted(column(found["train"], "y")) == ["0"] * each + ["1"] * each
        assert sorted(column(found["test"], "y")) == ["0"] * 64 + ["1"] * 16
        assert not set(column(found["train"], "id")) & set(column(found["test"], "id"))
    found = flows.run(customers(), step("split", method="time", column="id", validation=0.1))
    assert [column(found[it], "id")[0] for it in ("train", "validation", "test")] == [
        "0",
        "280",
        "320",
    ]
    found = flows.run(customers(), step("split", method="group", column="g"))
    assert [len(set(column(found[it], "g"))) for it in ("train", "test")] == [16, 4]
    first, again, other = (flows.run(customers(), step("split"), seed=it) for it in (1, 1, 2))
    assert first == again != other


@pytest.mark.parametrize(
    ("steps", "expected"),
    [
        ([step("scale", columns=["t"])], r"step 1 \(scale\): column `t` has the type text"),
        ([step("drop", columns=["dd"])], "there is no column `dd`: did you mean `d`"),
        ([step("filter", column="n", value="1; DROP")], "expected a number"),
        ([step("filter", column="n", value=5)], "no row is left"),
        ([step("convert", columns=["t"], to="number")], "row 1: column `t` has `b a`"),
        ([step("formula", name="a", expression="n - avg(n) OVER ()")], "only on its own row"),
        ([step("formula", name="a", expression="max(n)")], r"step 1 \(formula\)"),
        ([step("formula", name="a", expression="t::INT")], r"step 1 \(formula\)"),
        ([step("formula", name="a", expression="1) FROM range(3")], "no expression"),
        *(
            ([step("formula", name="a", expression=it)], "changes with the time")
            for it in ("today()", "NOW()", "CURRENT_DATE", "current_timestamp", "age(d)")
        ),
        (
            [step("text", columns=["t"], method="replace", pattern="b", **{"with": "\\x"})],
            r"step 1 \(text\)",
        ),
        ([step("sql", query="SELECT 1; SELECT 2")], "expected one SELECT"),
        ([step("sql", query=f"FROM read_text('{__file__}')")], "SQL cannot read files"),
        ([step("join", table="towns", on=["n"])], "give them the same one"),
        ([step("split", test=20)], "expected shares such as 0.2"),
        ([step("fill"), step("aggregate", by=["t"]), step("split")], "move one of them"),
        (
            [
                step("fill"),
                step("formula", name="g", expression="n"),
                step("split", method="group", column="g"),
            ],
            "cannot be made here",
        ),
    ],
)
def test_a_mistake_names_its_step(flows, steps, expected):
    with pytest.raises(Refusal, match=expected):
        flows.run(SMALL, *steps)


def test_names_and_values_stay_text(flows):
    name, values = 'x"); DROP TABLE kept0; -- $1 §', ["it's", "') OR 1=1 --", "It's", "{0} $1 \\"]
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
    answer = flows.ask('{"price": 1.234, "day": null}', "application/json", "application/json")
    assert json.loads(answer) == {"instances": [{"price": 1.234, "day_month": None}]}
    for body, expected in (
        ("1,\ncheap,", "row 2: column `price` has `cheap`"),
        ("1", "expected 2 columns"),
    ):
        with pytest.raises(Refused, match=expected) as refused:
            flows.ask(body)
        assert refused.value.args[0] == 400


def test_a_request_has_one_style_of_numbers(flows):
    flows.run("price;count;y\n1.234,5;1.000;a\n7;2;b\n", target="y")
    for body, expected in (
        ("2543.06,1\n12.3450,2", "2543.06,1\n12.345,2\n"),
        ('"2,5",1\n12.345,2.000', "2.5,1\n12345.0,2000\n"),
        ("12.345;1", "12345.0,1\n"),
    ):
        assert flows.ask(body) == expected
    for body in ("2543.06,1\n12.345,1", "12.345,1", "2543.06;1\n12.345;1", "1.5,2.000"):
        with pytest.raises(Refused, match="two ways"):
            flows.ask(body)
    for body, expected in (
        ('{"price": "2.543", "count": 1}', "write 2543 or 2.5430"),
        ('{"price": "2,5", "count": 1.234}', "expected a whole number"),
    ):
        with pytest.raises(Refused, match=expected):
            flows.ask(body, "application/json")
    keys = {"source": {"types": {"x": "text"}}, "target": "y"}
    flows.run("x;y\n1.234,5;a\n", step("convert", columns=["x"], to="number"), **keys)
    with pytest.raises(Refused, match="row 1: column `x` has `2543.06`"):
        flows.ask("2543.06\n12.345")


def test_a_request_can_name_its_encoding(flows):
    flows.run("t,y\ngroß,a\n", target="y")
    assert flows.ask("groß €", 'text/csv; charset="ISO-8859-1"', encoding="cp1252") == "groß €\n"
    for kind, expected in (("text/csv", "charset=cp1252"), ("text/csv;charset=x", "not known")):
        with pytest.raises(Refused, match=expected):
            flows.ask("groß", kind, encoding="cp1252")


def test_a_preview_shows_a_step_and_warns_of_leaks(flows, tmp_path):
    steps = [
        step("formula", name="late", expression="x > 55"),
        step("fill", columns=["late"], method="remove rows"),
        step("drop", columns="z"),
    ]
    flow, paths = flows.flow(customers(), steps, target="late")
    previewer = Previewer(tmp_path / "preview")
    found = json.loads(json.dumps(previewer.preview(flow, paths), allow_nan=False))
    assert (found["step"], found["error"]["step"], len(found["stages"])) == (2, 3, 3)
    assert [(it["column"], it["kind"]) for it in found["warnings"]] == [("x", "leak")]
    source = previewer.preview(flow, paths, 0)
    first = source["profile"][0]
    assert (first["min"], first["max"], first["mean"], first["distinct"]) == (
        "0",
        "399",
        199.5,
        400,
    )
    assert [it["count"] for it in first["bars"]] == [40] * 10 and len(source["rows"]) == 50
    paths["source"].write_text("a,a\n1,2\n")
    assert previewer.preview(flow, paths)["error"]["step"] == 0


def test_a_missing_number_is_missing_in_any_spelling(flows):
    steps = [step("fill", method="value", columns=["x"], value="7")]
    found = flows.run("x\n1.5\n-99\n-99.0\n", *steps, source={"missing": ["-99"]})
    assert found["data"] == [["x"], ["1.5"], ["7.0"], ["7.0"]]
    for value, expected in ((-99.0, "7.0"), (-99, "7.0"), ("-99.00", "7.0"), (-99.5, "-99.5")):
        assert flows.ask(json.dumps({"x": value}), "application/json") == expected + "\n"


def test_a_float_is_refused_for_a_text(flows):
    steps = [step("convert", columns=["x"], to="number", decimal=",")]
    flows.run("x;y\n1,234;a\n", *steps, target="y")
    assert flows.ask('{"x": "1,234"}', "application/json") == "1.234\n"
    with pytest.raises(Refused, match=r"`x` is text.*send it in quotes"):
        flows.ask('{"x": 1.234}', "application/json")


def test_a_class_that_training_lacks_keeps_its_label(flows):
    steps = [
        step("formula", name="at", expression="current_step"),
        step("split", method="time", column="at"),
        step("encode", columns=["y"], method="ordinal"),
    ]
    found = flows.run(table("current_step,y", enumerate("acacb")), *steps, target="y")
    assert [it[0] for it in found["train"] + found["test"]] == list("y0202y1")
