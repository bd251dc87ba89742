"""Pages forward and backward through the log of the job `loud` (see logs.rs), and searches it."""

from itertools import chain

import boto3

logs = boto3.client("logs")
LOG_GROUP = {"logGroupName": "/aws/sagemaker/TrainingJobs"}
EXPECTED_LINES = [f"line {number}" for number in range(10_000)] + ["late 1", "other", "late 2"]


def collect_pages(operation, member, size, **request):
    paginator = logs.get_paginator(operation)
    responses = paginator.paginate(PaginationConfig={"PageSize": size}, **LOG_GROUP, **request)
    return [entry for page in responses for entry in page[member]]


def read(token, **request):
    """Yields all pages in one direction, until the pagination token repeats."""
    request = {"logStreamName": stream_names[0], "limit": 4_000, **LOG_GROUP, **request}
    while True:
        page = logs.get_log_events(**request)
        yield page["events"]
        if page[token] == request.get("nextToken"):
            return
        request["nextToken"] = page[token]


def search(pattern, **request):
    events = collect_pages("filter_log_events", "events", 3, filterPattern=pattern, **request)
    assert len({event["eventId"] for event in events}) == len(events), events
    assert sorted(events, key=lambda event: event["timestamp"]) == events, events
    return [event["message"] for event in events]


streams = collect_pages("describe_log_streams", "logStreams", 1, logStreamNamePrefix="loud/")
stream_names = [stream["logStreamName"] for stream in streams]
assert [name.rsplit("-", 1)[0] for name in stream_names] == ["loud/algo-1", "loud/algo-2"], (
    stream_names
)

events = list(chain(*read("nextForwardToken", startFromHead=True)))
assert [event["message"] for event in events][-len(EXPECTED_LINES) :] == EXPECTED_LINES
assert list(chain(*reversed(list(read("nextBackwardToken"))))) == events
first_timestamp = events[0]["timestamp"]
last_timestamp = events[-1]["timestamp"]
assert (streams[0]["firstEventTimestamp"], streams[0]["lastEventTimestamp"]) == (
    first_timestamp,
    last_timestamp,
)
late_events = list(chain(*read("nextForwardToken", startFromHead=True, startTime=last_timestamp)))
assert late_events == [event for event in events if event["timestamp"] >= last_timestamp], (
    late_events
)

assert sorted(search('"line 999" -9995')) == sorted(
    2 * [EXPECTED_LINES[999], *EXPECTED_LINES[9990:9995], *EXPECTED_LINES[9996:10_000]]
)
assert (
    search("?other ?late", logStreamNames=stream_names[:1], endTime=last_timestamp)
    == EXPECTED_LINES[-3:]
)
assert search("%^line 4[27]$%", logStreamNamePrefix=stream_names[1]) == ["line 42", "line 47"]

for invalid_args in {"filterPattern": "{ $.level = 1 }"}, {"nextToken": "1"}:
    try:
        raise AssertionError(logs.filter_log_events(**LOG_GROUP, **invalid_args))
    except logs.exceptions.InvalidParameterException:
        pass
