"""Suggests a `constraints.json` for a dataset, and checks other data against it."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from ..files import InputError, format_list, format_value
from . import drift
from .drift import Drift
from .job import Json, Violation
from .profile import NUMERIC_TYPES, ColumnProfile

MAX_DOMAIN_SIZE = 100
CATEGORICAL_DRIFT_METHODS = ("ChiSquared", "LInfinity")
DEFAULTS: Json = {
    "evaluate_constraints": "Enabled",
    "emit_metrics": "Enabled",
    "datatype_check_threshold": 1.0,
    "domain_content_threshold": 1.0,
    "significance_level": drift.SIGNIFICANCE_LEVEL,
    "share_tolerance": drift.TOLERANCE,
    "distribution_constraints": {
        "perform_comparison": "Enabled",
        "comparison_threshold": 0.1,
        "comparison_method": "Robust",
        "categorical_comparison_threshold": 0.1,
        "categorical_drift_method": CATEGORICAL_DRIFT_METHODS[0],
    },
}


def suggest(profiles: Sequence[ColumnProfile], method: str | None) -> Json:
    features = []
    for column in profiles:
        completeness = column.present / (column.present + column.missing)
        feature: Json = {
            "name": column.name,
            "inferred_type": column.type,
            "completeness": completeness,
        }
        if column.type in NUMERIC_TYPES:
            feature["num_constraints"] = {"is_non_negative": not column.negatives}
        elif column.is_categorical and column.distinct <= MAX_DOMAIN_SIZE:
            # Good-Turing: the fraction of values seen only once estimates the fraction of unseen values.
            unseen_fraction = list(column.categories.values()).count(1) / column.present
            if unseen_fraction <= drift.TOLERANCE / 2:
                feature["string_constraints"] = {"domains": list(column.categories)}
        features.append(feature)

    drift_method = {"categorical_drift_method": method or CATEGORICAL_DRIFT_METHODS[0]}
    distribution = {"distribution_constraints": DEFAULTS["distribution_constraints"] | drift_method}
    return {"version": 0.0, "features": features, "monitoring_config": DEFAULTS | distribution}


def feature_options(constraints: Json, feature: Json) -> Json:
    """Merges the default, global and per-feature options into a flat dict, and validates them."""
    merged: Json = {}
    overrides = [
        feature.get(it) for it in ("monitoringConfigOverrides", "monitoring_config_overrides")
    ]
    for layer in filter(None, [DEFAULTS, constraints.get("monitoring_config"), *overrides]):
        merged |= layer | layer.get("distribution_constraints", {})

    for name, default in (DEFAULTS | DEFAULTS["distribution_constraints"]).items():
        value = merged[name]
        if isinstance(default, float) and not (isinstance(value, int | float) and 0 <= value <= 1):
            raise InputError(f"{name} in the constraints is {format_value(value)}: expected 0 to 1")
        if default == "Enabled" and value not in ("Enabled", "Disabled"):
            raise InputError(f"{name} is {format_value(value)}: expected Enabled or Disabled")
    return merged


@dataclass
class CheckResult:
    """The result of one check on one column."""

    violation: Violation
    is_exceeded: bool
    # None for a check that is not statistical.
    p_value: float | None = None
    # The significance level. 1 disables the significance test.
    level: float = 1.0


def violation(name: str, check: str, description: str, weight: float) -> Violation:
    return Violation(name, check, description, {"feature_name": name}, weight)


def significant_violations(tests: Sequence[CheckResult]) -> list[Violation]:
    """Returns the significant violations. Bonferroni correction keeps the false alarm rate from growing with the
    number of columns.
    """
    test_count = sum(it.p_value is not None for it in tests)
    return [
        it.violation
        for it in tests
        if it.is_exceeded
        and (it.p_value is None or it.level >= 1 or it.p_value * test_count < it.level)
    ]


def check_feature(
    feature: Json,
    settings: Json,
    baseline: ColumnProfile | None,
    current: ColumnProfile,
    column_drift: Drift | None,
) -> Iterator[CheckResult]:
    name = current.name
    level = settings["significance_level"]

    def check_fraction(
        check: str, passing_rows: int, rows: int, required: float, text: str
    ) -> CheckResult:
        description = text.format(found=f"{passing_rows / rows:.2%}", required=f"{required:.2%}")
        p_value = drift.shortfall_p_value(
            passing_rows, rows, required, baseline.present if baseline else 0
        )
        gap = required - passing_rows / rows
        is_exceeded = gap > settings["share_tolerance"] + 1e-12
        return CheckResult(violation(name, check, description, gap), is_exceeded, p_value, level)

    text = "Only {found} of the rows have a value; the baseline requires {required}."
    rows = current.present + current.missing
    required = float(feature.get("completeness", 0))
    yield check_fraction("completeness_check", current.present, rows, min(required, 1), text)
    if not current.present:
        return

    if (expected := feature.get("inferred_type")) in NUMERIC_TYPES:
        matching_count = current.integers if expected == "Integral" else current.numbers
        example = "a fraction" if current.text is None else format_value(current.text)
        text = (
            f"Data type match requirement is not met. Expected data type: {expected}. "
            f"{current.present - matching_count:,} of {current.present:,} values have a different type, "
            f"such as {example}."
        )
        gap = settings["datatype_check_threshold"] - matching_count / current.present
        yield CheckResult(violation(name, "data_type_check", text, gap), gap > 0)
        if feature.get("num_constraints", {}).get("is_non_negative") and current.numbers:
            text = "Only {found} of the values are non-negative; the baseline requires {required}."
            passing_rows = current.numbers - current.negatives
            yield check_fraction("data_type_check", passing_rows, current.numbers, 1.0, text)
    elif domain := set(map(str, feature.get("string_constraints", {}).get("domains", []))):
        text = "Only {found} of the values are known; the baseline requires {required}."
        passing_rows = sum(current.categories.get(value, 0) for value in domain)
        required = settings["domain_content_threshold"]
        test = check_fraction(
            "categorical_values_check", passing_rows, current.present, required, text
        )
        new_values = [value for value in current.categories if value not in domain]
        test.violation.description += f" New: {format_list(new_values, 5)}."
        yield test

    if column_drift and settings["perform_comparison"] == "Enabled":
        yield drift_test(name, settings, baseline, current, column_drift)


def drift_test(
    name: str,
    settings: Json,
    baseline: ColumnProfile | None,
    current: ColumnProfile,
    column_drift: Drift,
    change: str = "",
) -> CheckResult:
    limit = drift_threshold(settings, current)
    text = (
        f"Baseline drift distance: {column_drift.distance:.4g} exceeds threshold: {limit:g} "
        f"({format_p_value(column_drift.p_value)})."
    )
    if change:
        text += f" {change}"
    elif baseline and "mean" in baseline.moments and "mean" in current.moments:
        baseline_mean = baseline.moments["mean"]
        current_mean = current.moments["mean"]
        text += f" The mean went from {baseline_mean:.6g} to {current_mean:.6g}."

    is_simple = "simple" in str(settings["comparison_method"]).lower()
    return CheckResult(
        violation(name, "baseline_drift_check", text, column_drift.distance),
        column_drift.distance > limit,
        None if is_simple else column_drift.p_value,
        settings["significance_level"],
    )


def drift_threshold(settings: Json, column: ColumnProfile) -> float:
    prefix = "" if column.type in NUMERIC_TYPES else "categorical_"
    return float(settings[f"{prefix}comparison_threshold"])


def format_p_value(p_value: float) -> str:
    return "p < 1e-10" if p_value < 1e-10 else f"p = {p_value:.2g}"
