#!/usr/bin/env python3
"""Factorization Machines beside myFM, which gets the settings of its tutorial. Both have 10 factors.

Needs pandas, scikit-learn, myfm and setuptools<80, and the data set `movielens`.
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


def gibbs(data: Path, clock: pair.Clock) -> float:
    import myfm
    import pandas
    from sklearn.preprocessing import OneHotEncoder

    clock.start()
    train, test = (pandas.read_csv(data / f"movielens/{it}.csv") for it in ("train", "test"))
    encoder, columns = OneHotEncoder(handle_unknown="ignore"), ["user", "movie"]
    rows, ratings = encoder.fit_transform(train[columns]), train["rating"].to_numpy(float)
    model = myfm.MyFMRegressor(rank=10, random_seed=42)
    model.fit(rows, ratings, n_iter=200, n_kept_samples=200)
    errors = model.predict(encoder.transform(test[columns])) - test["rating"]
    return float((errors**2).mean() ** 0.5)


if __name__ == "__main__":
    os.environ.setdefault("COHORT_OFFLINE", "1")
    peers = {"myFM": gibbs}
    pair.main(pair.Case("movielens", JOB, peers, "test:rmse", higher_is_better=False, target=1.2))
