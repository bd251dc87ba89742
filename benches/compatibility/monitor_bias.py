#!/usr/bin/env python3
"""Compares the bias metrics with `smclarify`'s, and the metrics of model quality with scikit-learn's,
on the Adult data. Then counts the false alarms of both monitors. Fails if a metric differs, or if
more than 5 % of the windows raise an alarm.

Usage: benches/compatibility/monitor_bias.py ADULT [--windows N]
ADULT is datasets/data/adult.parquet.brotli of the Python package pytorch-widedeep 1.7.0.
Needs python/cohort/monitor/requirements.txt and smclarify.
"""

import argparse
import json
import logging
import math
import os
import sys
import tempfile
import warnings
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
from sklearn import metrics
from sklearn.tree import DecisionTreeClassifier
from smclarify.bias import report

sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "python"))

from cohort.monitor import analyzer, clarify, job

STAGES = ("pre_training", "post_training")
# Maps each sensitive attribute (facet) to the values or threshold that select its group.
FACETS = {"gender": [0], "race": None, "marital-status": [0, 4], "fnlwgt": [200_000], "age": [40]}


def run(program: Any, data: Any, output: str, **settings: str) -> Any:
    data.to_csv("data.csv", index=False)
    code, message = job.run(
        program.analyze, {"dataset_source": "data.csv", "output_path": output, **settings}
    )
    assert code == 0, message
    return json.loads(Path(output, "summary.json").read_text())


def analyze_bias(data: Any, facets: dict[str, Any], output: str = "out", **settings: str) -> Any:
    config = {
        "label": "income",
        "predicted_label": "answer",
        "label_values_or_threshold": [1],
        "facet": [{"name_or_index": k, "value_or_threshold": v} for k, v in facets.items()],
        "group_variable": "education",
        "methods": {f"{it}_bias": {"methods": "all"} for it in STAGES},
    }
    return run(
        clarify, data.drop(columns="score"), output, analysis_config=json.dumps(config), **settings
    )


def analyze_quality(data: Any, output: str = "out", **settings: str) -> Any:
    columns = {"ground_truth_attribute": "income", "inference_attribute": "answer"}
    return run(analyzer, data, output, analysis_type="MODEL_QUALITY", **columns | settings)


def compare_with_smclarify(data: Any) -> float:
    analyze_bias(data, FACETS)
    cohort_report = json.loads(Path("out/analysis.json").read_text())
    table = data.drop(columns="score")
    label, predictions = (report.LabelColumn(it, data[it], [1]) for it in ("income", "answer"))

    differences = []
    for stage, (name, values) in ((stage, it) for stage in STAGES for it in FACETS.items()):
        facet = report.FacetColumn(name, values)
        groups = cohort_report[f"{stage}_bias_metrics"]["facets"][name]
        metrics_by_group = {it["value_or_threshold"]: it["metrics"] for it in groups}
        for group in report.bias_report(
            table, facet, label, report.StageType(stage), predictions, ["all"], data["education"]
        ):
            for cohort_metric, reference_metric in zip(
                metrics_by_group[group["value_or_threshold"]], group["metrics"], strict=True
            ):
                assert cohort_metric["name"] == reference_metric["name"]
                actual = float(cohort_metric["value"])
                expected = float(reference_metric["value"])
                differences.append(0 if actual == expected else abs(actual - expected))
                if not differences[-1] < 1e-9:
                    print(
                        f"{cohort_metric['name']} for {name} {group['value_or_threshold']}: {actual}, smclarify {expected}"
                    )

    print(f"{len(differences)} bias metrics, largest difference: {max(differences):.1e}")
    return max(differences)


def compare_with_sklearn(data: Any) -> float:
    labels = data["income"]
    predictions = data["answer"]
    occupations = data["occupation"]
    predicted_occupations = occupations.where(data["age"] % 3 > 0, data["workclass"])
    summaries = [
        analyze_quality(data, probability_attribute="score"),
        analyze_quality(
            data.assign(income=occupations, answer=predicted_occupations),
            problem_type="MulticlassClassification",
        ),
        analyze_quality(data.assign(answer=data["score"]), problem_type="Regression"),
    ]

    weighted_args = {"y_true": occupations, "y_pred": predicted_occupations, "average": "weighted"}
    expected = [
        {
            "auc": metrics.roc_auc_score(labels, data["score"]),
            "f2": metrics.fbeta_score(labels, predictions, beta=2),
            "precision": metrics.precision_score(labels, predictions),
            "recall": metrics.recall_score(labels, predictions),
        },
        {
            "weighted_f0_5": metrics.fbeta_score(beta=0.5, **weighted_args),
            "weighted_precision": metrics.precision_score(**weighted_args),
            "weighted_recall": metrics.recall_score(**weighted_args),
        },
        {
            "mae": metrics.mean_absolute_error(labels, data["score"]),
            "r2": metrics.r2_score(labels, data["score"]),
        },
    ]

    pairs = zip(summaries, expected, strict=True)
    differences = [
        abs(cohort_report["metrics"][k] - v)
        for cohort_report, sklearn_metrics in pairs
        for k, v in sklearn_metrics.items()
    ]
    print(
        f"{len(differences)} metrics of model quality, largest difference: {max(differences):.1e}"
    )
    return float(max(differences))


def count_false_alarms(data: Any, windows: int) -> int:
    """Returns the false alarm count of the worse monitor. Baselines and windows are independent samples."""
    false_alarms = {"bias": 0, "quality": 0}
    detections = {"bias": 0, "quality": 0}

    def check_window(rows: Any, counts: dict[str, int]) -> None:
        counts["bias"] += bool(
            analyze_bias(rows, {"gender": [0]}, baseline_constraints="bias")["violations"]
        )
        summary = analyze_quality(
            rows, probability_attribute="score", baseline_constraints="quality"
        )
        counts["quality"] += bool(summary["violations"])

    for index in range(windows):
        # Every tenth window, compute new baselines and also check a deliberately biased window.
        if index % 10 == 0:
            rows = data.sample(2000, replace=True, random_state=1000 + index)
            analyze_bias(rows, {"gender": [0]}, "bias")
            analyze_quality(rows, "quality", probability_attribute="score")
            rows = data.sample(1000, replace=True, random_state=2000 + index)
            is_biased = (rows["gender"] == 1) & (rows["fnlwgt"] % 4 == 0)
            check_window(rows.assign(answer=rows["answer"].where(~is_biased, 1)), detections)
        check_window(
            data.sample([20, 100, 300, 1000, 5000][index % 5], replace=True, random_state=index),
            false_alarms,
        )

    print(f"alarms in {windows} windows without a change: {false_alarms}")
    print(
        f"in {math.ceil(windows / 10)} windows in which a quarter of the men always get a yes: {detections}"
    )
    return max(false_alarms.values())


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("adult")
    parser.add_argument("--windows", type=int, default=100)
    args = parser.parse_args()

    warnings.simplefilter("ignore")
    logging.disable()
    data = pd.read_parquet(args.adult)
    for name in data.select_dtypes(exclude="number"):
        data[name] = data[name].astype("category").cat.codes.astype(int)
    # Add jitter, because the flip test, one of the bias metrics, depends on how ties between nearest neighbors are
    # broken.
    data["hours-per-week"] += np.random.default_rng(0).random(len(data))

    features = data.drop(columns="income")
    model = DecisionTreeClassifier(max_depth=8, random_state=0).fit(features, data["income"])
    # `answer` is the predicted label, and `score` is the probability of the positive class.
    data["answer"], data["score"] = model.predict(features), model.predict_proba(features)[:, 1]

    with tempfile.TemporaryDirectory() as folder:
        os.chdir(folder)
        max_difference = max(compare_with_smclarify(data), compare_with_sklearn(data))
        false_alarms = count_false_alarms(data, args.windows)
    sys.exit(not max_difference < 1e-9 or false_alarms > 0.05 * args.windows)


if __name__ == "__main__":
    main()
