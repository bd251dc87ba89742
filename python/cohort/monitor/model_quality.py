"""Compares a model's answers with the true labels."""

import math
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np

from ..files import Refusal, files_in, listed, shown
from . import capture, charts, constraints, datasets, drift, metrics, payloads, predictor, report
from .answers import Meaning, Prediction, class_of, numbers
from .data_quality import reading
from .drift import Estimate
from .features import column, like_baseline
from .job import Job, Json, NoData, Violation
from .tables import Cell, Table, literal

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


def read(job: Job, source: Path, rules: Json) -> tuple[Table, Meaning, Json | None]:
    """The columns `truth`, `guess` and `score`; what the answers mean; and how to read requests."""
    db, files = job.database, files_in(source)
    form, truth = datasets.format_of(job, files), job.get("ground_truth_attribute")
    guess, score = job.get("inference_attribute"), job.get("probability_attribute")
    if form.kind == "capture" or job.get("dataset_has_ids"):
        meaning = Meaning.of(job, rules)

        def merged() -> Iterator[dict[str, Cell]]:
            for _, answer, label, place in capture.labelled(
                job, files, meaning, rules.get("requests")
            ):
                try:
                    yield outcome(true_label(label, truth), meaning.read(answer))
                except ValueError as error:
                    job.skip(str(error), place)

        return db.build(merged()), meaning, rules.get("requests")
    model, truth = predictor.layout(job), truth or job.get("label")
    meaning = Meaning.of(job, model)
    table, names = datasets.for_model(job, source, form, model, [truth, guess, score])
    if not table.rows:
        return table, meaning, None
    if truth is None:
        raise Refusal("the column of the labels is not known: set ground_truth_attribute")
    truth = column(table, truth.removeprefix("$."), "the label")
    if job.get("endpoint_name") and not any(table.find(it) for it in (guess, score) if it):
        if truth in names:
            raise Refusal(
                f"the label is {shown(truth)}, but the model needs that column: check --label"
            )
        inputs = table.only(names) if names else table.without([truth])
        with predictor.connect(job, {}, list(inputs.columns), bool(names)) as asked:
            answers = (it for rows in db.batches(inputs) for it in asked.predict(rows, meaning))
            pairs = zip(db.rows(table.only([truth])), answers, strict=True)
            found = db.build(outcome(it[0], answer) for it, answer in pairs)
        return found, meaning, like_baseline(table, truth, model)
    if guess is None and score is None:
        raise Refusal("the column of the answers is not known: set inference_attribute")
    guesses, scores = (
        it and table.columns[column(table, it.removeprefix("$."), name)]
        for it, name in ((guess, "inference_attribute"), (score, "probability_attribute"))
    )
    chosen = f"{table.columns[truth]}, {guesses or scores}, {scores or 'CAST(NULL AS VARCHAR)'}"
    found = db.store(f"SELECT {chosen} FROM {table.source}", ["truth", "guess", "score"])
    return found, meaning, None


def by_value(label: str) -> tuple[float, str]:
    """The order in which libraries give the scores of classes."""
    return (numbers(label) or [math.inf])[0], label


def name_positions(job: Job, table: Table, meaning: Meaning, truth: str, guess: str) -> Table:
    """If the answers are scores of unnamed classes, the position of the highest stands for a label.

    `truth` and `guess` name the columns of the labels and of these positions.
    """
    different = f"SELECT DISTINCT as_class({table.columns[truth]}) AS t FROM {table.source}"
    query, position = f"{different} WHERE t IS NOT NULL LIMIT 5000", table.columns[guess]
    labels = sorted((it for (it,) in job.database.all(query)), key=by_value)
    if set(labels) <= {str(it) for it in range(meaning.width)}:
        return table
    if len(labels) != meaning.width:
        raise Refusal(
            f"the answers have scores of {meaning.width} classes, but the labels are "
            f"{listed(labels)}: use rows with all classes, or give --class"
        )
    job.note(f"The scores are taken as those of the classes {listed(labels)}, in this order.")
    meaning.classes = labels
    named = f"[{', '.join(map(literal, labels))}][TRY_CAST({position} AS INTEGER) + 1]"
    chosen = table.columns | {guess: f"coalesce({named}, {position})"}
    query = f"SELECT {', '.join(chosen.values())} FROM {table.source}"
    return job.database.store(query, list(chosen), table.is_named)


def check_baseline(job: Job, found: dict[str, Estimate], matrix: Json) -> None:
    """Constraints from answers that were misread would let every window pass."""

    def best(name: str) -> float:
        return found[name].value + 3 * found[name].error if name in found else math.nan

    why = ""
    if best("r2") < -1:
        why = f"its squared error is {1 - found['r2'].value:.3g} times that of the labels' mean"
    elif matrix:
        accuracy, constant = found["accuracy"].value, found["accuracy" + metrics.CONSTANT].value
        recalls = [
            row.get(k, 0) / total for k, row in matrix.items() if (total := sum(row.values()))
        ]
        # A model that is made to find a rare class can have a low accuracy, but not a low recall.
        is_blind = (
            len(recalls) > 1 and np.mean(recalls) < 1.1 / len(recalls) and not best("auc") > 0.6
        )
        if is_blind and best("accuracy") < constant - min(0.1, constant / 4):
            why = f"its accuracy is {accuracy:.3g}, and that of a constant is {constant:.3g}"
        elif best("auc") < 0.45:
            why = f"its AUC is {found['auc'].value:.3g}, and that of a constant is 0.5"
    if why:
        raise Refusal(
            f"on the baseline, the model is far worse than a constant answer: {why}. Check the "
            "label and the order of the columns, or say what the answers mean with --class, "
            "--score, --positive and --problem"
        )
    usual = found.get("accuracy" + metrics.CONSTANT)
    if best("r2") < 0 or (usual and best("accuracy") < usual.value):
        name = "accuracy" if usual else "squared error"
        job.note(f"On the baseline, a constant answer has a better {name} than the model.")


def measure(job: Job, source: Path, rules: Json) -> tuple[Json, Json, dict[str, Estimate]]:
    """The statistics, the suggested constraints and the metrics."""
    db, (table, meaning, like) = job.database, read(job, source, rules)
    if not table.rows:
        job.expect_rows(0)
    if meaning.gives_positions:
        table = name_positions(job, table, meaning, "truth", "guess")
    db.all(
        "CREATE OR REPLACE TEMP VIEW given AS SELECT as_class(c0) AS truth, as_class(c1) AS guess, "
        f"as_number(c2) AS score FROM {table.source}"
    )
    problem = problem_of(job, rules, meaning)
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
        found, suggested["classes"] = binary(job, extra, rules.get("classes"), meaning)
    else:
        found = multiclass(job, extra)
    if not rules:
        check_baseline(job, found, extra.get("confusion_matrix", {}))
    if meaning.known:
        suggested["answers"] = meaning.known
    if like:
        suggested["requests"] = like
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


def problem_of(job: Job, rules: Json, meaning: Meaning) -> str:
    if given := job.get("problem_type"):
        if given not in PROBLEMS:
            raise Refusal(f"problem_type is {shown(given)}: expected one of {listed([*PROBLEMS])}")
        return PROBLEMS[given]
    for problem in PROBLEMS.values():
        if f"{problem}_constraints" in rules:
            return problem
    if (kind := meaning.stated.get("kind")) == "regression":
        return "regression"
    classes, is_numeric, has_fractions, answers_fractions = job.database.one(
        "SELECT count(DISTINCT truth), bool_and(as_number(truth) IS NOT NULL), "
        "bool_or(as_number(truth) % 1 != 0), bool_or(as_number(guess) % 1 != 0) "
        "FROM given WHERE truth IS NOT NULL"
    )
    classes = max(classes, len(meaning.classes), meaning.width)
    name = "BinaryClassification" if classes <= 2 else "MulticlassClassification"
    if kind == "classification":
        return PROBLEMS[name]
    are_quantities = classes > MOST_GUESSED_CLASSES or (classes > 2 and answers_fractions)
    if meaning.width < 2 and (has_fractions or (is_numeric and are_quantities)):
        name = "Regression"
    job.note(f"The labels and answers look like {name}. If that is wrong, give --problem.")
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
    return label.lower() in POSITIVE, *by_value(label)


def binary(
    job: Job, extra: Json, known: list[str] | None, meaning: Meaning
) -> tuple[dict[str, Estimate], list[str]]:
    """The metrics, and the classes with the positive one last."""
    db, threshold = job.database, job.number("probability_threshold_attribute")
    has_fractions, has_scores = db.one(
        "SELECT bool_or(as_number(guess) % 1 != 0), bool_or(score IS NOT NULL) FROM usable"
    )
    (is_only_score,) = db.one("SELECT bool_and(as_number(guess) = score) FROM usable")
    is_scored = has_fractions or threshold is not None or (is_only_score and meaning.width == 1)
    score = "coalesce(score, as_number(guess))" if is_scored else "score"
    labels = "FROM (SELECT truth FROM usable)" + (
        "" if is_scored else " UNION SELECT guess FROM usable"
    )
    seen = {it for (it,) in db.all(f"SELECT DISTINCT * FROM ({labels}) LIMIT 10")}
    given = [class_of(it)] if (it := job.get("positive_class")) else []
    classes = sorted({*seen, *(known or ()), *given}, key=order)
    if len(classes) == 1:
        other = (
            meaning.classes
            if classes[0] in meaning.classes
            else ["0" if order(classes[0])[0] else "1"]
        )
        classes = sorted({*classes, *other}, key=order)
    if len(classes) != 2:
        raise Refusal(f"labels and answers have the values {listed(classes)}: expected two classes")
    # The class whose probability the score is.
    is_stated = set(meaning.classes) == set(classes)
    scored = meaning.classes[1] if is_stated else max(classes, key=by_value)
    if given and not is_stated and meaning.width < 2:
        (scored,) = given
    elif (is_scored or has_scores) and not is_stated and classes != ["0", "1"]:
        job.note(
            f"The score is taken as that of the class {shown(scored)}. "
            "If that is wrong, give --positive."
        )
    positive = (given or known or [scored if is_scored or has_scores else classes[1]])[-1]
    classes.sort(key=lambda it: it == positive)
    if not given and classes not in (["0", "1"], ["false", "true"], ["no", "yes"]):
        job.note(f"{shown(positive)} is taken as the positive class.")
    if is_scored:
        least, most, lacking = db.one(
            f"SELECT min({score}), max({score}), count(*) - count({score}) FROM usable"
        )
        if lacking or (threshold is None and not 0 <= least <= most <= 1):
            raise Refusal(
                "the labels have two classes, but the answers are not probabilities: say where "
                "the class is with --class, or give --problem regression"
            )
        guess = f"CASE WHEN {score} > $1 THEN $3 ELSE $2 END"
        sides = sorted(classes, key=lambda it: it == scored)
        counts = confusion(job, extra, guess, 0.5 if threshold is None else threshold, *sides)
    else:
        counts = confusion(job, extra, "guess")
        if meaning.width == 1 and not is_stated and is_confidence(job):
            job.note("The score is taken as the probability of the class beside it.")
            score, scored = (
                f"CASE WHEN guess = {literal(positive)} THEN score ELSE 1 - score END",
                positive,
            )
    found = metrics.binary(
        np.array([[counts.get((a, b), 0) for b in classes] for a in classes], float)
    )
    return found | ranking(
        job, extra, score if scored == positive else f"(1 - {score})", positive
    ), classes


def is_confidence(job: Job) -> bool:
    """The probability of one class would be higher wherever that class is the answer."""
    ranges = job.database.all(
        "SELECT min(score), max(score) FROM usable WHERE score IS NOT NULL GROUP BY guess"
    )
    if len(ranges) != 2:
        return False
    lows, highs = zip(*ranges, strict=True)
    return bool(min(lows) >= 0.5 and max(highs) <= 1 and max(lows) <= min(highs))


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
    if job.database.one(
        "SELECT bool_or(as_number(guess) % 1 != 0) "
        "AND NOT bool_or(as_number(truth) % 1 != 0) FROM usable"
    )[0]:
        raise Refusal(
            "the labels are classes, but the answers have fractions: say where the class is "
            "with --class, or give --problem regression"
        )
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
