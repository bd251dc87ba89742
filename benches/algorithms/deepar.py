"""DeepAR beside GluonTS: the same LSTM, likelihood and batches, and 100 paths for each test series.

Needs gluonts[torch], and the data of `examples/algorithms/fetch.py flights`. The two rows of naive
forecasts compare only the quality.
"""

import functools
import json
import os
import tempfile
from pathlib import Path
from typing import Any

import pair

HORIZON, EPOCHS, BATCHES, BATCH = 24, 10, 50, 64
LEVELS = [tenth / 10 for tenth in range(1, 10)]
JOB = f"""
algorithm = "forecasting-deepar"
[channels]
train = {{ uri = "{{data}}/flights/train.json" }}
test = {{ uri = "{{data}}/flights/test.json" }}
[hyperparameters]
time_freq = "H"
prediction_length = {HORIZON}
epochs = {EPOCHS}
num_batches_per_epoch = {BATCHES}
mini_batch_size = {BATCH}
"""


def read(path: Path) -> list[dict[str, Any]]:
    return [json.loads(line) for line in path.read_text().splitlines()]


def quantile_loss(test: list[dict[str, Any]], quantiles: Any) -> float:
    """`quantiles` has the axes series, level and time."""
    import numpy as np

    truth = np.array([series["target"][-HORIZON:] for series in test])[:, None]
    error, levels = truth - quantiles, np.array(LEVELS)[:, None]
    losses = 2 * np.maximum(levels * error, (levels - 1) * error)
    return float(losses.mean(axis=1).sum() / np.abs(truth).sum())


def gluonts(data: Path, clock: pair.Clock) -> float:
    import lightning
    import numpy as np
    from gluonts.dataset.common import ListDataset
    from gluonts.torch import DeepAREstimator

    def dataset(records: list[dict[str, Any]], cut: int | None) -> Any:
        entries = [
            {"start": it["start"], "target": it["target"][:cut], "feat_static_cat": it["cat"]}
            for it in records
        ]
        return ListDataset(entries, freq="h")

    lightning.seed_everything(0)
    clock.start()
    train, test = read(data / "flights/train.json"), read(data / "flights/test.json")
    with tempfile.TemporaryDirectory() as folder:
        quiet = {"enable_progress_bar": False, "logger": False, "default_root_dir": folder}
        estimator = DeepAREstimator(
            freq="h",
            prediction_length=HORIZON,
            num_feat_static_cat=1,
            cardinality=[len(train)],
            embedding_dimension=[10],
            batch_size=BATCH,
            num_batches_per_epoch=BATCHES,
            trainer_kwargs={"max_epochs": EPOCHS, "accelerator": "cpu", **quiet},
        )
        predictor = estimator.train(dataset(train, None), cache_data=True)
    forecasts = predictor.predict(dataset(test, -HORIZON))
    quantiles = np.array([[it.quantile(level) for level in LEVELS] for it in forecasts])
    return quantile_loss(test, quantiles)


def naive(season: int, data: Path, clock: pair.Clock) -> float:
    import numpy as np

    clock.start()
    test = read(data / "flights/test.json")
    earlier = np.array([it["target"][-HORIZON - season : -season] for it in test])
    return quantile_loss(test, earlier[:, None])


if __name__ == "__main__":
    os.environ.setdefault("COHORT_OFFLINE", "1")
    METRIC = "test:mean_wQuantileLoss"
    seasons = {"the day before": 24, "the week before": 168}
    naives = {name: functools.partial(naive, season) for name, season in seasons.items()}
    pair.main(
        pair.Case("flights", JOB, {"GluonTS": gluonts}, METRIC, False, 2.0),
        pair.Case("flights-naive", JOB, naives, METRIC, False, 0.0),
    )
