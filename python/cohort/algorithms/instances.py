"""The JSON of requests, and the answers, that SageMaker's own algorithms have in common."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from typing import Any

from ..serving import formats
from ..serving.formats import CSV, JSON, JSON_LINES, Answer, Refused
from . import recordio
from .recordio import RECORDIO, Record, Tensor


def rows(body: bytes, content_type: str) -> list[Any]:
    """The instances of JSON or JSON Lines."""
    kind = formats.media_type(content_type) or JSON
    if kind not in (JSON, JSON_LINES):
        raise Refused(415, f"found the content type {kind}, expected {JSON} or {JSON_LINES}")
    try:
        if kind == JSON_LINES:
            rows = [json.loads(line) for line in body.splitlines() if line.strip()]
        else:
            rows = json.loads(body)
            rows = rows.get("instances", [rows]) if isinstance(rows, dict) else rows
    except (ValueError, RecursionError) as error:
        raise Refused(400, f"the body is no {kind}: {error}") from None
    if not rows or not isinstance(rows, list):
        raise Refused(400, 'the request has no rows, expected {"instances": [...]}')
    return rows


def features(body: bytes, kind: str) -> Iterator[Tensor]:
    """Those of each instance of JSON or JSON Lines."""
    for number, row in enumerate(rows(body, kind), 1):
        for key in ("data", "features"):
            row = row.get(key, row) if isinstance(row, dict) else row
        own = row if isinstance(row, dict) else {"values": row}
        if not isinstance(own.get("values"), list):
            raise Refused(400, f'instance {number} has no list, expected {{"features": [...]}}')
        yield Tensor(own["values"], own.get("keys", ()), own.get("shape", ()))


def answer(fields: Mapping[str, Any], accept: str) -> Answer:
    """`fields`: arrays with a number or a vector for each row."""
    kind = formats.negotiate(accept, (JSON, JSON_LINES, RECORDIO, CSV))
    rows = list(zip(*(it.tolist() for it in fields.values()), strict=True))
    if kind == CSV:
        return formats.write_csv(rows), CSV
    named = [dict(zip(fields, row, strict=True)) for row in rows]
    if kind == RECORDIO:
        labels = (
            {name: Tensor(it if isinstance(it, list) else [it]) for name, it in row.items()}
            for row in named
        )
        return b"".join(recordio.write(Record({}, it)) for it in labels), RECORDIO
    return write(named, kind)


def write(named: list[Any], kind: str) -> Answer:
    if kind == JSON_LINES:
        return "".join(formats.write_json(row) + "\n" for row in named), JSON_LINES
    return formats.write_json({"predictions": named}), JSON
