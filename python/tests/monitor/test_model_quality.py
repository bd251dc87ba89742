"""Tests model quality monitoring: metrics, ground truth labels, and response formats."""

import duckdb
import numpy as np
import pytest
from scipy import stats

from cohort.monitor import analyzer
from cohort.monitor.tables import MACROS

COLUMNS = {"ground_truth_attribute": "y", "inference_attribute": "answer"}


def run_quality_job(work, source, baseline=None, **settings):
    return work.run(analyzer, source, baseline, analysis_type="MODEL_QUALITY", **settings)


def make_scored_rows(seed, rows, noise=1.0):
    rng = np.random.default_rng(seed)
    labels = rng.random(rows) < 0.3
    scores = np.round(1 / (1 + np.exp(1.5 - 3 * labels + rng.normal(0, noise, rows))), 2)
    return {"y": labels.astype(int), "answer": scores}


@pytest.mark.parametrize(
    ("value", "expected"),
    [
        *((zero, "0") for zero in ("0", "0.0", "-0", " -0.0", "-0.000e+00", -0.0)),
        ("-1.0", "-1"),
        ("-0.5", "-0.5"),
        ("-01", "-01"),
    ],
)
def test_zero_is_one_class_with_any_sign(value: str | float, expected: str) -> None:
    with duckdb.connect() as connection:
        connection.execute(MACROS)
        assert connection.execute("SELECT as_class(?)", [value]).fetchall() == [(expected,)]


def test_binary_metrics(work):
    data = make_scored_rows(0, 1000)
    result = run_quality_job(work, work.csv(data), probability_threshold_attribute=0.6, **COLUMNS)

    truth = data["y"] == 1
    predicted = data["answer"] > 0.6
    u_statistic = stats.mannwhitneyu(data["answer"][truth], data["answer"][~truth]).statistic
    expected = {
        "accuracy": np.mean(truth == predicted),
        "recall": predicted[truth].mean(),
        "precision": truth[predicted].mean(),
        "f1": stats.hmean([predicted[truth].mean(), truth[predicted].mean()]),
        "false_positive_rate": predicted[~truth].mean(),
        "auc": u_statistic / truth.sum() / (~truth).sum(),
        "accuracy_best_constant_classifier": 1 - truth.mean(),
    }

    metrics = result["statistics"]["binary_classification_metrics"]
    assert {name: metrics[name]["value"] for name in expected} == pytest.approx(expected)
    assert metrics["confusion_matrix"]["1"]["0"] == (truth & ~predicted).sum()
    standard_error = np.sqrt(expected["accuracy"] * (1 - expected["accuracy"]) / 1000)
    assert metrics["accuracy"]["standard_deviation"] == pytest.approx(standard_error, rel=0.15)


def test_regression_and_multiclass_metrics(work):
    data = work.csv({"y": [1.5, 2.5, 5.0], "answer": [2.5, 2.5, 3.0]})
    expected = {"mae": 1, "mse": 5 / 3, "rmse": (5 / 3) ** 0.5, "r2": 1 - 5 / 6.5}
    assert run_quality_job(work, data, **COLUMNS)["summary"]["metrics"] == pytest.approx(expected)

    data = work.csv({"y": [0, 0, 1, 2], "answer": ["0.0", "1.0", "1.0", "1.0"]})
    metrics = run_quality_job(work, data, **COLUMNS)["summary"]["metrics"]
    assert metrics["accuracy"] == 0.5
    assert metrics["weighted_precision"] == pytest.approx(1 / 2 + 1 / 12)
    assert metrics["weighted_f1"] == pytest.approx(2 / 3 / 2 + 1 / 2 / 4)


def test_only_a_worse_model_is_a_violation(work):
    baseline = run_quality_job(work, work.csv(make_scored_rows(0, 500)), **COLUMNS)
    for seed, rows in enumerate([1, 5, 30, 300, 5000], 1):
        assert not run_quality_job(
            work, work.csv(make_scored_rows(seed, rows)), baseline, **COLUMNS
        ).violations()
    worse_result = run_quality_job(
        work, work.csv(make_scored_rows(9, 300, noise=3)), baseline, **COLUMNS
    )
    assert {
        ("auc", "LessThanThreshold"),
        ("false_positive_rate", "GreaterThanThreshold"),
    } <= worse_result.violations()


def test_late_labels_are_merged_and_counted(work):
    requests = [
        work.request("1", "0.9", "a"),
        work.request("1\n2", "0.9,0.2", "b"),
        work.request("1", "0.1", "c"),
        work.request("1", "0.8", "unlabelled"),
        work.request("1\n2", "0.9,0.2", "short"),
    ]

    (labels := work.folder / "labels").mkdir()
    initial_labels = [("a", 0), ("b", "1\n0"), ("ec", 1), ("stranger", 1), ("short", 1)]
    work.lines([*(work.label(*it) for it in initial_labels), "{}"]).rename(labels / "01.jsonl")
    work.file("id,label\na,1\nec,1\n").rename(labels / "02.csv")

    result = run_quality_job(work, work.lines(requests), ground_truth_source=labels)
    matrix = result["statistics"]["binary_classification_metrics"]["confusion_matrix"]
    assert matrix == {"0": {"0": 1, "1": 0}, "1": {"0": 1, "1": 2}}
    assert result["summary"]["unreadable"] == 3
    assert result["summary"]["counts"] == {
        "repeated labels": 1,
        "corrected labels": 1,
        "requests without a label": 1,
        "labels without a request": 1,
        "requests with a repeated id": 0,
    }

    unmatched_labels = work.lines([work.label("stranger", 1)])
    result = run_quality_job(
        work, work.lines(requests), ground_truth_source=unmatched_labels, allow_no_data="true"
    )
    assert result["summary"]["status"] == "NoData"


def test_a_baseline_can_query_a_model_that_takes_one_row_at_a_time(work, server):
    server.model = lambda body: "cat" if float(body) > 2 else "dog"
    data = work.csv({"y": ["dog", "dog", "cat", "dog"], "x": [1, 2, 3, 4]})
    result = run_quality_job(work, data, label="y", endpoint_name="e", AWS_ENDPOINT_URL=server.url)
    assert result["summary"]["metrics"]["accuracy"] == 0.75


def test_predictions_with_mismatched_classes_are_rejected(work):
    result = run_quality_job(work, work.csv({"y": list("abc"), "answer": [0, 1, 2]}), **COLUMNS)
    assert result.code == 1 and "expected the same classes" in result.message


def baseline_for_responses(work, server, labels, answers, **settings):
    """Computes the baseline of a mock model that returns `answers`, one per row."""
    server.model = lambda body: "\n".join(answers[int(it)] for it in body.split() if it != "x")
    data = work.csv({"x": range(len(labels)), "y": labels})
    return run_quality_job(
        work, data, label="y", endpoint_name="e", AWS_ENDPOINT_URL=server.url, **settings
    )


# In `form`, p is the positive class's probability, q is 1 - p, c is the predicted class, and `sure` is that class's
# probability. `guess` is the expected note about a guessed format.
@pytest.mark.parametrize(
    ("classes", "form", "settings", "guess"),
    [
        ((1, 2), "{p}", {}, "assumed to be for class `2`"),
        ((2, 1), "{p}", {"positive_class": 1}, ""),
        (("churn", "stay"), "{p}", {}, "assumed to be for class `stay`"),
        ((0, 1), "{c}.0,{p}", {}, "first value is interpreted as the class"),
        ((0, 1), "{p},{c}", {}, "last value is interpreted as the class"),
        ((0, 1), "{c},{sure}", {}, "probability of the predicted class"),
        ((1, 2), "{q},{p}", {}, "classes `1`, `2`, in this order"),
        ((0, 1), "7,{p},{c}", {"answer_class": 2, "answer_score": 1}, ""),
        (
            (0, 1),
            '{{"a": {{"is": {c}, "p": {p}}}, "b": 1}}',
            {"answer_class": "a.is", "answer_score": "a.p"},
            "",
        ),
    ],
)
def test_every_response_format_gives_the_same_metrics(work, server, classes, form, settings, guess):
    data = make_scored_rows(0, 300)
    expected = run_quality_job(work, work.csv(data), **COLUMNS)["summary"]["metrics"]
    responses = [
        form.format(p=p, q=round(1 - p, 2), c=classes[int(p > 0.5)], sure=round(max(p, 1 - p), 2))
        for p in data["answer"]
    ]

    summary = baseline_for_responses(
        work, server, [classes[it] for it in data["y"]], responses, **settings
    )["summary"]
    assert summary["metrics"] == pytest.approx(expected, abs=0.001)
    guesses = [it for it in summary["notes"] if "interpreted as" in it or "assumed to" in it]
    assert any(guess in note for note in guesses) if guess else not guesses


def test_the_model_layout_defines_how_responses_are_read(work, server):
    data = make_scored_rows(0, 300)
    expected = run_quality_job(work, work.csv(data), **COLUMNS)["summary"]["metrics"]
    output_schema = {"kind": "classification", "score": "score", "classes": ["stays", "leaves"]}
    server.layout = {
        "layout": {"columns": [{"name": "x", "type": "integer"}]},
        "needed": [0],
        "answers": output_schema,
    }

    labels = [output_schema["classes"][it] for it in data["y"]]
    baseline = baseline_for_responses(work, server, labels, list(map(str, data["answer"])))
    assert baseline["summary"]["metrics"] == pytest.approx(expected)

    # Later monitoring runs take the output schema from the baseline.
    requests = work.lines(
        work.request("1", str(p), index) for index, p in enumerate(data["answer"])
    )
    ground_truth = work.lines(work.label(*it) for it in enumerate(labels))
    window = run_quality_job(work, requests, baseline, ground_truth_source=ground_truth)
    assert window["summary"]["metrics"] == pytest.approx(expected)

    server.layout["answers"] = {"kind": "regression", "score": "score"}
    assert baseline_for_responses(work, server, [3, 4, 5], "345")["summary"]["metrics"]["mae"] == 0


def test_integer_labels_with_fractional_predictions_imply_regression(work, server):
    labels = [3, 4, 5, 6] * 5
    summary = baseline_for_responses(work, server, labels, [str(it + 0.25) for it in labels])[
        "summary"
    ]
    assert summary["metrics"]["mae"] == 0.25 and "Regression" in summary["notes"][-1]
    rejected = baseline_for_responses(
        work, server, labels, ["3.5"] * 20, problem_type="MulticlassClassification"
    )
    assert rejected.code == 1 and "--problem regression" in rejected.message


def test_a_baseline_far_worse_than_a_constant_is_rejected(work):
    data = make_scored_rows(0, 300)
    amounts = np.arange(300.5)
    for bad_data in (
        data | {"answer": 1 - data["answer"]},
        {"y": [0, 1, 2] * 100, "answer": [1, 2, 0] * 100},
        {"y": amounts, "answer": np.log1p(amounts)},
    ):
        result = run_quality_job(work, work.csv(bad_data), **COLUMNS)
        assert result.code == 1 and "far worse than a constant" in result.message

    # This model is accepted: it trades accuracy for recall on a rare class.
    high_recall = {"y": [1] * 20 + [0] * 480, "answer": [1] * 160 + [0] * 340}
    summary = run_quality_job(work, work.csv(high_recall), **COLUMNS)["summary"]
    assert summary["metrics"]["accuracy"] == 0.72 and "a better accuracy" in summary["notes"][-1]

    # A bad monitoring window produces violations instead of being rejected.
    baseline = run_quality_job(work, work.csv(data), **COLUMNS)
    assert run_quality_job(
        work, work.csv(data | {"answer": 1 - data["answer"]}), baseline, **COLUMNS
    ).violations()
