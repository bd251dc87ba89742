"""The notebooks and reports that SageMaker's AutoML promises, made from the job's report."""

import html
import json
from collections.abc import Iterable, Sequence
from typing import Any

from ...flows.settings import Keys

SECTIONS = {"binary": "binary_classification", "multiclass": "multiclass_classification"}
AGAIN = """\
import boto3
from sagemaker.estimator import Estimator

job = boto3.client("sagemaker").describe_training_job(TrainingJobName={name!r})
# `cluster algorithms automl` lists all settings, such as `ignore`, `keep` and `split_time`.
settings = job["HyperParameters"] | {{"draft_only": "false"}}
data = {{it["ChannelName"]: it["DataSource"]["S3DataSource"]["S3Uri"] for it in job["InputDataConfig"]}}
output = job["OutputDataConfig"]["S3OutputPath"]
estimator = Estimator("built-in/automl", job["RoleArn"], 1, "ml.m5.4xlarge", hyperparameters=settings, output_path=output)
estimator.fit(data)"""


def text(value: Any) -> str:
    """As HTML in one line, which Jupyter takes for neither Markdown nor a formula."""
    written = "" if value is None else f"{value:.4g}" if isinstance(value, float) else str(value)
    return html.escape(written).translate({ord(it): f"&#{ord(it)};" for it in "\r\n$\\"})


def table(head: Sequence[str], rows: Iterable[Sequence[Any]]) -> str:
    def line(tag: str, cells: Sequence[Any]) -> str:
        return "<tr>" + "".join(f"<{tag}>{text(it)}</{tag}>" for it in cells) + "</tr>\n"

    return f"<table>\n{line('th', head)}{''.join(line('td', it) for it in rows)}</table>"


def notebook(parts: Sequence[str], code: str = "") -> str:
    cells: list[Keys] = [{"cell_type": "markdown", "source": it} for it in parts]
    if code:
        cells.append({"cell_type": "code", "source": code, "outputs": [], "execution_count": None})
    kernel = {"name": "python3", "display_name": "Python 3", "language": "python"}
    whole = {"cells": [it | {"metadata": {}} for it in cells], "metadata": {"kernelspec": kernel}}
    return json.dumps(whole | {"nbformat": 4, "nbformat_minor": 4}, indent=1)


def page(title: str, *parts: str) -> str:
    style = "body { font-family: sans-serif } td, th { padding: 0.2em 1em; text-align: left }"
    head = f'<!doctype html>\n<meta charset="utf-8"><title>{title}</title><style>{style}</style>'
    return "\n".join([head, f"<h1>{title}</h1>", *parts])


def exploration(report: Keys, columns: Sequence[Keys]) -> str:
    counts = ((f"rows: {name}", it) for name, it in report["rows"].items())
    facts = [("target", report["target"]), ("problem", report["problem"]), *counts]
    remarks = [("warning", it["message"]) for it in report["warnings"]]
    remarks += [("note", it) for it in report["notes"]]
    keys = ("name", "type", "missing", "distinct", "min", "max", "mean", "deviation")
    rows = (
        [*map(it.get, keys), "; ".join(f"{bar['label']}: {bar['count']}" for bar in it["bars"])]
        for it in columns
    )
    return notebook(
        [
            "# The data",
            table(("fact", "value"), facts),
            "## Warnings and notes",
            table(("kind", "message"), remarks) if remarks else "There are none.",
            "## Columns\n\nOf a large table, these numbers describe a sample of about 10,000 rows.",
            table((*keys, "values"), rows),
        ]
    )


def definition(name: str, report: Keys, flow: str) -> str:
    parts = [
        "# The candidates",
        "## Preparation\n\nThis flow prepares the rows for all candidates.",
    ]
    parts += [f"<pre>{text(flow)}</pre>"]
    if candidates := report.get("candidates"):
        metric = report["metric"]
        rows = (
            (it["name"], it["validation"].get(metric), it["weight"], json.dumps(it["settings"]))
            for it in candidates
        )
        parts += ["## Trials\n\nThose with a weight are in the ensemble."]
        parts += [table(("name", f"validation {metric}", "weight", "settings"), rows)]
    parts += ["## Run the search\n\nChange the settings, and run this cell."]
    return notebook(parts, AGAIN.format(name=name))


def explanation(report: Keys) -> dict[str, str]:
    """The files by their names."""
    shares = report.get("importances") or []
    said = "<p>How far the predictions move if a column is shuffled. The shares add up to 1.</p>"
    found = {"version": "1.0", "explanations": {"permutation": {"importances": dict(shares)}}}
    return {
        "analysis.json": json.dumps(found),
        "report.html": page("Importance of the columns", said, table(("column", "share"), shares)),
    }


def insights(report: Keys) -> dict[str, str]:
    """The same. `statistics.json` has the form of Model Monitor's."""
    test, baseline = report["test"], report["baseline"]
    section = f"{SECTIONS.get(report['problem'], report['problem'])}_metrics"
    found = {"version": 0.0, "dataset": {"item_count": report["rows"]["test"]}}
    found[section] = {name: {"value": it} for name, it in test.items()}
    head = ("metric", "validation", "test", f"test of {baseline['name']}")
    rows = ((it, report["validation"].get(it), test[it], baseline["test"].get(it)) for it in test)
    return {
        "statistics.json": json.dumps(found),
        "report.html": page("Quality of the model", table(head, rows)),
    }
