"""Measures bias for each facet, and compares it with a baseline."""

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np

from ..files import Refusal, counted, listed, shown
from . import charts, constraints, drift, fairness, report
from .analysis import BIAS, PREDICTED, Data
from .answers import numbers
from .drift import Estimate
from .features import column
from .job import Job, Json, NoData, Violation
from .payloads import cell
from .tables import literal

STAGES = dict(zip(BIAS, (fairness.BEFORE, fairness.AFTER), strict=True))
# From this share of different values, a column of integers is a quantity, as in `smclarify`.
CONTINUOUS_SHARE = 0.05
MOST_FACET_VALUES = 100
MOST_SUBGROUPS = 5000
FLIP_TEST_ROWS = 50_000


@dataclass(frozen=True)
class Selection:
    """The rows that have one of some values, or that are above a threshold."""

    values: Sequence[str]
    # Of the column, if the value is a threshold.
    maximum: float | None = None

    def condition(self, column: str) -> str:
        if self.maximum is not None:
            return f"coalesce(as_number({column}) > {float(self.values[0])!r}::DOUBLE, false)"
        listing = ", ".join(f"as_class({literal(it)})" for it in self.values)
        return f"coalesce(as_class({column}) IN ({listing}), false)"

    def __str__(self) -> str:
        if self.maximum is None:
            return ",".join(self.values)
        return f"({self.values[0]}, {self.maximum:.15g}]"


def key_of(selection: str) -> str:
    """Without the end of an interval, which differs between windows."""
    is_interval = selection.startswith("(") and selection.endswith("]")
    return f"> {numbers(selection[1:].split(',')[0])}" if is_interval else selection


def select(job: Job, data: Data, name: str, given: Any, earlier: Sequence[str]) -> Selection:
    """`earlier` are the selections of the baseline. A window must not read the value otherwise."""
    values = [
        str(cell(it)).replace("\0", "") for it in (given if isinstance(given, list) else [given])
    ]
    if len(values) > 1 or not numbers(values[0]):
        return Selection(values)
    distinct, rows, texts, has_point, maximum = job.database.one(
        "SELECT count(*), sum(n), count(*) FILTER (as_number(v) IS NULL), bool_or('.' IN v), "
        f"max(as_number(v)) FROM (SELECT as_text({data.table.columns[name]}) AS v, count(*) AS n "
        f"FROM {data.table.source} WHERE v IS NOT NULL GROUP BY v)"
    )
    above = Selection(values, maximum or 0)
    if values[0] in earlier or key_of(str(above)) in map(key_of, earlier):
        return Selection(values) if values[0] in earlier else above
    if texts or not distinct:
        return Selection(values)
    if numbers(values[0])[0] % 1 or (
        distinct > 2 and (has_point or distinct >= CONTINUOUS_SHARE * rows)
    ):
        return above
    if distinct > 10:
        value = values[0]
        job.note(f"{shown(name)} = {value} is one value. For a threshold, give a fraction.")
    return Selection(values)


def accepted(job: Job, config: Json, data: Data, positive: Selection) -> str:
    """The condition for a positive prediction."""
    assert data.predicted and data.label
    db, source = job.database, data.table.source
    guess, truth = data.table.columns[data.predicted], data.table.columns[data.label]
    threshold = job.number("probability_threshold_attribute")
    threshold = config.get("probability_threshold") if threshold is None else threshold
    has_fractions, is_probability, is_binary, is_numeric = db.one(
        f"SELECT bool_or(as_number({guess}) % 1 != 0), "
        f"bool_and(as_number({guess}) BETWEEN 0 AND 1), "
        f"bool_and(as_class({truth}) IN ('0', '1')), bool_and(as_number({guess}) IS NOT NULL) "
        f"FROM {source} WHERE {guess} IS NOT NULL"
    )
    if positive.maximum is not None and not is_binary:
        return positive.condition(guess)
    if has_fractions or (threshold is not None and is_numeric and is_probability):
        if threshold is None and not is_probability:
            raise Refusal("the model's answers are not probabilities: set probability_threshold")
        names = data.classes
        no, yes = map(literal, names if len(names) == 2 else ("0", "1"))
        above = f"as_number({guess}) > {float(0.5 if threshold is None else threshold)!r}::DOUBLE"
        if not is_binary and len(names) != 2:
            job.note(f"The model's score is taken as the probability of {shown(positive)}.")
            return f"coalesce({above}, false)"
        guess = f"CASE WHEN {above} THEN {yes} ELSE {no} END"
    truths, guesses = (
        {it for (it,) in db.all(f"SELECT DISTINCT as_class({side}) FROM {source} LIMIT 1000") if it}
        for side in (truth, guess)
    )
    if len(truths) > 1 and not truths & guesses:
        found = (
            f"the labels are {listed(sorted(truths), 4)}, the answers {listed(sorted(guesses), 4)}"
        )
        raise Refusal(f"{found}: expected the same classes; label_headers names those of the model")
    return positive.condition(guess)


def check_answers(job: Job) -> None:
    """If the classes of the answers were swapped, every metric would have the wrong sign."""
    shares = job.database.all(
        "SELECT avg((guess = truth)::INTEGER), count(*) FROM outcomes GROUP BY truth"
    )
    recall = sum(share for share, _ in shares) / 2
    error = math.sqrt(sum(0.25 / rows for _, rows in shares)) / 2
    if len(shares) < 2 or recall + 3 * error >= 0.45:
        return
    text = (
        f"the model is far worse than a constant answer: its mean recall is {recall:.3g}, and "
        "that of a constant is 0.5. Check the label and the order of the columns"
    )
    # SageMaker's jobs name their model in the configuration, and analyze any model.
    if job.get("endpoint_name"):
        raise Refusal(f"{text}, or say what the answers mean with --class, --score and --positive")
    job.note(f"On these rows, {text}.")


def wanted(config: Json, stage: str) -> list[str]:
    given = config["methods"][stage].get("methods", "all")
    names = [given] if isinstance(given, str) else list(given)
    if unknown := [it for it in names if it != "all" and it not in STAGES[stage]]:
        raise Refusal(f"{stage} has no metric {shown(unknown[0])}: use {', '.join(STAGES[stage])}")
    return [it for it in STAGES[stage] if it in names or "all" in names]


def check_config(config: Json, data: Data) -> None:
    """Before a model is started."""
    if data.label is None or not config.get("label_values_or_threshold") or not config.get("facet"):
        raise Refusal("bias needs `label`, `label_values_or_threshold` and `facet`: set all three")
    for facet in config["facet"]:
        column(data.table, facet["name_or_index"], "the facet")
    for stage in config["methods"].keys() & STAGES:
        wanted(config, stage)


def analyze(job: Job, config: Json, data: Data, baseline: Json | None) -> Json:
    assert data.label
    stages = {it: wanted(config, it) for it in STAGES if it in config["methods"]}
    names = [name for chosen in stages.values() for name in chosen]
    before: Json = next(filter(None, ((baseline or {}).get(f"{it}_metrics") for it in stages)), {})
    earlier = [before["label_value_or_threshold"]] if before else []
    positive = select(job, data, data.label, config["label_values_or_threshold"], earlier)
    needed = [data.label, *([data.predicted] if data.predicted and BIAS[1] in stages else [])]
    usable = " AND ".join(f"as_text({data.table.columns[it]}) IS NOT NULL" for it in needed)
    label = positive.condition(data.table.columns[data.label])
    guess = accepted(job, config, data, positive) if len(needed) > 1 else "false"
    job.database.all(
        f"CREATE OR REPLACE TEMP VIEW outcomes AS SELECT *, {label} AS truth, {guess} AS guess "
        f"FROM {data.table.source} WHERE {usable}"
    )
    rows, positives = job.database.one("SELECT count(*), count(*) FILTER (truth) FROM outcomes")
    if rows < data.table.rows:
        job.skip("the label or the answer is missing", job.source().name, data.table.rows - rows)
    job.expect_rows(rows)
    if not positives and baseline is None:
        raise Refusal(
            f"no row has {shown(positive)} in {shown(data.label)}: give the positive label"
        )
    if baseline is None and len(needed) > 1 and data.predicted == PREDICTED:
        check_answers(job)
    head = {"label": data.label, "label_value_or_threshold": str(positive)}
    found: Json = {f"{stage}_metrics": head | {"facets": {}} for stage in stages}
    tests: list[constraints.Test] = []
    groups = []
    for name, selection in facets(job, config, data, before.get("facets", {})):
        results, cards = measure(job, config, data, name, selection, names)
        lines = []
        for stage, chosen in stages.items():
            entries = [entry(it, STAGES[stage][it], results[it]) for it in chosen]
            group = {"value_or_threshold": str(selection), "metrics": entries}
            found[f"{stage}_metrics"]["facets"].setdefault(name, []).append(group)
            old = metrics_in(baseline or {}, stage, name, selection)
            for it in entries:
                test = compare(job, name, selection, it["name"], results[it["name"]], old)
                tests += [test] if test else []
                lines.append((it, old.get(it["name"], {}).get("value"), test))
                if it["value"] is not None:
                    job.metrics.setdefault(f"bias_metric_{it['name']}", it["value"])
        groups.append((f"Bias for {name}: {selection}", cards, lines))
    failed = constraints.failed(tests)
    if baseline is not None:
        job.violations = [*(job.violations or ()), *failed]
        if not any(f"{it}_metrics" in baseline for it in stages):
            raise Refusal(
                "the baseline has no bias metrics: expected the analysis.json of a bias job"
            )
        # Without a single comparison, "no violations" would end an alarm.
        if not tests and not all(cards for _, cards, _ in groups):
            raise NoData("bias needs rows in the group and outside of it")
        if not tests:
            raise Refusal("the baseline has no values for these groups and metrics: make it again")
    heads = ["Metric", "Value", "Standard error", "Baseline" if baseline else ""]
    for title, cards, lines in groups:
        table = [
            [
                report.marked(it["description"], test is not None and test.violation in failed),
                it.get("error", it["value"]),
                it.get("standard_error"),
                value,
            ]
            for it, value, test in lines
        ]
        job.sections.append(report.section(title, report.grid(cards), report.table(heads, table)))
    return found


def facets(job: Job, config: Json, data: Data, before: Json) -> Iterator[tuple[str, Selection]]:
    for facet in config["facet"]:
        name = column(data.table, facet["name_or_index"], "the facet")
        if (given := facet.get("value_or_threshold")) not in (None, []):
            earlier = [it["value_or_threshold"] for it in before.get(name, ())]
            yield name, select(job, data, name, given, earlier)
            continue
        values = job.database.all(
            f"SELECT DISTINCT as_class({data.table.columns[name]}) AS v FROM outcomes "
            f"WHERE v IS NOT NULL ORDER BY v LIMIT {MOST_FACET_VALUES + 1}"
        )
        if not 0 < len(values) <= MOST_FACET_VALUES:
            found = f"more than {MOST_FACET_VALUES}" if values else "no"
            raise Refusal(f"the facet {shown(name)} has {found} values: give one or a threshold")
        yield from ((name, Selection([value])) for (value,) in values)


def measure(
    job: Job, config: Json, data: Data, name: str, selection: Selection, chosen: Sequence[str]
) -> tuple[dict[str, Estimate | str], list[report.Html]]:
    """By metric, its estimate or why it has none; and the charts."""
    sensitive, group = selection.condition(data.table.columns[name]), "1"
    if (given := config.get("group_variable")) is not None:
        group = f"as_class({data.table.columns[column(data.table, given, 'group_variable')]})"
    cells = job.database.all(
        f"SELECT dense_rank() OVER (ORDER BY g) - 1, s::INT, truth::INT, guess::INT, n FROM "
        f"(SELECT {group} AS g, {sensitive} AS s, truth, guess, count(*) AS n FROM outcomes "
        f"GROUP BY ALL) ORDER BY 1 DESC LIMIT {8 * MOST_SUBGROUPS}"
    )
    if cells[0][0] >= MOST_SUBGROUPS:
        raise Refusal(f"group_variable has more than {MOST_SUBGROUPS:,} values: choose another")
    counts = np.zeros((cells[0][0] + 1, 2, 2, 2))
    for *place, rows in cells:
        counts[tuple(place)] = rows
    totals = counts.sum(0)
    sizes = totals.sum((1, 2))
    if not sizes.all():
        text = f"{'every' if sizes[1] else 'no'} row has {shown(selection)} in {shown(name)}"
        if job.get("baseline_constraints") is None:
            raise Refusal(f"{text}: bias needs rows with and without it")
        job.note(f"Bias was not measured, because {text}.")
        return dict.fromkeys(chosen, "One of the two groups is empty"), []
    found: dict[str, Estimate | str] = dict(fairness.of_counts(totals))
    for metric, axis in (("CDDL", 3), ("CDDPL", 2)):
        found[metric] = "Group variable is empty or not provided"
        if given is not None:
            found[metric] = fairness.disparity(counts.sum(axis))
    if "FT" in chosen:
        found["FT"] = flip_test(job, data, name, sensitive)
    names = [str(selection), "all others"]
    cards = [report.card("Rows", "", charts.bars(names, [sizes[::-1].tolist()], "{:,.0f}"))]
    shares = {
        "Positive labels": totals[:, 1].sum(1),
        "Positive predictions": totals[:, :, 1].sum(1),
    }
    for title in list(shares)[: 1 + any(it in fairness.AFTER for it in chosen)]:
        chart = charts.bars(names, [(shares[title] / sizes)[::-1].tolist()], "{:.1%}")
        cards.append(report.card(title, "share of the group", chart))
    return found, cards


def flip_test(job: Job, data: Data, facet: str, sensitive: str) -> Estimate | str:
    columns = [data.table.columns[it] for it in data.features if it != facet]
    values = [f"coalesce(as_number({it}), TRY_CAST({it} AS BOOL)::DOUBLE, 'nan')" for it in columns]
    query = f"SELECT {', '.join([f'{sensitive} AS s', 'guess', *values])} FROM outcomes"
    if job.rows > FLIP_TEST_ROWS:
        job.note(f"The flip test uses a sample of about {counted(FLIP_TEST_ROWS, 'row')}.")
        query += f" QUALIFY hash(row_number() OVER ()) % {job.rows} < {FLIP_TEST_ROWS}"
    rows = np.column_stack(list(job.database.connection.execute(query).fetchnumpy().values()))
    if not columns or np.isnan(rows).any():
        return "The flip test needs numbers in all features"
    if rows[:, 0].all() or not rows[:, 0].any():
        return "One of the two groups is empty"
    return fairness.flip_test(rows[:, 2:], rows[:, 0] > 0, rows[:, 1] > 0)


def entry(name: str, description: str, result: Estimate | str) -> Json:
    found: Json = {"name": name, "description": f"{description} ({name})", "value": None}
    if isinstance(result, str) or math.isnan(result.value):
        return found | {
            "error": result if isinstance(result, str) else "Not defined for these rows"
        }
    return found | {"value": result.value, "standard_error": result.error}


def metrics_in(analysis: Json, stage: str, name: str, selection: Selection) -> Json:
    groups = analysis.get(f"{stage}_metrics", {}).get("facets", {}).get(name, ())
    same = [it for it in groups if key_of(it["value_or_threshold"]) == key_of(str(selection))]
    return {it["name"]: it for it in same[0]["metrics"]} if same else {}


def compare(
    job: Job, facet: str, selection: Selection, name: str, result: Estimate | str, old: Json
) -> constraints.Test | None:
    """A metric must not be farther from its neutral value than in the baseline."""
    if job.get("baseline_constraints") and not old:
        job.note(
            f"The baseline lacks metrics for {shown(facet)}: {selection}. They were not checked."
        )
    if isinstance(result, str) or old.get(name, {}).get("value") is None:
        return None
    neutral, before = fairness.NEUTRAL.get(name, 0.0), float(old[name]["value"])
    allowed = abs(before - neutral) + drift.allowance(float(old[name].get("standard_error", 0)))
    sign = 1 if result.value > neutral else -1
    p_value = result.p_value(neutral + sign * allowed, sign, job.rows)
    text = (
        f"Value {result.value:.4g} does not meet the constraint requirement: "
        f"it is farther from {neutral:g} than {before:.4g} in the baseline."
    )
    subject = {"facet": facet, "facet_value": ",".join(selection.values), "metric_name": name}
    violation = Violation(
        f"{name} for {facet}: {selection}", "bias_drift_check", text, subject, -p_value
    )
    is_exceeded = abs(result.value - neutral) > allowed
    return constraints.Test(violation, is_exceeded, p_value, drift.SIGNIFICANCE_LEVEL)
