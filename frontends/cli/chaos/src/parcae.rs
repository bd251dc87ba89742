//! Reads and writes Parcae's spot traces, in which each line is an event that adds or removes named
//! nodes.
//!
//! The traces are in <https://github.com/JF-D/Parcae>, at `aws/traces/*/trace_{hh,hl,lh,ll}_*.txt`.
//! Each line is a JSON array `[milliseconds, operation, {"nodes": [names], "duration":
//! milliseconds, …}]`, in which other keys are ignored. The operations `add` and `remove` change
//! the set of nodes; `no-op` and `migration` do not. Lines that begin with `#` are ignored, as in
//! Parcae's own replayer. The trace ends once the last line's `duration` has elapsed.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::trace::{MAX_NODES, MAX_TRACE_MS, NodeCountChange, Trace, TraceError};

/// One line of a trace. The first field is the event's time in milliseconds.
#[derive(Deserialize, Serialize)]
struct TraceEvent(u64, Operation, EventDetails);

#[derive(Clone, Copy, PartialEq, Deserialize, Serialize)]
#[serde(rename_all = "kebab-case")]
enum Operation {
    Add,
    Remove,
    NoOp,
    Migration,
}

#[derive(Deserialize, Serialize)]
struct EventDetails {
    nodes: Vec<String>,
    duration: u64,
}

/// Parses a trace in Parcae's format.
///
/// # Errors
/// Fails on malformed input, reporting the line, the value found and the value expected.
pub fn parse(text: &str) -> Result<Trace, TraceError> {
    let mut live_nodes = BTreeSet::new();
    let mut changes: Vec<NodeCountChange> = Vec::new();
    let mut end_ms = 0;

    for (index, line) in text.lines().enumerate() {
        let line_number = index + 1;
        let trimmed_line = line.trim_start();
        if trimmed_line.starts_with('#') || trimmed_line.is_empty() {
            continue;
        }

        let TraceEvent(at_ms, operation, details) = serde_json::from_str(line)
            .map_err(|error| malformed_event_error(line_number, &error))?;
        check_event_time(line_number, at_ms, &changes)?;
        apply_operation(line_number, operation, details.nodes, &mut live_nodes)?;

        let nodes = live_nodes.len() as u32;
        if changes.is_empty() && at_ms > 0 {
            changes.push(NodeCountChange { at_ms: 0, nodes: 0 });
        }
        changes.push(NodeCountChange { at_ms, nodes });

        if details.duration == 0 || details.duration > MAX_TRACE_MS {
            let message = format!("duration {}, expected 1 ms to ten years", details.duration);
            return Err(TraceError::new(line_number, message));
        }
        end_ms = at_ms + details.duration;
    }

    Ok(Trace::new(changes, end_ms))
}

fn malformed_event_error(line: usize, error: &serde_json::Error) -> TraceError {
    let error = TraceError::from_json_error(line, error);
    let message = format!(
        "{}; expected [milliseconds, \"add\" | \"remove\" | \"no-op\" | \"migration\", \
         {{\"nodes\": [names], \"duration\": milliseconds}}]",
        error.message
    );
    TraceError { message, ..error }
}

fn check_event_time(
    line: usize,
    at_ms: u64,
    changes: &[NodeCountChange],
) -> Result<(), TraceError> {
    if at_ms > MAX_TRACE_MS {
        return Err(TraceError::new(line, format!("{at_ms} ms, expected at most ten years")));
    }

    match changes.last() {
        Some(previous) if at_ms <= previous.at_ms => Err(TraceError::new(
            line,
            format!(
                "{at_ms} ms, expected more than the {} ms of the previous event",
                previous.at_ms
            ),
        )),
        _ => Ok(()),
    }
}

fn apply_operation(
    line: usize,
    operation: Operation,
    nodes: Vec<String>,
    live_nodes: &mut BTreeSet<String>,
) -> Result<(), TraceError> {
    for node in nodes {
        let problem = match operation {
            Operation::Add if live_nodes.contains(&node) => "is added twice",
            Operation::Remove if !live_nodes.contains(&node) => "is removed, but was not added",
            Operation::NoOp | Operation::Migration => "changes in an event that changes no node",
            Operation::Add => {
                live_nodes.insert(node);
                continue;
            }
            Operation::Remove => {
                live_nodes.remove(&node);
                continue;
            }
        };
        return Err(TraceError::new(line, format!("node `{node}` {problem}")));
    }

    if live_nodes.len() > MAX_NODES as usize {
        return Err(TraceError::new(line, format!("expected at most {MAX_NODES} nodes")));
    }
    Ok(())
}

/// Formats node counts, one per tick of `tick_ms`, as a Parcae trace. The oldest nodes leave first,
/// and added nodes get new names.
pub fn format(tick_ms: u64, counts: &[u32]) -> String {
    let mut text = String::new();
    let mut oldest_node_id = 0u64;
    let mut next_node_id = 0u64;

    for (index, &count) in counts.iter().enumerate() {
        let previous_count = next_node_id - oldest_node_id;
        let count = u64::from(count);
        let (operation, changed_ids) = match count {
            _ if count > previous_count => {
                (Operation::Add, next_node_id..next_node_id + count - previous_count)
            }
            _ if count < previous_count => {
                (Operation::Remove, oldest_node_id..oldest_node_id + previous_count - count)
            }
            _ => (Operation::NoOp, 0..0),
        };
        match operation {
            Operation::Add => next_node_id = changed_ids.end,
            Operation::Remove => oldest_node_id = changed_ids.end,
            _ => {}
        }

        let nodes = changed_ids.map(|node_id| format!("node-{node_id}")).collect();
        let event = TraceEvent(
            index as u64 * tick_ms,
            operation,
            EventDetails { nodes, duration: tick_ms },
        );
        let line = serde_json::to_string(&event);
        text += &line.expect("names and numbers are always JSON");
        text.push('\n');
    }

    text
}
