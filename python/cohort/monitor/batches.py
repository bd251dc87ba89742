"""Reads batch transform output whose records have inference IDs."""

import csv
import io
import json
import re
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from ..files import InputError, format_value, open_decompressed
from . import datasets
from .job import Job

ID_FIELD = "SageMakerInferenceId"
TIME_FIELD = "SageMakerInferenceTime"
OUTPUT_FIELD = "SageMakerOutput"
UUID = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}")
# (inference ID, responses, location in the file)
Record = tuple[Any, Any, str]


def read_as_captured(job: Job, files: Sequence[Path]) -> Iterator[tuple[Any, str]]:
    """Yields each record in an endpoint's data capture format, with its location."""
    format_name = datasets.format_of(job, files).kind
    if format_name not in ("csv", "json"):
        raise InputError(
            f"dataset_format is {format_value(format_name)}: only CSV and JSON have inference ids"
        )

    for inference_id, response, location in (
        csv_records(files) if format_name == "csv" else json_records(job, files)
    ):
        if not UUID.fullmatch(str(inference_id)):
            job.skip(
                "it has no inference id: check GenerateInferenceId and DatasetFormat", location
            )
            continue
        capture_data = {"endpointOutput": {"data": json.dumps(response), "encoding": "JSON"}}
        yield (
            {"captureData": capture_data, "eventMetadata": {"inferenceId": inference_id}},
            location,
        )


def csv_records(files: Sequence[Path]) -> Iterator[Record]:
    # A cell joined from the input can be as long as a whole request.
    csv.field_size_limit(1 << 30)
    for file in files:
        with open_decompressed(file) as stream:
            rows = csv.reader(io.TextIOWrapper(stream, "utf-8", "replace", ""))
            for row in filter(None, rows):
                # The last two cells are the inference ID and the inference time.
                inference_id = row[-2] if row[:-2] else None
                yield inference_id, [row[:-2]], f"{file.name}, line {rows.line_num}"


def json_records(job: Job, files: Sequence[Path]) -> Iterator[Record]:
    # An attribute path may be relative to the record or to the response inside it.
    paths = [job.get(it) or "" for it in ("inference_attribute", "probability_attribute")]
    needs_whole_record = any(OUTPUT_FIELD in it and "[*]" not in it for it in paths)

    for record, location in datasets.json_documents(job, files):
        fields = record if isinstance(record, dict) else {}
        inference_id = fields.pop(ID_FIELD, None)
        _ = fields.pop(TIME_FIELD, None)
        yield (
            inference_id,
            [fields] if needs_whole_record else fields.get(OUTPUT_FIELD, fields),
            location,
        )
