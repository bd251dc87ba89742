"""Tests data quality monitoring: statistics, drift, constraints, and captured requests."""

import base64
import gzip
import io
import json
import random

import duckdb
import numpy as np
import pytest
from scipy import stats

from cohort.monitor import analyzer, drift, payloads
from cohort.monitor.profile import ColumnProfile


def make_customers(seed, rows=400, shift=0.0):
    rng = np.random.default_rng(seed)
    return {
        "churn": rng.integers(0, 2, rows),
        "age": rng.integers(18, 80, rows),
        "spend": rng.normal(50 + shift, 10, rows),
        "plan": rng.choice(["basic", "plus", "pro"], rows, p=[0.5, 0.3, 0.2]),
    }


def test_drift_statistics_match_scipy(work):
    old = make_customers(1)
    new = make_customers(2, 300, shift=6)
    result = work.run(analyzer, work.csv(new), baseline_dataset=work.csv(old))
    measured_drift = {
        name: feature["baseline_drift"] for name, feature in result.features().items()
    }

    for name in ("churn", "age", "spend"):
        expected = stats.ks_2samp(old[name], new[name], method="asymp")
        assert measured_drift[name]["distance"] == pytest.approx(expected.statistic, rel=1e-12)
        assert measured_drift[name]["p_value"] == pytest.approx(expected.pvalue, rel=1e-9)

    table = [np.unique(it["plan"], return_counts=True)[1] for it in (old, new)]
    expected = stats.chi2_contingency(table)
    assert measured_drift["plan"]["statistic"] == pytest.approx(expected.statistic)
    assert measured_drift["plan"]["p_value"] == pytest.approx(expected.pvalue)

    assert result.violations() == {("spend", "baseline_drift_check")}
    assert (
        result.message == "CompletedWithViolations: Job completed successfully with 1 violations."
    )

    moments = result.features()["spend"]["numerical_statistics"]
    assert [moments["mean"], moments["std_dev"]] == pytest.approx(
        [new["spend"].mean(), new["spend"].std()]
    )


def test_a_significant_but_tiny_difference_is_not_a_violation(work):
    rng = np.random.default_rng(0)
    old = rng.normal(0, 1, 30_000)
    new = rng.normal(0.08, 1, 30_000)
    window = work.csv({"x": [*new, *[None] * 100], "y": [1] * 30_100})
    result = work.run(analyzer, window, baseline_dataset=work.csv({"x": old, "y": [1] * 30_000}))
    measured_drift = result.features()["x"]["baseline_drift"]
    assert measured_drift["p_value"] < 1e-6 and result.violations() == set()
    assert abs(measured_drift["distance"] - stats.ks_2samp(old, new).statistic) < 1 / 2048


def test_a_large_but_insignificant_difference_is_not_a_violation(work):
    result = work.run(
        analyzer, work.csv(make_customers(3, 8)), baseline_dataset=work.csv(make_customers(1))
    )
    assert result.features()["spend"]["baseline_drift"]["distance"] > 0.1
    assert result.violations() == set()


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ({"a": 10_000}, {"z": 100}),
        ({f"v{it}": 50 for it in range(200)}, {"v7": 60}),
        ({f"v{it}": 40 for it in range(50)}, {f"v{it}": 40 for it in range(25)}),
    ],
)
def test_drift_of_rare_categories_is_found(old, new):
    profiles = [
        ColumnProfile("x", "String", sum(it.values()), 0, distinct=len(it), categories=it)
        for it in (old, new)
    ]
    measured_drift = drift.measure_drift(*profiles, "ChiSquared")
    assert measured_drift.distance > 0.4 and measured_drift.p_value < 1e-10


def test_every_sagemaker_constraint_check(work):
    baseline = work.run(analyzer, work.csv(make_customers(1)))
    new = make_customers(2)
    new["age"] = ["old", *new["age"][1:]]
    new["spend"] = [None] * 40 + list(new["spend"][40:])
    new["plan"] = ["gold"] * 20 + list(new["plan"][20:])
    new["region"] = new.pop("churn")

    expected = {
        ("age", "data_type_check"),
        ("spend", "completeness_check"),
        ("plan", "categorical_values_check"),
        ("churn", "missing_column_check"),
        ("region", "extra_column_check"),
    }
    result = work.run(analyzer, work.csv(new), baseline)
    entries = result["constraint_violations"]["violations"]
    assert {
        (entry["feature_name"], entry["constraint_check_type"]) for entry in entries
    } == expected

    constraints = baseline["constraints"]
    constraints["features"][1]["monitoring_config_overrides"] = {"evaluate_constraints": "Disabled"}
    constraints["features"][2]["completeness"] = 0.8
    (baseline.folder / "constraints.json").write_text(json.dumps(constraints))
    remaining = {it for it in expected if it[0] not in ("age", "spend")}
    assert work.run(analyzer, work.csv(new), baseline).violations() == remaining


@pytest.mark.parametrize(
    "form", ["2001-{:02}-{:02}", "200{}-{:02}", "{}/{}/2001 10:00", "{1} Jan 200{0}"]
)
def test_times_and_ids_do_not_drift(work, form):
    def month_csv(number):
        days = [
            form.format(number, i % (12 if form.count("-") == 1 else 28) + 1) for i in range(300)
        ]
        return work.csv({"day": days, "id": [f"u{number}x{it}" for it in range(300)]})

    result = work.run(analyzer, month_csv(2), baseline_dataset=month_csv(1), dataset_header="yes")
    assert result.violations() == set()
    # Plain files carry no capture time to compare the dates with, so later dates cause only a warning.
    assert [it["name"] for it in result["summary"]["warnings"]] == ["day"]
    assert [it["name"] for it in result["summary"]["untested"]] == ["id"]


PLAIN_CSV = "n,x,city\n1,0.5,Köln\n2,,Bonn\n3,2.5,Köln\n"


@pytest.mark.parametrize(
    "content",
    [
        "\ufeff" + PLAIN_CSV.replace("\n", "\r\n"),
        "Sales\n\n" + PLAIN_CSV.replace(",", ";").replace(".", ",") + ";;\n",
        PLAIN_CSV.replace(",,", ",NA,").replace(",", "\t").encode("utf-16"),
        PLAIN_CSV.replace(",", "\t").replace(".", ","),
        PLAIN_CSV.replace("0.5", "$0.50").replace("2.5", "$2.50"),
        ",n,x,city\n0,1,0.5,Köln\n1,2,,Bonn\n2,3,2.5,Köln\n",
        '{"n":{"0":1,"1":2,"2":3},"x":{"0":0.5,"1":null,"2":2.5},"city":{"0":"Köln","1":"Bonn","2":"Köln"}}',
        PLAIN_CSV.replace("\n", ",\r"),
        '[\r{"n":1,"x":0.5,"city":"Köln"},{"n":2,"city":"Bonn"},\r{"n":3,"x":2.5,"city":"Köln"}]',
        gzip.compress(PLAIN_CSV.encode()),
        '{"n":1,"x":0.5,"city":"Köln"}\n{"city":"Bonn","n":2}\n{"n":3,"x":2.5,"city":"Köln"}',
        None,
    ],
)
def test_statistics_are_the_same_in_every_file_format(work, content):
    plain = work.file(PLAIN_CSV)
    variant = work.file(content or "", "[a]*'")
    if content is None:
        duckdb.read_csv(str(plain)).write_parquet(str(variant))
    assert work.run(analyzer, variant).features() == work.run(analyzer, plain).features()


def test_captured_requests_in_every_encoding(work):
    baseline = work.run(analyzer, work.csv({"y": [0, 1] * 5, "a": range(10), "b": [0.1] * 10}))
    array = io.BytesIO()
    np.save(array, np.array([[8, 0.1], [9, 0.1]], np.float32))
    json_type = {"kind": "application/json", "encoding": "JSON"}
    records = [
        work.request("0,0.1\n1,0.1\n", "0.3,0.9"),
        work.request("a,b\n2,0.1", "0.3"),
        work.request('{"instances": [[3, 0.1], {"features": [4, 0.1]}]}', "0.1\n0.2", **json_type),
        work.request('{"b": 0.1, "a": 5}', **json_type),
        work.request('{"features": [6, 0.1]}\n{"features": [7, 0.1]}', **json_type),
        work.request(
            base64.b64encode(array.getvalue()).decode(), "1,1", None, "application/x-npy", "BASE64"
        ),
        work.request("100,7", id="cohort-clarify"),
        '{"captureData": {"endpointIn',
    ]

    result = work.run(analyzer, work.lines(records), baseline)
    assert result.features()["a"] == baseline.features()["a"] | {
        "baseline_drift": {"distance": 0, "p_value": 1, "statistic": 0}
    }
    assert (result["summary"]["rows"], result["summary"]["unreadable"]) == (10, 1)
    assert result.violations() == set() and result.message.endswith("1 row could not be read.")
    assert "line 8" in (result.folder / "report.html").read_text()

    bad_records = [
        work.request("1,2,3,4"),
        work.request("1"),
        work.request("!", encoding="BASE64"),
        "[]",
    ]
    assert work.run(analyzer, work.lines(records + bad_records), baseline).violations() == {
        ("Extra columns", "extra_column_check"),
        ("(rows)", "unreadable_rows_check"),
        ("Missing columns", "missing_column_check"),
    }


def test_requests_are_read_like_the_baseline(work):
    rows = [
        f"{i % 9 + 1}.{i % 7}50;0{i % 9 + 1}/0{i % 3 + 1}/2024;{['NA', '007'][i % 2]}"
        for i in range(60)
    ]
    lines = ["price;day;code", *rows, "1.250,5;01/13/2024;NA"]
    baseline = work.run(analyzer, work.file("\n".join(lines), "csv"))

    # A single row does not reveal its decimal mark, its date order, or that its code is a string.
    requests = [work.request(it) for it in rows[1:]]
    requests.append(work.request("CODE;Day;Price\n" + ";".join(rows[0].split(";")[::-1])))
    result = work.run(analyzer, work.lines(requests), baseline)

    assert (result["summary"]["rows"], result.violations()) == (60, set())
    assert result["summary"]["warnings"] == result["summary"]["untested"] == []
    assert result.features()["price"]["numerical_statistics"]["min"] == 1050
    buckets = result.features()["code"]["string_statistics"]["distribution"]["categorical"][
        "buckets"
    ]
    assert {bucket["value"]: bucket["count"] for bucket in buckets} == {"NA": 30, "007": 30}


@pytest.mark.parametrize("is_watched", [False, True])
def test_spelling_variants_are_new_categories_only_for_a_model_without_a_layout(
    work, server, is_watched
):
    server.model = lambda body: "1\n" * len(body.split())
    settings = {"watched_endpoint": "e", "AWS_ENDPOINT_URL": server.url} if is_watched else {}
    baseline = work.run(
        analyzer, work.csv({"town": ["Köln", "Bern"] * 50, "n": [1] * 100}), **settings
    )

    requests = work.lines([work.request(f"{it},1", "1") for it in ("Ko\u0308ln", "BERN")] * 50)
    result = work.run(analyzer, requests, baseline, **settings)
    assert bool(result.violations()) == is_watched
    assert ("`BERN` is read as `Bern`" in str(result["summary"]["notes"])) != is_watched


def test_values_inside_json_are_columns(work):
    def people(town):
        return [{"age": it, "address": {"town": town}} for it in range(40)]

    baseline = work.run(analyzer, work.lines(people("Bern")))
    requests = [work.request(json.dumps(it), kind="application/json") for it in people("Chur")]
    result = work.run(analyzer, work.lines(requests), baseline)
    assert {name for name, _ in result.violations()} == {"address.town"}


def test_a_mostly_numeric_column_is_checked_for_drift(work):
    def sizes_csv(factor):
        return work.csv({"size": ["unknown", *(factor * it for it in range(300))], "b": [1] * 301})

    baseline = work.run(analyzer, sizes_csv(1))
    assert work.run(analyzer, sizes_csv(1), baseline).violations() == set()
    assert work.run(analyzer, sizes_csv(3), baseline).violations() == {
        ("size", "baseline_drift_check")
    }


def test_a_label_in_the_last_column_and_an_excluded_id(work):
    data = work.csv({"id": range(50), "a": [1, 2] * 25, "y": [0, 1] * 25})
    baseline = work.run(analyzer, data, label="y", exclude_features_attribute="id")
    window = work.lines(work.request(f"{900 + it},{it % 2 + 1}", "0.5") for it in range(50))
    result = work.run(analyzer, window, baseline)
    assert list(result.features()) == ["a"] and result.violations() == set()


def test_the_command_line_does_not_guess_the_label(work):
    baseline = work.run(analyzer, work.csv({"a": [1, 2], "b": [3, 4], "y": [0, 1]}))
    for data in (work.lines([work.request("1,3")]), work.file("1,3\n2,4\n", "csv")):
        result = work.run(analyzer, data, baseline, never_guess_label=True)
        assert result.code == 1 and "with --label" in result.message


def test_preprocessor_and_postprocessor_scripts_run(work):
    baseline = work.run(analyzer, work.csv({"a": [2, 4]}))
    preprocessor = (
        "def preprocess_handler(record): return {'a': 2 * int(record.endpoint_input.data)}"
    )
    postprocessor = f"def postprocess_handler(): open({str(work.folder / 'done')!r}, 'w').close()"
    result = work.run(
        analyzer,
        work.lines(work.request(it) for it in "12x"),
        baseline,
        record_preprocessor_script=work.file(preprocessor, "py"),
        post_analytics_processor_script=work.file(postprocessor, "py"),
    )

    assert result.features()["a"]["numerical_statistics"]["sum"] == 6
    assert result["summary"]["unreadable"] == 1 and (work.folder / "done").exists()


def test_names_and_values_cannot_inject_sql_or_html(work):
    names = ['a"); DROP TABLE counts; --', "<script>alert(1)</script>", "A", "a", "{x}'"]
    old = work.csv({name: [name, "b\nc"] * 20 for name in names})
    new = work.csv({name: ['"><img src=x>'] * 40 for name in names})
    result = work.run(analyzer, new, baseline_dataset=old, dataset_header="yes")
    assert list(result.features()) == names and len(result.violations()) == 10

    page = (result.folder / "report.html").read_text()
    assert "<script" not in page and "<img" not in page and "&lt;script&gt;" in page


def test_a_table_of_strings_needs_a_known_name_or_its_header_setting(work):
    source = work.file("town,plan\nKöln,basic\nBonn,plus\n".encode("cp1252"), "csv")

    def run(**settings):
        return work.run(analyzer, source, dataset_encoding="cp1252", **settings)

    assert "--header yes" in run().message
    assert list(run(dataset_header="yes").features()) == ["town", "plan"]
    assert list(run(dataset_header="no").features()) == ["_c0", "_c1"]
    assert list(run(label="plan").features()) == ["town"]


@pytest.mark.parametrize(
    ("content", "settings", "expected"),
    [
        ("", {}, "Job inputs had no data"),
        ("a\n1\n", {"min_rows": 5}, "only 1 row, but 5 are needed"),
        ("a,a\n1,2\n", {}, "two columns named `a`"),
        ("a\n1\n", {"label": "b"}, "the label is `b`, but the data has only the columns `a`"),
        ("a\n1\n", {"dataset_format": "csv"}, "dataset_format is `csv`"),
        ("a\n1\n", {"baseline_constraints": '{"features": [{}]}'}, "found no 'name'"),
        ('{"captureData": 1}', {}, "no row can be read"),
        (gzip.compress(b"a\n1\n")[:-6], {}, "is damaged"),
        ("[\n[1],\n[2],\n]", {}, "is not valid JSON"),
        (b"PAR1\0\0", {}, "error: "),
    ],
)
def test_bad_input_gives_a_one_line_error(work, content, settings, expected):
    result = work.run(analyzer, work.file(content), **settings)
    assert result.code == 1 and expected in result.message and "\n" not in result.message


def test_a_random_body_gives_rows_or_a_value_error():
    fragments = [
        '{"instances":',
        '{"data":',
        '"columns":',
        *'[]{}",:\n\r\0 1a',
        "null",
        "[1]",
        "{}",
    ]
    rng = random.Random(0)
    readable_count = 0
    for _ in range(20_000):
        data = "".join(rng.choices(fragments, k=rng.randrange(7)))
        part = {"data": data, "encoding": rng.choice(["CSV", "JSON", "BASE64"])}
        try:
            rows = [payloads.flatten(it) for it in payloads.split_records(payloads.decode(part))]
        except ValueError:
            continue

        readable_count += 1
        cells = [it for row in rows for it in (row.values() if isinstance(row, dict) else row)]
        assert all(it is None or isinstance(it, str) for it in cells)
    assert readable_count > 1000


@pytest.mark.parametrize(
    ("body", "expected"),
    [
        ("007,NA,1.50\n", [["007", "NA", "1.50"]]),
        ("Action|Comedy\nDrama;War\n\n$5", [["Action|Comedy"], ["Drama;War"], ["$5"]]),
        ("cat\n0.9", [["cat"], ["0.9"]]),
        ("cat,pet\ndog,animal", [["cat", "pet"], ["dog", "animal"]]),
        ('yes,"[0.1, 0.9]"', [["yes", "[0.1, 0.9]"]]),
        ("cat;0,93\ndog;0,6", [["cat", "0.93"], ["dog", "0.6"]]),
        ("1\t0.93", [["1", "0.93"]]),
        ("label,score\ncat,0.9\n", [{"label": "cat", "score": "0.9"}]),
    ],
)
@pytest.mark.parametrize("encoding", ["utf-8", "utf-16"])
def test_responses_and_labels_are_parsed_by_the_table_reader(body, expected, encoding):
    assert payloads.parse(body.encode(encoding), "text/csv") == expected


def test_a_guessed_response_format_is_noted_in_the_report(work):
    baseline = work.run(analyzer, work.file("x,y\n" + "1,2\n3,4\n" * 20, "csv"))
    result = work.run(analyzer, work.lines([work.request("1,2", "cat;0,93")] * 30), baseline)
    assert any("';' is used as the separator" in it for it in result["summary"]["notes"])


@pytest.mark.parametrize(
    ("baseline_model", "model", "created_at", "expected"),
    [
        ("m:1", "m:1", "2026-03-01", ""),
        ("m:2", "m:1", "2026-01-01", "has `m:1`, but the baseline was created with `m:2`"),
        # The baselines of earlier releases do not name their model.
        ("", "m:2", "2026-03-01", "`m:2`, which is newer than the baseline"),
        ("", "m:2", "2026-01-01", ""),
    ],
)
def test_a_model_change_since_the_baseline_is_a_warning(
    work, baseline_model, model, created_at, expected
):
    file = work.file("x,y\n" + "1,2\n3,4\n" * 20, "csv")
    baseline = work.run(analyzer, file, watched_model=baseline_model)
    times = {"watched_model_time": created_at, "baseline_time": "2026-02-01"}
    result = work.run(analyzer, file, baseline, watched_model=model, **times)

    warnings = result["summary"]["warnings"]
    assert [it["check"] for it in warnings] == ["model_change_check"] * bool(expected)
    assert all(expected in it["description"] for it in warnings) and not result.violations()
    assert ("The endpoint has" in (result.folder / "report.html").read_text()) == bool(expected)


def test_a_capture_in_utf16_is_converted_with_a_note(work):
    towns = ["Москва", "Тверь"] * 20
    baseline = work.run(analyzer, work.csv({"town": towns, "size": range(40)}))
    requests = (work.request(f"{town},{index}") for index, town in enumerate(towns))
    text = "\n".join(json.dumps(it, ensure_ascii=False) for it in requests)
    capture_format = {"sagemakerCaptureJson": {}}

    result = work.run(
        analyzer, work.file(text.encode("utf-16")), baseline, dataset_format=capture_format
    )
    assert result["summary"]["rows"] == 40 and not result.violations()
    assert any("is not UTF-8" in it for it in result["summary"]["notes"])
