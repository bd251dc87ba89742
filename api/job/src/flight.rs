//! The flight log of a rank: its last collective operations in all groups, and what it was doing.
//!
//! `collective` records it in memory. It can be read while the rank runs, and is saved in the object
//! store when the rank fails or is killed. All its parts have a limited size.

use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::ids::{Generation, Rank};

/// Number of operations in a log: those of some steps.
pub const FLIGHT_ENTRIES_MAX: usize = 512;
/// Longest tag, in bytes; a longer one is cut.
pub const FLIGHT_TAG_BYTES_MAX: usize = 48;
/// Longest error text of an entry, in bytes; a longer one is cut.
pub const FLIGHT_ERROR_BYTES_MAX: usize = 512;
/// Largest saved log, in bytes. A larger file is not a flight log.
pub const FLIGHT_LOG_BYTES_MAX: u64 = 4 << 20;

/// The last collective operations of one process.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct FlightLog {
    /// The generation of the rank.
    pub generation: Generation,
    /// The rank.
    pub rank: Rank,
    /// Number of ranks of the job.
    pub world_size: u32,
    /// The name of its host.
    pub host: String,
    /// When recording started, in milliseconds since the Unix epoch. All other times are nanoseconds
    /// since then, by a clock that never goes back.
    pub began_ms: u64,
    /// When the log was read.
    pub taken_ns: u64,
    /// Number of operations so far; `entries` contains the last ones.
    pub recorded: u64,
    /// What the rank was doing when the log was read.
    pub tag: String,
    /// The groups that it has used.
    pub groups: Vec<FlightGroup>,
    /// The last operations, in the order in which they started.
    pub entries: Vec<FlightEntry>,
    /// The error with which the rank ended, or why it was killed. Absent: it runs.
    pub ending: Option<String>,
}

/// The calls of a process in one group.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct FlightGroup {
    /// The name of the group.
    pub name: String,
    /// The generation of the group.
    pub generation: Generation,
    /// The job's ranks of its members, in the order of their ranks in the group; empty: all ranks.
    pub members: Vec<Rank>,
    /// Number of collective calls, without messages between two ranks.
    pub called: u64,
    /// The number of the last completed collective call, from 0.
    pub completed: Option<u64>,
    /// When it was completed.
    pub completed_ns: Option<u64>,
}

/// One operation.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct FlightEntry {
    /// The name of the group.
    pub group: String,
    /// The generation of the group.
    pub generation: Generation,
    /// Its number from 0 in the group; for a message, among those from the same sender to the same
    /// receiver.
    pub sequence: u64,
    /// The call.
    pub call: FlightCall,
    /// Its state.
    pub state: FlightState,
    /// When it was called.
    pub queued_ns: u64,
    /// When it started.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub started_ns: Option<u64>,
    /// When the first data was sent or received, if that is recorded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub moving_ns: Option<u64>,
    /// When it was completed or failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ended_ns: Option<u64>,
    /// Number of bytes sent or received so far, if that is recorded.
    #[serde(default)]
    pub moved_bytes: u64,
    /// What the process was doing.
    #[serde(default)]
    pub tag: String,
    /// Why it failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

/// The parts of a call that must be the same on all ranks.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct FlightCall {
    /// Such as `all-reduce`.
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
    /// The root, the other rank of a message, or the lanes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub detail: Option<FlightDetail>,
}

/// Another argument of a call. Ranks are those in the group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum FlightDetail {
    /// The rank that sends the data to all others.
    Root(u32),
    /// A message to this rank.
    To(u32),
    /// A message from this rank.
    From(u32),
    /// The number of lanes that are summed.
    Lanes(u32),
}

/// The state of an operation, in the order in which it changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum FlightState {
    /// It waits for earlier operations.
    Queued,
    /// It waits for the other ranks.
    Started,
    /// Data is being sent or received.
    Moving,
    /// Completed.
    Completed,
    /// Failed, together with its group.
    Failed,
}

impl FlightState {
    /// Whether it has not ended.
    pub fn is_pending(self) -> bool {
        matches!(self, Self::Queued | Self::Started | Self::Moving)
    }
}

impl FlightLog {
    /// The oldest operation that has not ended, or the last one if it failed.
    pub fn current(&self) -> Option<&FlightEntry> {
        let failed = || self.entries.last().filter(|entry| entry.state == FlightState::Failed);
        self.entries.iter().find(|entry| entry.state.is_pending()).or_else(failed)
    }

    /// The operation that was completed last.
    pub fn last_completed(&self) -> Option<&FlightEntry> {
        let completed = |entry: &&FlightEntry| entry.state == FlightState::Completed;
        self.entries.iter().filter(completed).max_by_key(|entry| entry.ended_ns)
    }

    /// The time from `time_ns` until the log was read.
    pub fn ago(&self, time_ns: u64) -> Duration {
        Duration::from_nanos(self.taken_ns.saturating_sub(time_ns))
    }

    /// Removes all but the last operations.
    pub fn keep_last(&mut self, entries: usize) {
        let surplus = self.entries.len().saturating_sub(entries);
        self.entries.drain(..surplus);
    }
}

impl FlightEntry {
    /// Whether it is a message from one rank to another.
    pub fn is_message(&self) -> bool {
        matches!(self.call.detail, Some(FlightDetail::To(_) | FlightDetail::From(_)))
    }

    /// When it started, or when it was called.
    pub fn since_ns(&self) -> u64 {
        self.started_ns.unwrap_or(self.queued_ns)
    }
}

crate::displayed_as_written!(FlightState);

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
    fn calls_as_text() {
        let sum = |call: FlightCall| FlightCall { reduce: Some("sum".into()), ..call };
        for (call, shown) in [
            (sum(call("all-reduce", None)), "all-reduce f32 × 7 (sum)"),
            (call("broadcast", Some(FlightDetail::Root(2))), "broadcast f32 × 7 from rank 2"),
            (call("send", Some(FlightDetail::To(1))), "send f32 × 7 to rank 1"),
            (
                sum(call("reduce-lanes", Some(FlightDetail::Lanes(8)))),
                "reduce-lanes f32 × 7 (sum over 8 lanes)",
            ),
            (FlightCall { operation: "barrier".into(), ..FlightCall::default() }, "barrier"),
        ] {
            assert_eq!(call.to_string(), shown);
        }
    }

    #[test]
    fn unknown_fields_of_a_newer_version_are_ignored() {
        let text = r#"{"generation":3,"rank":1,"novelty":true,"entries":[{"group":"data",
            "generation":3,"sequence":5,"call":{"operation":"send","detail":{"to":2}},
            "state":"moving","queued_ns":10}]}"#;
        let log: FlightLog = serde_json::from_str(text).expect("parses");
        assert_eq!(log.current().map(ToString::to_string).as_deref(), Some("#5 send to rank 2"));
        assert!(log.entries[0].is_message());
    }
}
