"""The request and response formats that SageMaker's built-in algorithms share.

An instance is one input row of a request.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from typing import Any

from ..serving import formats
from ..serving.formats import CSV, JSON, JSON_LINES, EncodedResponse, RequestError
from . import recordio
from .recordio import RECORDIO, Record, Tensor


def parse_instances(body: bytes, content_type: str) -> list[Any]:
    """Parses the instances from a JSON or JSON Lines body."""
    media_type = formats.media_type(content_type) or JSON
    if media_type not in (JSON, JSON_LINES):
        raise RequestError(
            415, f"found the content type {media_type}, expected {JSON} or {JSON_LINES}"
        )

    try:
        if media_type == JSON_LINES:
            rows = [json.loads(line) for line in body.splitlines() if line.strip()]
        else:
            rows = json.loads(body)
            rows = rows.get("instances", [rows]) if isinstance(rows, dict) else rows
    except (ValueError, RecursionError) as error:
        raise RequestError(400, f"the body is not valid {media_type}: {error}") from None

    if not rows or not isinstance(rows, list):
        raise RequestError(400, 'the request has no rows, expected {"instances": [...]}')
    return rows


def parse_features(body: bytes, kind: str) -> Iterator[Tensor]:
    """Yields each instance's features from a JSON or JSON Lines body."""
    for number, row in enumerate(parse_instances(body, kind), 1):
        for key in ("data", "features"):
            row = row.get(key, row) if isinstance(row, dict) else row
        tensor_fields = row if isinstance(row, dict) else {"values": row}
        if not isinstance(tensor_fields.get("values"), list):
            raise RequestError(
                400, f'instance {number} has no list, expected {{"features": [...]}}'
            )
        yield Tensor(
            tensor_fields["values"], tensor_fields.get("keys", ()), tensor_fields.get("shape", ())
        )


def answer(fields: Mapping[str, Any], accept: str) -> EncodedResponse:
    """Encodes predictions in the accepted format. Each field is an array with one scalar or vector per row."""
    media_type = formats.negotiate(accept, (JSON, JSON_LINES, RECORDIO, CSV))
    rows = list(zip(*(it.tolist() for it in fields.values()), strict=True))
    if media_type == CSV:
        return formats.write_csv(rows), CSV

    predictions = [dict(zip(fields, row, strict=True)) for row in rows]
    if media_type == RECORDIO:
        labels = (
            {name: Tensor(it if isinstance(it, list) else [it]) for name, it in row.items()}
            for row in predictions
        )
        return b"".join(recordio.write(Record({}, it)) for it in labels), RECORDIO
    return write(predictions, media_type)


def write(predictions: list[Any], kind: str) -> EncodedResponse:
    if kind == JSON_LINES:
        return "".join(formats.write_json(row) + "\n" for row in predictions), JSON_LINES
    return formats.write_json({"predictions": predictions}), JSON
