"""Runs a query on Amazon Athena, and exports its result to a file."""

import csv
import io
import itertools
import re
import signal
import sys
import threading
import time
import zoneinfo
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path
from typing import Any
from urllib.parse import unquote, urlsplit

from .. import aws, iso
from ..files import InputError, format_value
from .databases import build_query, write_csv

Row = Sequence[str | None]
# Column types by Athena's type name. The table reader infers those of whole decimals, which may
# exceed 64 bits. All other types are text.
COLUMN_TYPES = {
    **dict.fromkeys(("tinyint", "smallint", "integer", "int", "bigint"), "integer"),
    **dict.fromkeys(("float", "real", "double", "decimal"), "number"),
    "boolean": "boolean",
    "date": "date",
    "timestamp": "timestamp",
    "timestamp with time zone": "timestamp",
}
MAX_POLL_SECONDS = 2.0
PAGE_ROWS = 1000


def copy_athena(
    uri: str, options: Mapping[str, Any], limit: int | None, destination: Path
) -> dict[str, str]:
    """Exports to CSV with a header. Returns the column types."""
    with aws.explain_errors("Athena"):
        client = aws.create_client("athena", options)
        execution = run_query(client, build_request(uri, options, limit))
        execution_id = execution["QueryExecutionId"]
        first_page = client.get_query_results(QueryExecutionId=execution_id, MaxResults=1)
        columns = first_page["ResultSet"]["ResultSetMetadata"]["ColumnInfo"]

        # The result file is far faster to read than pages. A workgroup with managed results has none.
        location = execution.get("ResultConfiguration", {}).get("OutputLocation")
        rows = read_file(location, options) if location else read_pages(client, execution_id)

        # In both forms, the first row is the header.
        data_rows = itertools.islice(rows, 1, None if limit is None else limit + 1)
        write_csv(destination, [it["Name"] for it in columns], resolve_zones(data_rows, columns))

    return {
        it["Name"]: COLUMN_TYPES.get(it["Type"], "text")
        for it in columns
        if it["Type"] != "decimal" or it.get("Scale")
    }


def build_request(uri: str, options: Mapping[str, Any], limit: int | None) -> dict[str, Any]:
    query = build_query(options, limit)
    # Athena has no read-only mode, so refuse statements such as DROP and INSERT.
    if not re.match(r"(?is)(\s|\(|--[^\n]*\n|/\*((?!\*/).)*\*/)*(SELECT|WITH|VALUES)\b", query):
        raise InputError(f"the query is {format_value(query)}: expected a SELECT")

    request: dict[str, Any] = {
        "QueryString": query,
        "WorkGroup": options.get("workgroup", "primary"),
    }
    context = {"Database": unquote(urlsplit(uri).netloc), "Catalog": options.get("catalog")}
    if any(context.values()):
        request["QueryExecutionContext"] = {key: value for key, value in context.items() if value}
    if "results" in options:
        request["ResultConfiguration"] = {"OutputLocation": options["results"]}
    return request


def run_query(client: Any, request: Mapping[str, Any]) -> dict[str, Any]:
    """Starts a query, and returns its description once it has succeeded."""
    execution_id = client.start_query_execution(**request)["QueryExecutionId"]
    delay = 0.1
    with cancel_if_abandoned(client, execution_id):
        while True:
            response = client.get_query_execution(QueryExecutionId=execution_id)
            execution: dict[str, Any] = response["QueryExecution"]
            if execution["Status"]["State"] not in ("QUEUED", "RUNNING"):
                break
            time.sleep(delay)
            delay = min(2 * delay, MAX_POLL_SECONDS)

    status = execution["Status"]
    if status["State"] != "SUCCEEDED":
        reason = " ".join(status.get("StateChangeReason", status["State"]).split())[:500]
        raise InputError(f"Athena: query {execution_id} has not succeeded: {reason}")
    return execution


@contextmanager
def cancel_if_abandoned(client: Any, execution_id: str) -> Iterator[None]:
    """Cancels a query after an error or SIGTERM in the block, because it would still cost money."""
    with ExitStack() as stack:
        # Only the main thread can handle signals.
        if threading.current_thread() is threading.main_thread():
            handler = signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))
            stack.callback(signal.signal, signal.SIGTERM, handler)

        try:
            yield
        except BaseException:
            with suppress(Exception):
                client.stop_query_execution(QueryExecutionId=execution_id)
            raise


def read_file(location: str, options: Mapping[str, Any]) -> Iterator[Row]:
    bucket, _, key = location.removeprefix("s3://").partition("/")
    body = aws.create_client("s3", options).get_object(Bucket=bucket, Key=key)["Body"]
    with closing(io.TextIOWrapper(body, encoding="utf-8", newline="")) as lines:
        try:
            # In a result with one column, NULL is a blank line.
            yield from (row or [""] for row in csv.reader(lines))
        except (csv.Error, UnicodeError) as error:
            raise InputError(f"cannot read Athena's result {location}: {error}") from None


def read_pages(client: Any, execution_id: str) -> Iterator[Row]:
    pages = client.get_paginator("get_query_results").paginate(
        QueryExecutionId=execution_id, PaginationConfig={"PageSize": PAGE_ROWS}
    )
    for page in pages:
        for row in page["ResultSet"]["Rows"]:
            yield [cell.get("VarCharValue") for cell in row["Data"]]


def resolve_zones(rows: Iterable[Row], columns: Sequence[Mapping[str, Any]]) -> Iterator[Row]:
    """Replaces the zone names in timestamps by UTC offsets, which the table reader understands."""
    zoned = [index for index, it in enumerate(columns) if it["Type"] == "timestamp with time zone"]
    for row in rows:
        cells = list(row)
        for index in zoned:
            cells[index] = with_offset(text) if (text := cells[index]) else None
        yield cells


def with_offset(text: str) -> str:
    """Converts a time such as `2024-01-31 12:00:00.000 Europe/Berlin` to ISO 8601."""
    local_time, _, zone = text.rpartition(" ")
    if zone == "UTC" or zone.startswith(("+", "-")):
        return local_time + zone.replace("UTC", "+00:00")

    try:
        moment = iso.parse_datetime(local_time).replace(tzinfo=zoneinfo.ZoneInfo(zone))
    except (ValueError, zoneinfo.ZoneInfoNotFoundError):
        raise InputError(
            f"cannot read the time {format_value(text)}: select it AT TIME ZONE 'UTC'"
        ) from None

    if moment.utcoffset() != moment.replace(fold=1).utcoffset():
        raise InputError(
            f"the time {format_value(text)} is ambiguous, because the clocks change in that hour: "
            "select it AT TIME ZONE 'UTC'"
        )
    return moment.isoformat(" ")
