"""Implements SageMaker Clarify's bias and explainability analyses, as a one-off job or a monitor."""

import json
from contextlib import ExitStack
from dataclasses import replace

from ..files import InputError
from . import analysis, bias_report, explain, predictor
from .analysis import BIAS_METHODS, PREDICTED_COLUMN, Data
from .answers import ResponseParser
from .job import Job, Json, main
from .model_quality import map_indices_to_labels


def analyze(job: Job) -> None:
    try:
        config = analysis.load_config(job)
        job.write("analysis.json", run_analyses(job, config))
    except KeyError as error:
        raise InputError(f"found no {error} in the configuration or the baseline: add it") from None
    job.write("analysis_config.json", config)


def run_analyses(job: Job, config: Json) -> Json:
    methods = config["methods"]
    baseline = job.read("baseline_constraints", "analysis.json")
    wants_bias, wants_explanations = (
        any(it in methods for it in method_names)
        for method_names in (BIAS_METHODS, ("shap", "pdp"))
    )

    subject = " and ".join(
        ["bias"] * wants_bias + ["explanations"] * wants_explanations
    ).capitalize()
    job.title, job.version = subject, "1.0"
    if (title := methods.get("report", {}).get("title", "Analysis Report")) != "Analysis Report":
        job.title = str(title)

    baseline_analysis = baseline or {}
    layout = predictor.layout(job)
    response_parser = ResponseParser.of(
        job, layout or json.loads(baseline_analysis.get("model", "{}")), config.get("predictor")
    )
    # Baselines from earlier releases have no `is_clean` key.
    response_parser.drops_scores = (
        wants_explanations and bool(baseline_analysis) and "is_clean" not in baseline_analysis
    )
    data = analysis.read(job, config, baseline_analysis, layout, response_parser)
    columns = list(data.table.without([PREDICTED_COLUMN]).columns)

    # Later monitor runs need these values. They are top-level keys, because the SDK would mistake a nested object
    # for bias metrics.
    result: Json = {"version": "1.0", "columns": columns}
    result |= {"features": data.features, "label": data.label, "is_clean": data.is_clean}
    if data.like:
        result["like"] = json.dumps(data.like)

    if wants_bias:
        bias_report.check_config(config, data)
    if "shap" in methods:
        shap_baseline = explain.background_rows(
            job, config, data, baseline_analysis.get("shap_baseline")
        )
        result["shap_baseline"] = shap_baseline

    needs_predictions = BIAS_METHODS[1] in methods and data.predicted is None
    with ExitStack() as stack:
        if needs_predictions or wants_explanations:
            connection = predictor.connect(
                job, config.get("predictor", {}), data.features, data.is_clean
            )
            model = stack.enter_context(connection)
        if needs_predictions:
            data = with_predictions(job, data, model, response_parser)
        if response_parser.gives_positions and data.label and data.predicted == PREDICTED_COLUMN:
            data.table = map_indices_to_labels(
                job, data.table, response_parser, data.label, PREDICTED_COLUMN
            )
        if response_info := response_parser.baseline_info:
            result["model"] = json.dumps({"answers": response_info})

        if wants_bias:
            data.classes = response_parser.classes
            result |= bias_report.analyze(job, config, data, baseline)
        if wants_explanations:
            scorer = explain.create_scorer(model, response_parser)
            shapley = None
            result["explanations"] = explanations = {}
            if "shap" in methods:
                shapley = explain.kernel_shap(job, config, data, scorer, shap_baseline, baseline)
                explanations["kernel_shap"] = shapley
            if "pdp" in methods:
                result["explanations"]["pdp"] = explain.partial_dependence(
                    job, config, data, scorer, shapley
                )
    return result


def with_predictions(
    job: Job, data: Data, model: predictor.Predictor, response_parser: ResponseParser
) -> Data:
    db = job.database
    batches = db.batches(data.only(data.features), 5000)
    predictions = db.build(
        {PREDICTED_COLUMN: it.label}
        for rows in batches
        for it in model.predict(rows, response_parser)
    )
    return replace(
        data, table=db.concat_columns(data.table, predictions), predicted=PREDICTED_COLUMN
    )


if __name__ == "__main__":
    main(analyze)
