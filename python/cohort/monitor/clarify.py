"""SageMaker Clarify: bias and explanations, as one job or as a monitor."""

import json
from contextlib import ExitStack
from dataclasses import replace

from ..files import Refusal
from . import analysis, bias_report, explain, predictor
from .analysis import BIAS, PREDICTED, Data
from .answers import Meaning
from .job import Job, Json, main
from .model_quality import name_positions


def analyze(job: Job) -> None:
    try:
        config = analysis.load(job)
        job.write("analysis.json", results(job, config))
    except KeyError as error:
        raise Refusal(f"found no {error} in the configuration or the baseline: add it") from None
    job.write("analysis_config.json", config)


def results(job: Job, config: Json) -> Json:
    methods, baseline = config["methods"], job.read("baseline_constraints", "analysis.json")
    is_bias, is_explained = (
        any(it in methods for it in kinds) for kinds in (BIAS, ("shap", "pdp"))
    )
    subject = " and ".join(["bias"] * is_bias + ["explanations"] * is_explained).capitalize()
    job.title, job.version = subject, "1.0"
    if (title := methods.get("report", {}).get("title", "Analysis Report")) != "Analysis Report":
        job.title = str(title)
    earlier = baseline or {}
    layout = predictor.layout(job)
    where = Meaning.of(
        job, layout or json.loads(earlier.get("model", "{}")), config.get("predictor")
    )
    where.drops_scores = is_explained and bool(earlier) and "is_clean" not in earlier
    data = analysis.read(job, config, earlier, layout, where)
    columns = list(data.table.without([PREDICTED]).columns)
    # For monitors. These are not in an object, which the SDK would take for bias metrics.
    found: Json = {"version": "1.0", "columns": columns}
    found |= {"features": data.features, "label": data.label, "is_clean": data.is_clean}
    if data.like:
        found["like"] = json.dumps(data.like)
    if is_bias:
        bias_report.check_config(config, data)
    if "shap" in methods:
        base = explain.background(job, config, data, earlier.get("shap_baseline"))
        found["shap_baseline"] = base
    needs_answers = BIAS[1] in methods and data.predicted is None
    with ExitStack() as stack:
        if needs_answers or is_explained:
            connection = predictor.connect(
                job, config.get("predictor", {}), data.features, data.is_clean
            )
            model = stack.enter_context(connection)
        if needs_answers:
            data = with_answers(job, data, model, where)
        if where.gives_positions and data.label and data.predicted == PREDICTED:
            data.table = name_positions(job, data.table, where, data.label, PREDICTED)
        if stated := where.known:
            found["model"] = json.dumps({"answers": stated})
        if is_bias:
            data.classes = where.classes
            found |= bias_report.analyze(job, config, data, baseline)
        if is_explained:
            scores, shapley = explain.scorer(model, where), None
            found["explanations"] = explanations = {}
            if "shap" in methods:
                shapley = explain.kernel_shap(job, config, data, scores, base, baseline)
                explanations["kernel_shap"] = shapley
            if "pdp" in methods:
                found["explanations"]["pdp"] = explain.dependence(
                    job, config, data, scores, shapley
                )
    return found


def with_answers(job: Job, data: Data, model: predictor.Predictor, where: Meaning) -> Data:
    db = job.database
    batches = db.batches(data.only(data.features), 5000)
    answers = db.build(
        {PREDICTED: it.label} for rows in batches for it in model.predict(rows, where)
    )
    return replace(data, table=db.beside(data.table, answers), predicted=PREDICTED)


if __name__ == "__main__":
    main(analyze)
