"""Kernel SHAP feature attributions, attribution drift, and partial dependence."""

import csv
import time
import warnings
from collections import Counter
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
from scipy import special, stats

from ..files import InputError, format_count, format_value
from . import analysis, charts, constraints, datasets, drift, payloads, report
from .analysis import Data
from .answers import ResponseParser, parse_numbers
from .features import resolve_column
from .job import Job, Json, Violation
from .predictor import Predictor
from .profile import Floats
from .tables import Cell

Rows = Sequence[Sequence[Cell]]
# Maps rows to their scores, with one column per class.
Model = Callable[[Rows], Floats]
AGGREGATES: dict[str, Callable[[Floats], Floats]] = {
    "mean_abs": lambda values: np.abs(values).mean(0),
    "median": lambda values: np.median(values, 0),
    "mean_sq": lambda values: np.square(values).mean(0),
}
MIN_NDCG = 0.9
SAMPLE_ROWS = 1000
DEPENDENCE_ROWS = 200
MAX_BASELINE_ROWS = 1000
MAX_BARS = 20


def create_scorer(predictor: Predictor, response_parser: ResponseParser) -> Model:
    def scores(rows: Rows) -> Floats:
        row_scores = [
            it.scores or parse_numbers(it.label) for it in predictor.predict(rows, response_parser)
        ]
        if not all(row_scores) or len(set(map(len, row_scores))) > 1:
            raise InputError(
                "explanations need the same number of scores in each prediction: set `probability`"
            )
        return np.array(row_scores)

    return scores


def class_names(config: Json, count: int) -> list[str]:
    names = [str(it) for it in config.get("predictor", {}).get("label_headers", ())]
    return names if len(names) == count else [f"label{it}" for it in range(count)]


def background_rows(job: Job, config: Json, data: Data, saved_rows: Rows | None) -> Rows:
    """Returns SHAP's background rows, whose values replace absent features."""
    options = config["methods"]["shap"]
    configured = options.get("baseline") or saved_rows
    try:
        if isinstance(configured, str):
            document = payloads.parse(datasets.local_path(job, configured).read_bytes(), "")
            configured = [it for it in payloads.split_records(document) if it != data.features]
        if configured:
            path = config.get("features")
            rows = [
                analysis.values(it, path, data.features)
                for it in payloads.split_records(configured)
            ]
            if len(rows) > MAX_BASELINE_ROWS:
                raise ValueError(f"it has more than {MAX_BASELINE_ROWS:,} rows")
            return rows
    except ValueError as error:
        raise InputError(f"cannot use the SHAP baseline: {error}") from None

    count = min(int(options.get("num_clusters", 0)), MAX_BASELINE_ROWS)
    rows = [
        list(it)
        for it in job.database.rows(job.database.sample(data.only(data.features), count or 5000))
    ]
    return rows if count else [[typical_value(values) for values in zip(*rows, strict=True)]]


def typical_value(values: Sequence[Cell]) -> Cell:
    """Returns the median of numeric values, and otherwise the mode."""
    present_values = [it for it in values if it is not None]
    if present_values and parse_numbers(present_values):
        return sorted(present_values, key=float)[len(present_values) // 2]
    return Counter(values).most_common(1)[0][0]


def compute_attributions(
    model: Model, reference_rows: Rows, rows: Rows, options: Json
) -> tuple[Floats, Floats]:
    """Returns the SHAP values as [row, feature, class], and each class's expected score."""
    try:
        import shap
    except ImportError:
        raise InputError("this environment has no SHAP: run the module `monitor.clarify`") from None

    # Give SHAP integer codes instead of values, so that the model receives the original text.
    feature_count = len(reference_rows[0])
    is_logit = bool(options.get("use_logit"))
    codes = [
        {value: code for code, value in enumerate(values)}
        for values in zip(*reference_rows, strict=True)
    ]
    # The extra last row is a slot for the row being explained.
    values = np.array([*reference_rows, reference_rows[0]], object)

    def encode_row(row: Sequence[Cell]) -> Floats:
        return np.array(
            [
                column_codes.get(it, len(reference_rows))
                for column_codes, it in zip(codes, row, strict=True)
            ],
            float,
        )

    def scores(encoded_rows: Floats) -> Floats:
        raw_scores = model(values[encoded_rows.astype(int), np.arange(feature_count)].tolist())
        if is_logit and not (0 <= raw_scores.min() and raw_scores.max() <= 1):
            raise InputError("use_logit needs probabilities, but the scores are not within 0 to 1")
        return special.logit(np.clip(raw_scores, 1e-9, 1 - 1e-9)) if is_logit else raw_scores

    sample_count = max(int(options.get("num_samples") or max(256, 10 * feature_count)), 4)
    # With few samples the regression is underdetermined, so restrict it to some features.
    is_determined = sample_count >= min(10 * feature_count, 2**feature_count - 2)
    feature_selection = (
        False if is_determined else f"num_features({min(max(sample_count // 3, 2), feature_count)})"
    )
    # Feature selection skips degenerate features, and would warn about them for every row.
    warnings.filterwarnings("ignore", "Regressors in active set degenerate")

    np.random.seed(int(options.get("seed", 0)))
    explainer = shap.KernelExplainer(scores, np.array([encode_row(it) for it in reference_rows]))

    row_attributions = []
    last_report_time = time.monotonic()
    for row in rows:
        values[-1] = row
        result = explainer.shap_values(
            encode_row(row), nsamples=sample_count, l1_reg=feature_selection, silent=True
        )
        row_attributions.append(np.reshape(result, (feature_count, -1)))
        if time.monotonic() > last_report_time + 15:
            print(
                f"explained {len(row_attributions):,} of {format_count(len(rows), 'row')}",
                flush=True,
            )
            last_report_time = time.monotonic()

    return np.array(row_attributions), np.atleast_1d(explainer.expected_value)


def ndcg(baseline: Floats, current: Floats) -> float:
    """Scores the current feature ranking, with the baseline's attributions as gains. Ties share ranks."""
    gains = np.abs(baseline)
    discounts = np.append(0, np.cumsum(1 / np.log2(np.arange(len(gains)) + 2)))
    min_ranks, max_ranks = (
        stats.rankdata(-np.abs(current), it).astype(int) for it in ("min", "max")
    )
    dcg = gains @ ((discounts[max_ranks] - discounts[min_ranks - 1]) / (max_ranks - min_ranks + 1))
    ideal_dcg = np.sort(gains)[::-1] @ np.diff(discounts)
    return float(dcg / ideal_dcg) if ideal_dcg else 1.0


def kernel_shap(
    job: Job, config: Json, data: Data, model: Model, reference_rows: Rows, baseline: Json | None
) -> Json:
    options = config["methods"]["shap"]
    total_rows = data.table.rows
    if (method := str(options.get("agg_method", "mean_abs")).lower()) not in AGGREGATES:
        raise InputError(
            f"agg_method is {format_value(method)}: expected one of {', '.join(AGGREGATES)}"
        )

    save_local_values = options.get("save_local_shap_values", True)
    limit = job.number("max_rows") or (
        total_rows if save_local_values and baseline is None else SAMPLE_ROWS
    )
    sampled_indices = set(
        np.random.default_rng(0)
        .choice(total_rows, max(min(int(limit), total_rows), 1), False)
        .tolist()
    )
    keys = [data.key] if data.key else []
    all_rows = enumerate(job.database.rows(data.only([*keys, *data.features])))
    rows = {index: row for index, row in all_rows if index in sampled_indices}
    if len(rows) < total_rows:
        job.note(f"Attributions are computed on a sample of {format_count(len(rows), 'row')}.")

    local_values, expected_scores = compute_attributions(
        model, reference_rows, [it[len(keys) :] for it in rows.values()], options
    )
    classes = class_names(config, len(expected_scores))
    if save_local_values:
        headers = ["row"] * (len(rows) < total_rows) + [
            f"{k}_{it}" for it in classes for k in data.features
        ]
        with job.output("explanations_shap/out.csv").open(
            "w", encoding="utf-8", newline=""
        ) as file:
            writer = csv.writer(file, lineterminator="\n")
            writer.writerow(map(escape_formula, headers + keys))
            for (index, row), values in zip(rows.items(), local_values, strict=True):
                cells = [index] * (len(rows) < total_rows) + values.T.ravel().tolist()
                writer.writerow(cells + [escape_formula(it or "") for it in row[: len(keys)]])
        with job.output("explanations_shap/baseline.csv").open(
            "w", encoding="utf-8", newline=""
        ) as file:
            csv.writer(file, lineterminator="\n").writerows(
                [escape_formula(v or "") for v in it] for it in reference_rows
            )

    baseline_shap = (baseline or {}).get("explanations", {}).get("kernel_shap", {})
    explanations = {}
    tests = []
    cards = []
    for class_index, name in enumerate(classes):
        values = AGGREGATES[method](local_values[..., class_index])
        global_values = dict(zip(data.features, values.tolist(), strict=True))
        explanations[name] = {
            "global_shap_values": global_values,
            "expected_value": float(expected_scores[class_index]),
        }
        if not class_index:
            job.metrics |= {f"feature_{feature}": it for feature, it in global_values.items()}

        series = [values]
        caption = method
        if baseline is not None:
            baseline_values = baseline_shap.get(name, {}).get("global_shap_values", {})
            if baseline_values.keys() != global_values.keys():
                raise InputError(
                    f"the baseline has no attributions of {name} for these features: recreate it"
                )
            series.insert(0, np.array([baseline_values[it] for it in global_values], float))
            tests.append(
                check_attribution_drift(
                    job, name, series[0], local_values[..., class_index], AGGREGATES[method]
                )
            )
            caption = f"NDCG {ndcg(*series):.3f}"

        top_features = np.argsort(-np.abs(series).max(0))[:MAX_BARS]
        chart = charts.bars(
            [data.features[it] for it in top_features], [it[top_features].tolist() for it in series]
        )
        cards.append((name, caption, chart))

    violations = constraints.significant_violations(tests)
    if baseline is not None:
        job.violations = [*(job.violations or ()), *violations]

    drifted_classes = {it.name for it in violations}
    shown_cards = [report.card(*it, it[0] in drifted_classes) for it in cards[:100]]
    legend = charts.legend(["baseline", "current"]) if baseline else None
    job.sections.append(
        report.section("Feature attributions (SHAP)", legend, report.grid(shown_cards))
    )
    return explanations


def escape_formula(text: str) -> str:
    """Escapes a CSV cell that a spreadsheet would execute as a formula."""
    return f"'{text}" if text.startswith(tuple("=+-@\t\r")) and not parse_numbers(text) else text


def check_attribution_drift(
    job: Job,
    name: str,
    baseline_values: Floats,
    local_values: Floats,
    aggregate: Callable[[Floats], Floats],
) -> constraints.CheckResult:
    draws = np.random.default_rng(0).integers(len(local_values), size=(200, len(local_values)))
    scores = [
        ndcg(baseline_values, aggregate(rows))
        for rows in (local_values, *(local_values[it] for it in draws))
    ]
    estimate = drift.Estimate.of(np.array(scores))
    job.metrics["ndcg"] = min(estimate.value, job.metrics.get("ndcg", 1.0))

    text = f"Feature attribution drift {estimate.value:.4g} exceeds threshold {MIN_NDCG}"
    subject = {"label": name, "metric_name": "shap"}
    violation = Violation(name, "feature_attribution_drift_check", text, subject, -estimate.value)
    p_value = estimate.p_value(MIN_NDCG, -1, len(local_values))
    return constraints.CheckResult(
        violation, estimate.value < MIN_NDCG, p_value, drift.SIGNIFICANCE_LEVEL
    )


def partial_dependence(
    job: Job, config: Json, data: Data, model: Model, shapley: Json | None
) -> list[Json]:
    options = config["methods"]["pdp"]
    table = data.only(data.features)
    names = [resolve_column(table, it, "a pdp feature") for it in options.get("features", ())]
    if shapley and ("top_k_features" in options or not names):
        importances = next(iter(shapley.values()))["global_shap_values"]
        names += sorted(importances, key=lambda it: -abs(importances[it]))[
            : options.get("top_k_features", 10)
        ]
    if not names:
        raise InputError("pdp has no `features`: list some, or add the shap method")

    sample = list(job.database.rows(job.database.sample(table, 5000)))
    rows = sample[:: max(len(sample) // DEPENDENCE_ROWS, 1)]
    resolution = min(max(int(options.get("grid_resolution", 15)), 2), 1000)
    plots = []
    cards = []
    for name in dict.fromkeys(names):
        feature_index = data.features.index(name)
        present_values = [value for it in sample if (value := it[feature_index]) is not None]
        if not present_values:
            job.note(f"{format_value(name)} has no values, and so no partial dependence.")
            continue

        grid: list[Any]
        if values := parse_numbers(present_values):
            points = np.unique(values)
            if len(points) > resolution:
                points = np.linspace(points[0], points[-1], resolution)
            is_integer = all(it.lstrip("-").isdecimal() for it in present_values)
            grid = sorted({round(it) for it in points}) if is_integer else points.tolist()
            nearest = np.abs(np.subtract.outer(values, np.array(grid, float))).argmin(1)
            counts = np.bincount(nearest, minlength=len(grid)).tolist()
        else:
            grid, counts = map(
                list, zip(*Counter(present_values).most_common(resolution), strict=True)
            )

        means = np.array(
            [
                model(
                    [[*it[:feature_index], str(v), *it[feature_index + 1 :]] for it in rows]
                ).mean(0)
                for v in grid
            ]
        ).T.tolist()
        classes = class_names(config, len(means))
        plots.append(
            {
                "feature_name": name,
                "data_type": "numerical" if values else "categorical",
                "feature_values": grid,
                "data_distribution": [it / len(present_values) for it in counts],
                "model_predictions": means,
                "label_headers": classes,
            }
        )

        chart = charts.lines([(grid, means[-1])]) if values else charts.bars(grid, [means[-1]])
        cards.append(report.card(name, f"mean score of {classes[-1]}", chart))

    job.sections.append(report.section("Partial dependence", report.grid(cards)))
    return plots
