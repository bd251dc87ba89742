"""Reads captured requests, and merges them with labels that arrived later."""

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
from ..files import Refusal, files_in, shown
from . import batches, datasets, dates, payloads
from .answers import SAMPLE, Meaning
from .job import Job, Json
from .payloads import Row

# The inference id of our own requests, which are not the endpoint's traffic.
OWN_REQUEST = "cohort-clarify"


@dataclass
class Request:
    record: dict[str, Any]
    where: str

    def part(self, name: str) -> Any:
        return self.record["captureData"].get(name)

    def time(self) -> float | None:
        return dates.seconds(str(self.record["eventMetadata"].get("inferenceTime")))

    def inputs(self, job: Job, like: Json | None, keeps_json: bool = False) -> list[Any]:
        """One item for each row.

        `like`: how the baseline was read. `keeps_json`: JSON is not flattened.
        """
        try:
            rows = rows_of(job, *payloads.body_of(self.part("endpointInput")), like, keeps_json)
            if not rows:
                raise ValueError("it is empty")
        except (ValueError, Refusal) as error:
            raise ValueError(f"the request cannot be used: {without_numbers(error)}") from None
        return rows

    def outputs(self, rows: int) -> list[Any]:
        try:
            return payloads.answers(payloads.decode(self.part("endpointOutput")), rows)
        except ValueError as error:
            raise ValueError(f"the answer cannot be used: {error}") from None


def without_numbers(error: Exception) -> str:
    """The same mistake in other rows is counted as one reason."""
    return re.sub(r"(?<![A-Za-z0-9-])[0-9]+", "N", str(error))[:200]


def rows_of(
    job: Job, body: bytes, content_type: str, like: Json | None, keeps_json: bool
) -> list[Any]:
    if body.startswith(payloads.NPY) or "libsvm" in content_type:
        return payloads.records(payloads.parse(body, content_type))
    if payloads.is_json(body, content_type) and not (like and like.get("is_of_model")):
        # A user's model can take any JSON. Each value inside becomes a column.
        records = payloads.records(payloads.parse(body, content_type))
        if keeps_json or not like:
            return records
        flat = [payloads.flatten(it, keeps_types=True) for it in records]
        body, content_type = json.dumps(flat).encode(), "application/json"
    found = reader.parse(body, content_type, is_lenient=True, like=like)
    if (
        not like
        and found.layout["has_header"]
        and all(it["type"] == "text" for it in found.columns)
    ):
        # Nothing tells a header from a row of texts, and few requests have one.
        found = reader.parse(body, content_type, is_lenient=True, header=False)
    for note in found.notes if len(job.notes) < payloads.MOST_NOTES else ():
        job.note(f"In a request: {note}")
    is_unnamed = not found.layout["has_header"] and found.names[:1] == ["_c0"]
    if is_unnamed and found.names == datasets.positions(len(found.names)):
        return list(found.cells)
    return [dict(zip(found.names, row, strict=True)) for row in found.cells]


def requests(job: Job, files: Sequence[Path]) -> Iterator[Request]:
    read = batches.as_captured if job.get("dataset_has_ids") else datasets.documents
    for record, where in read(job, files):
        if not isinstance(record, dict) or not isinstance(record.get("captureData"), dict):
            job.skip("the line has no `captureData`", where)
            continue
        if not isinstance(record.get("eventMetadata"), dict):
            record["eventMetadata"] = {}
        if record["eventMetadata"].get("inferenceId") != OWN_REQUEST:
            yield Request(record, where)


def with_meaning(
    job: Job, files: Sequence[Path], meaning: Meaning, like: Json | None
) -> Iterator[Request]:
    """The requests, after the first ones have shown what the answers mean."""
    found = requests(job, files)
    first, answers = list(itertools.islice(found, SAMPLE)), list[Any]()
    for request in first:
        with contextlib.suppress(ValueError):
            if len(answers) < SAMPLE:
                answers += request.outputs(len(request.inputs(job, like, keeps_json=True)))
    meaning.learn(answers)
    return itertools.chain(first, found)


def inference_record(request: Request) -> SimpleNamespace:
    """What SageMaker passes to `preprocess_handler`."""

    def part(name: str) -> SimpleNamespace | None:
        found = request.part(name)
        keys = ("encoding", "data", "observedContentType", "mode")
        return SimpleNamespace(**{key: found.get(key) for key in keys}) if found else None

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


def preprocessed(handler: Callable[..., Any], argument: Any) -> list[Row]:
    """The rows that the user's handler makes of one record. It may return none."""
    try:
        result = handler(argument)
    except Exception as error:  # noqa: BLE001 - the user's code
        text = without_numbers(error)
        raise ValueError(f"preprocess_handler raised {type(error).__name__}: {text}") from None
    rows = result if isinstance(result, list) else [result]
    if not all(isinstance(row, dict) for row in rows):
        raise ValueError("preprocess_handler must return a dict or a list of dicts")
    return [dict(payloads.leaves(row, "")) for row in rows]


def read_labels(job: Job, source: Path) -> dict[str, Any]:
    """By id, the document with the labels of a request. The last one in the last file counts."""
    labels: dict[str, Any] = {}
    job.counts.update({"repeated labels": 0, "corrected labels": 0})
    for key, document in label_records(job, files_in(source)):
        if key in labels:
            job.counts["repeated labels" if labels[key] == document else "corrected labels"] += 1
        labels[key] = document
    return labels


def label_records(job: Job, files: Sequence[Path]) -> Iterator[tuple[str, Any]]:
    for file in files:
        if file.name.removesuffix(".gz").endswith(".csv"):
            table = datasets.read(job, file, datasets.Format("csv", False), rest="text")
            if len(table.columns) not in (0, 2):
                raise Refusal(f"{shown(file.name)} must have two columns: the id and the label")
            for index, (key, label) in enumerate(job.database.rows(table) if table.rows else ()):
                if index or not str(key).lower().endswith("id"):
                    yield str(key).strip(), [[label]]
            continue
        for record, where in datasets.documents(job, [file]):
            try:
                key = str(record["eventMetadata"]["eventId"])
                document = payloads.decode(record["groundTruthData"])
            except (KeyError, TypeError):
                job.skip("a label needs `groundTruthData` and `eventMetadata.eventId`", where)
            except ValueError as error:
                job.skip(f"the label cannot be used: {error}", where)
            else:
                yield key, document


def labelled(
    job: Job, files: Sequence[Path], meaning: Meaning, like: Json | None = None
) -> Iterator[tuple[Any, Any, Any, str]]:
    """The input, answer and label of each row that has a label, and where it is."""
    source = job.get("ground_truth_source")
    if source is None:
        raise Refusal("captured requests have no labels: set ground_truth_source")
    labels, uses = read_labels(job, Path(source)), Counter[str]()
    job.counts["requests without a label"] += 0
    for request in with_meaning(job, files, meaning, like):
        ids = [request.record["eventMetadata"].get(name) for name in ("inferenceId", "eventId")]
        key = next((str(it) for it in ids if it is not None and str(it) in labels), None)
        if key is None:
            job.counts["requests without a label"] += 1
            continue
        uses[key] += 1
        rows = 1
        try:
            try:
                inputs = request.inputs(job, like, keeps_json=True)
            except ValueError:
                # Model quality needs no input, which may be an image, or not captured.
                inputs = [None] * len(payloads.records(labels[key]))
            outputs = request.outputs(rows := len(inputs))
            try:
                truths = payloads.answers(labels[key], rows)
            except ValueError as error:
                raise ValueError(f"the label cannot be used: {error}") from None
        except ValueError as error:
            job.skip(str(error), request.where, rows)
            continue
        for row in zip(inputs, outputs, truths, strict=True):
            yield *row, request.where
    job.counts["labels without a request"] = len(labels) - len(uses)
    job.counts["requests with a repeated id"] = uses.total() - len(uses)
