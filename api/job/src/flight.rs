//! The flight log of a rank. Like a flight recorder, it holds the rank's most recent collective
//! operations in all process groups, and the rank's current activity.
//!
//! The `collective` crate records the log in memory. It can be read while the rank runs, and is
//! saved to the object store when the rank fails or is killed. Every part of it is bounded in size.

use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::ids::{Generation, Rank};

/// Maximum number of operations in a log, enough for a few training steps.
pub const MAX_FLIGHT_ENTRIES: usize = 512;
/// Maximum length in bytes of a tag, which describes a rank's activity. Longer tags are truncated.
pub const MAX_FLIGHT_TAG_BYTES: usize = 48;
/// Maximum length of an entry's error message in bytes. Longer messages are truncated.
pub const MAX_FLIGHT_ERROR_BYTES: usize = 512;
/// Largest saved log, in bytes. A larger file is not a flight log.
pub const MAX_FLIGHT_LOG_BYTES: u64 = 4 << 20;

/// The last collective operations of one process.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct FlightLog {
    /// The rank's generation, which increases with each restart of the job.
    pub generation: Generation,
    /// The rank.
    pub rank: Rank,
    /// Number of ranks of the job.
    pub world_size: u32,
    /// The name of the rank's host.
    pub host: String,
    /// When recording started, in milliseconds since the Unix epoch. All other times are
    /// nanoseconds since then, on a monotonic clock.
    pub began_ms: u64,
    /// When the log was read.
    #[serde(rename = "taken_ns")]
    pub snapshot_ns: u64,
    /// Number of operations so far; `entries` contains the last ones.
    #[serde(rename = "recorded")]
    pub operation_count: u64,
    /// The rank's activity when the log was read.
    pub tag: String,
    /// The process groups that the rank has used.
    pub groups: Vec<FlightGroup>,
    /// The last operations, in the order in which they started.
    pub entries: Vec<FlightEntry>,
    /// The error that ended the rank, or why it was killed. `None` while it is running.
    #[serde(rename = "ending")]
    pub exit_reason: Option<String>,
}

/// The calls of a process in one group.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct FlightGroup {
    /// The name of the group.
    pub name: String,
    /// The generation of the group.
    pub generation: Generation,
    /// The members' global ranks, ordered by their rank in the group. Empty if the group has all
    /// ranks.
    pub members: Vec<Rank>,
    /// Number of collective calls, excluding point-to-point messages.
    #[serde(rename = "called")]
    pub call_count: u64,
    /// The zero-based sequence number of the last completed collective call.
    #[serde(rename = "completed")]
    pub last_completed_sequence: Option<u64>,
    /// When that call completed.
    pub completed_ns: Option<u64>,
}

/// One operation.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct FlightEntry {
    /// The name of the group.
    pub group: String,
    /// The generation of the group.
    pub generation: Generation,
    /// The zero-based sequence number within the group. Point-to-point messages are numbered per
    /// sender and receiver.
    pub sequence: u64,
    /// The call.
    pub call: FlightCall,
    /// The operation's state.
    pub state: FlightState,
    /// When the operation was called.
    pub queued_ns: u64,
    /// When the operation started.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub started_ns: Option<u64>,
    /// When the first data was sent or received, if that is recorded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "moving_ns")]
    pub first_transfer_ns: Option<u64>,
    /// When the operation completed or failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ended_ns: Option<u64>,
    /// Number of bytes sent or received so far, if that is recorded.
    #[serde(default)]
    pub moved_bytes: u64,
    /// The activity of the process at the time.
    #[serde(default)]
    pub tag: String,
    /// Why the operation failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

/// The parts of a call that must be the same on all ranks.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct FlightCall {
    /// The operation's name, such as `all-reduce`.
    pub operation: String,
    /// The type of the elements, such as `f32`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub element: Option<String>,
    /// The reduction, such as `sum`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reduce: Option<String>,
    /// Number of elements of the buffer.
    pub count: u64,
    /// Number of bytes of the buffer.
    pub bytes: u64,
    /// The argument that is specific to this operation, such as the root rank of a broadcast.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub detail: Option<FlightDetail>,
}

/// An operation-specific argument of a call. Ranks are relative to the group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum FlightDetail {
    /// The rank that sends the data to all others.
    Root(u32),
    /// A message to this rank.
    To(u32),
    /// A message from this rank.
    From(u32),
    /// The number of lanes that are summed. A lane is a fixed slice of the global batch.
    Lanes(u32),
}

/// The state of an operation. The variants are in chronological order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum FlightState {
    /// Waiting for earlier operations.
    Queued,
    /// Waiting for the other ranks.
    Started,
    /// Data is being sent or received.
    Moving,
    /// Completed.
    Completed,
    /// The operation failed, and so did its process group.
    Failed,
}

impl FlightState {
    /// Returns whether the operation is still unfinished.
    pub fn is_pending(self) -> bool {
        matches!(self, Self::Queued | Self::Started | Self::Moving)
    }
}

impl FlightLog {
    /// Returns the oldest pending operation, or else the last one if it failed.
    pub fn current_operation(&self) -> Option<&FlightEntry> {
        let last_failed = || self.entries.last().filter(|entry| entry.state == FlightState::Failed);
        self.entries.iter().find(|entry| entry.state.is_pending()).or_else(last_failed)
    }

    /// Returns the most recently completed operation.
    pub fn last_completed(&self) -> Option<&FlightEntry> {
        let is_completed = |entry: &&FlightEntry| entry.state == FlightState::Completed;
        self.entries.iter().filter(is_completed).max_by_key(|entry| entry.ended_ns)
    }

    /// Returns the time from `time_ns` until the log was read.
    pub fn elapsed_since(&self, time_ns: u64) -> Duration {
        Duration::from_nanos(self.snapshot_ns.saturating_sub(time_ns))
    }

    /// Drops the oldest operations, so that at most `max_entries` remain.
    pub fn keep_last(&mut self, max_entries: usize) {
        let surplus = self.entries.len().saturating_sub(max_entries);
        self.entries.drain(..surplus);
    }
}

impl FlightEntry {
    /// Returns whether this is a message from one rank to another.
    pub fn is_point_to_point(&self) -> bool {
        matches!(self.call.detail, Some(FlightDetail::To(_) | FlightDetail::From(_)))
    }

    /// Returns when the operation started, or when it was queued if it has not started.
    pub fn started_or_queued_ns(&self) -> u64 {
        self.started_ns.unwrap_or(self.queued_ns)
    }
}

crate::impl_display_via_serde!(FlightState);

impl fmt::Display for FlightCall {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.operation)?;
        if let Some(element) = &self.element {
            write!(f, " {element} × {}", self.count)?;
        }

        match &self.detail {
            Some(FlightDetail::Root(rank) | FlightDetail::From(rank)) => {
                write!(f, " from rank {rank}")?;
            }
            Some(FlightDetail::To(rank)) => write!(f, " to rank {rank}")?,
            Some(FlightDetail::Lanes(_)) | None => {}
        }

        match (&self.reduce, &self.detail) {
            (Some(reduce), Some(FlightDetail::Lanes(lanes))) => {
                write!(f, " ({reduce} over {lanes} lanes)")
            }
            (Some(reduce), _) => write!(f, " ({reduce})"),
            (None, _) => Ok(()),
        }
    }
}

impl fmt::Display for FlightEntry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "#{} {}", self.sequence, self.call)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn call(operation: &str, detail: Option<FlightDetail>) -> FlightCall {
        let element = Some("f32".to_owned());
        FlightCall {
            operation: operation.into(),
            element,
            count: 7,
            bytes: 28,
            detail,
            reduce: None,
        }
    }

    #[test]
    fn calls_are_formatted_as_text() {
        let sum = |call: FlightCall| FlightCall { reduce: Some("sum".into()), ..call };
        for (call, expected) in [
            (sum(call("all-reduce", None)), "all-reduce f32 × 7 (sum)"),
            (call("broadcast", Some(FlightDetail::Root(2))), "broadcast f32 × 7 from rank 2"),
            (call("send", Some(FlightDetail::To(1))), "send f32 × 7 to rank 1"),
            (
                sum(call("reduce-lanes", Some(FlightDetail::Lanes(8)))),
                "reduce-lanes f32 × 7 (sum over 8 lanes)",
            ),
            (FlightCall { operation: "barrier".into(), ..FlightCall::default() }, "barrier"),
        ] {
            assert_eq!(call.to_string(), expected);
        }
    }

    #[test]
    fn unknown_fields_of_a_newer_version_are_ignored() {
        let text = r#"{"generation":3,"rank":1,"novelty":true,"entries":[{"group":"data",
            "generation":3,"sequence":5,"call":{"operation":"send","detail":{"to":2}},
            "state":"moving","queued_ns":10}]}"#;
        let log: FlightLog = serde_json::from_str(text).expect("parses");
        assert_eq!(
            log.current_operation().map(ToString::to_string).as_deref(),
            Some("#5 send to rank 2")
        );
        assert!(log.entries[0].is_point_to_point());
    }
}
