"""Model quality monitoring: compares a model's predictions with the true labels."""

import math
from collections.abc import Iterator
from pathlib import Path

import numpy as np

from ..files import InputError, format_list, format_value, list_data_files
from . import capture, charts, constraints, datasets, drift, metrics, payloads, predictor, report
from .answers import Prediction, ResponseParser, normalize_class, parse_numbers
from .data_quality import report_malformed
from .drift import Estimate
from .features import like_baseline, resolve_column
from .job import Job, Json, NoData, Violation
from .tables import Cell, Table, literal

PROBLEM_TYPES = {
    "Regression": "regression",
    "BinaryClassification": "binary_classification",
    "MulticlassClassification": "multiclass_classification",
}
POSITIVE_LABELS = ("1", "true", "yes", "y", "positive")
OPERATOR_SIGNS = {"LessThanThreshold": -1, "GreaterThanThreshold": 1}
MAX_CLASSES = 2000
# Integer labels with more distinct values than this are treated as a regression target.
MAX_INFERRED_CLASSES = 20
CURVE_POINTS = 200


def analyze(job: Job) -> None:
    baseline_constraints = job.read("baseline_constraints", "constraints.json")
    if source := job.get("baseline_dataset"):
        try:
            baseline_constraints = baseline_constraints or measure(job, Path(source), {})[1]
        except NoData:
            raise InputError(
                f"the baseline {format_value(source, 200)} has too few labelled rows"
            ) from None
        job.counts["rows of the baseline"] = job.rows
        job.sections.clear()

    job.title = "Model quality" if baseline_constraints else "Model quality baseline"
    statistics, suggested_constraints, estimates = measure(
        job, job.source(), baseline_constraints or {}
    )
    job.write("statistics.json", statistics)
    job.write("constraints.json", suggested_constraints)
    job.metrics = {
        k: estimate.value
        for k, estimate in estimates.items()
        if metrics.CONSTANT_CLASSIFIER_SUFFIX not in k
    }

    constraints_key = next(it for it in suggested_constraints if it.endswith("_constraints"))
    limits = (baseline_constraints or suggested_constraints).get(constraints_key)
    if limits is None:
        raise InputError(
            f"the baseline has no `{constraints_key}`: create one for this problem type"
        )

    rows = []
    with report_malformed("the baseline constraints"):
        if baseline_constraints:
            job.violations = check(
                job, limits, constraints.feature_options(baseline_constraints, {}), estimates
            )
        violated_metrics = {it.name for it in job.violations or ()}
        for name in job.metrics:
            limit = limits.get(name)
            constant_model_score = estimates.get(name + metrics.CONSTANT_CLASSIFIER_SUFFIX)
            sign = limit and "≥≤"[OPERATOR_SIGNS[limit["comparison_operator"]] > 0]
            constraint_text = limit and f"{sign} {report.format_number(float(limit['threshold']))}"
            values = [
                estimates[name].value,
                estimates[name].error,
                constraint_text,
                constant_model_score and constant_model_score.value,
            ]
            rows.append([report.highlight(name, name in violated_metrics), *values])

    headers = ["Metric", "Value", "Standard error", "Constraint", "Best constant prediction"]
    job.sections.insert(0, report.section("Metrics", report.table(headers, rows)))


def check(job: Job, limits: Json, options: Json, estimates: dict[str, Estimate]) -> list[Violation]:
    tests = []
    for name, limit in limits.items() if options["evaluate_constraints"] == "Enabled" else ():
        operator = limit["comparison_operator"]
        threshold = float(limit["threshold"])
        if operator not in OPERATOR_SIGNS:
            raise InputError(
                f"the operator of {name} is {format_value(operator)}: use {format_list([*OPERATOR_SIGNS])}"
            )
        if name not in estimates or math.isnan(estimates[name].value):
            job.note(
                f"{format_value(name)} was not checked, because it is undefined for these rows."
            )
            continue

        sign = OPERATOR_SIGNS[operator]
        estimate = estimates[name]
        text = f"Metric {name} with {estimate.value:.4g} +/- {estimate.error:.2g} was {operator} '{threshold:.4g}'"
        p_value = estimate.p_value(threshold, sign, job.rows)
        violation = Violation(name, operator, text, {"metric_name": name}, -p_value)
        is_exceeded = sign * (estimate.value - threshold) > 0
        tests.append(
            constraints.CheckResult(violation, is_exceeded, p_value, options["significance_level"])
        )

    violations = constraints.significant_violations(tests)
    if within_noise := [
        test.violation.name
        for test in tests
        if test.is_exceeded and test.violation not in violations
    ]:
        job.note(
            f"Outside the constraint, but within the sampling noise of {job.rows:,} rows: {format_list(within_noise)}."
        )
    return violations


def build_outcome_row(truth: object, prediction: Prediction) -> dict[str, Cell]:
    score = prediction.scores[-1] if 0 < len(prediction.scores) <= 2 else None
    return {
        "truth": payloads.to_cell(truth),
        "guess": prediction.label,
        "score": payloads.to_cell(score),
    }


def extract_true_label(record: object, attribute: str | None) -> Cell:
    """Returns the label in a ground truth record."""
    values = [value for _, value in payloads.iter_leaves(record, "")]
    if len(values) == 1:
        return values[0]
    label = None if attribute is None else payloads.select_attribute(record, attribute)
    if label is None or isinstance(label, list | dict):
        raise ValueError("the ground truth does not have exactly one label for the row")
    return payloads.to_cell(label)


def read(
    job: Job, source: Path, baseline_constraints: Json
) -> tuple[Table, ResponseParser, Json | None]:
    """Reads the labels and predictions.

    Returns a table with the columns `truth`, `guess` (the prediction) and `score`, the format of the model's
    responses, and the layout of its requests.
    """
    db = job.database
    files = list_data_files(source)
    dataset_format = datasets.format_of(job, files)
    label_column = job.get("ground_truth_attribute")
    prediction_column = job.get("inference_attribute")
    score_column = job.get("probability_attribute")
    if dataset_format.kind == "capture" or job.get("dataset_has_ids"):
        response_parser = ResponseParser.of(job, baseline_constraints)

        def iter_captured_outcomes() -> Iterator[dict[str, Cell]]:
            for _, response, label, location in capture.labelled_rows(
                job, files, response_parser, baseline_constraints.get("requests")
            ):
                try:
                    yield build_outcome_row(
                        extract_true_label(label, label_column), response_parser.read(response)
                    )
                except ValueError as error:
                    job.skip(str(error), location)

        return (
            db.build(iter_captured_outcomes()),
            response_parser,
            baseline_constraints.get("requests"),
        )

    model_layout = predictor.layout(job)
    label_column = label_column or job.get("label")
    response_parser = ResponseParser.of(job, model_layout)
    table, names = datasets.read_for_model(
        job, source, dataset_format, model_layout, [label_column, prediction_column, score_column]
    )
    if not table.rows:
        return table, response_parser, None
    if label_column is None:
        raise InputError("the label column is not known: set ground_truth_attribute")
    label_column = resolve_column(table, label_column.removeprefix("$."), "the label")

    if job.get("endpoint_name") and not any(
        table.find(it) for it in (prediction_column, score_column) if it
    ):
        if label_column in names:
            raise InputError(
                f"the label is {format_value(label_column)}, but the model needs that column: check --label"
            )
        inputs = table.only(names) if names else table.without([label_column])
        with predictor.connect(job, {}, list(inputs.columns), bool(names)) as model_client:
            predictions = (
                it
                for rows in db.batches(inputs)
                for it in model_client.predict(rows, response_parser)
            )
            pairs = zip(db.rows(table.only([label_column])), predictions, strict=True)
            outcomes = db.build(
                build_outcome_row(label_row[0], response) for label_row, response in pairs
            )
        return outcomes, response_parser, like_baseline(table, label_column, model_layout)

    if prediction_column is None and score_column is None:
        raise InputError("the prediction column is not known: set inference_attribute")
    prediction_sql, score_sql = (
        it and table.columns[resolve_column(table, it.removeprefix("$."), name)]
        for it, name in (
            (prediction_column, "inference_attribute"),
            (score_column, "probability_attribute"),
        )
    )
    select_columns = f"{table.columns[label_column]}, {prediction_sql or score_sql}, {score_sql or 'CAST(NULL AS VARCHAR)'}"
    outcomes = db.store(f"SELECT {select_columns} FROM {table.source}", ["truth", "guess", "score"])
    return outcomes, response_parser, None


def numeric_sort_key(label: str) -> tuple[float, str]:
    """Sorts labels in the order in which ML libraries output class scores."""
    return (parse_numbers(label) or [math.inf])[0], label


def map_indices_to_labels(
    job: Job, table: Table, response_parser: ResponseParser, label_column: str, index_column: str
) -> Table:
    """Replaces predicted class indices with labels, for models that score unnamed classes.

    `label_column` holds the labels, and `index_column` holds the index of the highest score.
    """
    distinct_labels_sql = (
        f"SELECT DISTINCT as_class({table.columns[label_column]}) AS t FROM {table.source}"
    )
    query = f"{distinct_labels_sql} WHERE t IS NOT NULL LIMIT 5000"
    index_sql = table.columns[index_column]
    labels = sorted((it for (it,) in job.database.all(query)), key=numeric_sort_key)

    if set(labels) <= {str(it) for it in range(response_parser.width)}:
        return table
    if len(labels) != response_parser.width:
        raise InputError(
            f"the predictions have scores for {response_parser.width} classes, but the labels are "
            f"{format_list(labels)}: use rows with all classes, or pass --class"
        )

    job.note(
        f"The scores are assumed to belong to the classes {format_list(labels)}, in this order."
    )
    response_parser.classes = labels
    label_lookup_sql = f"[{', '.join(map(literal, labels))}][TRY_CAST({index_sql} AS INTEGER) + 1]"
    select_columns = table.columns | {index_column: f"coalesce({label_lookup_sql}, {index_sql})"}
    query = f"SELECT {', '.join(select_columns.values())} FROM {table.source}"
    return job.database.store(query, list(select_columns), table.is_named)


def check_baseline(job: Job, estimates: dict[str, Estimate], matrix: Json) -> None:
    """Rejects a baseline on which the model is far worse than a constant prediction.

    The responses were probably misread, and the resulting constraints would let every window pass.
    """

    def upper_bound(name: str) -> float:
        return estimates[name].value + 3 * estimates[name].error if name in estimates else math.nan

    reason = ""
    if upper_bound("r2") < -1:
        reason = f"its squared error is {1 - estimates['r2'].value:.3g} times that of predicting the mean label"
    elif matrix:
        accuracy, constant_model_score = (
            estimates["accuracy"].value,
            estimates["accuracy" + metrics.CONSTANT_CLASSIFIER_SUFFIX].value,
        )
        recalls = [
            row.get(k, 0) / total for k, row in matrix.items() if (total := sum(row.values()))
        ]
        # A model tuned to detect a rare class can have low accuracy, but not low mean recall.
        is_chance_level = (
            len(recalls) > 1
            and np.mean(recalls) < 1.1 / len(recalls)
            and not upper_bound("auc") > 0.6
        )
        if is_chance_level and upper_bound("accuracy") < constant_model_score - min(
            0.1, constant_model_score / 4
        ):
            reason = f"its accuracy is {accuracy:.3g}, and that of a constant is {constant_model_score:.3g}"
        elif upper_bound("auc") < 0.45:
            reason = f"its AUC is {estimates['auc'].value:.3g}, and that of a constant is 0.5"

    if reason:
        raise InputError(
            f"on the baseline, the model is far worse than a constant prediction: {reason}. Check the "
            "label and the column order, or specify what the predictions mean with --class, "
            "--score, --positive and --problem"
        )

    constant_accuracy = estimates.get("accuracy" + metrics.CONSTANT_CLASSIFIER_SUFFIX)
    if upper_bound("r2") < 0 or (
        constant_accuracy and upper_bound("accuracy") < constant_accuracy.value
    ):
        name = "accuracy" if constant_accuracy else "squared error"
        job.note(f"On the baseline, a constant prediction has a better {name} than the model.")


def measure(
    job: Job, source: Path, baseline_constraints: Json
) -> tuple[Json, Json, dict[str, Estimate]]:
    """Returns the statistics, the suggested constraints and the metric estimates."""
    db = job.database
    (table, response_parser, request_layout) = read(job, source, baseline_constraints)
    if not table.rows:
        job.expect_rows(0)
    if response_parser.gives_positions:
        table = map_indices_to_labels(job, table, response_parser, "truth", "guess")

    db.all(
        "CREATE OR REPLACE TEMP VIEW given AS SELECT as_class(c0) AS truth, as_class(c1) AS guess, "
        f"as_number(c2) AS score FROM {table.source}"
    )

    problem = infer_problem_type(job, baseline_constraints, response_parser)
    usable_condition = "truth IS NOT NULL AND guess IS NOT NULL AND lower(guess) != 'nan'"
    if problem == "regression":
        usable_condition = "as_number(truth) IS NOT NULL AND as_number(guess) IS NOT NULL"
    db.all(f"CREATE OR REPLACE TEMP VIEW usable AS FROM given WHERE {usable_condition}")
    (rows,) = db.one("SELECT count(*) FROM usable")
    if rows < table.rows:
        defect = "not a number" if problem == "regression" else "missing"
        job.skip(f"the label or the prediction is {defect}", source.name, table.rows - rows)
    job.expect_rows(rows)

    extra_statistics: Json = {}
    suggested_constraints: Json = {"version": 0.0}
    if problem == "regression":
        estimates = compute_regression_metrics(job)
    elif problem == "binary_classification":
        estimates, suggested_constraints["classes"] = compute_binary_metrics(
            job, extra_statistics, baseline_constraints.get("classes"), response_parser
        )
    else:
        estimates = compute_multiclass_metrics(job, extra_statistics)
    if not baseline_constraints:
        check_baseline(job, estimates, extra_statistics.get("confusion_matrix", {}))

    if response_parser.baseline_info:
        suggested_constraints["answers"] = response_parser.baseline_info
    if request_layout:
        suggested_constraints["requests"] = request_layout

    limits = {}
    for name, estimate in estimates.items():
        if metrics.CONSTANT_CLASSIFIER_SUFFIX not in name and math.isfinite(estimate.value):
            sign = 1 if name in metrics.LOWER_IS_BETTER else -1
            scale = estimate.value if name in ("mae", "mse", "rmse") else 1
            threshold = estimate.value + sign * drift.allowed_degradation(estimate.error, scale)
            operator = next(key for key, value in OPERATOR_SIGNS.items() if value == sign)
            limits[name] = {"threshold": threshold, "comparison_operator": operator}
    suggested_constraints[f"{problem}_constraints"] = limits

    values = {
        name: {"value": estimate.value, "standard_deviation": estimate.error}
        for name, estimate in estimates.items()
    }
    statistics = {
        "version": 0.0,
        "dataset": {"item_count": rows},
        f"{problem}_metrics": extra_statistics | values,
    }
    return statistics, suggested_constraints, estimates


def infer_problem_type(
    job: Job, baseline_constraints: Json, response_parser: ResponseParser
) -> str:
    if configured_type := job.get("problem_type"):
        if configured_type not in PROBLEM_TYPES:
            raise InputError(
                f"problem_type is {format_value(configured_type)}: expected one of {format_list([*PROBLEM_TYPES])}"
            )
        return PROBLEM_TYPES[configured_type]
    for problem in PROBLEM_TYPES.values():
        if f"{problem}_constraints" in baseline_constraints:
            return problem
    if (kind := response_parser.declared_outputs.get("kind")) == "regression":
        return "regression"

    class_count, is_numeric, has_fractions, has_fractional_predictions = job.database.one(
        "SELECT count(DISTINCT truth), bool_and(as_number(truth) IS NOT NULL), "
        "bool_or(as_number(truth) % 1 != 0), bool_or(as_number(guess) % 1 != 0) "
        "FROM given WHERE truth IS NOT NULL"
    )
    class_count = max(class_count, len(response_parser.classes), response_parser.width)
    name = "BinaryClassification" if class_count <= 2 else "MulticlassClassification"
    if kind == "classification":
        return PROBLEM_TYPES[name]

    looks_continuous = class_count > MAX_INFERRED_CLASSES or (
        class_count > 2 and has_fractional_predictions
    )
    if response_parser.width < 2 and (has_fractions or (is_numeric and looks_continuous)):
        name = "Regression"
    job.note(f"The labels and predictions look like {name}. If that is wrong, pass --problem.")
    return PROBLEM_TYPES[name]


def compute_regression_metrics(job: Job) -> dict[str, Estimate]:
    db = job.database
    (mean,) = db.one("SELECT avg(as_number(truth)) FROM usable")
    errors_sql = (
        "SELECT as_number(truth) - $1 AS y, as_number(guess) - as_number(truth) AS e, "
        "hash(row_number() OVER ()) % 1000 AS part FROM usable"
    )
    sums = "count(*), fsum(abs(e)), fsum(e * e), fsum(y), fsum(y * y)"
    groups = db.all(f"SELECT {sums} FROM ({errors_sql}) GROUP BY part ORDER BY part", mean)

    # Chart a sample of about 10,000 rows, by taking some of the 1000 random parts.
    errors = np.sort(
        np.ravel(db.all(f"SELECT e FROM ({errors_sql}) WHERE part < $2", mean, 1 + 1e7 / job.rows))
    )
    chart = charts.histogram([(errors, np.ones_like(errors))])
    card = report.card("Errors", "prediction minus label", chart)
    job.sections.append(report.section("Charts", report.grid([card])))
    return metrics.regression_metrics(np.array(groups, float))


def build_confusion_matrix(
    job: Job, extra_statistics: Json, prediction_sql: str, *parameters: object
) -> dict[tuple[str, str], int]:
    """Adds the confusion matrix to the report, and returns the row counts by (label, prediction)."""
    query = f"SELECT truth, {prediction_sql}, count(*) FROM usable GROUP BY 1, 2 ORDER BY 1, 2 LIMIT 100000"
    counts = {
        (truth, prediction): n for truth, prediction, n in job.database.all(query, *parameters)
    }
    classes = sorted({it for pair in counts for it in pair}, key=class_sort_key)
    if len(classes) > MAX_CLASSES or sum(counts.values()) < job.rows:
        raise InputError(f"found more than {MAX_CLASSES:,} classes: is it a regression?")

    true_classes, predicted_classes = ({pair[side] for pair in counts} for side in (0, 1))
    if len(classes) > 2 and len(true_classes) > 1 and not true_classes & predicted_classes:
        mismatch = f"the labels are {format_list(sorted(true_classes), 4)}, the predictions are {format_list(sorted(predicted_classes), 4)}"
        raise InputError(f"{mismatch}: expected the same classes")

    is_small = len(classes) <= MAX_INFERRED_CLASSES
    extra_statistics["confusion_matrix"] = {
        a: {b: counts.get((a, b), 0) for b in classes if is_small or (a, b) in counts}
        for a in classes
    }
    if is_small:
        rows = [[a, *row.values()] for a, row in extra_statistics["confusion_matrix"].items()]
        table = report.table(["Label \\ answer", *classes], rows)
        job.sections.append(report.section("Confusion matrix", table))
    return counts


def class_sort_key(label: str) -> tuple[bool, float, str]:
    """Sorts the positive class after the negative class."""
    return label.lower() in POSITIVE_LABELS, *numeric_sort_key(label)


def compute_binary_metrics(
    job: Job,
    extra_statistics: Json,
    baseline_classes: list[str] | None,
    response_parser: ResponseParser,
) -> tuple[dict[str, Estimate], list[str]]:
    """Returns the metrics and the two classes, with the positive class last."""
    db = job.database
    threshold = job.number("probability_threshold_attribute")
    has_fractions, has_scores = db.one(
        "SELECT bool_or(as_number(guess) % 1 != 0), bool_or(score IS NOT NULL) FROM usable"
    )
    (prediction_is_score,) = db.one("SELECT bool_and(as_number(guess) = score) FROM usable")
    needs_threshold = (
        has_fractions
        or threshold is not None
        or (prediction_is_score and response_parser.width == 1)
    )
    score_sql = "coalesce(score, as_number(guess))" if needs_threshold else "score"

    labels_sql = "FROM (SELECT truth FROM usable)" + (
        "" if needs_threshold else " UNION SELECT guess FROM usable"
    )
    observed_classes = {it for (it,) in db.all(f"SELECT DISTINCT * FROM ({labels_sql}) LIMIT 10")}
    configured_positive = (
        [normalize_class(positive_setting)]
        if (positive_setting := job.get("positive_class"))
        else []
    )
    classes = sorted(
        {*observed_classes, *(baseline_classes or ()), *configured_positive}, key=class_sort_key
    )
    if len(classes) == 1:
        additional_classes = (
            response_parser.classes
            if classes[0] in response_parser.classes
            else ["0" if class_sort_key(classes[0])[0] else "1"]
        )
        classes = sorted({*classes, *additional_classes}, key=class_sort_key)
    if len(classes) != 2:
        raise InputError(
            f"labels and predictions have the values {format_list(classes)}: expected two classes"
        )

    # Determine which class the score is the probability of.
    are_classes_declared = set(response_parser.classes) == set(classes)
    scored_class = (
        response_parser.classes[1] if are_classes_declared else max(classes, key=numeric_sort_key)
    )
    if configured_positive and not are_classes_declared and response_parser.width < 2:
        (scored_class,) = configured_positive
    elif (needs_threshold or has_scores) and not are_classes_declared and classes != ["0", "1"]:
        job.note(
            f"The score is assumed to be for class {format_value(scored_class)}. "
            "If that is wrong, pass --positive."
        )

    positive = (
        configured_positive
        or baseline_classes
        or [scored_class if needs_threshold or has_scores else classes[1]]
    )[-1]
    classes.sort(key=lambda it: it == positive)
    if not configured_positive and classes not in (["0", "1"], ["false", "true"], ["no", "yes"]):
        job.note(f"{format_value(positive)} is treated as the positive class.")

    if needs_threshold:
        min_score, max_score, missing_count = db.one(
            f"SELECT min({score_sql}), max({score_sql}), count(*) - count({score_sql}) FROM usable"
        )
        if missing_count or (threshold is None and not 0 <= min_score <= max_score <= 1):
            raise InputError(
                "the labels have two classes, but the predictions are not probabilities: specify where "
                "the class is with --class, or pass --problem regression"
            )
        prediction_sql = f"CASE WHEN {score_sql} > $1 THEN $3 ELSE $2 END"
        threshold_classes = sorted(classes, key=lambda it: it == scored_class)
        counts = build_confusion_matrix(
            job,
            extra_statistics,
            prediction_sql,
            0.5 if threshold is None else threshold,
            *threshold_classes,
        )
    else:
        counts = build_confusion_matrix(job, extra_statistics, "guess")
        if response_parser.width == 1 and not are_classes_declared and is_confidence_score(job):
            job.note("The score is interpreted as the probability of the predicted class.")
            score_sql = f"CASE WHEN guess = {literal(positive)} THEN score ELSE 1 - score END"
            scored_class = positive

    estimates = metrics.binary_metrics(
        np.array([[counts.get((a, b), 0) for b in classes] for a in classes], float)
    )
    return estimates | compute_ranking_metrics(
        job,
        extra_statistics,
        score_sql if scored_class == positive else f"(1 - {score_sql})",
        positive,
    ), classes


def is_confidence_score(job: Job) -> bool:
    """Returns whether the score is the probability of whichever class was predicted.

    The probability of a fixed class would instead be higher wherever that class is predicted.
    """
    ranges = job.database.all(
        "SELECT min(score), max(score) FROM usable WHERE score IS NOT NULL GROUP BY guess"
    )
    if len(ranges) != 2:
        return False
    lows, highs = zip(*ranges, strict=True)
    return bool(min(lows) >= 0.5 and max(highs) <= 1 and max(lows) <= min(highs))


def compute_ranking_metrics(
    job: Job, extra_statistics: Json, score_sql: str, positive: str
) -> dict[str, Estimate]:
    """Returns the ROC AUC, and adds the ROC and precision-recall curves to the report."""
    counts_by_score_sql = (
        f"SELECT {score_sql} AS s, count(*) FILTER (truth != $1) AS no, "
        "count(*) FILTER (truth = $1) AS yes FROM usable WHERE s IS NOT NULL GROUP BY s"
    )
    ranked_sql = (
        "SELECT *, sum(no) OVER so_far AS below, sum(no + yes) OVER so_far AS rank "
        f"FROM ({counts_by_score_sql}) WINDOW so_far AS (ORDER BY s ROWS UNBOUNDED PRECEDING)"
    )
    sums = job.database.all(
        f"SELECT sum(no), sum(yes), fsum(yes * (below - no / 2)) FROM ({ranked_sql}) "
        "GROUP BY rank // $2 ORDER BY min(s)",
        positive,
        job.rows // CURVE_POINTS + 1,
    )

    bins = np.array(sums, float).reshape(-1, 3)
    negatives, positives, concordant_pairs = bins.sum(0)
    if not negatives or not positives:
        return {}

    false_positives, true_positives = np.vstack([[0, 0], bins[::-1, :2].cumsum(0)]).T
    false_positive_rates = (false_positives / negatives).tolist()
    recalls = (true_positives / positives).tolist()
    precisions = np.nan_to_num(
        metrics.ratio(true_positives, true_positives + false_positives), nan=1
    ).tolist()
    curve = {"false_positive_rates": false_positive_rates, "true_positive_rates": recalls}
    extra_statistics["receiver_operating_characteristic_curve"] = curve
    extra_statistics["precision_recall_curve"] = {"precisions": precisions, "recalls": recalls}

    roc = charts.lines([([0, 1], [0, 1]), (false_positive_rates, recalls)])
    cards = [
        report.card("ROC curve", "recall by false positive rate", roc),
        report.card("Precision", "by recall", charts.lines([(recalls, precisions)])),
    ]
    job.sections.append(report.section("Charts", report.grid(cards)))
    return {"auc": metrics.auc(bins[:, :2], concordant_pairs / negatives / positives)}


def compute_multiclass_metrics(job: Job, extra_statistics: Json) -> dict[str, Estimate]:
    if job.database.one(
        "SELECT bool_or(as_number(guess) % 1 != 0) "
        "AND NOT bool_or(as_number(truth) % 1 != 0) FROM usable"
    )[0]:
        raise InputError(
            "the labels are classes, but the predictions are not integers: specify where the class is "
            "with --class, or pass --problem regression"
        )

    counts = build_confusion_matrix(job, extra_statistics, "guess")
    matrix = extra_statistics["confusion_matrix"]
    class_indices = {name: index for index, name in enumerate(matrix)}

    recalls = {
        k: row.get(k, 0) / total for k, row in matrix.items() if (total := sum(row.values()))
    }
    worst_classes = sorted(recalls, key=recalls.__getitem__)[:15]
    chart = charts.bars(worst_classes, [[recalls[it] for it in worst_classes]], "{:.1%}")
    card = report.card("Recall by class", "lowest first", chart)
    job.sections.append(report.section("Charts", report.grid([card])))

    pairs = np.array([[class_indices[a], class_indices[b]] for a, b in counts])
    return metrics.multiclass_metrics(
        pairs, np.array(list(counts.values()), float), len(class_indices)
    )
