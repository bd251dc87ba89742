//! CloudWatch Logs: the output of jobs and endpoints, one stream for each process. Requests are translated to the
//! ranges and searches of `cluster logs`.

mod pattern;
mod streams;

use std::collections::{BTreeMap, VecDeque};

use api::pb::{LogLine, LogsRequest};
use serde_json::{Value, json};
use tokio_stream::StreamExt;

use self::streams::{Stream, missing, streams};
use crate::context::Api;
use crate::error::{ApiError, Result};

/// Most lines in an answer.
const EVENTS_MAX: usize = 10_000;
/// Most bytes of the lines in an answer.
const BYTES_MAX: usize = 1 << 20;
/// Most streams in an answer.
const STREAMS_MAX: usize = 50;

pub(crate) async fn answer(api: &Api, operation: &str, request: &Value) -> Result<Value> {
    match operation {
        "DescribeLogStreams" => describe(api, request).await,
        "GetLogEvents" => get(api, request).await,
        "FilterLogEvents" => filter(api, request).await,
        other => Err(ApiError::new(
            "UnknownOperationException",
            format!("the operation `{other}` of CloudWatch Logs is not available here"),
        )),
    }
}

async fn describe(api: &Api, request: &Value) -> Result<Value> {
    let mut all = streams(api, request, text(request, "logStreamNamePrefix")).await?;
    let time_of = |stream: &Stream, is_last: bool| {
        let lines = LogsRequest { tail: is_last.then_some(1), ..stream.lines(Default::default()) };
        async move { Ok::<_, ApiError>(page(api, lines, 1).await?.front().map(|l| l.time_ms)) }
    };
    if request["orderBy"] == "LastEventTime" {
        let mut timed = Vec::new();
        for stream in all {
            timed.push((time_of(&stream, true).await?, stream));
        }
        timed.sort_by_key(|(time, _)| *time);
        all = timed.into_iter().map(|(_, stream)| stream).collect();
    }
    if request["descending"] == true {
        all.reverse();
    }
    // A token is the name of the last stream of a page.
    let start = match text(request, "nextToken") {
        "" => 0,
        last => 1 + all.iter().position(|stream| stream.name == last).ok_or_else(bad_token)?,
    };
    let end = all.len().min(start + limit(request, STREAMS_MAX));
    let mut described = Vec::new();
    for stream in &all[start..end] {
        let mut one = json!({ "logStreamName": stream.name, "creationTime": stream.created_ms });
        let (first, last) = tokio::try_join!(time_of(stream, false), time_of(stream, true))?;
        if let Some((first, last)) = first.zip(last) {
            one["firstEventTimestamp"] = first.into();
            one["lastEventTimestamp"] = last.into();
            one["lastIngestionTime"] = last.into();
        }
        described.push(one);
    }
    let mut reply = json!({ "logStreams": described });
    if end < all.len() {
        reply["nextToken"] = all[end - 1].name.as_str().into();
    }
    Ok(reply)
}

/// A token is a direction, a generation and the number of a line in it. Clients stop when they get their own back.
async fn get(api: &Api, request: &Value) -> Result<Value> {
    let name = text(request, "logStreamName").to_lowercase();
    let found = streams(api, request, &name).await?.into_iter().find(|stream| stream.name == name);
    let (since_ms, until_ms) = (time(request, "startTime"), time(request, "endTime"));
    let all = LogsRequest { since_ms: since_ms.unwrap_or(0), until_ms, ..Default::default() };
    let all = found.ok_or_else(missing)?.lines(all);
    let (is_forward, at) = match text(request, "nextToken").split_once('/') {
        None if text(request, "nextToken").is_empty() => (request["startFromHead"] == true, None),
        Some((direction @ ("f" | "b"), at)) => (direction == "f", Some(pair(at)?)),
        _ => return Err(bad_token()),
    };
    let limit = limit(request, EVENTS_MAX);
    let (generation, sequence) = at.unwrap_or_default();
    let wanted = match is_forward {
        true => LogsRequest { generation, sequence, ..all },
        false => LogsRequest {
            end_generation: at.map(|_| generation),
            end_sequence: sequence,
            tail: Some(limit as u64),
            ..all
        },
    };
    let lines = page(api, wanted, limit).await?;
    // A gap without a time is the end of what can be read now. The next request tries it again.
    let after = |line: &LogLine| (line.generation, line.sequence + u64::from(line.time_ms > 0));
    let forward = lines.back().map_or((generation, sequence), after);
    let backward = lines.front().map_or((generation, sequence), position);
    Ok(json!({
        "nextForwardToken": format!("f/{}/{}", forward.0, forward.1),
        "nextBackwardToken": format!("b/{}/{}", backward.0, backward.1),
        "events": lines.iter().map(event).collect::<Vec<_>>(),
    }))
}

/// The order of the events of several streams: time, stream, generation and line. A token is that of the last event.
type Key = (u64, String, (u64, u64));

async fn filter(api: &Api, request: &Value) -> Result<Value> {
    if request["startFromHead"] == false {
        return Err(invalid("startFromHead = false is not available here: use GetLogEvents"));
    }
    let prefix = text(request, "logStreamNamePrefix");
    let mut all = Vec::new();
    let names = request["logStreamNames"].as_array().filter(|names| !names.is_empty());
    for name in names.into_iter().flatten().filter_map(Value::as_str).map(str::to_lowercase) {
        all.extend(streams(api, request, &name).await?.into_iter().filter(|s| s.name == name));
    }
    if names.is_none() {
        all = streams(api, request, prefix).await?;
    }
    let last: Option<Key> = match text(request, "nextToken") {
        "" => None,
        token => Some(serde_json::from_str(token).map_err(|_| bad_token())?),
    };
    let (patterns, excluded) =
        pattern::translate(text(request, "filterPattern")).map_err(invalid)?;
    let mut search = LogsRequest {
        since_ms: time(request, "startTime").max(last.as_ref().map(|key| key.0)).unwrap_or(0),
        until_ms: time(request, "endTime").map(|end| end.saturating_add(1)),
        patterns,
        excluded,
        ..Default::default()
    };
    let limit = limit(request, EVENTS_MAX);
    let (mut found, mut bytes) = (BTreeMap::<Key, LogLine>::new(), 0);
    // The first event that does not fit into the page.
    let mut beyond: Option<Key> = None;
    for stream in &all {
        let mut lines = api.client.read_logs(stream.lines(search.clone())).await?;
        while let Some(line) = lines.try_next().await? {
            let key = (line.time_ms.max(search.since_ms), stream.name.clone(), position(&line));
            if beyond.as_ref().is_some_and(|beyond| key > *beyond) {
                // The clock of the next generation's host can be behind.
                let rest = LogsRequest { generation: line.generation + 1, ..search.clone() };
                lines = api.client.read_logs(stream.lines(rest)).await?;
            } else if last.as_ref().is_none_or(|last| key > *last) {
                bytes += line.text.len();
                found.insert(key, line);
            }
            while (found.len() > limit || bytes > BYTES_MAX)
                && let Some((key, line)) = found.pop_last()
            {
                bytes -= line.text.len();
                search.until_ms = Some(key.0.saturating_add(1));
                beyond = Some(key);
            }
        }
    }
    let events = found.iter().map(|((_, name, (generation, sequence)), line)| {
        let mut event = event(line);
        event["logStreamName"] = name.as_str().into();
        event["eventId"] = format!("{name}-{generation}-{sequence}").into();
        event
    });
    let mut reply = json!({ "events": events.collect::<Vec<_>>() });
    if let Some((key, _)) = found.last_key_value().filter(|_| beyond.is_some()) {
        reply["nextToken"] = json!(key).to_string().into();
    }
    Ok(reply)
}

/// As many lines as fit into an answer: the last ones of a tail, or else the first ones.
async fn page(api: &Api, wanted: LogsRequest, limit: usize) -> Result<VecDeque<LogLine>> {
    let is_tail = wanted.tail.is_some();
    let end = (wanted.end_generation.unwrap_or(u64::MAX), wanted.end_sequence);
    let mut lines = api.client.read_logs(wanted).await?;
    let (mut found, mut bytes) = (VecDeque::new(), 0);
    // A gap that reaches beyond the end was on the former page.
    while let Some(line) = lines.try_next().await?.filter(|line| position(line) < end) {
        bytes += line.text.len();
        if !is_tail && bytes > BYTES_MAX {
            break;
        }
        found.push_back(line);
        if !is_tail && found.len() == limit {
            break;
        }
        while found.len() > limit || bytes > BYTES_MAX {
            bytes -= found.pop_front().map_or(0, |line| line.text.len());
        }
    }
    Ok(found)
}

fn text<'a>(request: &'a Value, member: &str) -> &'a str {
    request[member].as_str().unwrap_or_default()
}

fn time(request: &Value, member: &str) -> Option<u64> {
    request[member].as_u64()
}

fn limit(request: &Value, most: usize) -> usize {
    request["limit"].as_u64().map_or(most, |limit| limit.clamp(1, most as u64) as usize)
}

fn position(line: &LogLine) -> (u64, u64) {
    (line.generation, line.sequence)
}

fn pair(text: &str) -> Result<(u64, u64)> {
    let (first, second) = text.split_once('/').ok_or_else(bad_token)?;
    first.parse().ok().zip(second.parse().ok()).ok_or_else(bad_token)
}

fn invalid(message: impl Into<String>) -> ApiError {
    ApiError::new("InvalidParameterException", message)
}

fn bad_token() -> ApiError {
    invalid("The specified nextToken is invalid.")
}

fn event(line: &LogLine) -> Value {
    json!({ "timestamp": line.time_ms, "ingestionTime": line.time_ms, "message": line.text })
}
