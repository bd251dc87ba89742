"""Hyperparameter validation, early stopping and cross-validation for the built-in XGBoost algorithm."""

from __future__ import annotations

import ast
import difflib
import math
import re
from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    import numpy

# Metrics that SageMaker adds to those of the XGBoost library.
CUSTOM = (
    *("accuracy", "balanced_accuracy", "f1", "f1_binary", "f1_macro", "mse", "r2"),
    *(
        name + averaging
        for name in ("precision", "recall")
        for averaging in ("", "_macro", "_micro")
    ),
)
MAXIMIZED_METRICS = (
    *(name for name in CUSTOM if name != "mse"),
    "auc",
    "aucpr",
    "map",
    "ndcg",
    "pre",
)
MAXIMIZED_METRICS += ("ams", "interval-regression-accuracy")
MINIMIZED_METRICS = (
    *("aft-nloglik", "cox-nloglik", "error", "gamma-deviance", "gamma-nloglik", "logloss", "mae"),
    *("mape", "merror", "mlogloss", "mphe", "mse", "poisson-nloglik", "rmse", "rmsle"),
    "tweedie-nloglik",
)
OBJECTIVES = """binary:logistic binary:logitraw binary:hinge count:poisson multi:softmax
    multi:softprob rank:pairwise rank:ndcg rank:map reg:linear reg:squarederror reg:logistic
    reg:gamma reg:pseudohubererror reg:squaredlogerror reg:absoluteerror reg:tweedie survival:aft
    survival:cox"""

# The hyperparameters of SageMaker's XGBoost 1.7-1 image, and `data_loading`. A rule is `int` or `float` with an
# interval, or a list of choices. An empty rule leaves validation to the library.
PARAMETER_RULES = {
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
    "data_loading": "auto whole partitioned external",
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
# Accepted by older images, and without effect on the model.
OBSOLETE_PARAMETERS = ("silent", "single_precision_histogram")
# Rejected by SageMaker's image, but supported by the library.
LIBRARY = (
    *("random_state", "n_jobs", "huber_slope", "feature_selector", "top_k", "num_pairsample"),
    *("seed_per_iteration", "disable_default_eval_metric", "device"),
    *("gpu_id", "fail_on_invalid_gpu_id", "validate_parameters", "boost_from_average", "tolerance"),
    *("default_direction", "opt_dense_col", "sketch_ratio", "sparse_threshold", "cache_opt"),
    *("max_cat_threshold", "max_cat_to_onehot", "fix_list_weight"),
)
# Table-reading options, which SageMaker's image does not have either.
TABLE_PARAMETERS = ("label", "ignored_columns", "categorical_columns", "feature_dim")
# Handled by Cohort instead of being passed to the library.
OWN = (
    *("num_round", "early_stopping_rounds", "csv_weights", "eval_metric", "_kfold"),
    *("_num_cv_round", "_tuning_objective_metric", "save_model_on_termination"),
    "use_dask_gpu_training",
    "data_loading",
    *TABLE_PARAMETERS,
)


def satisfies_rule(value: str, rule: str) -> bool:
    match = re.fullmatch(r"(int|float) ([\[(])(\S+), (\S+)([\])])", rule)
    if not match:
        return not rule or value in rule.split()

    kind, opening, low, high, closing = match.groups()
    try:
        number = int(value) if kind == "int" else float(value)
    except ValueError:
        return False

    is_above = number > float(low) or (opening == "[" and number == float(low))
    return is_above and (number < float(high) or (closing == "]" and number == float(high)))


def metrics_of(given: Mapping[str, str]) -> list[str]:
    """Returns the metrics to compute. Early stopping uses the last one."""
    names = re.findall(r"[\w@.-]+", given.get("eval_metric", ""))
    if tuning_metric := given.get("_tuning_objective_metric", "").split(":")[1:2]:
        names = [name for name in names if name not in tuning_metric] + tuning_metric
    return names


def is_maximized(metric: str) -> bool:
    """Returns whether a higher value is better."""
    return metric.split("@")[0].rstrip("-") in MAXIMIZED_METRICS


def check(given: Mapping[str, str]) -> dict[str, str]:
    """Returns the hyperparameters with aliases resolved, or raises a ValueError listing every problem."""
    canonical: dict[str, str] = {}
    errors = []
    for original_name, value in given.items():
        name = ALIASES.get(original_name, original_name)
        if name.startswith("sagemaker_") or name in OBSOLETE_PARAMETERS:
            continue
        if name not in PARAMETER_RULES and name not in LIBRARY + TABLE_PARAMETERS:
            suggestions = difflib.get_close_matches(name, [*PARAMETER_RULES, *ALIASES], 1)
            suggestions = (
                ["num_round"] if name in ("n_estimators", "num_boost_round") else suggestions
            )
            hint = f" (did you mean {suggestions[0]}?)" if suggestions else ""
            errors.append(f"Extraneous hyperparameter found: {name}{hint}")
        elif not satisfies_rule(value, rule := PARAMETER_RULES.get(name, "")):
            expected = " in ".join(rule.split(" ", 1)) if "," in rule else ", ".join(rule.split())
            errors.append(f"Hyperparameter {original_name}: found {value!r}, expected {expected}")
        elif canonical.get(name, value) != value:
            errors.append(f"Hyperparameter {original_name}: {name} is given twice, under two names")
        canonical[name] = value

    if "num_round" not in canonical:
        errors.append("Missing required hyperparameter: num_round (the number of rounds)")
    if canonical.get("objective", "").startswith("multi:") != ("num_class" in canonical):
        errors.append(
            "Hyperparameter num_class: required for multi:* objectives, and only for those"
        )
    if "_num_cv_round" in canonical and "_kfold" not in canonical:
        errors.append("Hyperparameter _num_cv_round: it needs _kfold")
    if not canonical.get("_tuning_objective_metric", "validation:").startswith("validation:"):
        errors.append("Hyperparameter _tuning_objective_metric: expected validation:METRIC")

    for metric in metrics_of(canonical):
        if not is_maximized(metric) and metric.split("@")[0] not in MINIMIZED_METRICS:
            expected = ", ".join(sorted(MAXIMIZED_METRICS + MINIMIZED_METRICS))
            errors.append(f"Hyperparameter eval_metric: found {metric!r}, expected {expected}")

    if (signs := canonical.get("monotone_constraints")) is not None:
        cells = [cell.strip() for cell in signs.strip("()[] ,").split(",")]
        canonical["monotone_constraints"] = f"({','.join(cells)})"
        if not set(cells) <= {"-1", "0", "1"}:
            errors.append(
                f"Hyperparameter monotone_constraints: found {signs!r}, expected a value such as (1,0,-1)"
            )

    if (groups := canonical.get("interaction_constraints")) is not None:
        try:
            index_groups = [[int(index) for index in group] for group in ast.literal_eval(groups)]
            canonical["interaction_constraints"] = str(index_groups)
        except (ValueError, SyntaxError, TypeError):
            errors.append(
                f"Hyperparameter interaction_constraints: found {groups!r}, "
                "expected a value such as [[0,1],[2,3]]"
            )

    if errors:
        raise ValueError("; ".join(errors))
    return canonical


def asks_for_gpu(given: Mapping[str, str]) -> bool:
    device = given.get("device", "")
    return given.get("tree_method") == "gpu_hist" or device.startswith(("cuda", "gpu"))


def setting_that_needs_cpu(given: Mapping[str, str]) -> str | None:
    """Returns a hyperparameter that keeps the training off the GPU, if there is one."""
    is_used_by_name = {
        "device cpu": given.get("device") == "cpu",
        "tree_method exact": given.get("tree_method") == "exact",
        "booster gblinear": given.get("booster") == "gblinear",
        "updater": "updater" in given,
        "process_type update": given.get("process_type") == "update",
    }
    return next((name for name, is_used in is_used_by_name.items() if is_used), None)


class Best:
    """Tracks the best score and the number of rounds since it improved."""

    def __init__(self, patience: int) -> None:
        self.patience = patience
        self.score = math.nan
        self.rounds_without_gain = 0

    def improves(self, metric: str, score: float) -> bool:
        is_better = score > self.score if is_maximized(metric) else score < self.score
        if is_better or math.isnan(self.score):
            self.score, self.rounds_without_gain = score, 0
            return True
        self.rounds_without_gain += 1
        return False

    def is_over(self) -> bool:
        return self.rounds_without_gain >= self.patience


def folds(rows: Mapping[str, Any], hyperparameters: Mapping[str, str]) -> Iterator[tuple[Any, Any]]:
    """Yields the training and validation row indices for each fold of each repetition."""
    import numpy
    from sklearn import model_selection

    fold_count = int(hyperparameters["_kfold"])
    repeats = int(hyperparameters.get("_num_cv_round", 1))
    seed = int(hyperparameters.get("seed", 0)) % (1 << 32)

    # For ranking, a query's rows must stay in the same fold.
    queries, groups = numpy.unique(rows.get("qid", range(len(rows["label"]))), return_inverse=True)
    if len(queries) < fold_count:
        raise ValueError(
            f"_kfold is {fold_count}, but there are only {len(queries)} rows or queries"
        )

    has_classes = hyperparameters.get("objective", "").startswith(("binary:", "multi:"))
    is_stratified = has_classes and "qid" not in rows and not (rows["label"] % 1).any()
    splitter_class = (
        model_selection.RepeatedStratifiedKFold if is_stratified else model_selection.RepeatedKFold
    )
    splitter = splitter_class(n_splits=fold_count, n_repeats=repeats, random_state=seed)

    for _, validation_groups in splitter.split(queries, rows["label"] if is_stratified else None):
        is_validation = numpy.isin(groups, validation_groups)
        yield numpy.flatnonzero(~is_validation), numpy.flatnonzero(is_validation)


def held_out(
    labels: numpy.ndarray, predictions: list[tuple[Any, Any]], objective: str
) -> numpy.ndarray:
    """Builds `predictions.csv` from each fold's row indices and predictions.

    The columns are the label, the mean prediction and, for classification, the most frequent class.
    """
    import numpy

    order = numpy.concatenate([rows for rows, _ in predictions]).argsort(kind="stable")
    values = numpy.concatenate([fold_predictions for _, fold_predictions in predictions])[order]
    # Reshape to one row per label and one column per repetition.
    values = values.reshape(len(labels), -1, *values.shape[1:])
    if not objective.startswith(("binary:", "multi:")):
        return numpy.column_stack([labels, values.mean(axis=1)])

    if values.ndim == 3:
        classes = values.argmax(axis=2)
        values = values.max(axis=2)
    elif objective == "multi:softmax":
        classes = values.astype(int)
    else:
        classes = (values > (0 if objective == "binary:logitraw" else 0.5)).astype(int)
    votes = [numpy.bincount(row).argmax() for row in classes]
    return numpy.column_stack([labels, values.mean(axis=1), votes])
