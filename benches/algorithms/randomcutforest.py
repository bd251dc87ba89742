"""Compares Random Cut Forest with scikit-learn's IsolationForest. Both build 100 trees of 256 rows and score every
row.

Requires scikit-learn, pandas, and the data from `examples/algorithms/fetch.py shuttle`.
"""

import os
from pathlib import Path

import pair

JOB = """
algorithm = "randomcutforest"
[channels]
train = { uri = "{data}/shuttle/all.csv" }
test = { uri = "{data}/shuttle/all.csv" }
"""


def isolation_forest(data: Path, clock: pair.Clock) -> float:
    import pandas as pd
    from sklearn.ensemble import IsolationForest
    from sklearn.metrics import roc_auc_score

    clock.start()
    table = pd.read_csv(data / "shuttle/all.csv")
    labels = table.pop("label")
    rows = table.to_numpy("float32")
    scores = -IsolationForest(random_state=0).fit(rows).score_samples(rows)
    clock.stop()
    return float(roc_auc_score(labels, scores))


if __name__ == "__main__":
    os.environ.setdefault("COHORT_OFFLINE", "1")
    pair.main(
        # A higher AUC is better, and Cohort must be at least as fast.
        pair.Case("shuttle", JOB, {"IsolationForest": isolation_forest}, "test:auc", True, 1.0)
    )
