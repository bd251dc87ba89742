import numpy as np
import pytest
from scipy import stats

from cohort.monitor import analyzer

COLUMNS = {"ground_truth_attribute": "y", "inference_attribute": "answer"}


def quality(work, source, baseline=None, **settings):
    return work.run(analyzer, source, baseline, analysis_type="MODEL_QUALITY", **settings)


def scored(seed, rows, noise=1.0):
    rng = np.random.default_rng(seed)
    labels = rng.random(rows) < 0.3
    scores = np.round(1 / (1 + np.exp(1.5 - 3 * labels + rng.normal(0, noise, rows))), 2)
    return {"y": labels.astype(int), "answer": scores}


def test_binary_metrics(work):
    data = scored(0, 1000)
    result = quality(work, work.csv(data), probability_threshold_attribute=0.6, **COLUMNS)
    truth, guess = data["y"] == 1, data["answer"] > 0.6
    wins = stats.mannwhitneyu(data["answer"][truth], data["answer"][~truth]).statistic
    expected = {
        "accuracy": np.mean(truth == guess),
        "recall": guess[truth].mean(),
        "precision": truth[guess].mean(),
        "f1": stats.hmean([guess[truth].mean(), truth[guess].mean()]),
        "false_positive_rate": guess[~truth].mean(),
        "auc": wins / truth.sum() / (~truth).sum(),
        "accuracy_best_constant_classifier": 1 - truth.mean(),
    }
    found = result["statistics"]["binary_classification_metrics"]
    assert {name: found[name]["value"] for name in expected} == pytest.approx(expected)
    assert found["confusion_matrix"]["1"]["0"] == (truth & ~guess).sum()
    error = np.sqrt(expected["accuracy"] * (1 - expected["accuracy"]) / 1000)
    assert found["accuracy"]["standard_deviation"] == pytest.approx(error, rel=0.15)


def test_regression_and_multiclass_metrics(work):
    data = work.csv({"y": [1.5, 2.5, 5.0], "answer": [2.5, 2.5, 3.0]})
    expected = {"mae": 1, "mse": 5 / 3, "rmse": (5 / 3) ** 0.5, "r2": 1 - 5 / 6.5}
    assert quality(work, data, **COLUMNS)["summary"]["metrics"] == pytest.approx(expected)
    data = work.csv({"y": [0, 0, 1, 2], "answer": ["0.0", "1.0", "1.0", "1.0"]})
    found = quality(work, data, **COLUMNS)["summary"]["metrics"]
    assert found["accuracy"] == 0.5
    assert found["weighted_precision"] == pytest.approx(1 / 2 + 1 / 12)
    assert found["weighted_f1"] == pytest.approx(2 / 3 / 2 + 1 / 2 / 4)


def test_only_a_worse_model_is_a_violation(work):
    baseline = quality(work, work.csv(scored(0, 500)), **COLUMNS)
    for seed, rows in enumerate([1, 5, 30, 300, 5000], 1):
        assert not quality(work, work.csv(scored(seed, rows)), baseline, **COLUMNS).violations()
    worse = quality(work, work.csv(scored(9, 300, noise=3)), baseline, **COLUMNS)
    assert {
        ("auc", "LessThanThreshold"),
        ("false_positive_rate", "GreaterThanThreshold"),
    } <= worse.violations()


def test_late_labels_are_merged_and_counted(work):
    requests = [
        work.request("1", "0.9", "a"),
        work.request("1\n2", "0.9,0.2", "b"),
        work.request("1", "0.1", "c"),
        work.request("1", "0.8", "unlabelled"),
        work.request("1\n2", "0.9,0.2", "short"),
    ]
    (labels := work.folder / "labels").mkdir()
    first = [("a", 0), ("b", "1\n0"), ("ec", 1), ("stranger", 1), ("short", 1)]
    work.lines([*(work.label(*it) for it in first), "{}"]).rename(labels / "01.jsonl")
    work.file("id,label\na,1\nec,1\n").rename(labels / "02.csv")
    result = quality(work, work.lines(requests), ground_truth_source=labels)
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
    none = work.lines([work.label("stranger", 1)])
    result = quality(work, work.lines(requests), ground_truth_source=none, allow_no_data="true")
    assert result["summary"]["status"] == "NoData"


def test_a_baseline_asks_a_model_that_takes_only_one_row(work, server):
    server.model = lambda body: "cat" if float(body) > 2 else "dog"
    data = work.csv({"y": ["dog", "dog", "cat", "dog"], "x": [1, 2, 3, 4]})
    result = quality(work, data, label="y", endpoint_name="e", AWS_ENDPOINT_URL=server.url)
    assert result["summary"]["metrics"]["accuracy"] == 0.75


def test_answers_with_other_classes_are_refused(work):
    result = quality(work, work.csv({"y": list("abc"), "answer": [0, 1, 2]}), **COLUMNS)
    assert result.code == 1 and "expected the same classes" in result.message


def ask(work, server, labels, answers, **settings):
    """The baseline of a model that gives these answers."""
    server.model = lambda body: "\n".join(answers[int(it)] for it in body.split() if it != "x")
    data = work.csv({"x": range(len(labels)), "y": labels})
    return quality(
        work, data, label="y", endpoint_name="e", AWS_ENDPOINT_URL=server.url, **settings
    )


@pytest.mark.parametrize(
    ("classes", "form", "settings", "guess"),
    [
        ((1, 2), "{p}", {}, "that of the class `2`"),
        ((2, 1), "{p}", {"positive_class": 1}, ""),
        (("churn", "stay"), "{p}", {}, "that of the class `stay`"),
        ((0, 1), "{c}.0,{p}", {}, "first value is taken as the class"),
        ((0, 1), "{p},{c}", {}, "last value is taken as the class"),
        ((0, 1), "{c},{sure}", {}, "probability of the class beside it"),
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
def test_each_form_of_an_answer_gives_the_same_metrics(
    work, server, classes, form, settings, guess
):
    data = scored(0, 300)
    expected = quality(work, work.csv(data), **COLUMNS)["summary"]["metrics"]
    answers = [
        form.format(p=p, q=round(1 - p, 2), c=classes[int(p > 0.5)], sure=round(max(p, 1 - p), 2))
        for p in data["answer"]
    ]
    found = ask(work, server, [classes[it] for it in data["y"]], answers, **settings)["summary"]
    assert found["metrics"] == pytest.approx(expected, abs=0.001)
    guesses = [it for it in found["notes"] if "taken as" in it and "positive class" not in it]
    assert any(guess in it for it in guesses) if guess else not guesses


def test_the_model_says_what_its_answers_mean(work, server):
    data = scored(0, 300)
    expected = quality(work, work.csv(data), **COLUMNS)["summary"]["metrics"]
    stated = {"kind": "classification", "score": "score", "classes": ["stays", "leaves"]}
    server.layout = {
        "layout": {"columns": [{"name": "x", "type": "integer"}]},
        "needed": [0],
        "answers": stated,
    }
    labels = [stated["classes"][it] for it in data["y"]]
    baseline = ask(work, server, labels, list(map(str, data["answer"])))
    assert baseline["summary"]["metrics"] == pytest.approx(expected)
    # The windows know it from the baseline.
    requests = work.lines(work.request("1", str(p), at) for at, p in enumerate(data["answer"]))
    truths = work.lines(work.label(*it) for it in enumerate(labels))
    window = quality(work, requests, baseline, ground_truth_source=truths)
    assert window["summary"]["metrics"] == pytest.approx(expected)
    server.layout["answers"] = {"kind": "regression", "score": "score"}
    assert ask(work, server, [3, 4, 5], "345")["summary"]["metrics"]["mae"] == 0


def test_whole_labels_with_fractions_as_answers_are_quantities(work, server):
    labels = [3, 4, 5, 6] * 5
    found = ask(work, server, labels, [str(it + 0.25) for it in labels])["summary"]
    assert found["metrics"]["mae"] == 0.25 and "Regression" in found["notes"][-1]
    refused = ask(work, server, labels, ["3.5"] * 20, problem_type="MulticlassClassification")
    assert refused.code == 1 and "--problem regression" in refused.message


def test_a_baseline_far_worse_than_a_constant_is_refused(work):
    data, amounts = scored(0, 300), np.arange(300.5)
    for wrong in (
        data | {"answer": 1 - data["answer"]},
        {"y": [0, 1, 2] * 100, "answer": [1, 2, 0] * 100},
        {"y": amounts, "answer": np.log1p(amounts)},
    ):
        result = quality(work, work.csv(wrong), **COLUMNS)
        assert result.code == 1 and "far worse than a constant" in result.message
    # This one finds a rare class at the price of its accuracy.
    eager = {"y": [1] * 20 + [0] * 480, "answer": [1] * 160 + [0] * 340}
    found = quality(work, work.csv(eager), **COLUMNS)["summary"]
    assert found["metrics"]["accuracy"] == 0.72 and "a better accuracy" in found["notes"][-1]
    # A window is not refused: it has violations.
    baseline = quality(work, work.csv(data), **COLUMNS)
    assert quality(
        work, work.csv(data | {"answer": 1 - data["answer"]}), baseline, **COLUMNS
    ).violations()
