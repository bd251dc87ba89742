"""The candidates: a fixed list that suits most tables, and then variations of the best."""

from __future__ import annotations

import math
import random
from collections.abc import Sequence
from typing import Any

Settings = dict[str, Any]

# For each setting its usual value, and the range in which it varies on a logarithmic scale, or its choices.
SPACES: dict[str, dict[str, tuple[Any, Any]]] = {
    "lightgbm": {
        "num_leaves": (31, (3, 255)),
        "min_data_in_leaf": (20, (2, 100)),
        "feature_fraction": (0.7, (0.15, 1.0)),
        "bagging_fraction": (0.85, (0.5, 1.0)),
        "lambda_l2": (0.1, (0.001, 30.0)),
        "extra_trees": (False, [False, True]),
        "max_bin": (255, [255, 1023]),
    },
    "xgboost": {
        "max_depth": (6, (2, 12)),
        "min_child_weight": (1.0, (0.05, 30.0)),
        "subsample": (0.8, (0.5, 1.0)),
        "colsample_bynode": (0.4, (0.1, 1.0)),
        "reg_lambda": (1.0, (0.1, 30.0)),
        "max_cat_to_onehot": (64, [4, 64]),
    },
    "catboost": {
        "depth": (6, (2, 8)),
        "l2_leaf_reg": (3.0, (0.5, 30.0)),
        "random_strength": (1.0, (0.1, 5.0)),
        "one_hot_max_size": (16, [4, 16, 64]),
        "max_ctr_complexity": (1, [1, 2]),
        "leaf_estimation_iterations": (1, [1, 3]),
    },
    "linear": {"penalty": (3.0, (0.03, 1000.0)), "pieces": (6, [0, 3, 6, 12])},
    "network": {
        "width": (128, (32, 384)),
        "depth": (2, [1, 2, 3]),
        "rate": (0.003, (0.0005, 0.01)),
        "penalty": (0.01, (0.0001, 3.0)),
        "pieces": (0, [0, 3, 8]),
    },
    "forest": {"max_features": (0.4, (0.05, 1.0)), "min_samples_leaf": (1, (1, 30))},
}
# The learning rate of each library, relative to that of the search; and its time, relative to LightGBM's.
COSTS = {"lightgbm": 1.5, "xgboost": 2.0, "catboost": 4.0}
RATES = {"lightgbm": 1.0, "xgboost": 1.0, "catboost": 2.0}
# Unlike models first, because their mean gains the most.
FIRST: list[tuple[str, Settings]] = [
    ("lightgbm", {}),
    ("network", {}),
    ("linear", {}),
    ("catboost", {}),
    ("forest", {}),
    ("xgboost", {}),
    ("lightgbm", {"extra_trees": True, "num_leaves": 48, "min_data_in_leaf": 5}),
    ("lightgbm", {"num_leaves": 6, "feature_fraction": 0.3, "max_bin": 1023}),
    ("network", {"pieces": 8, "penalty": 0.1}),
    ("linear", {"penalty": 50.0, "pieces": 3}),
    ("lightgbm", {"num_leaves": 128, "min_data_in_leaf": 5, "feature_fraction": 0.5}),
    ("xgboost", {"max_depth": 2}),
    ("forest", {"min_samples_leaf": 5, "max_features": 0.7}),
    ("catboost", {"depth": 4, "one_hot_max_size": 4}),
]


def varied(family: str, settings: Settings, draw: random.Random) -> Settings:
    found = dict(settings)
    for name, (usual, values) in SPACES[family].items():
        if isinstance(values, list):
            found[name] = draw.choice(values) if draw.random() < 0.35 else found[name]
            continue
        low, high = values
        value = min(high, max(low, found[name] * math.exp(draw.gauss(0, math.log(high / low) / 4))))
        found[name] = round(value) if isinstance(usual, int) else float(f"{value:.2g}")
    return found


def propose(number: int, ranked: Sequence[tuple[str, Settings]], seed: int) -> tuple[str, Settings]:
    """The family and the settings of a trial. `ranked`: earlier ones, the best first."""
    if number < len(FIRST) or not ranked:
        family, own = FIRST[number % len(FIRST)]
        return family, {name: usual for name, (usual, _) in SPACES[family].items()} | own
    draw, best = random.Random(f"{seed} {number}"), dict[str, Settings]()
    for family, settings in ranked:
        best.setdefault(family, settings)
    (family,) = draw.choices(list(best), [0.65**at for at in range(len(best))])
    return family, varied(family, best[family], draw)
