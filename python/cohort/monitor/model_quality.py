"""Compares a model's answers with the true labels."""

import math
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np

from ..files import Refusal, files_in, listed, shown
from . import capture, charts, constraints, datasets, drift, metrics, payloads, predictor, report
from .data_quality import reading
from .drift import Estimate
from .features import column
from .job import Job, Json, NoData, Violation
from .predictor import Attributes, Prediction
from .tables import Cell, Table

PROBLEMS = {
    "Regression": "regression",
    "BinaryClassification": "binary_classification",
    "MulticlassClassification": "multiclass_classification",
}
POSITIVE = ("1", "true", "yes", "y", "positive")
OPERATORS = {"LessThanThreshold": -1, "GreaterThanThreshold": 1}
MOST_CLASSES = 2000
# Integers with more different values are taken as quantities.
MOST_GUESSED_CLASSES = 20
CURVE_POINTS = 200


def analyze(job: Job) -> None:
    rules = job.read("baseline_constraints", "constraints.json")
    if source := job.get("baseline_dataset"):
        try:
            rules = rules or measure(job, Path(source), {})[1]
        except NoData:
            raise Refusal(f"the baseline {shown(source, 200)} has too few labelled rows") from None
        job.counts["rows of the baseline"] = job.rows
        job.sections.clear()
    job.title = "Model quality" if rules else "Baseline of model quality"
    statistics, suggested, found = measure(job, job.source(), rules or {})
    job.write("statistics.json", statistics)
    job.write("constraints.json", suggested)
    job.metrics = {k: it.value for k, it in found.items() if metrics.CONSTANT not in k}
    key = next(it for it in suggested if it.endswith("_constraints"))
    limits = (rules or suggested).get(key)
    if limits is None:
        raise Refusal(f"the baseline has no `{key}`: make one for this type of problem")
    rows = []
    with reading("the constraints of the baseline"):
        if rules:
            job.violations = check(job, limits, constraints.options(rules, {}), found)
        bad = {it.name for it in job.violations or ()}
        for name in job.metrics:
            limit, constant = limits.get(name), found.get(name + metrics.CONSTANT)
            sign = limit and "≥≤"[OPERATORS[limit["comparison_operator"]] > 0]
            allowed = limit and f"{sign} {report.number(float(limit['threshold']))}"
            values = [found[name].value, found[name].error, allowed, constant and constant.value]
            rows.append([report.marked(name, name in bad), *values])
    heads = ["Metric", "Value", "Standard error", "Constraint", "Best constant answer"]
    job.sections.insert(0, report.section("Metrics", report.table(heads, rows)))


def check(job: Job, limits: Json, options: Json, found: dict[str, Estimate]) -> list[Violation]:
    tests = []
    for name, limit in limits.items() if options["evaluate_constraints"] == "Enabled" else ():
        operator, threshold = limit["comparison_operator"], float(limit["threshold"])
        if operator not in OPERATORS:
            raise Refusal(
                f"the operator of {name} is {shown(operator)}: use {listed([*OPERATORS])}"
            )
        if name not in found or math.isnan(found[name].value):
            job.note(f"{shown(name)} was not checked, because these rows do not define it.")
            continue
        sign, it = OPERATORS[operator], found[name]
        text = (
            f"Metric {name} with {it.value:.4g} +/- {it.error:.2g} was {operator} '{threshold:.4g}'"
        )
        p_value = it.p_value(threshold, sign, job.rows)
        violation = Violation(name, operator, text, {"metric_name": name}, -p_value)
        is_exceeded = sign * (it.value - threshold) > 0
        tests.append(
            constraints.Test(violation, is_exceeded, p_value, options["significance_level"])
        )
    failed = constraints.failed(tests)
    if near := [it.violation.name for it in tests if it.is_exceeded and it.violation not in failed]:
        job.note(
            f"Beyond the constraint, but within the noise of {job.rows:,} rows: {listed(near)}."
        )
    return failed


def outcome(truth: Any, prediction: Prediction) -> dict[str, Cell]:
    score = prediction.scores[-1] if 0 < len(prediction.scores) <= 2 else None
    return {"truth": payloads.cell(truth), "guess": prediction.label, "score": payloads.cell(score)}


def true_label(record: Any, attribute: str | None) -> Cell:
    """The label in a row of the ground truth."""
    values = [value for _, value in payloads.leaves(record, "")]
    if len(values) == 1:
        return values[0]
    found = None if attribute is None else payloads.pick(record, attribute)
    if found is None or isinstance(found, list | dict):
        raise ValueError("the ground truth does not have exactly one label for the row")
    return payloads.cell(found)


def read(job: Job, source: Path) -> Table:
    """The columns `truth`, `guess` and `score`."""
    db, files = job.database, files_in(source)
    form, truth = datasets.format_of(job, files), job.get("ground_truth_attribute")
    guess, score = job.get("inference_attribute"), job.get("probability_attribute")
    where = Attributes(guess, score)

    def merged() -> Iterator[dict[str, Cell]]:
        for _, answer, label, place in capture.labelled(job, files):
            try:
                yield outcome(true_label(label, truth), where.read(answer))
            except ValueError as error:
                job.skip(str(error), place)

    if form.kind == "capture":
        return db.build(merged())
    table = datasets.read(job, files, form)
    if not table.rows:
        return table
    if (truth := truth or job.get("label")) is None:
        raise Refusal("the column of the labels is not known: set ground_truth_attribute")
    truth = column(table, truth.removeprefix("$."), "the label")
    if job.get("endpoint_name") and not any(table.find(it) for it in (guess, score) if it):
        inputs = table.without([truth])
        with predictor.connect(job, {}, list(inputs.columns)) as model:
            answers = (it for rows in db.batches(inputs) for it in model.predict(rows, where))
            labels = db.rows(table.without(inputs.columns))
            return db.build(
                outcome(it[0], answer) for it, answer in zip(labels, answers, strict=True)
            )
    if guess is None and score is None:
        raise Refusal("the column of the answers is not known: set inference_attribute")
    guesses, scores = (
        it and table.columns[column(table, it.removeprefix("$."), name)]
        for it, name in ((guess, "inference_attribute"), (score, "probability_attribute"))
    )
    chosen = f"{table.columns[truth]}, {guesses or scores}, {scores or 'CAST(NULL AS VARCHAR)'}"
    return db.store(f"SELECT {chosen} FROM {table.source}", ["truth", "guess", "score"])


def measure(job: Job, source: Path, rules: Json) -> tuple[Json, Json, dict[str, Estimate]]:
    """The statistics, the suggested constraints and the metrics."""
    db, table = job.database, read(job, source)
    if not table.rows:
        job.expect_rows(0)
    db.all(
        "CREATE OR REPLACE TEMP VIEW given AS SELECT as_class(c0) AS truth, as_class(c1) AS guess, "
        f"as_number(c2) AS score FROM {table.source}"
    )
    problem = problem_of(job, rules)
    usable = "truth IS NOT NULL AND guess IS NOT NULL AND lower(guess) != 'nan'"
    if problem == "regression":
        usable = "as_number(truth) IS NOT NULL AND as_number(guess) IS NOT NULL"
    db.all(f"CREATE OR REPLACE TEMP VIEW usable AS FROM given WHERE {usable}")
    (rows,) = db.one("SELECT count(*) FROM usable")
    if rows < table.rows:
        lack = "not a number" if problem == "regression" else "missing"
        job.skip(f"the label or the answer is {lack}", source.name, table.rows - rows)
    job.expect_rows(rows)
    extra: Json = {}
    suggested: Json = {"version": 0.0}
    if problem == "regression":
        found = regression(job)
    elif problem == "binary_classification":
        found, suggested["classes"] = binary(job, extra, rules.get("classes"))
    else:
        found = multiclass(job, extra)
    limits = {}
    for name, it in found.items():
        if metrics.CONSTANT not in name and math.isfinite(it.value):
            sign = 1 if name in metrics.LOWER_IS_BETTER else -1
            scale = it.value if name in ("mae", "mse", "rmse") else 1
            threshold = it.value + sign * drift.allowance(it.error, scale)
            operator = next(key for key, value in OPERATORS.items() if value == sign)
            limits[name] = {"threshold": threshold, "comparison_operator": operator}
    suggested[f"{problem}_constraints"] = limits
    values = {
        name: {"value": it.value, "standard_deviation": it.error} for name, it in found.items()
    }
    statistics = {
        "version": 0.0,
        "dataset": {"item_count": rows},
        f"{problem}_metrics": extra | values,
    }
    return statistics, suggested, found


def problem_of(job: Job, rules: Json) -> str:
    if given := job.get("problem_type"):
        if given not in PROBLEMS:
            raise Refusal(f"problem_type is {shown(given)}: expected one of {listed([*PROBLEMS])}")
        return PROBLEMS[given]
    for problem in PROBLEMS.values():
        if f"{problem}_constraints" in rules:
            return problem
    classes, is_numeric, has_fractions = job.database.one(
        "SELECT approx_count_distinct(truth), bool_and(as_number(truth) IS NOT NULL), "
        "bool_or(as_number(truth) % 1 != 0) FROM given WHERE truth IS NOT NULL"
    )
    name = "BinaryClassification" if classes <= 2 else "MulticlassClassification"
    if has_fractions or (is_numeric and classes > MOST_GUESSED_CLASSES):
        name = "Regression"
    job.note(f"The labels look like {name}. If that is wrong, set the type of the problem.")
    return PROBLEMS[name]


def regression(job: Job) -> dict[str, Estimate]:
    db = job.database
    (mean,) = db.one("SELECT avg(as_number(truth)) FROM usable")
    pairs = (
        "SELECT as_number(truth) - $1 AS y, as_number(guess) - as_number(truth) AS e, "
        "hash(row_number() OVER ()) % 1000 AS part FROM usable"
    )
    sums = "count(*), fsum(abs(e)), fsum(e * e), fsum(y), fsum(y * y)"
    groups = db.all(f"SELECT {sums} FROM ({pairs}) GROUP BY part ORDER BY part", mean)
    errors = np.sort(
        np.ravel(db.all(f"SELECT e FROM ({pairs}) WHERE part < $2", mean, 1 + 1e7 / job.rows))
    )
    chart = charts.histogram([(errors, np.ones_like(errors))])
    card = report.card("Errors", "answer minus label", chart)
    job.sections.append(report.section("Charts", report.grid([card])))
    return metrics.regression(np.array(groups, float))


def confusion(job: Job, extra: Json, guess: str, *parameters: object) -> dict[tuple[str, str], int]:
    """The rows by label and prediction."""
    query = f"SELECT truth, {guess}, count(*) FROM usable GROUP BY 1, 2 ORDER BY 1, 2 LIMIT 100000"
    counts = {(truth, guess): n for truth, guess, n in job.database.all(query, *parameters)}
    classes = sorted({it for pair in counts for it in pair}, key=order)
    if len(classes) > MOST_CLASSES or sum(counts.values()) < job.rows:
        raise Refusal(f"found more than {MOST_CLASSES:,} classes: is it a regression?")
    truths, guesses = ({pair[side] for pair in counts} for side in (0, 1))
    if len(classes) > 2 and len(truths) > 1 and not truths & guesses:
        found = (
            f"the labels are {listed(sorted(truths), 4)}, the answers {listed(sorted(guesses), 4)}"
        )
        raise Refusal(f"{found}: expected the same classes")
    is_small = len(classes) <= MOST_GUESSED_CLASSES
    extra["confusion_matrix"] = {
        a: {b: counts.get((a, b), 0) for b in classes if is_small or (a, b) in counts}
        for a in classes
    }
    if is_small:
        rows = [[a, *row.values()] for a, row in extra["confusion_matrix"].items()]
        table = report.table(["Label \\ answer", *classes], rows)
        job.sections.append(report.section("Confusion matrix", table))
    return counts


def order(label: str) -> tuple[bool, float, str]:
    """Of two classes, the positive one is last."""
    return label.lower() in POSITIVE, (predictor.numbers(label) or [math.inf])[0], label


def binary(job: Job, extra: Json, known: list[str] | None) -> tuple[dict[str, Estimate], list[str]]:
    db, threshold = job.database, job.number("probability_threshold_attribute")
    (has_fractions,) = db.one("SELECT bool_or(as_number(guess) % 1 != 0) FROM usable")
    is_scored = has_fractions or threshold is not None
    score = "coalesce(score, as_number(guess))" if is_scored else "score"
    labels = "FROM (SELECT truth FROM usable)" + (
        "" if is_scored else " UNION SELECT guess FROM usable"
    )
    seen = {it for (it,) in db.all(f"SELECT DISTINCT * FROM ({labels}) LIMIT 10")}
    classes = sorted(seen | set(known or ()), key=order)
    if len(classes) == 1:
        classes = sorted({*classes, "0" if order(classes[0])[0] else "1"}, key=order)
    if len(classes) != 2:
        raise Refusal(f"labels and answers have the values {listed(classes)}: expected two classes")
    if not order(classes[1])[0]:
        job.note(f"{shown(classes[1])} is taken as the positive class.")
    if is_scored:
        least, most, lacking = db.one(
            f"SELECT min({score}), max({score}), count(*) - count({score}) FROM usable"
        )
        if lacking or (threshold is None and not 0 <= least <= most <= 1):
            raise Refusal("the answers are not probabilities: give the attribute and its threshold")
        guess = f"CASE WHEN {score} > $1 THEN $3 ELSE $2 END"
        counts = confusion(job, extra, guess, 0.5 if threshold is None else threshold, *classes)
    else:
        counts = confusion(job, extra, "guess")
    found = metrics.binary(
        np.array([[counts.get((a, b), 0) for b in classes] for a in classes], float)
    )
    return found | ranking(job, extra, score, classes[1]), classes


def ranking(job: Job, extra: Json, score: str, positive: str) -> dict[str, Estimate]:
    """The area under the ROC curve, and the curves."""
    tied = (
        f"SELECT {score} AS s, count(*) FILTER (truth != $1) AS no, "
        "count(*) FILTER (truth = $1) AS yes FROM usable WHERE s IS NOT NULL GROUP BY s"
    )
    ranked = (
        "SELECT *, sum(no) OVER so_far AS below, sum(no + yes) OVER so_far AS rank "
        f"FROM ({tied}) WINDOW so_far AS (ORDER BY s ROWS UNBOUNDED PRECEDING)"
    )
    sums = job.database.all(
        f"SELECT sum(no), sum(yes), fsum(yes * (below - no / 2)) FROM ({ranked}) "
        "GROUP BY rank // $2 ORDER BY min(s)",
        positive,
        job.rows // CURVE_POINTS + 1,
    )
    bins = np.array(sums, float).reshape(-1, 3)
    negatives, positives, pairs = bins.sum(0)
    if not negatives or not positives:
        return {}
    false, true = np.vstack([[0, 0], bins[::-1, :2].cumsum(0)]).T
    alarms, recalls = (false / negatives).tolist(), (true / positives).tolist()
    precisions = np.nan_to_num(metrics.ratio(true, true + false), nan=1).tolist()
    curve = {"false_positive_rates": alarms, "true_positive_rates": recalls}
    extra["receiver_operating_characteristic_curve"] = curve
    extra["precision_recall_curve"] = {"precisions": precisions, "recalls": recalls}
    roc = charts.lines([([0, 1], [0, 1]), (alarms, recalls)])
    cards = [
        report.card("ROC curve", "recall by false positive rate", roc),
        report.card("Precision", "by recall", charts.lines([(recalls, precisions)])),
    ]
    job.sections.append(report.section("Charts", report.grid(cards)))
    return {"auc": metrics.auc(bins[:, :2], pairs / negatives / positives)}


def multiclass(job: Job, extra: Json) -> dict[str, Estimate]:
    counts = confusion(job, extra, "guess")
    matrix = extra["confusion_matrix"]
    places = {name: index for index, name in enumerate(matrix)}
    recalls = {
        k: row.get(k, 0) / total for k, row in matrix.items() if (total := sum(row.values()))
    }
    worst = sorted(recalls, key=recalls.__getitem__)[:15]
    chart = charts.bars(worst, [[recalls[it] for it in worst]], "{:.1%}")
    card = report.card("Recall by class", "the lowest first", chart)
    job.sections.append(report.section("Charts", report.grid([card])))
    pairs = np.array([[places[a], places[b]] for a, b in counts])
    return metrics.multiclass(pairs, np.array(list(counts.values()), float), len(places))
