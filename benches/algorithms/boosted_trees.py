"""Compares Cohort's XGBoost, LightGBM and CatBoost on the Adult dataset with calling each library directly, using
the same settings.

Only model quality has a target. Cohort's time includes creating the job's Python environment.
"""

from pathlib import Path
from typing import Any

import pair

JOB = """algorithm = "{algorithm}"
channels.train.uri = "{data}/adult/train.csv"
channels.validation.uri = "{data}/adult/test.csv"
[hyperparameters]
label = "income"
"""


def read(data: Path) -> list[tuple[Any, Any]]:
    import pandas

    parts = [pandas.read_csv(data / f"adult/{name}.csv") for name in ("train", "test")]
    table = pandas.concat(parts, keys=[0, 1])
    labels = table.pop("income").astype("category").cat.codes
    for name in table.select_dtypes(exclude="number"):
        table[name] = table[name].fillna("").astype("category")
    return [(table.loc[part], labels.loc[part]) for part in (0, 1)]


def run_xgboost(data: Path, clock: pair.Clock) -> float:
    import xgboost

    clock.start()
    train, validation = read(data)
    model = xgboost.XGBClassifier(enable_categorical=True, early_stopping_rounds=10)
    return float(model.fit(*train, eval_set=[validation], verbose=False).best_score)


def run_lightgbm(data: Path, clock: pair.Clock) -> float:
    import lightgbm

    clock.start()
    train, validation = (lightgbm.Dataset(*part) for part in read(data))
    tree_settings = {"num_leaves": 64, "max_depth": 6, "min_data_in_leaf": 3}
    sampling_settings = {"feature_fraction": 0.9, "bagging_fraction": 0.9, "bagging_freq": 1}
    settings = {"objective": "binary", "early_stopping_rounds": 10, "verbosity": -1}
    model = lightgbm.train(
        settings | tree_settings | sampling_settings, train, valid_sets=[validation]
    )
    return float(model.best_score["valid_0"]["binary_logloss"])


def run_catboost(data: Path, clock: pair.Clock) -> float:
    import catboost

    clock.start()
    train, validation = read(data)
    model = catboost.CatBoostClassifier(
        iterations=150,
        early_stopping_rounds=30,
        cat_features=list(train[0].select_dtypes("category")),
        thread_count=pair.THREADS,
        allow_writing_files=False,
    )
    return float(
        model.fit(*train, eval_set=validation, verbose=0).best_score_["validation"]["Logloss"]
    )


if __name__ == "__main__":
    # Each case is (algorithm, extra hyperparameters, baseline, metric).
    cases = [
        ("xgboost", "early_stopping_rounds = 10", run_xgboost, "logloss"),
        ("lightgbm", "", run_lightgbm, "binary_logloss"),
        ("catboost", "iterations = 150", run_catboost, "Logloss"),
    ]
    pair.main(
        *(
            pair.Case(
                name=name,
                job=JOB.replace("{algorithm}", name) + extra_settings,
                peers={"the library alone": peer},
                metric=f"validation:{metric}",
                higher_is_better=False,
                # No minimum speedup.
                target=0,
            )
            for name, extra_settings, peer, metric in cases
        )
    )
