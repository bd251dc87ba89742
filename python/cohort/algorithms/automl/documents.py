"""Builds the notebooks and reports that SageMaker Autopilot produces, from the job's report."""

import html
import json
from collections.abc import Iterable, Sequence
from typing import Any

from ...flows.settings import Settings

SECTION_BY_PROBLEM = {"binary": "binary_classification", "multiclass": "multiclass_classification"}
RERUN_CELL_TEMPLATE = """\
import boto3
from sagemaker.estimator import Estimator

job = boto3.client("sagemaker").describe_training_job(TrainingJobName={name!r})
# `cluster algorithms automl` lists all settings, such as `ignore`, `keep` and `split_time`.
settings = job["HyperParameters"] | {{"draft_only": "false"}}
data = {{it["ChannelName"]: it["DataSource"]["S3DataSource"]["S3Uri"] for it in job["InputDataConfig"]}}
output = job["OutputDataConfig"]["S3OutputPath"]
estimator = Estimator("built-in/automl", job["RoleArn"], 1, "ml.m5.4xlarge", hyperparameters=settings, output_path=output)
estimator.fit(data)"""


def text(value: object) -> str:
    """Formats a value as one line of HTML that Jupyter will not parse as Markdown or math."""
    formatted = "" if value is None else f"{value:.4g}" if isinstance(value, float) else str(value)
    return html.escape(formatted).translate({ord(it): f"&#{ord(it)};" for it in "\r\n$\\"})


def table(headers: Sequence[str], rows: Iterable[Sequence[Any]]) -> str:
    def html_row(tag: str, cells: Sequence[Any]) -> str:
        return "<tr>" + "".join(f"<{tag}>{text(it)}</{tag}>" for it in cells) + "</tr>\n"

    return f"<table>\n{html_row('th', headers)}{''.join(html_row('td', it) for it in rows)}</table>"


def build_notebook(parts: Sequence[str], code: str = "") -> str:
    cells: list[Settings] = [{"cell_type": "markdown", "source": it} for it in parts]
    if code:
        cells.append({"cell_type": "code", "source": code, "outputs": [], "execution_count": None})

    kernel = {"name": "python3", "display_name": "Python 3", "language": "python"}
    document = {
        "cells": [it | {"metadata": {}} for it in cells],
        "metadata": {"kernelspec": kernel},
    }
    return json.dumps(document | {"nbformat": 4, "nbformat_minor": 4}, indent=1)


def html_page(title: str, *parts: str) -> str:
    style = "body { font-family: sans-serif } td, th { padding: 0.2em 1em; text-align: left }"
    head = f'<!doctype html>\n<meta charset="utf-8"><title>{title}</title><style>{style}</style>'
    return "\n".join([head, f"<h1>{title}</h1>", *parts])


def build_exploration_notebook(report: Settings, columns: Sequence[Settings]) -> str:
    counts = ((f"rows: {name}", it) for name, it in report["rows"].items())
    facts = [("target", report["target"]), ("problem", report["problem"]), *counts]
    remarks = [("warning", it["message"]) for it in report["warnings"]]
    remarks += [("note", it) for it in report["notes"]]

    keys = ("name", "type", "missing", "distinct", "min", "max", "mean", "deviation")
    rows = (
        [
            *map(column.get, keys),
            "; ".join(f"{bar['label']}: {bar['count']}" for bar in column["bars"]),
        ]
        for column in columns
    )

    return build_notebook(
        [
            "# The data",
            table(("fact", "value"), facts),
            "## Warnings and notes",
            table(("kind", "message"), remarks) if remarks else "There are none.",
            "## Columns\n\nFor a large table, these numbers describe a sample of about 10,000 rows.",
            table((*keys, "values"), rows),
        ]
    )


def build_candidate_notebook(name: str, report: Settings, flow: str) -> str:
    parts = [
        "# The candidates",
        "## Preparation\n\nThis flow prepares the rows for all candidates.",
    ]
    parts += [f"<pre>{text(flow)}</pre>"]

    if candidates := report.get("candidates"):
        metric = report["metric"]
        rows = (
            (
                candidate["name"],
                candidate["validation"].get(metric),
                candidate["weight"],
                json.dumps(candidate["settings"]),
            )
            for candidate in candidates
        )
        parts += ["## Trials\n\nTrials with a weight are in the ensemble."]
        parts += [table(("name", f"validation {metric}", "weight", "settings"), rows)]

    parts += ["## Run the search\n\nChange the settings, and run this cell."]
    return build_notebook(parts, RERUN_CELL_TEMPLATE.format(name=name))


def build_explainability_files(report: Settings) -> dict[str, str]:
    """Returns the feature importance reports, keyed by file name."""
    importances = report.get("importances") or []
    description = (
        "<p>How much the predictions change when a column is shuffled. The shares add up to 1.</p>"
    )
    analysis = {
        "version": "1.0",
        "explanations": {"permutation": {"importances": dict(importances)}},
    }
    return {
        "analysis.json": json.dumps(analysis),
        "report.html": html_page(
            "Column importance", description, table(("column", "share"), importances)
        ),
    }


def build_insights_files(report: Settings) -> dict[str, str]:
    """Returns the model quality reports, keyed by file name. `statistics.json` uses Model Monitor's format."""
    test = report["test"]
    baseline = report["baseline"]
    section = f"{SECTION_BY_PROBLEM.get(report['problem'], report['problem'])}_metrics"
    test_rows = report.get("sampling", {}).get("test_rows", report["rows"]["test"])
    statistics = {"version": 0.0, "dataset": {"item_count": test_rows}}
    statistics[section] = {name: {"value": it} for name, it in test.items()}

    def build_row(metric: str) -> Sequence[Any]:
        is_of_class = metric in ("f1", "precision", "recall") and report.get("positive") is not None
        name = f"{metric} of {report['positive']}" if is_of_class else metric
        interval = " to ".join(f"{it:.4g}" for it in report.get("intervals", {}).get(metric, ()))
        validation = report["validation"].get(metric)
        return name, validation, test[metric], interval, baseline["test"].get(metric)

    headers = ("metric", "validation", "test", "95 % interval", f"test of {baseline['name']}")
    rows = map(build_row, test)
    return {
        "statistics.json": json.dumps(statistics),
        "report.html": html_page("Model quality", table(headers, rows)),
    }
