#!/usr/bin/env python3
"""Compares Linear Learner with scikit-learn's logistic regression, both with default settings.

Requires pandas, pyarrow, scikit-learn, and the `adult` and `fashion-mnist` datasets.
"""

import os
from collections.abc import Callable
from pathlib import Path

import pair

JOB = """algorithm = "linear-learner"
[channels]
train = { uri = "{data}/NAME/train.csv" }
test = { uri = "{data}/NAME/test.csv" }
[hyperparameters]
"""


def sklearn_baseline(name: str, label: str) -> Callable[[Path, pair.Clock], float]:
    def run(data: Path, clock: pair.Clock) -> float:
        import pandas
        from sklearn.compose import make_column_selector, make_column_transformer
        from sklearn.linear_model import LogisticRegression
        from sklearn.pipeline import make_pipeline
        from sklearn.preprocessing import OneHotEncoder, StandardScaler

        clock.start()
        train, test = (pandas.read_csv(data / name / f"{it}.csv") for it in ("train", "test"))
        preprocessor = make_column_transformer(
            (OneHotEncoder(handle_unknown="ignore"), make_column_selector(dtype_exclude="number")),
            remainder=StandardScaler(),
        )
        model = make_pipeline(preprocessor, LogisticRegression())
        model.fit(train.drop(columns=label), train[label])
        return float(model.score(test.drop(columns=label), test[label]))

    return run


def build_case(name: str, label: str, predictor_type: str, metric: str) -> pair.Case:
    job = JOB.replace("NAME", name) + f'predictor_type = "{predictor_type}"\nlabel = "{label}"'
    peers = {"scikit-learn": sklearn_baseline(name, label)}
    return pair.Case(name, job, peers, f"test:{metric}", higher_is_better=True, target=2.0)


if __name__ == "__main__":
    os.environ.setdefault("COHORT_OFFLINE", "1")
    pair.main(
        build_case("adult", "income", "binary_classifier", "binary_classification_accuracy"),
        build_case("fashion-mnist", "label", "multiclass_classifier", "multiclass_accuracy"),
    )
