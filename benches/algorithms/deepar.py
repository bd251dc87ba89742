"""Compares DeepAR with GluonTS, using the same LSTM, likelihood and batches, and 100 sample paths per test series.

Requires gluonts[torch] and the data from `examples/algorithms/fetch.py flights`. The two seasonal naive baselines
are compared on quality only.
"""

import functools
import json
import os
import tempfile
from pathlib import Path
from typing import Any

import pair

HORIZON = 24
EPOCHS = 10
BATCHES_PER_EPOCH = 50
BATCH_SIZE = 64
QUANTILE_LEVELS = [tenth / 10 for tenth in range(1, 10)]
JOB = f"""
algorithm = "forecasting-deepar"
[channels]
train = {{ uri = "{{data}}/flights/train.json" }}
test = {{ uri = "{{data}}/flights/test.json" }}
[hyperparameters]
time_freq = "H"
prediction_length = {HORIZON}
epochs = {EPOCHS}
num_batches_per_epoch = {BATCHES_PER_EPOCH}
mini_batch_size = {BATCH_SIZE}
"""


def read_jsonl(path: Path) -> list[dict[str, Any]]:
    return [json.loads(line) for line in path.read_text().splitlines()]


def quantile_loss(test: list[dict[str, Any]], quantiles: Any) -> float:
    """Returns the mean weighted quantile loss. `quantiles` has shape (series, level, time)."""
    import numpy as np

    truth = np.array([series["target"][-HORIZON:] for series in test])[:, None]
    error = truth - quantiles
    levels = np.array(QUANTILE_LEVELS)[:, None]
    losses = 2 * np.maximum(levels * error, (levels - 1) * error)
    return float(losses.mean(axis=1).sum() / np.abs(truth).sum())


def run_gluonts(data: Path, clock: pair.Clock) -> float:
    import lightning
    import numpy as np
    from gluonts.dataset.common import ListDataset
    from gluonts.torch import DeepAREstimator

    def build_dataset(records: list[dict[str, Any]], end: int | None) -> Any:
        entries = [
            {
                "start": record["start"],
                "target": record["target"][:end],
                "feat_static_cat": record["cat"],
            }
            for record in records
        ]
        return ListDataset(entries, freq="h")

    lightning.seed_everything(0)
    clock.start()
    train = read_jsonl(data / "flights/train.json")
    test = read_jsonl(data / "flights/test.json")
    with tempfile.TemporaryDirectory() as folder:
        quiet_options = {"enable_progress_bar": False, "logger": False, "default_root_dir": folder}
        estimator = DeepAREstimator(
            freq="h",
            prediction_length=HORIZON,
            num_feat_static_cat=1,
            cardinality=[len(train)],
            embedding_dimension=[10],
            batch_size=BATCH_SIZE,
            num_batches_per_epoch=BATCHES_PER_EPOCH,
            trainer_kwargs={"max_epochs": EPOCHS, "accelerator": "cpu", **quiet_options},
        )
        predictor = estimator.train(build_dataset(train, None), cache_data=True)

    forecasts = predictor.predict(build_dataset(test, -HORIZON))
    quantiles = np.array([[it.quantile(level) for level in QUANTILE_LEVELS] for it in forecasts])
    return quantile_loss(test, quantiles)


def run_seasonal_naive(season: int, data: Path, clock: pair.Clock) -> float:
    import numpy as np

    clock.start()
    test = read_jsonl(data / "flights/test.json")
    previous_season = np.array([it["target"][-HORIZON - season : -season] for it in test])
    return quantile_loss(test, previous_season[:, None])


if __name__ == "__main__":
    os.environ.setdefault("COHORT_OFFLINE", "1")
    METRIC = "test:mean_wQuantileLoss"
    seasons = {"the day before": 24, "the week before": 168}
    naive_baselines = {
        name: functools.partial(run_seasonal_naive, season) for name, season in seasons.items()
    }
    # `False` means that a lower loss is better. The last argument is the minimum speedup, or 0 for none.
    pair.main(
        pair.Case("flights", JOB, {"GluonTS": run_gluonts}, METRIC, False, 2.0),
        pair.Case("flights-naive", JOB, naive_baselines, METRIC, False, 0.0),
    )
