"""Reads the output of batch transforms whose records have inference ids."""

import csv
import io
import json
import re
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from ..files import Refusal, opened, shown
from . import datasets
from .job import Job

ID, TIME, OUTPUT = "SageMakerInferenceId", "SageMakerInferenceTime", "SageMakerOutput"
UUID = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}")
# The id of a record, its answers, and where it is.
Record = tuple[Any, Any, str]


def as_captured(job: Job, files: Sequence[Path]) -> Iterator[tuple[Any, str]]:
    """Each record as an endpoint would have captured its answer, with where it is."""
    kind = datasets.format_of(job, files).kind
    if kind not in ("csv", "json"):
        raise Refusal(f"dataset_format is {shown(kind)}: only CSV and JSON have inference ids")
    for key, answer, where in of_csv(files) if kind == "csv" else of_json(job, files):
        if not UUID.fullmatch(str(key)):
            job.skip("it has no inference id: check GenerateInferenceId and DatasetFormat", where)
            continue
        parts = {"endpointOutput": {"data": json.dumps(answer), "encoding": "JSON"}}
        yield {"captureData": parts, "eventMetadata": {"inferenceId": key}}, where


def of_csv(files: Sequence[Path]) -> Iterator[Record]:
    # A joined cell can be as long as a request.
    csv.field_size_limit(1 << 30)
    for file in files:
        with opened(file) as stream:
            rows = csv.reader(io.TextIOWrapper(stream, "utf-8", "replace", ""))
            for row in filter(None, rows):
                key = row[-2] if row[:-2] else None
                yield key, [row[:-2]], f"{file.name}, line {rows.line_num}"


def of_json(job: Job, files: Sequence[Path]) -> Iterator[Record]:
    # A path can begin at the record, or at the answer in it.
    paths = [job.get(it) or "" for it in ("inference_attribute", "probability_attribute")]
    is_whole = any(OUTPUT in it and "[*]" not in it for it in paths)
    for record, where in datasets.documents(job, files):
        own = record if isinstance(record, dict) else {}
        key, _ = own.pop(ID, None), own.pop(TIME, None)
        yield key, [own] if is_whole else own.get(OUTPUT, own), where
