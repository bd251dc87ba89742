//! Implements CloudWatch Logs for job and endpoint output, with one stream per process. Requests
//! are translated to the range reads and searches behind `cluster logs`.
//!
//! A line's position is `(generation, sequence number)`. The generation increases when the process
//! restarts. A gap marker is a placeholder line for output that cannot be read.

mod pattern;
mod streams;

use std::collections::{BTreeMap, VecDeque};

use api::pb::{LogLine, LogsRequest};
use serde_json::{Value, json};
use tokio_stream::StreamExt;

use self::streams::{LogStream, list_streams, stream_not_found};
use crate::context::ApiContext;
use crate::error::{ApiError, Result};

/// The maximum number of log lines in a response.
const MAX_PAGE_EVENTS: usize = 10_000;
/// The maximum total size of the lines in a response.
const MAX_PAGE_BYTES: usize = 1 << 20;
/// The maximum number of streams in a response.
const MAX_PAGE_STREAMS: usize = 50;

pub(crate) async fn handle_operation(
    api: &ApiContext,
    operation: &str,
    request: &Value,
) -> Result<Value> {
    match operation {
        "DescribeLogStreams" => describe_log_streams(api, request).await,
        "GetLogEvents" => get_log_events(api, request).await,
        "FilterLogEvents" => filter_log_events(api, request).await,
        other => Err(ApiError::new(
            "UnknownOperationException",
            format!("the CloudWatch Logs operation `{other}` is not available here"),
        )),
    }
}

async fn describe_log_streams(api: &ApiContext, request: &Value) -> Result<Value> {
    let mut log_streams =
        list_streams(api, request, string_field(request, "logStreamNamePrefix")).await?;
    let event_time = |stream: &LogStream, is_last: bool| {
        let logs_request =
            LogsRequest { tail: is_last.then_some(1), ..stream.scope_request(Default::default()) };
        async move {
            Ok::<_, ApiError>(read_page(api, logs_request, 1).await?.front().map(|l| l.time_ms))
        }
    };

    if request["orderBy"] == "LastEventTime" {
        let mut streams_by_time = Vec::new();
        for stream in log_streams {
            streams_by_time.push((event_time(&stream, true).await?, stream));
        }
        streams_by_time.sort_by_key(|(time, _)| *time);
        log_streams = streams_by_time.into_iter().map(|(_, stream)| stream).collect();
    }
    if request["descending"] == true {
        log_streams.reverse();
    }

    // The pagination token is the name of the previous page's last stream.
    let start = match string_field(request, "nextToken") {
        "" => 0,
        last_name => {
            1 + log_streams
                .iter()
                .position(|stream| stream.name == last_name)
                .ok_or_else(bad_token)?
        }
    };
    let end = log_streams.len().min(start + page_limit(request, MAX_PAGE_STREAMS));

    let mut descriptions = Vec::new();
    for stream in &log_streams[start..end] {
        let mut description =
            json!({ "logStreamName": stream.name, "creationTime": stream.created_ms });
        let (first, last) = tokio::try_join!(event_time(stream, false), event_time(stream, true))?;
        if let Some((first, last)) = first.zip(last) {
            description["firstEventTimestamp"] = first.into();
            description["lastEventTimestamp"] = last.into();
            description["lastIngestionTime"] = last.into();
        }
        descriptions.push(description);
    }

    let mut response = json!({ "logStreams": descriptions });
    if end < log_streams.len() {
        response["nextToken"] = log_streams[end - 1].name.as_str().into();
    }
    Ok(response)
}

/// Handles `GetLogEvents`. A token has the form `direction/generation/sequence`. Clients stop when
/// they receive the token that they sent.
async fn get_log_events(api: &ApiContext, request: &Value) -> Result<Value> {
    let name = string_field(request, "logStreamName").to_lowercase();
    let log_stream =
        list_streams(api, request, &name).await?.into_iter().find(|stream| stream.name == name);
    let since_ms = time_field(request, "startTime");
    let until_ms = time_field(request, "endTime");
    let time_range =
        LogsRequest { since_ms: since_ms.unwrap_or(0), until_ms, ..Default::default() };
    let base_request = log_stream.ok_or_else(stream_not_found)?.scope_request(time_range);

    let (is_forward, cursor) = match string_field(request, "nextToken").split_once('/') {
        None if string_field(request, "nextToken").is_empty() => {
            (request["startFromHead"] == true, None)
        }
        Some((direction @ ("f" | "b"), cursor)) => {
            (direction == "f", Some(parse_position(cursor)?))
        }
        _ => return Err(bad_token()),
    };

    let limit = page_limit(request, MAX_PAGE_EVENTS);
    let (generation, sequence) = cursor.unwrap_or_default();
    let logs_request = match is_forward {
        true => LogsRequest { generation, sequence, ..base_request },
        false => LogsRequest {
            end_generation: cursor.map(|_| generation),
            end_sequence: sequence,
            tail: Some(limit as u64),
            ..base_request
        },
    };
    let lines = read_page(api, logs_request, limit).await?;

    // A gap marker without a timestamp ends what is currently readable. Do not advance past it, so
    // that the next request retries.
    let position_after =
        |line: &LogLine| (line.generation, line.sequence + u64::from(line.time_ms > 0));
    let forward_position = lines.back().map_or((generation, sequence), position_after);
    let backward_position = lines.front().map_or((generation, sequence), line_position);
    Ok(json!({
        "nextForwardToken": format!("f/{}/{}", forward_position.0, forward_position.1),
        "nextBackwardToken": format!("b/{}/{}", backward_position.0, backward_position.1),
        "events": lines.iter().map(to_event).collect::<Vec<_>>(),
    }))
}

/// Orders events across streams by time, stream, generation and sequence. The pagination token is
/// the last event's key.
type EventKey = (u64, String, (u64, u64));

async fn filter_log_events(api: &ApiContext, request: &Value) -> Result<Value> {
    if request["startFromHead"] == false {
        return Err(invalid_parameter(
            "startFromHead = false is not available here: use GetLogEvents",
        ));
    }

    let prefix = string_field(request, "logStreamNamePrefix");
    let mut log_streams = Vec::new();
    let names = request["logStreamNames"].as_array().filter(|names| !names.is_empty());
    for name in names.into_iter().flatten().filter_map(Value::as_str).map(str::to_lowercase) {
        log_streams.extend(
            list_streams(api, request, &name).await?.into_iter().filter(|s| s.name == name),
        );
    }
    if names.is_none() {
        log_streams = list_streams(api, request, prefix).await?;
    }

    let last_key: Option<EventKey> = match string_field(request, "nextToken") {
        "" => None,
        token => Some(serde_json::from_str(token).map_err(|_| bad_token())?),
    };
    let (patterns, excluded_patterns) =
        pattern::to_regexes(string_field(request, "filterPattern")).map_err(invalid_parameter)?;
    let mut search = LogsRequest {
        since_ms: time_field(request, "startTime")
            .max(last_key.as_ref().map(|key| key.0))
            .unwrap_or(0),
        until_ms: time_field(request, "endTime").map(|end| end.saturating_add(1)),
        patterns,
        excluded: excluded_patterns,
        ..Default::default()
    };

    let limit = page_limit(request, MAX_PAGE_EVENTS);
    let mut page_events = BTreeMap::<EventKey, LogLine>::new();
    let mut bytes = 0;
    // The first event that does not fit into the page.
    let mut overflow_key: Option<EventKey> = None;
    for stream in &log_streams {
        let mut lines = api.client.read_logs(stream.scope_request(search.clone())).await?;
        while let Some(line) = lines.try_next().await? {
            let key =
                (line.time_ms.max(search.since_ms), stream.name.clone(), line_position(&line));
            if overflow_key.as_ref().is_some_and(|overflow_key| key > *overflow_key) {
                // The rest of this generation is too late for the page. The next generation may
                // still have earlier timestamps, because its host's clock may be behind.
                let next_generation_request =
                    LogsRequest { generation: line.generation + 1, ..search.clone() };
                lines = api.client.read_logs(stream.scope_request(next_generation_request)).await?;
            } else if last_key.as_ref().is_none_or(|last_key| key > *last_key) {
                bytes += line.text.len();
                page_events.insert(key, line);
            }
            while (page_events.len() > limit || bytes > MAX_PAGE_BYTES)
                && let Some((key, line)) = page_events.pop_last()
            {
                bytes -= line.text.len();
                search.until_ms = Some(key.0.saturating_add(1));
                overflow_key = Some(key);
            }
        }
    }

    let events = page_events.iter().map(|((_, name, (generation, sequence)), line)| {
        let mut event = to_event(line);
        event["logStreamName"] = name.as_str().into();
        event["eventId"] = format!("{name}-{generation}-{sequence}").into();
        event
    });

    let mut response = json!({ "events": events.collect::<Vec<_>>() });
    if let Some((key, _)) = page_events.last_key_value().filter(|_| overflow_key.is_some()) {
        response["nextToken"] = json!(key).to_string().into();
    }
    Ok(response)
}

/// Reads as many lines as fit in a response: the last lines for a tail request, otherwise the
/// first.
async fn read_page(
    api: &ApiContext,
    logs_request: LogsRequest,
    limit: usize,
) -> Result<VecDeque<LogLine>> {
    let is_tail = logs_request.tail.is_some();
    let end = (logs_request.end_generation.unwrap_or(u64::MAX), logs_request.end_sequence);
    let mut lines = api.client.read_logs(logs_request).await?;

    let mut page_lines = VecDeque::new();
    let mut bytes = 0;
    // A gap that extends past `end` was already returned on the previous page.
    while let Some(line) = lines.try_next().await?.filter(|line| line_position(line) < end) {
        bytes += line.text.len();
        if !is_tail && bytes > MAX_PAGE_BYTES {
            break;
        }
        page_lines.push_back(line);
        if !is_tail && page_lines.len() == limit {
            break;
        }
        while page_lines.len() > limit || bytes > MAX_PAGE_BYTES {
            bytes -= page_lines.pop_front().map_or(0, |line| line.text.len());
        }
    }
    Ok(page_lines)
}

fn string_field<'a>(request: &'a Value, field: &str) -> &'a str {
    request[field].as_str().unwrap_or_default()
}

fn time_field(request: &Value, field: &str) -> Option<u64> {
    request[field].as_u64()
}

fn page_limit(request: &Value, max_limit: usize) -> usize {
    request["limit"].as_u64().map_or(max_limit, |limit| limit.clamp(1, max_limit as u64) as usize)
}

fn line_position(line: &LogLine) -> (u64, u64) {
    (line.generation, line.sequence)
}

fn parse_position(text: &str) -> Result<(u64, u64)> {
    let (generation, sequence) = text.split_once('/').ok_or_else(bad_token)?;
    generation.parse().ok().zip(sequence.parse().ok()).ok_or_else(bad_token)
}

fn invalid_parameter(message: impl Into<String>) -> ApiError {
    ApiError::new("InvalidParameterException", message)
}

fn bad_token() -> ApiError {
    invalid_parameter("The specified nextToken is invalid.")
}

fn to_event(line: &LogLine) -> Value {
    json!({ "timestamp": line.time_ms, "ingestionTime": line.time_ms, "message": line.text })
}
