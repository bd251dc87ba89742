"""Tests the Kinesis consumer against a model of Kinesis, because moto has no real resharding or faults."""

import base64
import hashlib
import json
import time
from datetime import UTC, datetime
from http import HTTPStatus

import pytest
from botocore.exceptions import ClientError, EndpointConnectionError

from cohort.features import kinesis
from cohort.features.follow import Follower
from cohort.features.writer import FeatureWriter
from cohort.files import InputError


def aws_error(code, status=400):
    return ClientError(
        {"Error": {"Code": code}, "ResponseMetadata": {"HTTPStatusCode": status}}, ""
    )


class MockKinesis:
    """Returns two records at a time. None in a shard's records is a gap, which gives an empty batch."""

    def __init__(self):
        self.shards = {}
        self.records = {}
        # The errors for the next calls of `get_records`. None lets a call succeed.
        self.faults = []

    def add_shard(self, name, records, is_closed=False, **parents):
        # As in Kinesis, the last sequence number of a closed shard is not that of a record.
        numbers = {"EndingSequenceNumber": "999999"} if is_closed else {}
        self.shards[name] = {"ShardId": name, "SequenceNumberRange": numbers, **parents}
        self.records[name] = records

    def describe_stream_summary(self, **_):
        summary = {"StreamName": "s", "StreamARN": "arn:s", "RetentionPeriodHours": 24}
        summary["StreamCreationTimestamp"] = datetime(2024, 1, 1, tzinfo=UTC)
        return {"StreamDescriptionSummary": summary}

    def list_shards(self, **request):
        assert len(request) == 1, "a token replaces the stream's name"
        # Children come first, one on each page.
        shards = list(reversed(self.shards.values()))
        index = int(request.get("NextToken", 0))
        token = {"NextToken": str(index + 1)} if index + 1 < len(shards) else {}
        return {"Shards": [shards[index]], **token}

    def get_shard_iterator(self, **request):
        return {
            "ShardIterator": (request["ShardId"], int(request.get("StartingSequenceNumber", 0)))
        }

    def get_records(self, **request):
        if self.faults and (fault := self.faults.pop(0)):
            raise fault

        name, start = request["ShardIterator"]
        entries = list(enumerate(self.records[name], 1))[start : start + 2]
        end = start + len(entries)
        is_at_end = end == len(self.records[name])
        is_finished = is_at_end and self.shards[name]["SequenceNumberRange"]
        return {
            "Records": [
                {"SequenceNumber": str(number), "Data": it} for number, it in entries if it
            ],
            "NextShardIterator": None if is_finished else (name, end),
            "MillisBehindLatest": 0 if is_at_end else 1000,
        }


class MockGroup(FeatureWriter):
    """Like a feature group, refuses a whole request for its first invalid record."""

    def __init__(self):
        super().__init__("http://127.0.0.1:1", "key", "g")
        self.values = []
        self.failures = []
        self.keys = []
        self.positions = {}

    def send(self, body):
        request = json.loads(body)
        self.keys.append(request["key"])
        if self.failures:
            return self.failures.pop(0), "not now"

        for row, record in enumerate(request["put"], 1):
            if set(record) != {"v"}:
                return HTTPStatus.BAD_REQUEST, f"row {row}: there is no such feature"
        name = request["stream"]["name"]
        for record, position in zip(request["put"], request["stream"]["positions"], strict=True):
            if position > self.positions.get(name, ""):
                self.positions[name] = position
                self.values.append(record["v"])
        return HTTPStatus.OK, ""


def events(*values):
    return [None if it is None else json.dumps({"v": it}).encode() for it in values]


@pytest.fixture
def stream():
    return MockKinesis()


@pytest.fixture
def group():
    return MockGroup()


@pytest.fixture
def follow(stream, group, tmp_path, monkeypatch):
    monkeypatch.setattr(kinesis, "BUSY_POLL_SECONDS", 0)
    monkeypatch.setattr(kinesis, "IDLE_POLL_SECONDS", 0)
    monkeypatch.setattr(time, "sleep", lambda _: None)

    def follow(**overrides):
        settings = {"group": "g", "group_created_ms": 1, "start_seconds": None, "once": True}
        settings |= {"without": [], "max_rejected": 10, **overrides}
        follower = Follower(settings, kinesis.Stream(stream, "s"), group, tmp_path, tmp_path)
        follower.run()
        return follower.checkpoint

    return follow


def test_parents_are_read_before_their_children(stream, group, follow):
    stream.add_shard("root", events(1, 2, None, None, None, None, 3), True, ParentShardId="expired")
    stream.add_shard("left", events(4), True, ParentShardId="root")
    stream.add_shard("right", events(*[4] * 9), True, ParentShardId="root")
    stream.add_shard("merged", events(5, 6), ParentShardId="left", AdjacentParentShardId="right")

    assert follow().written == 15
    assert group.values == [1, 2, 3, *[4] * 10, 5, 6]


def test_a_later_run_continues_across_a_split(stream, group, follow):
    stream.add_shard("root", events(1, 2, 3))
    follow()

    stream.add_shard("root", events(1, 2, 3, 4), is_closed=True)
    stream.add_shard("child", events(5), ParentShardId="root")
    assert follow().written == 5
    assert group.values == [1, 2, 3, 4, 5]

    with pytest.raises(InputError, match="--restart"):
        follow(group_created_ms=2)


def test_a_lost_position_repeats_no_record(stream, group, follow, tmp_path):
    stream.add_shard("only", events(*range(9)))
    follow(consumer="first")

    (tmp_path / "position.json").unlink()
    stream.add_shard("only", events(*range(12)))
    assert follow(consumer="first").written == 12
    # A command that continues from a position keeps that position's consumer.
    assert follow(consumer="second").consumer == "first"
    assert group.values == list(range(12))


def test_temporary_faults_lose_and_repeat_nothing(stream, group, follow):
    stream.add_shard("only", events(*range(9)))
    stream.faults = [None, aws_error("ExpiredIteratorException"), None]
    stream.faults += [aws_error("ProvisionedThroughputExceededException")] * 3
    stream.faults += [
        None,
        aws_error("InternalFailure", 500),
        EndpointConnectionError(endpoint_url=""),
    ]
    group.failures = [HTTPStatus.SERVICE_UNAVAILABLE, HTTPStatus.TOO_MANY_REQUESTS]

    follow()
    assert group.values == list(range(9))
    assert not stream.faults
    assert group.keys[0] == group.keys[2] != group.keys[3]


def test_a_refused_write_does_not_move_the_position(stream, group, follow):
    stream.add_shard("only", events(1, 2, 3))
    group.failures = [HTTPStatus.CONFLICT]
    with pytest.raises(InputError, match="cannot write to the feature group: not now"):
        follow()

    stream.faults = [None, aws_error("AccessDeniedException")]
    with pytest.raises(ClientError):
        follow()
    follow()
    assert group.values == [1, 2, 3]


def test_malformed_records_are_reported_and_kept(stream, group, follow, tmp_path, capsys):
    malformed = [b"\xff{", b"[1]", b'{"v": NaN}', b'{"v": "\\ud800"}', b"[" * 100_000, b'{"w": 1}']
    stream.add_shard("only", [*events(1), *malformed, b'{"v": true, "extra": 1}'])

    with pytest.raises(InputError, match="more than 5 records rejected, and only-7-0 is the next"):
        follow(max_rejected=5, without=["extra"])
    checkpoint = follow(without=["extra"])

    assert (checkpoint.written, checkpoint.rejected, group.values) == (2, 6, [1, 1])
    files = sorted((tmp_path / "rejected").iterdir())
    assert [base64.b64decode(json.loads(it.read_text())["base64"]) for it in files] == malformed
    assert "rejected only-7-0: there is no such feature" in capsys.readouterr().err


def test_aggregated_records_are_unpacked(stream, group, follow):
    long_event, short_event = events("x" * 200, "y")
    # A table of partition keys, and two records with an index into it and their data.
    body = b"\x0a\x01k"
    body += b"\x1a\xd6\x01\x08\x00\x1a\xd1\x01" + long_event
    body += b"\x1a\x0e\x08\x00\x1a\x0a" + short_event
    aggregate = kinesis.AGGREGATE_MAGIC + body + hashlib.md5(body).digest()
    stream.add_shard("only", [aggregate, aggregate.replace(b"xx", b"xz")])

    assert follow().rejected == 1
    assert group.values == ["x" * 200, "y"]


def test_expired_records_are_reported(stream, follow, monkeypatch, capsys):
    stream.add_shard("gone", events(1))
    stream.add_shard("kept", events(2))
    follow()
    assert not capsys.readouterr().err

    del stream.shards["gone"]
    two_days_later = time.time() + 2 * 86_400
    monkeypatch.setattr(time, "time", lambda: two_days_later)
    follow()
    warnings = capsys.readouterr().err
    assert "gone has expired before it was read to its end" in warnings
    assert warnings.count("some may have expired unread") == 1
