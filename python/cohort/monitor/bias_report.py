"""Measures bias for each facet (a sensitive column, such as age), and compares it with a baseline."""

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np

from ..files import InputError, format_count, format_list, format_value
from . import charts, constraints, drift, fairness, report
from .analysis import BIAS_METHODS, PREDICTED_COLUMN, Data
from .answers import parse_numbers
from .drift import Estimate
from .features import resolve_column
from .job import Job, Json, NoData, Violation
from .payloads import to_cell
from .tables import literal

STAGES = dict(
    zip(BIAS_METHODS, (fairness.PRE_TRAINING_METRICS, fairness.POST_TRAINING_METRICS), strict=True)
)
# An integer column with at least this ratio of distinct values is continuous, as in `smclarify`.
CONTINUOUS_DISTINCT_RATIO = 0.05
MAX_FACET_VALUES = 100
MAX_SUBGROUPS = 5000
FLIP_TEST_ROWS = 50_000


@dataclass(frozen=True)
class RowSelection:
    """Selects the rows that have one of `values`, or that exceed a threshold."""

    values: Sequence[str]
    # The column's maximum. Set only if `values[0]` is a threshold.
    maximum: float | None = None

    def condition(self, column: str) -> str:
        if self.maximum is not None:
            return f"coalesce(as_number({column}) > {float(self.values[0])!r}::DOUBLE, false)"
        value_list = ", ".join(f"as_class({literal(it)})" for it in self.values)
        return f"coalesce(as_class({column}) IN ({value_list}), false)"

    def __str__(self) -> str:
        if self.maximum is None:
            return ",".join(self.values)
        return f"({self.values[0]}, {self.maximum:.15g}]"


def selection_key(selection: str) -> str:
    """Returns a comparison key that omits an interval's upper end, which varies between monitor runs."""
    is_interval = selection.startswith("(") and selection.endswith("]")
    return f"> {parse_numbers(selection[1:].split(',')[0])}" if is_interval else selection


def parse_selection(
    job: Job, data: Data, name: str, configured: Any, baseline_selections: Sequence[str]
) -> RowSelection:
    """Interprets a setting as values or a threshold, consistently with the baseline."""
    values = [
        str(to_cell(it)).replace("\0", "")
        for it in (configured if isinstance(configured, list) else [configured])
    ]
    if len(values) > 1 or not parse_numbers(values[0]):
        return RowSelection(values)

    distinct_count, rows, non_numeric_count, has_decimal_point, maximum = job.database.one(
        "SELECT count(*), sum(n), count(*) FILTER (as_number(v) IS NULL), bool_or('.' IN v), "
        f"max(as_number(v)) FROM (SELECT as_text({data.table.columns[name]}) AS v, count(*) AS n "
        f"FROM {data.table.source} WHERE v IS NOT NULL GROUP BY v)"
    )

    above_threshold = RowSelection(values, maximum or 0)
    if values[0] in baseline_selections or selection_key(str(above_threshold)) in map(
        selection_key, baseline_selections
    ):
        return RowSelection(values) if values[0] in baseline_selections else above_threshold
    if non_numeric_count or not distinct_count:
        return RowSelection(values)
    if parse_numbers(values[0])[0] % 1 or (
        distinct_count > 2
        and (has_decimal_point or distinct_count >= CONTINUOUS_DISTINCT_RATIO * rows)
    ):
        return above_threshold

    if distinct_count > 10:
        value = values[0]
        job.note(
            f"{format_value(name)} = {value} is treated as an exact value. For a threshold, use a decimal number."
        )
    return RowSelection(values)


def positive_prediction_sql(job: Job, config: Json, data: Data, positive: RowSelection) -> str:
    """Returns the SQL condition for a positive prediction."""
    assert data.predicted and data.label
    db = job.database
    source = data.table.source
    prediction = data.table.columns[data.predicted]
    truth = data.table.columns[data.label]
    threshold = job.number("probability_threshold_attribute")
    threshold = config.get("probability_threshold") if threshold is None else threshold

    has_fractions, is_probability, is_binary, is_numeric = db.one(
        f"SELECT bool_or(as_number({prediction}) % 1 != 0), "
        f"bool_and(as_number({prediction}) BETWEEN 0 AND 1), "
        f"bool_and(as_class({truth}) IN ('0', '1')), bool_and(as_number({prediction}) IS NOT NULL) "
        f"FROM {source} WHERE {prediction} IS NOT NULL"
    )

    if positive.maximum is not None and not is_binary:
        return positive.condition(prediction)
    if has_fractions or (threshold is not None and is_numeric and is_probability):
        if threshold is None and not is_probability:
            raise InputError(
                "the model's predictions are not probabilities: set probability_threshold"
            )
        names = data.classes
        negative_class, positive_class = map(literal, names if len(names) == 2 else ("0", "1"))
        above_threshold = (
            f"as_number({prediction}) > {float(0.5 if threshold is None else threshold)!r}::DOUBLE"
        )
        if not is_binary and len(names) != 2:
            job.note(
                f"The model's score is interpreted as the probability of {format_value(positive)}."
            )
            return f"coalesce({above_threshold}, false)"
        prediction = f"CASE WHEN {above_threshold} THEN {positive_class} ELSE {negative_class} END"

    label_classes, predicted_classes = (
        {it for (it,) in db.all(f"SELECT DISTINCT as_class({side}) FROM {source} LIMIT 1000") if it}
        for side in (truth, prediction)
    )
    if len(label_classes) > 1 and not label_classes & predicted_classes:
        mismatch = f"the labels are {format_list(sorted(label_classes), 4)}, the predictions are {format_list(sorted(predicted_classes), 4)}"
        raise InputError(
            f"{mismatch}: expected the same classes; label_headers specifies the model classes"
        )
    return positive.condition(prediction)


def check_predictions_not_inverted(job: Job) -> None:
    """Detects swapped classes in the predictions, which would flip the sign of every metric."""
    class_recalls = job.database.all(
        "SELECT avg((guess = truth)::INTEGER), count(*) FROM outcomes GROUP BY truth"
    )
    recall = sum(class_recall for class_recall, _ in class_recalls) / 2
    standard_error = math.sqrt(sum(0.25 / rows for _, rows in class_recalls)) / 2
    if len(class_recalls) < 2 or recall + 3 * standard_error >= 0.45:
        return

    text = (
        f"the model is far worse than a constant prediction: its mean recall is {recall:.3g}, and "
        "a constant scores 0.5. Check the label and the column order"
    )
    # SageMaker jobs name the model in the configuration instead of in this setting.
    options = (
        "--class, --score and --positive"
        if job.get("endpoint_name")
        else "`label_values_or_threshold`, and the predictor's `label`, `probability` and `label_headers`"
    )
    raise InputError(f"{text}, or specify what the predictions mean with {options}")


def requested_metrics(config: Json, stage: str) -> list[str]:
    configured = config["methods"][stage].get("methods", "all")
    names = [configured] if isinstance(configured, str) else list(configured)
    if unknown_metrics := [it for it in names if it != "all" and it not in STAGES[stage]]:
        raise InputError(
            f"{stage} has no metric {format_value(unknown_metrics[0])}: use {', '.join(STAGES[stage])}"
        )
    return [it for it in STAGES[stage] if it in names or "all" in names]


def check_config(config: Json, data: Data) -> None:
    """Validates the bias settings, so that errors surface before a model is started."""
    if data.label is None or not config.get("label_values_or_threshold") or not config.get("facet"):
        raise InputError(
            "bias needs `label`, `label_values_or_threshold` and `facet`: set all three"
        )
    for facet in config["facet"]:
        resolve_column(data.table, facet["name_or_index"], "the facet")
    for stage in config["methods"].keys() & STAGES:
        requested_metrics(config, stage)


def analyze(job: Job, config: Json, data: Data, baseline: Json | None) -> Json:
    assert data.label
    stages = {it: requested_metrics(config, it) for it in STAGES if it in config["methods"]}
    names = [name for metric_names in stages.values() for name in metric_names]
    baseline_stage: Json = next(
        filter(None, ((baseline or {}).get(f"{it}_metrics") for it in stages)), {}
    )
    baseline_selections = [baseline_stage["label_value_or_threshold"]] if baseline_stage else []
    positive = parse_selection(
        job, data, data.label, config["label_values_or_threshold"], baseline_selections
    )

    required_columns = [
        data.label,
        *([data.predicted] if data.predicted and BIAS_METHODS[1] in stages else []),
    ]
    usable_condition = " AND ".join(
        f"as_text({data.table.columns[it]}) IS NOT NULL" for it in required_columns
    )
    label = positive.condition(data.table.columns[data.label])
    prediction = (
        positive_prediction_sql(job, config, data, positive)
        if len(required_columns) > 1
        else "false"
    )
    job.database.all(
        f"CREATE OR REPLACE TEMP VIEW outcomes AS SELECT *, {label} AS truth, {prediction} AS guess "
        f"FROM {data.table.source} WHERE {usable_condition}"
    )

    rows, positives = job.database.one("SELECT count(*), count(*) FILTER (truth) FROM outcomes")
    if rows < data.table.rows:
        job.skip(
            "the label or the prediction is missing", job.source().name, data.table.rows - rows
        )
    job.expect_rows(rows)
    if not positives and baseline is None:
        raise InputError(
            f"no row has {format_value(positive)} in {format_value(data.label)}: specify the positive label"
        )
    if baseline is None and len(required_columns) > 1 and data.predicted == PREDICTED_COLUMN:
        check_predictions_not_inverted(job)

    header = {"label": data.label, "label_value_or_threshold": str(positive)}
    analysis: Json = {f"{stage}_metrics": header | {"facets": {}} for stage in stages}
    tests: list[constraints.CheckResult] = []
    groups = []
    for name, selection in facet_selections(job, config, data, baseline_stage.get("facets", {})):
        results, cards = measure(job, config, data, name, selection, names)
        lines = []
        for stage, metric_names in stages.items():
            entries = [metric_entry(it, STAGES[stage][it], results[it]) for it in metric_names]
            group = {"value_or_threshold": str(selection), "metrics": entries}
            analysis[f"{stage}_metrics"]["facets"].setdefault(name, []).append(group)
            baseline_metrics = find_metrics(baseline or {}, stage, name, selection)
            for metric in entries:
                test = compare_with_baseline(
                    job, name, selection, metric["name"], results[metric["name"]], baseline_metrics
                )
                tests += [test] if test else []
                lines.append((metric, baseline_metrics.get(metric["name"], {}).get("value"), test))
                if metric["value"] is not None:
                    job.metrics.setdefault(f"bias_metric_{metric['name']}", metric["value"])
        groups.append((f"Bias for {name}: {selection}", cards, lines))

    violations = constraints.significant_violations(tests)
    if baseline is not None:
        job.violations = [*(job.violations or ()), *violations]
        if not any(f"{it}_metrics" in baseline for it in stages):
            raise InputError(
                "the baseline has no bias metrics: expected the analysis.json of a bias job"
            )
        # If nothing was compared, reporting "no violations" would wrongly clear an alarm.
        if not tests and not all(cards for _, cards, _ in groups):
            raise NoData("measuring bias needs rows both inside and outside the group")
        if not tests:
            raise InputError("the baseline has no values for these groups and metrics: recreate it")

    headers = ["Metric", "Value", "Standard error", "Baseline" if baseline else ""]
    for title, cards, lines in groups:
        table = [
            [
                report.highlight(
                    metric["description"], test is not None and test.violation in violations
                ),
                metric.get("error", metric["value"]),
                metric.get("standard_error"),
                value,
            ]
            for metric, value, test in lines
        ]
        job.sections.append(report.section(title, report.grid(cards), report.table(headers, table)))
    return analysis


def facet_selections(
    job: Job, config: Json, data: Data, baseline_facets: Json
) -> Iterator[tuple[str, RowSelection]]:
    for facet in config["facet"]:
        name = resolve_column(data.table, facet["name_or_index"], "the facet")
        if (configured := facet.get("value_or_threshold")) not in (None, []):
            baseline_selections = [it["value_or_threshold"] for it in baseline_facets.get(name, ())]
            yield name, parse_selection(job, data, name, configured, baseline_selections)
            continue

        values = job.database.all(
            f"SELECT DISTINCT as_class({data.table.columns[name]}) AS v FROM outcomes "
            f"WHERE v IS NOT NULL ORDER BY v LIMIT {MAX_FACET_VALUES + 1}"
        )
        if not 0 < len(values) <= MAX_FACET_VALUES:
            quantity = f"more than {MAX_FACET_VALUES}" if values else "no"
            raise InputError(
                f"the facet {format_value(name)} has {quantity} values: specify one value or a threshold"
            )
        yield from ((name, RowSelection([value])) for (value,) in values)


def measure(
    job: Job,
    config: Json,
    data: Data,
    name: str,
    selection: RowSelection,
    metric_names: Sequence[str],
) -> tuple[dict[str, Estimate | str], list[report.Html]]:
    """Returns each metric's estimate, or the reason why it has none, and the facet's charts."""
    in_group = selection.condition(data.table.columns[name])
    group = "1"
    if (configured := config.get("group_variable")) is not None:
        group = f"as_class({data.table.columns[resolve_column(data.table, configured, 'group_variable')]})"
    cells = job.database.all(
        f"SELECT dense_rank() OVER (ORDER BY g) - 1, s::INT, truth::INT, guess::INT, n FROM "
        f"(SELECT {group} AS g, {in_group} AS s, truth, guess, count(*) AS n FROM outcomes "
        f"GROUP BY ALL) ORDER BY 1 DESC LIMIT {8 * MAX_SUBGROUPS}"
    )
    if cells[0][0] >= MAX_SUBGROUPS:
        raise InputError(f"group_variable has more than {MAX_SUBGROUPS:,} values: choose another")

    # The axes are subgroup, facet membership, label and prediction.
    counts = np.zeros((cells[0][0] + 1, 2, 2, 2))
    for *index, rows in cells:
        counts[tuple(index)] = rows
    totals = counts.sum(0)
    sizes = totals.sum((1, 2))
    if not sizes.all():
        text = f"{'every' if sizes[1] else 'no'} row has {format_value(selection)} in {format_value(name)}"
        if job.get("baseline_constraints") is None:
            raise InputError(f"{text}: measuring bias needs rows with and without it")
        job.note(f"Bias was not measured, because {text}.")
        return dict.fromkeys(metric_names, "One of the two groups is empty"), []

    estimates: dict[str, Estimate | str] = dict(fairness.metrics_from_counts(totals))
    # CDDL uses labels, so it sums out the prediction axis. CDDPL does the opposite.
    for metric, axis in (("CDDL", 3), ("CDDPL", 2)):
        estimates[metric] = "Group variable is empty or not provided"
        if configured is not None:
            estimates[metric] = fairness.conditional_disparity(counts.sum(axis))
    if "FT" in metric_names:
        estimates["FT"] = flip_test(job, data, name, in_group)

    names = [str(selection), "all others"]
    cards = [report.card("Rows", "", charts.bars(names, [sizes[::-1].tolist()], "{:,.0f}"))]
    positive_counts = {
        "Positive labels": totals[:, 1].sum(1),
        "Positive predictions": totals[:, :, 1].sum(1),
    }
    for title in list(positive_counts)[
        : 1 + any(it in fairness.POST_TRAINING_METRICS for it in metric_names)
    ]:
        chart = charts.bars(names, [(positive_counts[title] / sizes)[::-1].tolist()], "{:.1%}")
        cards.append(report.card(title, "share of the group", chart))
    return estimates, cards


def flip_test(job: Job, data: Data, facet: str, in_group: str) -> Estimate | str:
    columns = [data.table.columns[it] for it in data.features if it != facet]
    values = [f"coalesce(as_number({it}), TRY_CAST({it} AS BOOL)::DOUBLE, 'nan')" for it in columns]
    query = f"SELECT {', '.join([f'{in_group} AS s', 'guess', *values])} FROM outcomes"
    if job.rows > FLIP_TEST_ROWS:
        job.note(f"The flip test uses a sample of about {format_count(FLIP_TEST_ROWS, 'row')}.")
        query += f" QUALIFY hash(row_number() OVER ()) % {job.rows} < {FLIP_TEST_ROWS}"

    rows = np.column_stack(list(job.database.connection.execute(query).fetchnumpy().values()))
    if not columns or np.isnan(rows).any():
        return "The flip test needs all features to be numeric"
    if rows[:, 0].all() or not rows[:, 0].any():
        return "One of the two groups is empty"
    return fairness.flip_test(rows[:, 2:], rows[:, 0] > 0, rows[:, 1] > 0)


def metric_entry(name: str, description: str, result: Estimate | str) -> Json:
    fields: Json = {"name": name, "description": f"{description} ({name})", "value": None}
    if isinstance(result, str) or math.isnan(result.value):
        return fields | {
            "error": result if isinstance(result, str) else "Not defined for these rows"
        }
    return fields | {"value": result.value, "standard_error": result.error}


def find_metrics(analysis: Json, stage: str, name: str, selection: RowSelection) -> Json:
    groups = analysis.get(f"{stage}_metrics", {}).get("facets", {}).get(name, ())
    matching_groups = [
        it
        for it in groups
        if selection_key(it["value_or_threshold"]) == selection_key(str(selection))
    ]
    return {it["name"]: it for it in matching_groups[0]["metrics"]} if matching_groups else {}


def compare_with_baseline(
    job: Job,
    facet: str,
    selection: RowSelection,
    name: str,
    result: Estimate | str,
    baseline_metrics: Json,
) -> constraints.CheckResult | None:
    """Tests that a metric is no farther from its neutral value than it was in the baseline."""
    if job.get("baseline_constraints") and not baseline_metrics:
        job.note(
            f"The baseline lacks metrics for {format_value(facet)}: {selection}. They were not checked."
        )
    if isinstance(result, str) or baseline_metrics.get(name, {}).get("value") is None:
        return None

    neutral = fairness.NEUTRAL_VALUES.get(name, 0.0)
    baseline_value = float(baseline_metrics[name]["value"])
    max_deviation = abs(baseline_value - neutral) + drift.allowed_degradation(
        float(baseline_metrics[name].get("standard_error", 0))
    )
    sign = 1 if result.value > neutral else -1
    p_value = result.p_value(neutral + sign * max_deviation, sign, job.rows)

    text = (
        f"Value {result.value:.4g} does not meet the constraint requirement: "
        f"it is farther from {neutral:g} than {baseline_value:.4g} in the baseline."
    )
    subject = {"facet": facet, "facet_value": ",".join(selection.values), "metric_name": name}
    violation = Violation(
        f"{name} for {facet}: {selection}", "bias_drift_check", text, subject, -p_value
    )
    is_exceeded = abs(result.value - neutral) > max_deviation
    return constraints.CheckResult(violation, is_exceeded, p_value, drift.SIGNIFICANCE_LEVEL)
