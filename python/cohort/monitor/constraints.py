"""Suggests `constraints.json` for data, and checks data against it."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from ..files import Refusal, listed, shown
from . import drift
from .drift import Drift
from .job import Json, Violation
from .profile import NUMERIC, Profile

MOST_DOMAIN = 100
METHODS = ("ChiSquared", "LInfinity")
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
        "categorical_drift_method": METHODS[0],
    },
}


def suggest(profiles: Sequence[Profile], method: str | None) -> Json:
    features = []
    for it in profiles:
        completeness = it.present / (it.present + it.missing)
        feature: Json = {"name": it.name, "inferred_type": it.type, "completeness": completeness}
        if it.type in NUMERIC:
            feature["num_constraints"] = {"is_non_negative": not it.negatives}
        elif it.is_categorical and it.distinct <= MOST_DOMAIN:
            # The share of values that were seen only once estimates the share of unseen ones.
            unseen = list(it.categories.values()).count(1) / it.present
            if unseen <= drift.TOLERANCE / 2:
                feature["string_constraints"] = {"domains": list(it.categories)}
        features.append(feature)
    chosen = {"categorical_drift_method": method or METHODS[0]}
    distribution = {"distribution_constraints": DEFAULTS["distribution_constraints"] | chosen}
    return {"version": 0.0, "features": features, "monitoring_config": DEFAULTS | distribution}


def options(constraints: Json, feature: Json) -> Json:
    """The options for one feature, all on one level."""
    found: Json = {}
    overrides = [
        feature.get(it) for it in ("monitoringConfigOverrides", "monitoring_config_overrides")
    ]
    for layer in filter(None, [DEFAULTS, constraints.get("monitoring_config"), *overrides]):
        found |= layer | layer.get("distribution_constraints", {})
    for name, default in (DEFAULTS | DEFAULTS["distribution_constraints"]).items():
        value = found[name]
        if isinstance(default, float) and not (isinstance(value, int | float) and 0 <= value <= 1):
            raise Refusal(f"{name} in the constraints is {shown(value)}: expected 0 to 1")
        if default == "Enabled" and value not in ("Enabled", "Disabled"):
            raise Refusal(f"{name} is {shown(value)}: expected Enabled or Disabled")
    return found


@dataclass
class Test:
    """The result of one check of one column."""

    violation: Violation
    is_exceeded: bool
    # None for a check that is not statistical.
    p_value: float | None = None
    level: float = 1.0


def violation(name: str, check: str, description: str, weight: float) -> Violation:
    return Violation(name, check, description, {"feature_name": name}, weight)


def failed(tests: Sequence[Test]) -> list[Violation]:
    """Bonferroni's correction keeps many columns from causing more false alarms than one."""
    count = sum(it.p_value is not None for it in tests)
    return [
        it.violation
        for it in tests
        if it.is_exceeded and (it.p_value is None or it.level >= 1 or it.p_value * count < it.level)
    ]


def tests(
    feature: Json, chosen: Json, baseline: Profile | None, current: Profile, found: Drift | None
) -> Iterator[Test]:
    name, level = current.name, chosen["significance_level"]

    def share(check: str, good: int, rows: int, required: float, text: str) -> Test:
        description = text.format(found=f"{good / rows:.2%}", required=f"{required:.2%}")
        p_value = drift.shortfall(good, rows, required, baseline.present if baseline else 0)
        gap = required - good / rows
        is_exceeded = gap > chosen["share_tolerance"] + 1e-12
        return Test(violation(name, check, description, gap), is_exceeded, p_value, level)

    text = "Only {found} of the rows have a value; the baseline requires {required}."
    rows, required = current.present + current.missing, float(feature.get("completeness", 0))
    yield share("completeness_check", current.present, rows, min(required, 1), text)
    if not current.present:
        return
    if (expected := feature.get("inferred_type")) in NUMERIC:
        matching = current.integers if expected == "Integral" else current.numbers
        example = "a fraction" if current.text is None else shown(current.text)
        text = (
            f"Data type match requirement is not met. Expected data type: {expected}. "
            f"{current.present - matching:,} of {current.present:,} values have another, "
            f"such as {example}."
        )
        gap = chosen["datatype_check_threshold"] - matching / current.present
        yield Test(violation(name, "data_type_check", text, gap), gap > 0)
        if feature.get("num_constraints", {}).get("is_non_negative") and current.numbers:
            text = "Only {found} of the values are non-negative; the baseline requires {required}."
            good = current.numbers - current.negatives
            yield share("data_type_check", good, current.numbers, 1.0, text)
    elif domain := set(map(str, feature.get("string_constraints", {}).get("domains", []))):
        text = "Only {found} of the values are known; the baseline requires {required}."
        good = sum(current.categories.get(value, 0) for value in domain)
        required = chosen["domain_content_threshold"]
        test = share("categorical_values_check", good, current.present, required, text)
        new = [value for value in current.categories if value not in domain]
        test.violation.description += f" New: {listed(new, 5)}."
        yield test
    if found and chosen["perform_comparison"] == "Enabled":
        yield drift_test(name, chosen, baseline, current, found)


def drift_test(
    name: str,
    chosen: Json,
    baseline: Profile | None,
    current: Profile,
    found: Drift,
    change: str = "",
) -> Test:
    limit = threshold(chosen, current)
    text = (
        f"Baseline drift distance: {found.distance:.4g} exceeds threshold: {limit:g} "
        f"({p_text(found.p_value)})."
    )
    if change:
        text += f" {change}"
    elif baseline and "mean" in baseline.moments and "mean" in current.moments:
        before, after = baseline.moments["mean"], current.moments["mean"]
        text += f" The mean went from {before:.6g} to {after:.6g}."
    is_simple = "simple" in str(chosen["comparison_method"]).lower()
    return Test(
        violation(name, "baseline_drift_check", text, found.distance),
        found.distance > limit,
        None if is_simple else found.p_value,
        chosen["significance_level"],
    )


def threshold(chosen: Json, column: Profile) -> float:
    kind = "" if column.type in NUMERIC else "categorical_"
    return float(chosen[f"{kind}comparison_threshold"])


def p_text(p_value: float) -> str:
    return "p < 1e-10" if p_value < 1e-10 else f"p = {p_value:.2g}"
