"""Tests the bias metrics and feature attributions that emulate SageMaker Clarify."""

import json

import numpy as np
import pytest

from cohort.monitor import clarify, explain

BIAS_CONFIG = {
    "label": "y",
    "label_values_or_threshold": [1],
    "facet": [{"name_or_index": "sex", "value_or_threshold": [0]}],
    "methods": {"pre_training_bias": {"methods": "all"}, "post_training_bias": {"methods": "all"}},
}


def make_people(seed, rows, penalty=0.0):
    rng = np.random.default_rng(seed)
    sex = rng.integers(0, 2, rows)
    skill = rng.random(rows)
    labels = (skill + rng.normal(0, 0.2, rows) > 0.5).astype(int)
    return {
        "y": labels,
        "sex": sex,
        "skill": skill,
        "answer": np.clip(skill - penalty * (sex == 0), 0, 1),
    }


def linear_model(*weights):
    return lambda body: "\n".join(
        str(np.dot(weights, np.array(it.split(","), float))) for it in body.split()
    )


def test_facets_can_come_from_a_folder_in_a_bucket(work, server):
    people = make_people(0, 200)
    config = BIAS_CONFIG | {"methods": {"pre_training_bias": {"methods": "all"}}}
    expected = work.run(clarify, work.csv(people), analysis_config=config)["analysis"]

    folder = work.folder / "facets"
    folder.mkdir()
    for index, part in enumerate(np.split(people.pop("sex"), 2)):
        (folder / f"{index}.csv").write_text("".join(f"{it}\n" for it in part))

    def analyze(path):
        joined = config | {"facet_dataset_uri": f"s3:/{path}", "facet_headers": ["sex"]}
        data = work.csv(people)
        return work.run(clarify, data, analysis_config=joined, AWS_ENDPOINT_URL=server.url)

    metrics = "pre_training_bias_metrics"
    assert analyze(folder)["analysis"][metrics] == expected[metrics]
    assert "status 404" in analyze(work.folder / "missing").message


def test_bias_metrics(work):
    # By facet: true negatives, false positives, false negatives and true positives.
    confusion_counts = {0: [30, 2, 4, 4], 1: [20, 10, 5, 25]}
    # A cell's index is 2 * label + prediction.
    rows = [
        (cell // 2, sex, cell % 2)
        for sex in confusion_counts
        for cell in np.repeat(range(4), confusion_counts[sex])
    ]
    data = work.csv(dict(zip(["y", "sex", "answer"], zip(*rows, strict=True), strict=True)))
    result = work.run(clarify, data, analysis_config=BIAS_CONFIG | {"predicted_label": "answer"})

    expected = {
        "CI": 0.2,
        "DPL": 0.3,
        "KL": 0.5 * np.log(0.5 / 0.8) + 0.5 * np.log(0.5 / 0.2),
        "DPPL": 35 / 60 - 6 / 40,
        "DI": 6 / 40 / (35 / 60),
        "AD": 0.75 - 0.85,
        "RD": 25 / 30 - 0.5,
        "SD": 30 / 32 - 20 / 30,
        "DAR": 25 / 35 - 4 / 6,
        "DCR": 32 / 34 - 30 / 25,
        "TE": 2 - 0.5,
    }

    metrics = result["summary"]["metrics"]
    assert {name: metrics[f"bias_metric_{name}"] for name in expected} == pytest.approx(expected)
    (group,) = result["analysis"]["pre_training_bias_metrics"]["facets"]["sex"]
    assert group["value_or_threshold"] == "0" and group["metrics"][0]["value"] is None


def test_bias_drift_in_captured_requests(work):
    facets = [*BIAS_CONFIG["facet"], {"name_or_index": 2, "value_or_threshold": [0.3]}]
    config = BIAS_CONFIG | {"predicted_label": "answer", "facet": facets}
    baseline = work.run(clarify, work.csv(make_people(0, 1000)), analysis_config=config)

    # Monitors created by the SageMaker SDK omit `methods`.
    config = {key: value for key, value in config.items() if key != "methods"}

    def check_window(data):
        rows = list(enumerate(zip(*data.values(), strict=True)))
        requests = work.lines(
            work.request(f"{row[1]},{row[2]}", str(row[3]), id) for id, row in rows
        )
        labels = work.lines(work.label(id, row[0]) for id, row in rows)
        return work.run(
            clarify, requests, baseline, analysis_config=config, ground_truth_source=labels
        )

    for seed, rows in enumerate([3, 40, 2000], 1):
        assert check_window(make_people(seed, rows)).violations() == set()

    entries = check_window(make_people(4, 600, penalty=0.3))["constraint_violations"]["violations"]
    violations = {(entry["facet"], entry["facet_value"], entry["metric_name"]) for entry in entries}
    assert {("sex", "0", "DPPL"), ("sex", "0", "DI")} <= violations and (
        "sex",
        "0",
        "DPL",
    ) not in violations


def test_a_bias_check_with_nothing_to_compare_does_not_pass(work):
    config = BIAS_CONFIG | {"predicted_label": "answer"}
    data = make_people(0, 200)
    baseline = work.run(clarify, work.csv(data), analysis_config=config)
    one_group = work.csv(data | {"sex": [1] * 200})
    result = work.run(clarify, one_group, baseline, analysis_config=config, allow_no_data=True)
    assert result["summary"]["status"] == "NoData"

    config["facet"] = [{"name_or_index": "skill", "value_or_threshold": [0.5]}]
    result = work.run(clarify, work.csv(data), baseline, analysis_config=config)
    assert result.code == 1 and "no values for these groups" in result.message


def test_a_temporary_endpoint_is_deleted_even_if_the_model_fails(work, server):
    data = make_people(0, 50)
    del data["answer"]
    config = BIAS_CONFIG | {"predictor": {"model_name": "m"}}
    expected_calls = ["CreateEndpointConfig", "CreateEndpoint", "DescribeEndpoint"]
    expected_calls += ["DeleteEndpoint", "DeleteEndpointConfig"]

    for server.model, code in ((linear_model(0, 1), 0), (linear_model(1, 2, 3), 1)):
        server.calls.clear()
        result = work.run(
            clarify, work.csv(data), analysis_config=config, AWS_ENDPOINT_URL=server.url
        )
        assert (result.code, server.calls) == (code, expected_calls), result.message
    assert "status 424" in result.message


def test_bias_knows_which_class_a_score_belongs_to(work, server):
    data = make_people(0, 300)
    scores = data.pop("answer")
    skill_model = linear_model(0, 1)

    def run(model, labels, positive, **settings):
        server.model = model
        config = BIAS_CONFIG | {"label_values_or_threshold": [positive]}
        config["predictor"] = {"endpoint_name": "e"}
        table = work.csv(data | {"y": labels})
        return work.run(
            clarify, table, analysis_config=config, AWS_ENDPOINT_URL=server.url, **settings
        )

    def two_class_model(body):
        return "\n".join(f"{1 - float(it)},{it}" for it in skill_model(body).split())

    expected = run(skill_model, data["y"], 1)["summary"]["metrics"]
    baseline = run(two_class_model, data["y"] + 1, 2)
    assert baseline["summary"]["metrics"] == pytest.approx(expected)

    # A monitoring window (the captured requests that one run checks) takes its classes from the baseline.
    rows = list(enumerate(zip(data["sex"], scores, strict=True)))
    requests = work.lines(
        work.request(f"{a},{b}", two_class_model(f"{a},{b}"), id) for id, (a, b) in rows
    )
    labels = work.lines(work.label(*it) for it in enumerate(data["y"] + 1))
    config = BIAS_CONFIG | {"label_values_or_threshold": [2]}
    window = work.run(
        clarify, requests, baseline, analysis_config=config, ground_truth_source=labels
    )["summary"]
    assert window["metrics"] == pytest.approx(expected) and "in this order" not in str(window)

    # The model scores class 2, so declaring class 1 positive inverts its predictions.
    for settings in ({}, {"endpoint_name": "e"}):
        rejected = run(skill_model, data["y"] + 1, 1, **settings)
        assert rejected.code == 1 and "far worse than a constant" in rejected.message


def test_a_delta_table_is_not_read_as_plain_files(work):
    folder = work.folder / "people"
    (folder / "_delta_log").mkdir(parents=True)
    work.csv(make_people(0, 200)).rename(folder / "part-0.csv")
    config = BIAS_CONFIG | {"methods": {"pre_training_bias": {"methods": "all"}}}
    rejected = work.run(clarify, folder, analysis_config=config)
    assert rejected.code == 1 and "is a Delta table" in rejected.message


@pytest.mark.parametrize("described", [{"dataset_type": "application/json"}, {}])
def test_json_with_templates_and_partial_dependence(work, server, described):
    def model(body):
        scores = [{"p": row["a"] * 2 + (row["b"] == "x")} for row in json.loads(body)["rows"]]
        return json.dumps({"out": scores})

    server.model = model
    records = [{"f": [a, b], "y": 1} for a in range(3) for b in "xz"]
    config = described | {
        "headers": ["a", "b", "target"],
        "features": "all[*].f",
        "label": "all[*].y",
        "methods": {"pdp": {"features": ["a", "b"], "grid_resolution": 5}},
        "predictor": {
            "endpoint_name": "e",
            "content_type": "application/json",
            "content_template": '{"rows": $records}',
            "record_template": "$features_kvp",
            "probability": "out[*].p",
        },
    }

    data = work.file(json.dumps({"all": records}, indent=1))
    result = work.run(clarify, data, analysis_config=config, AWS_ENDPOINT_URL=server.url)
    a, b = result["analysis"]["explanations"]["pdp"]
    assert (a["feature_values"], a["model_predictions"]) == ([0, 1, 2], [[0.5, 2.5, 4.5]])
    assert (b["feature_values"], b["model_predictions"]) == (["x", "z"], [[3, 2]])


def test_ndcg():
    baseline = np.array([3.0, 2.0, 1.0])
    ideal = 3 + 2 / np.log2(3) + 1 / 2
    assert explain.ndcg(baseline, baseline * 7) == pytest.approx(1)
    assert explain.ndcg(baseline, baseline[::-1]) == pytest.approx(
        (1 + 2 / np.log2(3) + 3 / 2) / ideal
    )
    assert explain.ndcg(baseline, np.zeros(3)) == pytest.approx(2 * (1.5 + 1 / np.log2(3)) / ideal)


def test_attributions_of_a_linear_model_and_their_drift(work, server):
    pytest.importorskip("shap")
    rows = np.random.default_rng(0).random((40, 3))
    config = {"methods": {"shap": {}}}
    settings = {"analysis_config": config, "endpoint_name": "e", "AWS_ENDPOINT_URL": server.url}
    server.model = linear_model(5, -1, 0.1)
    baseline = work.run(clarify, work.csv(dict(zip("abc", rows.T, strict=True))), **settings)

    shap_baseline = np.array(baseline["analysis"]["shap_baseline"], float)
    attributions = np.loadtxt(
        baseline.folder / "explanations_shap/out.csv", delimiter=",", skiprows=1
    )
    assert attributions == pytest.approx((rows - shap_baseline) * [5, -1, 0.1], abs=1e-9)

    window = work.lines(work.request(",".join(map(str, it))) for it in rows[::2])
    assert work.run(clarify, window, baseline, **settings).violations() == set()

    server.model = linear_model(0.1, -1, 5)
    drift_result = work.run(clarify, window, baseline, **settings)
    assert drift_result.violations() == {("label0", "feature_attribution_drift_check")}


@pytest.mark.parametrize(
    ("change", "expected"),
    [
        ({"methods": {"asymmetric_shapley_value": {}}}, "is not available"),
        ({"facet": [{"name_or_index": "age"}]}, "the facet is `age`"),
        ({"facet": [{"name_or_index": "sex", "value_or_threshold": [7]}]}, "no row has `7`"),
        ({"facet": [{}]}, "found no 'name_or_index'"),
        ({"facet": "sex"}, "`facet` in the configuration"),
        ({"facet": 3}, "`facet` in the configuration is `3`: expected a list"),
        ({"facet": [3]}, "`facet` in the configuration"),
        ({"label_values_or_threshold": ["yes"]}, "specify the positive label"),
        ({"headers": ["a", "b"]}, "but the data has 4 columns"),
        ({"predicted_label": None}, "needs a model"),
    ],
)
def test_a_bad_configuration_gives_a_one_line_error(work, change, expected):
    config = BIAS_CONFIG | {"predicted_label": "answer"} | change
    result = work.run(clarify, work.csv(make_people(0, 100)), analysis_config=config)
    assert result.code == 1 and expected in result.message
