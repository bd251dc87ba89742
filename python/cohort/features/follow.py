"""Feeds a feature group from a Kinesis stream. The argument is the JSON that `cluster features follow` builds.

A shard's position moves only after the group has acknowledged its records. After a crash, some records are therefore
sent again. The group recognises them by their sequence numbers, and writes each once.
"""

import base64
import json
import os
import signal
import sys
import time
import uuid
from collections.abc import Collection
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any

from .. import aws
from ..files import InputError, format_count, format_value
from .kinesis import (
    Batch,
    Json,
    ShardPosition,
    ShardReader,
    Stream,
    is_temporary,
    readable_shards,
    split_events,
)
from .writer import MAX_BATCH_BYTES, FeatureWriter

POSITION_FILE = "position.json"
# Each response can have 10 MiB.
MAX_CONCURRENT_READS = 8
LIST_SHARDS_SECONDS = 60
REPORT_SECONDS = 10
# How often the position is saved if no record arrives.
IDLE_SAVE_SECONDS = 300


@dataclass
class Checkpoint:
    # The stream and the group, with their creation times, because either can be replaced.
    subject: Json
    # Where shards without a position begin: a time in seconds since 1970, or None for the oldest record.
    start_seconds: float | None
    shards: dict[str, ShardPosition] = field(default_factory=dict)
    written: int = 0
    rejected: int = 0
    # The group remembers what each consumer has written. After `--restart`, there is a new one.
    consumer: str = field(default_factory=lambda: uuid.uuid4().hex)

    def save(self, file: Path) -> None:
        partial_file = file.with_suffix(".partial")
        partial_file.write_text(json.dumps(asdict(self)))
        partial_file.replace(file)


def load_checkpoint(file: Path, initial: Checkpoint) -> Checkpoint:
    if not file.exists():
        return initial

    try:
        values = json.loads(file.read_bytes())
        shards = {name: ShardPosition(**it) for name, it in values.pop("shards").items()}
        checkpoint = Checkpoint(**values, shards=shards)
    except (ValueError, TypeError, KeyError, AttributeError):
        raise InputError("the saved position is damaged: --restart ignores it") from None

    if checkpoint.subject != initial.subject:
        raise InputError(
            "the saved position is of another stream or group, or one of them was created again: "
            "--restart ignores it"
        )
    print(f"continuing after {format_count(checkpoint.written, 'record')}")
    return checkpoint


def encode_record(event: bytes, without: Collection[str]) -> bytes:
    """Converts an event to a record for the feature store. Raises ValueError if it is malformed."""
    try:
        values = json.loads(event)
    except (ValueError, RecursionError) as error:
        raise ValueError(f"expected a JSON object: {error}") from None
    if not isinstance(values, dict):
        raise ValueError(f"found {format_value(json.dumps(values))}, expected a JSON object")  # noqa: TRY004

    # As in a loaded table, true and false are 1 and 0.
    record = {
        name: int(value) if isinstance(value, bool) else value
        for name, value in values.items()
        if name not in without
    }
    encoded = json.dumps(record, ensure_ascii=False, allow_nan=False).encode()
    if len(encoded) > MAX_BATCH_BYTES:
        raise ValueError(f"the record has {len(encoded):,} bytes, more than fit into a request")
    return encoded


class RejectedEvents:
    """Keeps each invalid event in a file. An event that is read again replaces its own file."""

    def __init__(self, folder: Path, limit: int) -> None:
        self.folder = folder
        self.limit = limit
        self.names = {it.stem for it in folder.glob("*.json")}

    def add(self, name: str, event: bytes, problem: str) -> None:
        if name not in self.names and len(self.names) >= self.limit:
            raise InputError(
                f"more than {format_count(self.limit, 'record')} rejected, and {name} is the next: "
                f"{problem}; change the group, use --without, or raise --max-rejected"
            )

        content = {"problem": problem, "base64": base64.b64encode(event).decode()}
        self.folder.mkdir(exist_ok=True)
        (self.folder / f"{name}.json").write_text(json.dumps(content))
        self.names.add(name)
        print(f"warning: rejected {name}: {problem}", file=sys.stderr)


class Follower:
    def __init__(
        self, settings: Json, stream: Stream, writer: FeatureWriter, folder: Path, output: Path
    ) -> None:
        self.settings = settings
        self.stream = stream
        self.writer = writer
        self.rejected_events = RejectedEvents(output / "rejected", settings["max_rejected"])

        subject = {key: settings[key] for key in ("group", "group_created_ms")}
        subject |= {"stream": stream.arn, "stream_created": int(stream.created)}
        self.file = folder / POSITION_FILE
        initial = Checkpoint(subject, settings["start_seconds"])
        # The command's own id also covers a crash before the first checkpoint reaches the store.
        initial.consumer = settings.get("consumer", initial.consumer)
        self.checkpoint = load_checkpoint(self.file, initial)

        self.shards: dict[str, Json] = {}
        self.readers: dict[str, ShardReader] = {}
        # The monotonic times of the next periodic tasks.
        self.listing_due = 0.0
        self.report_due = 0.0
        self.save_due = 0.0
        self.last_report = ""
        self.is_stopping = False

    def stop(self, *_signal_details: object) -> None:
        """Ends `run` after the current batches, so that the next start repeats no record."""
        self.is_stopping = True

    def run(self) -> None:
        # A later command must continue as the same consumer, even if the first batch fails.
        self.checkpoint.save(self.file)
        with ThreadPoolExecutor(MAX_CONCURRENT_READS) as pool:
            while not self.is_stopping:
                is_listed = time.monotonic() < self.listing_due or self.update_shards()
                readers = sorted(self.readers.values(), key=lambda it: it.due)
                if self.settings["once"] and is_listed and self.has_caught_up():
                    break

                time.sleep(min(max(readers[0].due - time.monotonic(), 0), 1) if readers else 1)
                due_readers = [it for it in readers if it.due <= time.monotonic()]
                due_readers = due_readers[:MAX_CONCURRENT_READS]
                for reader, batch in zip(
                    due_readers, pool.map(self.fetch, due_readers), strict=True
                ):
                    if batch:
                        self.handle(reader, batch)

                if time.monotonic() >= self.report_due:
                    self.report()

        self.checkpoint.save(self.file)
        self.report()

    def has_caught_up(self) -> bool:
        # A closed shard must be finished, so that its children are read too.
        return all(
            reader.has_caught_up
            and "EndingSequenceNumber" not in self.shards[name]["SequenceNumberRange"]
            for name, reader in self.readers.items()
        )

    def update_shards(self) -> bool:
        """Starts a reader for each shard that is next in line. Returns False after a temporary failure."""
        try:
            self.shards = self.stream.list_shards()
        except Exception as error:
            if not is_temporary(error):
                raise
            print(f"cannot list the shards, trying again: {error}", file=sys.stderr)
            time.sleep(1)
            return False
        self.listing_due = time.monotonic() + LIST_SHARDS_SECONDS

        positions = self.checkpoint.shards
        for name in [it for it in positions if it not in self.shards]:
            if not positions.pop(name).is_finished:
                print(f"warning: {name} has expired before it was read to its end", file=sys.stderr)

        start_seconds = self.checkpoint.start_seconds
        self.readers = {
            name: self.readers.get(name) or ShardReader(self.stream, name, start_seconds)
            for name in readable_shards(self.shards, positions)
        }
        return True

    def fetch(self, reader: ShardReader) -> Batch | None:
        position = self.checkpoint.shards.get(reader.shard_id, ShardPosition())
        return reader.fetch(self.shards[reader.shard_id], position)

    def handle(self, reader: ShardReader, batch: Batch) -> None:
        shard_id = reader.shard_id
        self.warn_if_expired(shard_id)
        written_count, rejected_count = self.write(shard_id, batch.records)

        self.checkpoint.shards[shard_id] = batch.position
        self.checkpoint.written += written_count
        self.checkpoint.rejected += rejected_count
        if batch.records or batch.position.is_finished or time.monotonic() >= self.save_due:
            self.checkpoint.save(self.file)
            self.save_due = time.monotonic() + IDLE_SAVE_SECONDS

        reader.advance(batch)
        if batch.position.is_finished:
            del self.readers[shard_id]
            self.listing_due = 0

    def warn_if_expired(self, shard_id: str) -> None:
        """Kinesis skips expired records without an error, so compare the times."""
        read_until = self.checkpoint.shards.get(shard_id, ShardPosition()).read_until
        oldest_kept = time.time() - self.stream.retention_seconds
        # A reader that starts at the oldest record is always close to that limit.
        if read_until is not None and read_until < oldest_kept - IDLE_SAVE_SECONDS:
            since = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(read_until))
            print(
                f"warning: {shard_id} was read up to {since}, but the stream keeps records for only "
                f"{self.stream.retention_seconds // 3600} hours, so some may have expired unread",
                file=sys.stderr,
            )

    def write(self, shard_id: str, kinesis_records: list[Json]) -> tuple[int, int]:
        """Writes the valid events, and keeps the others. Returns the numbers of both."""
        events = [
            (record["SequenceNumber"], index, event)
            for record in kinesis_records
            for index, event in enumerate(split_events(record["Data"]))
        ]
        rejected_names = []

        def reject(name: str, event: bytes, problem: str) -> None:
            self.rejected_events.add(name, event, problem)
            rejected_names.append(name)

        parsed_events = []
        records = []
        positions = []
        for number, index, event in events:
            name = f"{shard_id}-{number}-{index}"
            try:
                records.append(encode_record(event, self.settings["without"]))
                parsed_events.append((name, event))
                # With its length in front, a number sorts correctly as text.
                positions.append(f"{len(number):03}-{number}-{index:08}")
            except ValueError as error:
                reject(name, event, str(error))

        self.writer.write(
            records,
            f"{self.checkpoint.consumer}/{shard_id}",
            positions,
            lambda index, problem: reject(*parsed_events[index], problem),
        )
        return len(events) - len(rejected_names), len(rejected_names)

    def report(self) -> None:
        self.report_due = time.monotonic() + REPORT_SECONDS
        checkpoint = self.checkpoint
        behind_seconds = max((it.behind_seconds or 0 for it in self.readers.values()), default=0)
        text = (
            f"{format_count(checkpoint.written, 'record')} written, {checkpoint.rejected:,} rejected, "
            f"{format_count(len(self.readers), 'shard')}, {behind_seconds:,.0f}s behind"
        )
        if text == self.last_report:
            return
        self.last_report = text
        print(text)

        if path := os.environ.get("CLUSTER_METRICS_FILE"):
            point = {
                "step": checkpoint.written + checkpoint.rejected,
                "written": checkpoint.written,
                "rejected": checkpoint.rejected,
                "behind_seconds": behind_seconds,
            }
            with open(path, "a") as file:
                file.write(json.dumps(point) + "\n")


def connect(settings: Json, cluster_url: str) -> Any:
    if settings["stream"].startswith("arn:") and settings["stream"].count(":") >= 5:
        settings = {**settings, "region": settings["region"] or settings["stream"].split(":")[3]}

    # With roles on, a command without keys of its own gets those for the cluster's API.
    if aws.configured_endpoint("kinesis", settings) == cluster_url:
        raise InputError(f"the command has no AWS credentials for Kinesis: {aws.KEYS_HINT}")
    return aws.create_client("kinesis", settings, attempts=3)


def main() -> None:
    settings = json.loads(sys.argv[1])
    environment = os.environ
    if not (url := environment.get("COHORT_FEATURES_URL")):
        sys.exit("error: this worker cannot reach the cluster's HTTP port: see http.listen")

    writer = FeatureWriter(url, environment["COHORT_FEATURES_KEY"], settings["group"])
    folder = Path(environment["CLUSTER_CHECKPOINT_DIR"])
    output = Path(environment["CLUSTER_OUTPUT_DIR"])
    try:
        with aws.explain_errors("Kinesis"):
            stream = Stream(connect(settings, url), settings["stream"])
            follower = Follower(settings, stream, writer, folder, output)
            signal.signal(signal.SIGTERM, follower.stop)
            follower.run()
    except InputError as error:
        sys.exit(f"error: {error}")

    # A drained host must not make the command look complete.
    if follower.is_stopping:
        sys.exit(128 + signal.SIGTERM)


if __name__ == "__main__":
    main()
