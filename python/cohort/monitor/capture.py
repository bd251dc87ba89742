"""Reads captured requests and joins them with ground truth labels that arrive later."""

import contextlib
import itertools
import json
import re
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from .. import table as reader
from ..files import InputError, format_value, list_data_files
from . import batches, datasets, dates, payloads
from .answers import SAMPLE_SIZE, ResponseParser
from .job import Job, Json
from .payloads import Row

# Marks Clarify's own requests, which are not part of the endpoint's real traffic.
CLARIFY_INFERENCE_ID = "cohort-clarify"


@dataclass
class Request:
    record: dict[str, Any]
    # The file and line, for error messages.
    where: str

    def part(self, name: str) -> Any:
        return self.record["captureData"].get(name)

    def time(self) -> float | None:
        return dates.parse_timestamp(str(self.record["eventMetadata"].get("inferenceTime")))

    def inputs(self, job: Job, like: Json | None, keeps_json: bool = False) -> list[Any]:
        """Returns the request's rows.

        `like` describes how the baseline was read. With `keeps_json`, JSON records are not flattened.
        """
        try:
            rows = parse_request_rows(
                job, *payloads.extract_body(self.part("endpointInput")), like, keeps_json
            )
            if not rows:
                raise ValueError("it is empty")
        except (ValueError, InputError) as error:
            raise ValueError(f"the request cannot be used: {mask_numbers(error)}") from None
        return rows

    def outputs(self, row_count: int) -> list[Any]:
        try:
            return payloads.split_responses(payloads.decode(self.part("endpointOutput")), row_count)
        except ValueError as error:
            raise ValueError(f"the response cannot be used: {error}") from None


def mask_numbers(error: Exception) -> str:
    """Masks the numbers in an error message, so that the same problem in different rows is grouped."""
    return re.sub(r"(?<![A-Za-z0-9-])[0-9]+", "N", str(error))[:200]


def parse_request_rows(
    job: Job, body: bytes, content_type: str, like: Json | None, keeps_json: bool
) -> list[Any]:
    if body.startswith(payloads.NPY_MAGIC) or "libsvm" in content_type:
        return payloads.split_records(payloads.parse(body, content_type))

    if payloads.is_json(body, content_type) and not (like and like.get("is_of_model")):
        # A custom model can accept arbitrary JSON. Each nested value becomes a column.
        records = payloads.split_records(payloads.parse(body, content_type))
        if keeps_json or not like:
            return records
        flat_records = [payloads.flatten(it, keeps_types=True) for it in records]
        body = json.dumps(flat_records).encode()
        content_type = "application/json"

    parsed = reader.parse(body, content_type, is_lenient=True, like=like)
    if (
        not like
        and parsed.layout["has_header"]
        and all(it["type"] == "text" for it in parsed.columns)
    ):
        # A header is indistinguishable from a row of strings, and few requests have one.
        parsed = reader.parse(body, content_type, is_lenient=True, header=False)

    for note in parsed.notes if len(job.notes) < payloads.MAX_NOTES else ():
        job.note(f"In a request: {note}")

    is_unnamed = not parsed.layout["has_header"] and parsed.names[:1] == ["_c0"]
    if is_unnamed and parsed.names == datasets.positional_names(len(parsed.names)):
        return list(parsed.cells)
    return [dict(zip(parsed.names, row, strict=True)) for row in parsed.cells]


def read_requests(job: Job, files: Sequence[Path]) -> Iterator[Request]:
    read_records = (
        batches.read_as_captured if job.get("dataset_has_ids") else datasets.json_documents
    )
    for record, location in read_records(job, files):
        if not isinstance(record, dict) or not isinstance(record.get("captureData"), dict):
            job.skip("the line has no `captureData`", location)
            continue
        if not isinstance(record.get("eventMetadata"), dict):
            record["eventMetadata"] = {}
        if record["eventMetadata"].get("inferenceId") != CLARIFY_INFERENCE_ID:
            yield Request(record, location)


def requests_after_sampling(
    job: Job, files: Sequence[Path], response_parser: ResponseParser, like: Json | None
) -> Iterator[Request]:
    """Returns all requests, after using the first ones to infer the response format."""
    all_requests = read_requests(job, files)
    sample = list(itertools.islice(all_requests, SAMPLE_SIZE))
    responses = list[Any]()
    for request in sample:
        with contextlib.suppress(ValueError):
            if len(responses) < SAMPLE_SIZE:
                responses += request.outputs(len(request.inputs(job, like, keeps_json=True)))

    response_parser.learn(responses)
    return itertools.chain(sample, all_requests)


def inference_record(request: Request) -> SimpleNamespace:
    """Builds the object that SageMaker passes to `preprocess_handler`."""

    def part(name: str) -> SimpleNamespace | None:
        payload = request.part(name)
        keys = ("encoding", "data", "observedContentType", "mode")
        return SimpleNamespace(**{key: payload.get(key) for key in keys}) if payload else None

    metadata = request.record["eventMetadata"]
    return SimpleNamespace(
        endpoint_input=part("endpointInput"),
        endpoint_output=part("endpointOutput"),
        event_metadata=SimpleNamespace(
            event_id=metadata.get("eventId"),
            event_time=metadata.get("inferenceTime"),
            inference_id=metadata.get("inferenceId"),
            custom_attribute=metadata.get("customAttributes"),
        ),
        event_version=request.record.get("eventVersion"),
        event_data=request.record["captureData"],
        event_dict=request.record,
        as_dict=lambda: request.record,
    )


def apply_preprocessor(handler: Callable[..., Any], argument: object) -> list[Row]:
    """Returns the zero or more rows that the user's handler produces for a record."""
    try:
        result = handler(argument)
    except Exception as error:  # noqa: BLE001 - the user's code
        text = mask_numbers(error)
        raise ValueError(f"preprocess_handler raised {type(error).__name__}: {text}") from None

    rows = result if isinstance(result, list) else [result]
    if not all(isinstance(row, dict) for row in rows):
        raise ValueError("preprocess_handler must return a dict or a list of dicts")
    return [dict(payloads.iter_leaves(row, "")) for row in rows]


def read_labels(job: Job, source: Path) -> dict[str, Any]:
    """Returns each request's labels by ID. If an ID is repeated, the last occurrence wins."""
    labels: dict[str, Any] = {}
    job.counts.update({"repeated labels": 0, "corrected labels": 0})
    for key, document in label_records(job, list_data_files(source)):
        if key in labels:
            job.counts["repeated labels" if labels[key] == document else "corrected labels"] += 1
        labels[key] = document
    return labels


def label_records(job: Job, files: Sequence[Path]) -> Iterator[tuple[str, Any]]:
    for file in files:
        if file.name.removesuffix(".gz").endswith(".csv"):
            table = datasets.read(job, file, datasets.DatasetFormat("csv", False), rest="text")
            if len(table.columns) not in (0, 2):
                raise InputError(
                    f"{format_value(file.name)} must have two columns: the id and the label"
                )
            for index, (key, label) in enumerate(job.database.rows(table) if table.rows else ()):
                # Skip a header row, whose first cell ends with "id".
                if index or not str(key).lower().endswith("id"):
                    yield str(key).strip(), [[label]]
            continue

        for record, location in datasets.json_documents(job, [file]):
            try:
                key = str(record["eventMetadata"]["eventId"])
                document = payloads.decode(record["groundTruthData"])
            except (KeyError, TypeError):
                job.skip("a label needs `groundTruthData` and `eventMetadata.eventId`", location)
            except ValueError as error:
                job.skip(f"the label cannot be used: {error}", location)
            else:
                yield key, document


def labelled_rows(
    job: Job, files: Sequence[Path], response_parser: ResponseParser, like: Json | None = None
) -> Iterator[tuple[Any, Any, Any, str]]:
    """Yields (input, response, label, location) for each row that has a label."""
    source = job.get("ground_truth_source")
    if source is None:
        raise InputError("captured requests have no labels: set ground_truth_source")

    labels = read_labels(job, Path(source))
    use_counts = Counter[str]()
    # Create the counter, so that the report shows it even if it stays 0.
    job.counts["requests without a label"] += 0
    for request in requests_after_sampling(job, files, response_parser, like):
        ids = [request.record["eventMetadata"].get(name) for name in ("inferenceId", "eventId")]
        key = next((str(it) for it in ids if it is not None and str(it) in labels), None)
        if key is None:
            job.counts["requests without a label"] += 1
            continue

        use_counts[key] += 1
        row_count = 1
        try:
            try:
                inputs = request.inputs(job, like, keeps_json=True)
            except ValueError:
                # Model quality does not need the input, which may be an image or not captured at all.
                inputs = [None] * len(payloads.split_records(labels[key]))
            outputs = request.outputs(row_count := len(inputs))
            try:
                true_labels = payloads.split_responses(labels[key], row_count)
            except ValueError as error:
                raise ValueError(f"the label cannot be used: {error}") from None
        except ValueError as error:
            job.skip(str(error), request.where, row_count)
            continue

        for row in zip(inputs, outputs, true_labels, strict=True):
            yield *row, request.where

    job.counts["labels without a request"] = len(labels) - len(use_counts)
    job.counts["requests with a repeated id"] = use_counts.total() - len(use_counts)
