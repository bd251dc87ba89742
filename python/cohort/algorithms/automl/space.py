"""The search space: a fixed list of candidates that suits most tables, followed by mutations of the best."""

from __future__ import annotations

import math
import random
from collections.abc import Sequence
from typing import Any

Settings = dict[str, Any]

# Maps each setting to (default, domain). A tuple domain is a log-scale range, and a list holds choices.
SEARCH_SPACES: dict[str, dict[str, tuple[Any, Any]]] = {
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
    # `pieces` is the number of segments in the piecewise linear encoding of each numeric column.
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
# Each library's training time relative to LightGBM's, and its multiplier for the search's learning rate.
RELATIVE_COSTS = {"lightgbm": 1.5, "xgboost": 2.0, "catboost": 4.0}
LEARNING_RATE_FACTORS = {"lightgbm": 1.0, "xgboost": 1.0, "catboost": 2.0}
# Diverse models come first, because they gain the most from ensembling.
INITIAL_CANDIDATES: list[tuple[str, Settings]] = [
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


def mutate_settings(family: str, settings: Settings, rng: random.Random) -> Settings:
    new_settings = dict(settings)
    for name, (default, values) in SEARCH_SPACES[family].items():
        if isinstance(values, list):
            new_settings[name] = rng.choice(values) if rng.random() < 0.35 else new_settings[name]
            continue

        low, high = values
        value = min(
            high, max(low, new_settings[name] * math.exp(rng.gauss(0, math.log(high / low) / 4)))
        )
        new_settings[name] = round(value) if isinstance(default, int) else float(f"{value:.2g}")
    return new_settings


def propose(trial: int, ranked: Sequence[tuple[str, Settings]], seed: int) -> tuple[str, Settings]:
    """Returns a trial's model family and settings. `ranked` lists the earlier trials, best first."""
    if trial < len(INITIAL_CANDIDATES) or not ranked:
        family, overrides = INITIAL_CANDIDATES[trial % len(INITIAL_CANDIDATES)]
        return family, {
            name: default for name, (default, _) in SEARCH_SPACES[family].items()
        } | overrides

    rng = random.Random(f"{seed} {trial}")
    best_by_family = dict[str, Settings]()
    for family, settings in ranked:
        best_by_family.setdefault(family, settings)
    (family,) = rng.choices(
        list(best_by_family), [0.65**rank for rank in range(len(best_by_family))]
    )
    return family, mutate_settings(family, best_by_family[family], rng)
