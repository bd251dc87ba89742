#!/usr/bin/env python3
"""Compares Factorization Machines with myFM, which uses the settings from its tutorial. Both have 10 factors.

Requires pandas, scikit-learn, myfm, setuptools<80 and the `movielens` dataset.
"""

import os
from pathlib import Path

import pair

JOB = """algorithm = "factorization-machines"
[channels]
train = { uri = "{data}/movielens/train.csv" }
test = { uri = "{data}/movielens/test.csv" }
[hyperparameters]
predictor_type = "regressor"
label = "rating"
categorical_columns = "user,movie"
num_factors = 10
"""


def run_myfm(data: Path, clock: pair.Clock) -> float:
    import myfm
    import pandas
    from sklearn.preprocessing import OneHotEncoder

    clock.start()
    train, test = (pandas.read_csv(data / f"movielens/{it}.csv") for it in ("train", "test"))
    encoder = OneHotEncoder(handle_unknown="ignore")
    columns = ["user", "movie"]
    rows = encoder.fit_transform(train[columns])
    ratings = train["rating"].to_numpy(float)

    model = myfm.MyFMRegressor(rank=10, random_seed=42)
    model.fit(rows, ratings, n_iter=200, n_kept_samples=200)
    errors = model.predict(encoder.transform(test[columns])) - test["rating"]
    return float((errors**2).mean() ** 0.5)


if __name__ == "__main__":
    os.environ.setdefault("COHORT_OFFLINE", "1")
    peers = {"myFM": run_myfm}
    # `target` is Cohort's minimum speedup over myFM.
    pair.main(pair.Case("movielens", JOB, peers, "test:rmse", higher_is_better=False, target=1.2))
