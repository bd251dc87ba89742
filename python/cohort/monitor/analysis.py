"""Clarify's `analysis_config.json`, and the data that it describes."""

import json
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from ..files import Refusal, counted, files_in, listed, shown
from ..table import is_json
from . import capture, datasets, payloads
from .answers import Meaning
from .datasets import Format
from .features import column, like_baseline, like_earlier
from .job import Job, Json
from .model_quality import true_label
from .payloads import Row
from .tables import Cell, Table

KINDS = {
    "text/csv": "csv",
    "application/json": "json",
    "application/jsonlines": "json",
    "application/x-parquet": "parquet",
    "application/sagemakercapturejson": "capture",
}
BIAS = ("pre_training_bias", "post_training_bias")
METHODS = (*BIAS, "shap", "pdp", "report")
UNSUPPORTED = (
    "segment_config",
    "time_series_data_config",
    "text_config",
    "image_config",
    "features_to_explain",
)
TYPES: dict[str, Any] = {
    **dict.fromkeys(["facet", "headers", "excluded_columns"], list),
    "predictor": dict,
    "probability_threshold": int | float,
}
# The column that we add. No header has such a name.
PREDICTED = "\0predicted"


@dataclass
class Data:
    table: Table
    # What the model gets, in this order.
    features: list[str]
    label: str | None
    predicted: str | None
    # The column that identifies a row.
    key: str | None = None
    # Whether the model gets the features clean and by name.
    is_clean: bool = False
    # For monitors: how to read requests.
    like: Json | None = None
    # The classes of the model, in the order of their scores.
    classes: Sequence[str] = ()

    def only(self, names: Sequence[str]) -> Table:
        return self.table.only(names)


def load(job: Job) -> Json:
    default = "/opt/ml/processing/input/config/analysis_config.json"
    job.settings = {**job.settings, "analysis_config": job.get("analysis_config") or default}
    config = job.read("analysis_config", "analysis_config.json") or {}
    if job.get("ground_truth_source"):
        # The SDK's bias monitors name only the groups and the label.
        config.setdefault("methods", {"post_training_bias": {"methods": "all"}})
    methods = config.get("methods")
    if not isinstance(methods, dict) or not methods.keys() - {"report"}:
        raise Refusal(f"the configuration has no `methods`: expected {listed(METHODS[:-1])}")
    if unknown := [it for it in methods if it not in METHODS]:
        raise Refusal(f"the method {shown(unknown[0])} is not available: use {listed(METHODS)}")
    for key, value in [*config.items(), *methods.items()]:
        kind = dict if key in METHODS else TYPES.get(key, object)
        is_right = key != "facet" or all(isinstance(it, dict) for it in value or ())
        if not (isinstance(value, kind) and is_right):
            expected = {dict: "an object", list: "a list"}.get(kind, "a number")
            raise Refusal(f"`{key}` in the configuration is {shown(value)}: expected {expected}")
    for key in UNSUPPORTED:
        if config.get(key) or (methods.get("shap") or {}).get(key):
            raise Refusal(f"`{key}` is not available: remove it from the configuration")
    if str(config.get("dataset_type", "text/csv")).lower() not in KINDS:
        found = shown(config["dataset_type"])
        raise Refusal(f"dataset_type is {found}: expected one of {listed(list(KINDS))}")
    return config


def read(job: Job, config: Json, baseline: Json, model: Json | None, meaning: Meaning) -> Data:
    """`baseline` is the analysis of the baseline, which names its columns.

    `model` is the model's layout.
    """
    source = job.source()
    if not source.exists() and "dataset_uri" in config:
        source = datasets.local(job, config["dataset_uri"])
    files = files_in(source)
    form = datasets.format_of(job, files)
    # A monitor's configuration still has the dataset_type of its baseline.
    if form.kind == "capture":
        return captured(job, config, baseline, files, meaning)
    if "dataset_type" in config and not job.get("dataset_format"):
        form = Format(KINDS[config["dataset_type"].lower()])
    headers, label = config.get("headers"), config.get("label", baseline.get("label"))
    predicted, used = config.get("predicted_label"), list[str]()
    path = job.get("features_attribute") or config.get("features")
    if path and (form.kind == "json" or (files and is_json(files[0]))):
        extra = [it for it in (label, predicted) if it is not None]
        table = selected(job, files, path, extra)
        places = iter(range(len(table.columns) - len(extra), len(table.columns)))
        label, predicted = (None if it is None else next(places) for it in (label, predicted))
        if headers and len(headers) == len(table.columns) - len(extra):
            headers = [*headers, *map(str, extra)]
    else:
        form = Format(form.kind, False if headers and form.header is None else form.header)
        known = headers or [*baseline.get("features", ()), label]
        # A configuration that describes the requests itself is followed.
        is_described = (
            headers or config.get("predictor") or (baseline and not baseline.get("is_clean"))
        )
        table, used = datasets.for_model(job, source, form, None if is_described else model, known)
        if headers and table.rows and next(job.database.rows(table)) == tuple(headers):
            table, used = datasets.for_model(job, source, Format(form.kind, True), None, known)
    job.expect_rows(table.rows)
    if not (headers or table.is_named):
        known = (baseline.get(key, ()) for key in ("columns", "features"))
        headers = next((it for it in known if len(it) == len(table.columns)), None)
    table = with_headers(table, headers)
    is_needed = "label" in config and any(it in config["methods"] for it in BIAS)
    if label is not None and (is_needed or table.find(label) or not baseline):
        label = column(table, label, "the label")
    else:
        label = None
    predicted_uri, key = (
        config.get("predicted_label_dataset_uri"),
        config.get("joinsource_name_or_index"),
    )
    key = None if key is None else column(table, key, "joinsource")
    if predicted is not None and not predicted_uri:
        predicted = column(table, predicted, "predicted_label")
    left_out = [
        column(table, it, "an excluded column") for it in config.get("excluded_columns", ())
    ]
    features = used or list(table.without([label, predicted, key, *left_out]).columns)
    if label in used:
        raise Refusal(
            f"the label is {shown(label)}, but the model needs that column: check --label"
        )
    like = like_baseline(table, label, model) if used else None
    if uri := config.get("facet_dataset_uri"):
        table, _ = joined(job, table, uri, config.get("facet_headers"), key)
    if predicted_uri:
        table, added = joined(job, table, predicted_uri, config.get("predicted_label_headers"), key)
        predicted = column(added, 0 if predicted is None else predicted, "predicted_label")
    if not features:
        raise Refusal("the data have no feature: expected columns besides the label")
    return Data(table, features, label, predicted, key, bool(used), like)


def with_headers(table: Table, headers: Sequence[str] | None) -> Table:
    if not headers or set(headers) == table.columns.keys():
        return table
    if len(set(headers)) != len(table.columns) or len(headers) != len(table.columns):
        found = f"{counted(len(set(headers)), 'different name')}"
        raise Refusal(f"`headers` has {found}, but the data have {len(table.columns)} columns")
    return table.renamed(headers)


def selected(job: Job, files: Sequence[Path], path: str, extra: Sequence[str | int]) -> Table:
    """Of JSON, the features that a path selects, and then further values."""

    def split(document: Any) -> list[Any]:
        outer, star, _ = path.partition("[*]")
        return payloads.records(
            payloads.expression(outer).search(document) if star and outer else document
        )

    def row(record: Any) -> Row:
        return [
            *values(record, path, ()),
            *(payloads.cell(payloads.pick(record, it)) for it in extra),
        ]

    return datasets.of_rows(job, datasets.json_rows(job, files, split, row))


def values(record: Any, path: str | None, names: Sequence[str]) -> list[Cell]:
    """The features of a record, in the order of the names. Raises ValueError."""
    if path is not None and isinstance(record, dict):
        record = payloads.pick(record, path)
    if record is None:
        raise ValueError("the features are missing")
    row = payloads.flatten(record)
    if isinstance(row, dict):
        row = [row.get(it) for it in names] if row.keys() & set(names) else list(row.values())
    if names and len(row) != len(names):
        raise ValueError(f"the row has {counted(len(row), 'feature')} instead of {len(names)}")
    return row


def joined(
    job: Job, table: Table, uri: str, headers: Sequence[str] | None, key: str | None
) -> tuple[Table, Table]:
    """The table with the columns of another file, and those columns."""
    source = datasets.local(job, uri)
    other = datasets.read(job, source, Format("", False if headers else None), rest="text")
    if headers and other.rows and next(job.database.rows(other)) == tuple(headers):
        other = datasets.read(job, source, Format("", True), rest="text")
    other = with_headers(other, headers)
    added = other.without([key])
    if twice := sorted(added.columns.keys() & table.columns.keys()):
        raise Refusal(f"{shown(uri, 200)} and the data both have {listed(twice)}: rename one")
    result = other
    if key is not None and key in other.columns:
        chosen = [f"l.{it}" for it in table.columns.values()]
        chosen += [f"r.{it}" for it in added.columns.values()]
        result = job.database.store(
            f"SELECT {', '.join(chosen)} FROM (FROM {table.source}) l JOIN (FROM {other.source}) r "
            f"ON as_class(l.{table.columns[key]}) = as_class(r.{other.columns[key]})",
            [*table.columns, *added.columns],
        )
    if result.rows != table.rows:
        found = f"{counted(result.rows, 'row')} for the {table.rows:,} of the data"
        raise Refusal(f"{shown(uri, 200)} has {found}: expected one for each")
    return (job.database.beside(table, added) if result is other else result), added


def captured(job: Job, config: Json, baseline: Json, files: Sequence[Path], where: Meaning) -> Data:
    headers, label = list(config.get("headers", ())), config.get("label")
    if isinstance(label, int) and label < len(headers):
        label = headers[label]
    elif headers and label is not None and label not in headers and "features" in config:
        label = headers[-1]
    left_out = [label, config.get("joinsource_name_or_index"), *config.get("excluded_columns", ())]
    names = [it for index, it in enumerate(headers) if it not in left_out and index not in left_out]
    names = baseline.get("features") or names
    path, used = job.get("features_attribute") or config.get("features"), names
    like = json.loads(baseline.get("like", "null")) or (like_earlier(names, {}) if names else None)
    if is_clean := bool(baseline.get("is_clean")):
        # A facet need not be a column that the model uses.
        names = [it for it in baseline["columns"] if it != baseline.get("label")]
    is_bias = any(it in config["methods"] for it in BIAS)

    def records() -> Iterator[tuple[Any, Any, Any, str]]:
        if is_bias:
            yield from capture.labelled(job, files, where, like)
            return
        for request in capture.requests(job, files):
            try:
                yield from (
                    (it, None, None, request.where)
                    for it in request.inputs(job, like, keeps_json=True)
                )
            except ValueError as error:
                job.skip(str(error), request.where)

    def rows() -> Iterator[tuple[Row, str]]:
        for record, answer, truth, place in records():
            try:
                row = values(record, path, names)
                if is_bias:
                    row = [*row, true_label(truth, config.get("label")), where.read(answer).label]
            except ValueError as error:
                job.skip(str(error), place)
            else:
                yield row, place

    table = datasets.of_rows(job, rows())
    job.expect_rows(table.rows)
    names = names or datasets.positions(len(table.columns) - 2 * is_bias)
    if not is_bias:
        return Data(table.renamed(names), used or names, None, None, None, is_clean, like)
    label = str(baseline.get("label") or label or "label")
    # An index in the configuration counts the columns of the baseline.
    order = [it for it in baseline.get("columns") or headers if it in (*names, label)]
    data = Data(
        table.renamed([*names, label, PREDICTED]),
        used or names,
        label,
        PREDICTED,
        None,
        is_clean,
        like,
    )
    data.table = data.only([*order, *data.table.without(order).columns])
    return data
