"""Reads Clarify's `analysis_config.json` and the dataset that it describes."""

import json
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from ..files import InputError, format_count, format_list, format_value, list_data_files
from ..table import is_json
from . import capture, datasets, payloads
from .answers import ResponseParser
from .datasets import DatasetFormat
from .features import legacy_request_layout, like_baseline, resolve_column
from .job import Job, Json
from .model_quality import extract_true_label
from .payloads import Row
from .tables import Cell, Table

DATASET_KINDS = {
    "text/csv": "csv",
    "application/json": "json",
    "application/jsonlines": "json",
    "application/x-parquet": "parquet",
    "application/sagemakercapturejson": "capture",
}
BIAS_METHODS = ("pre_training_bias", "post_training_bias")
METHODS = (*BIAS_METHODS, "shap", "pdp", "report")
UNSUPPORTED_KEYS = (
    "segment_config",
    "time_series_data_config",
    "text_config",
    "image_config",
    "features_to_explain",
)
CONFIG_TYPES: dict[str, Any] = {
    **dict.fromkeys(["facet", "headers", "excluded_columns"], list),
    "predictor": dict,
    "probability_threshold": int | float,
}
# The name of the added prediction column, which cannot collide with a real header.
PREDICTED_COLUMN = "\0predicted"


@dataclass
class Data:
    table: Table
    # The model's input columns, in order.
    features: list[str]
    label: str | None
    predicted: str | None
    # The column that identifies a row.
    key: str | None = None
    # Whether features are sent to the model by name, as normalized by the table reader.
    is_clean: bool = False
    # The input layout with which monitors parse captured requests.
    like: Json | None = None
    # The model's classes, in the order of their scores.
    classes: Sequence[str] = ()

    def only(self, names: Sequence[str]) -> Table:
        return self.table.only(names)


def load_config(job: Job) -> Json:
    default = "/opt/ml/processing/input/config/analysis_config.json"
    job.settings = {**job.settings, "analysis_config": job.get("analysis_config") or default}
    config = job.read("analysis_config", "analysis_config.json") or {}
    if job.get("ground_truth_source"):
        # The SDK's bias monitors specify only the facets and the label.
        config.setdefault("methods", {"post_training_bias": {"methods": "all"}})

    methods = config.get("methods")
    if not isinstance(methods, dict) or not methods.keys() - {"report"}:
        raise InputError(
            f"the configuration has no `methods`: expected {format_list(METHODS[:-1])}"
        )
    if unknown_methods := [it for it in methods if it not in METHODS]:
        raise InputError(
            f"the method {format_value(unknown_methods[0])} is not available: use {format_list(METHODS)}"
        )

    for key, value in [*config.items(), *methods.items()]:
        expected_type = dict if key in METHODS else CONFIG_TYPES.get(key, object)
        is_valid = isinstance(value, expected_type)
        if is_valid and key == "facet":
            is_valid = all(isinstance(it, dict) for it in value)
        if not is_valid:
            expected = {dict: "an object", list: "a list"}.get(expected_type, "a number")
            raise InputError(
                f"`{key}` in the configuration is {format_value(value)}: expected {expected}"
            )

    for key in UNSUPPORTED_KEYS:
        if config.get(key) or (methods.get("shap") or {}).get(key):
            raise InputError(f"`{key}` is not available: remove it from the configuration")
    if str(config.get("dataset_type", "text/csv")).lower() not in DATASET_KINDS:
        dataset_type = format_value(config["dataset_type"])
        raise InputError(
            f"dataset_type is {dataset_type}: expected one of {format_list(list(DATASET_KINDS))}"
        )
    return config


def read(
    job: Job, config: Json, baseline: Json, model: Json | None, response_parser: ResponseParser
) -> Data:
    """Reads the dataset to analyze.

    `baseline` is the baseline's analysis, which lists its columns. `model` is the model's input layout.
    """
    source = job.source()
    if not source.exists() and "dataset_uri" in config:
        source = datasets.local_dataset(job, config["dataset_uri"])
    files = list_data_files(source)
    data_format = datasets.format_of(job, files)

    # Check for captured data first, since a monitor's configuration keeps its baseline's dataset_type.
    if data_format.kind == "capture":
        return read_captured_data(job, config, baseline, files, response_parser)
    if "dataset_type" in config and not job.get("dataset_format"):
        data_format = DatasetFormat(DATASET_KINDS[config["dataset_type"].lower()])

    headers = config.get("headers")
    label = config.get("label", baseline.get("label"))
    predicted = config.get("predicted_label")
    model_features = list[str]()
    features_path = job.get("features_attribute") or config.get("features")
    if features_path and (data_format.kind == "json" or (files and is_json(files[0]))):
        extra_paths = [it for it in (label, predicted) if it is not None]
        table = read_json_features(job, files, features_path, extra_paths)
        extra_indices = iter(range(len(table.columns) - len(extra_paths), len(table.columns)))
        label, predicted = (
            None if it is None else next(extra_indices) for it in (label, predicted)
        )
        if headers and len(headers) == len(table.columns) - len(extra_paths):
            headers = [*headers, *map(str, extra_paths)]
    else:
        data_format = DatasetFormat(
            data_format.kind,
            False if headers and data_format.header is None else data_format.header,
        )
        known_names = headers or [*baseline.get("features", ()), label]
        # If the configuration describes the requests, it takes precedence over the model's layout.
        describes_requests = (
            headers or config.get("predictor") or (baseline and not baseline.get("is_clean"))
        )
        table, model_features = datasets.read_for_model(
            job, source, data_format, None if describes_requests else model, known_names
        )
        # If the first row repeats the configured headers, read the data again with a header.
        if headers and table.rows and next(job.database.rows(table)) == tuple(headers):
            table, model_features = datasets.read_for_model(
                job, source, DatasetFormat(data_format.kind, True), None, known_names
            )
    job.expect_rows(table.rows)

    if not (headers or table.is_named):
        known_names = (baseline.get(key, ()) for key in ("columns", "features"))
        headers = next((it for it in known_names if len(it) == len(table.columns)), None)
    table = with_headers(table, headers)

    needs_label = "label" in config and any(it in config["methods"] for it in BIAS_METHODS)
    if label is not None and (needs_label or table.find(label) or not baseline):
        label = resolve_column(table, label, "the label")
    else:
        label = None

    predicted_uri = config.get("predicted_label_dataset_uri")
    key = config.get("joinsource_name_or_index")
    key = None if key is None else resolve_column(table, key, "joinsource")
    if predicted is not None and not predicted_uri:
        predicted = resolve_column(table, predicted, "predicted_label")

    excluded_columns = [
        resolve_column(table, it, "an excluded column") for it in config.get("excluded_columns", ())
    ]
    features = model_features or list(
        table.without([label, predicted, key, *excluded_columns]).columns
    )
    if label in model_features:
        raise InputError(
            f"the label is {format_value(label)}, but the model needs that column: check --label"
        )
    request_layout = like_baseline(table, label, model) if model_features else None

    if uri := config.get("facet_dataset_uri"):
        table, _ = join_dataset(job, table, uri, config.get("facet_headers"), key)
    if predicted_uri:
        table, added_columns = join_dataset(
            job, table, predicted_uri, config.get("predicted_label_headers"), key
        )
        predicted = resolve_column(
            added_columns, 0 if predicted is None else predicted, "predicted_label"
        )

    if not features:
        raise InputError("the data has no features: expected columns besides the label")
    return Data(table, features, label, predicted, key, bool(model_features), request_layout)


def with_headers(table: Table, headers: Sequence[str] | None) -> Table:
    if not headers or set(headers) == table.columns.keys():
        return table
    if len(set(headers)) != len(table.columns) or len(headers) != len(table.columns):
        name_count = f"{format_count(len(set(headers)), 'different name')}"
        raise InputError(
            f"`headers` has {name_count}, but the data has {len(table.columns)} columns"
        )
    return table.rename_columns(headers)


def read_json_features(
    job: Job, files: Sequence[Path], path: str, extra_paths: Sequence[str | int]
) -> Table:
    """Reads JSON records into a table: the features at `path`, followed by the values at `extra_paths`."""

    def split_records(document: Any) -> list[Any]:
        outer, star, _ = path.partition("[*]")
        return payloads.split_records(
            payloads.compile_path(outer).search(document) if star and outer else document
        )

    def to_row(record: Any) -> Row:
        return [
            *values(record, path, ()),
            *(payloads.to_cell(payloads.select_attribute(record, it)) for it in extra_paths),
        ]

    return datasets.table_from_rows(job, datasets.json_rows(job, files, split_records, to_row))


def values(record: Any, path: str | None, names: Sequence[str]) -> list[Cell]:
    """Returns a record's features in the order of `names`. Raises ValueError if they do not match."""
    if path is not None and isinstance(record, dict):
        record = payloads.select_attribute(record, path)
    if record is None:
        raise ValueError("the features are missing")

    row = payloads.flatten(record)
    if isinstance(row, dict):
        row = [row.get(it) for it in names] if row.keys() & set(names) else list(row.values())
    if names and len(row) != len(names):
        raise ValueError(f"the row has {format_count(len(row), 'feature')} instead of {len(names)}")
    return row


def join_dataset(
    job: Job, table: Table, uri: str, headers: Sequence[str] | None, key: str | None
) -> tuple[Table, Table]:
    """Joins another file to the table. Returns the result and the added columns."""
    source = datasets.local_dataset(job, uri)
    other_table = datasets.read(
        job, source, DatasetFormat("", False if headers else None), rest="text"
    )
    if headers and other_table.rows and next(job.database.rows(other_table)) == tuple(headers):
        other_table = datasets.read(job, source, DatasetFormat("", True), rest="text")
    other_table = with_headers(other_table, headers)

    added_columns = other_table.without([key])
    if duplicate_names := sorted(added_columns.columns.keys() & table.columns.keys()):
        raise InputError(
            f"{format_value(uri, 200)} and the data both have {format_list(duplicate_names)}: rename one"
        )

    result = other_table
    if key is not None and key in other_table.columns:
        select_list = [f"l.{it}" for it in table.columns.values()]
        select_list += [f"r.{it}" for it in added_columns.columns.values()]
        result = job.database.store(
            f"SELECT {', '.join(select_list)} FROM (FROM {table.source}) l JOIN (FROM {other_table.source}) r "
            f"ON as_class(l.{table.columns[key]}) = as_class(r.{other_table.columns[key]})",
            [*table.columns, *added_columns.columns],
        )

    if result.rows != table.rows:
        row_counts = f"{format_count(result.rows, 'row')} for the {table.rows:,} of the data"
        raise InputError(f"{format_value(uri, 200)} has {row_counts}: expected one for each")
    return (
        job.database.concat_columns(table, added_columns) if result is other_table else result
    ), added_columns


def read_captured_data(
    job: Job, config: Json, baseline: Json, files: Sequence[Path], response_parser: ResponseParser
) -> Data:
    headers = list(config.get("headers", ()))
    label = config.get("label")
    if isinstance(label, int) and label < len(headers):
        label = headers[label]
    elif headers and label is not None and label not in headers and "features" in config:
        label = headers[-1]

    excluded_columns = [
        label,
        config.get("joinsource_name_or_index"),
        *config.get("excluded_columns", ()),
    ]
    names = [
        it
        for index, it in enumerate(headers)
        if it not in excluded_columns and index not in excluded_columns
    ]
    names = baseline.get("features") or names

    features_path = job.get("features_attribute") or config.get("features")
    model_features = names
    request_layout = json.loads(baseline.get("like", "null")) or (
        legacy_request_layout(names, {}) if names else None
    )
    if is_clean := bool(baseline.get("is_clean")):
        # A facet need not be a column that the model uses.
        names = [it for it in baseline["columns"] if it != baseline.get("label")]
    is_bias = any(it in config["methods"] for it in BIAS_METHODS)

    def records() -> Iterator[tuple[Any, Any, Any, str]]:
        if is_bias:
            yield from capture.labelled_rows(job, files, response_parser, request_layout)
            return
        for request in capture.read_requests(job, files):
            try:
                yield from (
                    (it, None, None, request.where)
                    for it in request.inputs(job, request_layout, keeps_json=True)
                )
            except ValueError as error:
                job.skip(str(error), request.where)

    def rows() -> Iterator[tuple[Row, str]]:
        for record, response, ground_truth, location in records():
            try:
                row = values(record, features_path, names)
                if is_bias:
                    row = [
                        *row,
                        extract_true_label(ground_truth, config.get("label")),
                        response_parser.read(response).label,
                    ]
            except ValueError as error:
                job.skip(str(error), location)
            else:
                yield row, location

    table = datasets.table_from_rows(job, rows())
    job.expect_rows(table.rows)
    # For bias analysis, the last two columns are the true and predicted labels.
    names = names or datasets.positional_names(len(table.columns) - 2 * is_bias)
    if not is_bias:
        return Data(
            table.rename_columns(names),
            model_features or names,
            None,
            None,
            None,
            is_clean,
            request_layout,
        )

    label = str(baseline.get("label") or label or "label")
    # Restore the baseline's column order, which indices in the configuration refer to.
    order = [it for it in baseline.get("columns") or headers if it in (*names, label)]
    data = Data(
        table.rename_columns([*names, label, PREDICTED_COLUMN]),
        model_features or names,
        label,
        PREDICTED_COLUMN,
        None,
        is_clean,
        request_layout,
    )
    data.table = data.only([*order, *data.table.without(order).columns])
    return data
