"""Parts of the built-in algorithm XGBoost: its hyperparameters, its folds and its tables."""

from __future__ import annotations

import ast
import difflib
import math
import re
from collections.abc import Iterator, Mapping
from typing import Any

# SageMaker's own metrics, which the library does not have.
CUSTOM = (
    *("accuracy", "balanced_accuracy", "f1", "f1_binary", "f1_macro", "mse", "r2"),
    *(name + mean for name in ("precision", "recall") for mean in ("", "_macro", "_micro")),
)
RISING = (*(name for name in CUSTOM if name != "mse"), "auc", "aucpr", "map", "ndcg", "pre")
RISING += ("ams", "interval-regression-accuracy")
FALLING = (
    *("aft-nloglik", "cox-nloglik", "error", "gamma-deviance", "gamma-nloglik", "logloss", "mae"),
    *("mape", "merror", "mlogloss", "mphe", "mse", "poisson-nloglik", "rmse", "rmsle"),
    "tweedie-nloglik",
)
OBJECTIVES = """binary:logistic binary:logitraw binary:hinge count:poisson multi:softmax
    multi:softprob rank:pairwise rank:ndcg rank:map reg:linear reg:squarederror reg:logistic
    reg:gamma reg:pseudohubererror reg:squaredlogerror reg:absoluteerror reg:tweedie survival:aft
    survival:cox"""

# The hyperparameters of the image 1.7-1: `int` or `float` with an interval, or the possible words.
# An empty rule leaves the value to the library.
RULES = {
    **dict.fromkeys(("num_round", "early_stopping_rounds", "nthread"), "int [1, inf)"),
    **dict.fromkeys(("num_parallel_tree", "_num_cv_round"), "int [1, inf)"),
    **dict.fromkeys(("num_class", "_kfold", "prob_buffer_row"), "int [2, inf)"),
    **dict.fromkeys(("max_depth", "max_leaves", "max_bin"), "int [0, inf)"),
    **dict.fromkeys(("csv_weights", "refresh_leaf", "one_drop"), "int [0, 1]"),
    **dict.fromkeys(("eta", "rate_drop", "skip_drop", "lambda_bias"), "float [0, 1]"),
    **dict.fromkeys(("gamma", "lambda", "alpha", "min_child_weight"), "float [0, inf)"),
    **dict.fromkeys(("max_delta_step", "base_score"), "float [0, inf)"),
    **dict.fromkeys(("subsample", "colsample_bytree"), "float (0, 1]"),
    **dict.fromkeys(("colsample_bylevel", "colsample_bynode"), "float (0, 1]"),
    **dict.fromkeys(("save_model_on_termination", "use_dask_gpu_training"), "true false"),
    **dict.fromkeys(("eval_metric", "_tuning_objective_metric", "updater"), ""),
    **dict.fromkeys(("monotone_constraints", "interaction_constraints"), ""),
    "aft_loss_distribution": "normal logistic extreme",
    "aft_loss_distribution_scale": "float [0, inf)",
    "booster": "gbtree gblinear dart",
    "deterministic_histogram": "true false",
    "dsplit": "row col",
    "grow_policy": "depthwise lossguide",
    "normalize_type": "tree forest",
    "objective": OBJECTIVES,
    "predictor": "auto cpu_predictor gpu_predictor",
    "process_type": "default update",
    "sample_type": "uniform weighted",
    "sampling_method": "uniform gradient_based",
    "scale_pos_weight": "float (0, inf)",
    "seed": "int (-2147483648, 2147483647)",
    "sketch_eps": "float (0, 1)",
    "tree_method": "auto exact approx hist gpu_hist",
    "tweedie_variance_power": "float (1, 2)",
    "verbosity": "int [0, 3]",
}
ALIASES = {
    "learning_rate": "eta",
    "min_split_loss": "gamma",
    "reg_lambda": "lambda",
    "reg_alpha": "alpha",
}
# Older images have these, and they change no model.
OBSOLETE = ("silent", "single_precision_histogram")
# The image refuses these, but they have their effect in the library.
LIBRARY = (
    *("random_state", "n_jobs", "huber_slope", "feature_selector", "top_k", "num_pairsample"),
    *("seed_per_iteration", "disable_default_eval_metric", "device"),
    *("gpu_id", "fail_on_invalid_gpu_id", "validate_parameters", "boost_from_average", "tolerance"),
    *("default_direction", "opt_dense_col", "sketch_ratio", "sparse_threshold", "cache_opt"),
    *("max_cat_threshold", "max_cat_to_onehot", "fix_list_weight"),
)
# The image lacks these, too.
TABLES = ("label", "ignored_columns", "categorical_columns", "feature_dim")
# These are not for the library.
OWN = (
    *("num_round", "early_stopping_rounds", "csv_weights", "eval_metric", "_kfold"),
    *("_num_cv_round", "_tuning_objective_metric", "save_model_on_termination"),
    "use_dask_gpu_training",
    *TABLES,
)


def obeys(value: str, rule: str) -> bool:
    found = re.fullmatch(r"(int|float) ([\[(])(\S+), (\S+)([\])])", rule)
    if not found:
        return not rule or value in rule.split()
    kind, opening, low, high, closing = found.groups()
    try:
        number = int(value) if kind == "int" else float(value)
    except ValueError:
        return False
    is_above = number > float(low) or (opening == "[" and number == float(low))
    return is_above and (number < float(high) or (closing == "]" and number == float(high)))


def metrics_of(given: Mapping[str, str]) -> list[str]:
    """The metrics to compute. Early stopping watches the last one."""
    names = re.findall(r"[\w@.-]+", given.get("eval_metric", ""))
    if tuned := given.get("_tuning_objective_metric", "").split(":")[1:2]:
        names = [name for name in names if name not in tuned] + tuned
    return names


def is_rising(metric: str) -> bool:
    """Whether a higher value is better."""
    return metric.split("@")[0].rstrip("-") in RISING


def check(given: Mapping[str, str]) -> dict[str, str]:
    """The hyperparameters by their main names. Raises ValueError with all mistakes."""
    found: dict[str, str] = {}
    mistakes = []
    for written, value in given.items():
        name = ALIASES.get(written, written)
        if name.startswith("sagemaker_") or name in OBSOLETE:
            continue
        if name not in RULES and name not in LIBRARY + TABLES:
            near = difflib.get_close_matches(name, [*RULES, *ALIASES], 1)
            near = ["num_round"] if name in ("n_estimators", "num_boost_round") else near
            advice = f" (did you mean {near[0]}?)" if near else ""
            mistakes.append(f"Extraneous hyperparameter found: {name}{advice}")
        elif not obeys(value, rule := RULES.get(name, "")):
            expected = " in ".join(rule.split(" ", 1)) if "," in rule else ", ".join(rule.split())
            mistakes.append(f"Hyperparameter {written}: found {value!r}, expected {expected}")
        elif found.get(name, value) != value:
            mistakes.append(f"Hyperparameter {written}: {name} is given twice, under two names")
        found[name] = value
    if "num_round" not in found:
        mistakes.append("Missing required hyperparameter: num_round (the number of rounds)")
    if found.get("objective", "").startswith("multi:") != ("num_class" in found):
        mistakes.append("Hyperparameter num_class: the objectives multi:* need it, and no others")
    if "_num_cv_round" in found and "_kfold" not in found:
        mistakes.append("Hyperparameter _num_cv_round: it needs _kfold")
    if not found.get("_tuning_objective_metric", "validation:").startswith("validation:"):
        mistakes.append("Hyperparameter _tuning_objective_metric: expected validation:METRIC")
    for metric in metrics_of(found):
        if not is_rising(metric) and metric.split("@")[0] not in FALLING:
            expected = ", ".join(sorted(RISING + FALLING))
            mistakes.append(f"Hyperparameter eval_metric: found {metric!r}, expected {expected}")
    if (signs := found.get("monotone_constraints")) is not None:
        cells = [cell.strip() for cell in signs.strip("()[] ,").split(",")]
        found["monotone_constraints"] = f"({','.join(cells)})"
        if not set(cells) <= {"-1", "0", "1"}:
            mistakes.append(
                f"Hyperparameter monotone_constraints: found {signs!r}, expected such as (1,0,-1)"
            )
    if (groups := found.get("interaction_constraints")) is not None:
        try:
            lists = [[int(index) for index in group] for group in ast.literal_eval(groups)]
            found["interaction_constraints"] = str(lists)
        except (ValueError, SyntaxError, TypeError):
            mistakes.append(
                f"Hyperparameter interaction_constraints: found {groups!r}, "
                "expected such as [[0,1],[2,3]]"
            )
    if mistakes:
        raise ValueError("; ".join(mistakes))
    return found


class Best:
    """Decides about early stopping."""

    def __init__(self, patience: int) -> None:
        self.patience, self.score, self.waited = patience, math.nan, 0

    def improves(self, metric: str, score: float) -> bool:
        is_better = score > self.score if is_rising(metric) else score < self.score
        if is_better or math.isnan(self.score):
            self.score, self.waited = score, 0
            return True
        self.waited += 1
        return False

    def is_over(self) -> bool:
        return self.waited >= self.patience


def folds(rows: Mapping[str, Any], given: Mapping[str, str]) -> Iterator[tuple[Any, Any]]:
    """The numbers of the rows for training and for validation, for each fold of each repetition."""
    import numpy
    from sklearn import model_selection

    count, repeats = int(given["_kfold"]), int(given.get("_num_cv_round", 1))
    seed = int(given.get("seed", 0)) % (1 << 32)
    # The rows of a query stay together.
    queries, groups = numpy.unique(rows.get("qid", range(len(rows["label"]))), return_inverse=True)
    if len(queries) < count:
        raise ValueError(f"_kfold is {count}, but there are only {len(queries)} rows or queries")
    has_classes = given.get("objective", "").startswith(("binary:", "multi:"))
    is_stratified = has_classes and "qid" not in rows and not (rows["label"] % 1).any()
    kind = (
        model_selection.RepeatedStratifiedKFold if is_stratified else model_selection.RepeatedKFold
    )
    splitter = kind(n_splits=count, n_repeats=repeats, random_state=seed)
    for _, held in splitter.split(queries, rows["label"] if is_stratified else None):
        is_held = numpy.isin(groups, held)
        yield numpy.flatnonzero(~is_held), numpy.flatnonzero(is_held)


def held_out(labels: Any, predictions: list[tuple[Any, Any]], objective: str) -> Any:
    """The table `predictions.csv` from the rows and predictions of each fold.

    Its columns: the label, the mean prediction, and for classes the most frequent class.
    """
    import numpy

    order = numpy.concatenate([rows for rows, _ in predictions]).argsort(kind="stable")
    values = numpy.concatenate([found for _, found in predictions])[order]
    # One row for each label, with a column for each repetition.
    values = values.reshape(len(labels), -1, *values.shape[1:])
    if not objective.startswith(("binary:", "multi:")):
        return numpy.column_stack([labels, values.mean(axis=1)])
    if values.ndim == 3:
        classes, values = values.argmax(axis=2), values.max(axis=2)
    elif objective == "multi:softmax":
        classes = values.astype(int)
    else:
        classes = (values > (0 if objective == "binary:logitraw" else 0.5)).astype(int)
    votes = [numpy.bincount(row).argmax() for row in classes]
    return numpy.column_stack([labels, values.mean(axis=1), votes])
