"""Reads the shards of a Kinesis stream in order, from positions that can be saved."""

import hashlib
import sys
import time
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any

from botocore import exceptions

Json = dict[str, Any]
# Kinesis allows each shard five reads a second, for all of its consumers together.
BUSY_POLL_SECONDS = 0.25
IDLE_POLL_SECONDS = 1.0
MAX_BACKOFF_SECONDS = 30.0
MAX_RECORDS = 5000
THROTTLING_CODES = (
    "ProvisionedThroughputExceededException",
    "LimitExceededException",
    "KMSThrottlingException",
    "ThrottlingException",
)
# The first bytes of a record in which the Kinesis Producer Library has packed several events.
AGGREGATE_MAGIC = b"\xf3\x89\x9a\xc2"
MD5_BYTES = 16
# The protobuf field number of `AggregatedRecord.records`, and also of `Record.data`.
PAYLOAD_FIELD = 3


@dataclass
class ShardPosition:
    # The sequence number of the last record that was handled.
    sequence: str | None = None
    # Every record that arrived before this time, in seconds since 1970, was handled.
    read_until: float | None = None
    # Whether the shard is closed, and all of its records were handled.
    is_finished: bool = False


@dataclass(frozen=True)
class Batch:
    records: list[Json]
    # The shard's position after these records.
    position: ShardPosition
    next_iterator: str | None
    behind_seconds: float


def is_temporary(error: Exception) -> bool:
    if isinstance(error, exceptions.ClientError):
        status = error.response.get("ResponseMetadata", {}).get("HTTPStatusCode", 0)
        return error_code(error) in THROTTLING_CODES or status >= 500
    return isinstance(error, (exceptions.ConnectionError, exceptions.HTTPClientError))


def error_code(error: Exception) -> str:
    return str(getattr(error, "response", {}).get("Error", {}).get("Code", ""))


class Stream:
    def __init__(self, client: Any, name_or_arn: str) -> None:
        self.client = client
        address_key = "StreamARN" if name_or_arn.startswith("arn:") else "StreamName"
        description = client.describe_stream_summary(**{address_key: name_or_arn})
        summary = description["StreamDescriptionSummary"]

        self.arn: str = summary["StreamARN"]
        self.created: float = summary["StreamCreationTimestamp"].timestamp()
        self.retention_seconds: int = summary["RetentionPeriodHours"] * 3600
        # Only an ARN reaches the stream of another account.
        self.arn_argument = {"StreamARN": self.arn} if address_key == "StreamARN" else {}
        self.address = {"StreamName": summary["StreamName"], **self.arn_argument}

    def list_shards(self) -> dict[str, Json]:
        """Returns the open shards, and the closed ones whose records have not expired."""
        page = self.client.list_shards(**self.address)
        shards = page["Shards"]
        # boto3's paginator repeats the stream's name, which Kinesis refuses next to a token.
        while page.get("NextToken"):
            page = self.client.list_shards(NextToken=page["NextToken"], **self.arn_argument)
            shards += page["Shards"]
        return {it["ShardId"]: it for it in shards}


def readable_shards(
    shards: Mapping[str, Json], positions: Mapping[str, ShardPosition]
) -> list[str]:
    """Returns the unfinished shards whose parents are finished, which keeps a key's events in order."""

    def has_records_left(shard_id: str) -> bool:
        return shard_id in shards and not positions.get(shard_id, ShardPosition()).is_finished

    return [
        shard_id
        for shard_id, shard in shards.items()
        if has_records_left(shard_id)
        and not has_records_left(shard.get("ParentShardId", ""))
        and not has_records_left(shard.get("AdjacentParentShardId", ""))
    ]


class ShardReader:
    """Polls one shard. It moves on only when `advance` confirms that a batch was handled."""

    def __init__(self, stream: Stream, shard_id: str, start_seconds: float | None) -> None:
        self.stream = stream
        self.shard_id = shard_id
        self.start_seconds = start_seconds
        self.iterator: str | None = None
        self.failure_count = 0
        # The monotonic time of the next poll.
        self.due = 0.0
        # None until the first batch.
        self.behind_seconds: float | None = None
        self.has_caught_up = False

    def fetch(self, shard: Json, position: ShardPosition) -> Batch | None:
        """Returns the next records, or None after a temporary failure."""
        request_time = time.time()
        try:
            self.iterator = self.iterator or self.create_iterator(position)
            response: Json = {"Records": []}
            if self.iterator:
                response = self.stream.client.get_records(
                    ShardIterator=self.iterator, Limit=MAX_RECORDS, **self.stream.arn_argument
                )
        except (exceptions.BotoCoreError, exceptions.ClientError) as error:
            if error_code(error) == "ExpiredIteratorException":
                self.iterator = None
            elif not is_temporary(error):
                raise
            self.back_off(error)
            return None

        self.failure_count = 0
        return build_batch(response, shard, position, request_time)

    def create_iterator(self, position: ShardPosition) -> str | None:
        start: Json = {"ShardIteratorType": "TRIM_HORIZON"}
        if position.sequence:
            start = {
                "ShardIteratorType": "AFTER_SEQUENCE_NUMBER",
                "StartingSequenceNumber": position.sequence,
            }
        elif self.start_seconds is not None:
            start = {"ShardIteratorType": "AT_TIMESTAMP", "Timestamp": self.start_seconds}

        response = self.stream.client.get_shard_iterator(
            ShardId=self.shard_id, **self.stream.address, **start
        )
        iterator: str | None = response.get("ShardIterator")
        return iterator

    def back_off(self, error: Exception) -> None:
        self.failure_count += 1
        delay = min(BUSY_POLL_SECONDS * 2 ** min(self.failure_count, 10), MAX_BACKOFF_SECONDS)
        self.due = time.monotonic() + delay
        # A single failure is routine.
        if self.failure_count > 1:
            print(f"{self.shard_id}: trying again in {delay:.0f}s: {error}", file=sys.stderr)

    def advance(self, batch: Batch) -> None:
        # An empty batch alone does not mean the end: a shard can have long gaps.
        is_idle = not batch.records and not batch.behind_seconds
        self.iterator = batch.next_iterator
        self.behind_seconds = batch.behind_seconds
        self.has_caught_up |= not batch.behind_seconds and len(batch.records) < MAX_RECORDS
        self.due = time.monotonic() + (IDLE_POLL_SECONDS if is_idle else BUSY_POLL_SECONDS)


def build_batch(response: Json, shard: Json, position: ShardPosition, request_time: float) -> Batch:
    records = response["Records"]
    next_iterator = response.get("NextShardIterator")
    behind_seconds = response.get("MillisBehindLatest", 0) / 1000
    sequence = records[-1]["SequenceNumber"] if records else position.sequence

    last_sequence = shard["SequenceNumberRange"].get("EndingSequenceNumber")
    is_at_end = last_sequence is not None and int(sequence or 0) >= int(last_sequence)
    new_position = ShardPosition(
        sequence, request_time - behind_seconds, is_at_end or not next_iterator
    )
    return Batch(records, new_position, next_iterator, behind_seconds)


def split_events(data: bytes) -> list[bytes]:
    """Returns the events in a record: several if it is an intact aggregate, or else the record itself."""
    body = data[len(AGGREGATE_MAGIC) : -MD5_BYTES]
    if not data.startswith(AGGREGATE_MAGIC):
        return [data]
    if hashlib.md5(body, usedforsecurity=False).digest() != data[-MD5_BYTES:]:
        return [data]

    try:
        return [event for record in payloads(body) for event in payloads(record)] or [data]
    except (IndexError, ValueError):
        return [data]


def payloads(message: bytes) -> Iterator[bytes]:
    """Yields the values of `PAYLOAD_FIELD` in a protobuf message of integers and strings."""
    offset = 0
    while offset < len(message):
        tag, offset = read_varint(message, offset)
        value, offset = read_varint(message, offset)
        field_number, wire_type = divmod(tag, 8)
        # Wire type 0 is an integer. In type 2, `value` is the length of the bytes that follow.
        if wire_type == 0:
            continue
        if wire_type != 2 or offset + value > len(message):
            raise ValueError("malformed protobuf")

        if field_number == PAYLOAD_FIELD:
            yield message[offset : offset + value]
        offset += value


def read_varint(message: bytes, offset: int) -> tuple[int, int]:
    """Returns the integer at `offset`, and the offset after it."""
    value = 0
    for index in range(10):
        byte = message[offset + index]
        value |= (byte & 0x7F) << (7 * index)
        if byte < 0x80:
            return value, offset + index + 1
    raise ValueError("malformed protobuf")
