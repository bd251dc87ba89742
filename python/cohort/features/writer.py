"""Writes records to a feature group over HTTP, and waits out the cluster's outages."""

import http.client
import itertools
import json
import re
import sys
import time
import uuid
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing
from http import HTTPStatus
from urllib.parse import urlsplit

from ..files import InputError

# The cluster accepts requests of 3 MiB.
MAX_BATCH_BYTES = 2 << 20
TIMEOUT_SECONDS = 60
MAX_BACKOFF_SECONDS = 10
ROW_ERROR = re.compile(r"row (\d+): (.*)", re.DOTALL)


class FeatureWriter:
    def __init__(self, url: str, key: str, group: str) -> None:
        """`url` is the worker's tunnel to the coordinators, on loopback."""
        self.address = urlsplit(url).netloc
        self.path = f"/features/{group}/records"
        self.headers = {"Authorization": f"Bearer {key}", "Content-Type": "application/json"}

    def write(
        self,
        records: Sequence[bytes],
        stream: str,
        positions: Sequence[str],
        reject: Callable[[int, str], None],
    ) -> None:
        """Writes JSON objects in order, except those whose positions in `stream` the group has passed.

        Calls `reject` with the index and the problem of each invalid one.
        """
        # Each record comes with two commas and two quotes.
        sizes = [len(it) + len(at) + 4 for it, at in zip(records, positions, strict=True)]
        for indexes in split_by_size(sizes):
            while indexes and (
                row_error := self.put(
                    [records[it] for it in indexes], stream, [positions[it] for it in indexes]
                )
            ):
                # The group refuses a request as a whole, so send it again without that record.
                row, problem = row_error
                reject(indexes.pop(row - 1), problem)

    def put(
        self, records: Sequence[bytes], stream: str, positions: Sequence[str]
    ) -> tuple[int, str] | None:
        """Returns the number and the problem of an invalid record, or None if all were written."""
        # The key lets the cluster recognize a request that it has applied, but not answered.
        key = uuid.uuid4().hex.encode()
        origin = json.dumps({"name": stream, "positions": positions}, separators=(",", ":"))
        values = (key, origin.encode(), b",".join(records))
        body = b'{"key":"%s","first_row":1,"stream":%s,"put":[%s]}' % values

        for attempt in itertools.count():
            status, message = self.send(body)
            if status < HTTPStatus.INTERNAL_SERVER_ERROR and status != HTTPStatus.TOO_MANY_REQUESTS:
                break
            delay = min(2 ** min(attempt, 10), MAX_BACKOFF_SECONDS)
            print(f"the feature store: trying again in {delay}s: {message}", file=sys.stderr)
            time.sleep(delay)

        if status == HTTPStatus.OK:
            return None
        if status == HTTPStatus.BAD_REQUEST and (match := ROW_ERROR.fullmatch(message)):
            return int(match[1]), match[2]
        raise InputError(f"cannot write to the feature group: {message}")

    def send(self, body: bytes) -> tuple[int, str]:
        """Returns the status of the response, and its error message."""
        connection = http.client.HTTPConnection(self.address, timeout=TIMEOUT_SECONDS)
        try:
            with closing(connection):
                connection.request("PUT", self.path, body, self.headers)
                response = connection.getresponse()
                content = response.read()
        except (OSError, http.client.HTTPException) as error:
            return HTTPStatus.SERVICE_UNAVAILABLE, f"no coordinator has answered: {error}"

        try:
            return response.status, json.loads(content).get("error", "")
        except ValueError:
            return response.status, f"status {response.status}"


def split_by_size(sizes: Sequence[int]) -> Iterator[list[int]]:
    """Yields the indexes of the records for each request."""
    indexes = list[int]()
    byte_count = 0
    for index, size in enumerate(sizes):
        if indexes and byte_count + size > MAX_BATCH_BYTES:
            yield indexes
            indexes = []
            byte_count = 0
        indexes.append(index)
        byte_count += size
    yield indexes
