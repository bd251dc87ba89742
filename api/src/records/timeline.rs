//! The failures and checkpoints shown on a workload's timeline alongside its phase changes. This
//! history outlives the workers and the checkpoints themselves.
//!
//! A *gang* is the group of processes that run a workload. Each new gang, as after a restart, is a
//! new *generation*.

use serde::{Deserialize, Serialize};

use super::JobStatus;
use super::placement::{GenerationFailure, InitialRank, Placement};
use crate::display::truncate;
use crate::ids::{Generation, Name, Rank, Step};

/// Only the newest failures and checkpoints are kept, because the record is written often and must
/// stay small.
const MAX_FAILURES: usize = 64;
const MAX_CHECKPOINTS: usize = 128;
const MAX_TEXT_CHARS: usize = 300;

/// A workload's failures and checkpoints, and the workers on which its ranks last ran.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Timeline {
    /// The newest failures, excluding knock-on failures.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub failures: Vec<Incident>,
    /// When the newest checkpoints were recorded, and their steps.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub checkpoints: Vec<(u64, Step)>,
    /// Number of older failures and checkpoints that were dropped.
    #[serde(rename = "dropped")]
    pub dropped_count: u64,
    /// The last generation that did real work, and its placements. Set if the status's `gang` is
    /// empty, or if that gang was formed only to write a final checkpoint.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_gang: Option<(Generation, Vec<Placement>)>,
}

/// A failure, and where to find its log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Incident {
    /// Milliseconds since the Unix epoch, by the leader's clock.
    pub time_ms: u64,
    /// The generation that failed.
    pub generation: Generation,
    /// The failed rank. `None` if a worker with several ranks was lost.
    pub rank: Option<Rank>,
    /// The worker of the rank.
    pub worker: Name,
    /// The generation and rank that the process started as, which identify its log.
    pub process: Option<InitialRank>,
    /// A description of the failure.
    pub text: String,
}

impl Incident {
    /// Creates an incident from a failure. `gang` holds the failed generation's processes, if they
    /// are known.
    pub fn new(failure: &GenerationFailure, gang: &[Placement]) -> Self {
        let GenerationFailure { generation, rank, time_ms, .. } = *failure;
        let placement = gang.iter().find(|placement| Some(placement.rank) == rank);
        let process =
            placement.map(|it| it.started_as.unwrap_or(InitialRank { generation, rank: it.rank }));
        let text = truncate(&failure.cause.to_string(), MAX_TEXT_CHARS);
        Self { time_ms, generation, rank, worker: failure.worker.clone(), process, text }
    }

    /// Returns whether `failure` concerns the same process or worker in the same generation.
    pub fn matches_failure(&self, failure: &GenerationFailure) -> bool {
        (self.generation, self.rank, &self.worker)
            == (failure.generation, failure.rank, &failure.worker)
    }
}

impl Timeline {
    /// Returns whether nothing was recorded.
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Adds a checkpoint.
    pub fn add_checkpoint(&mut self, time_ms: u64, step: Step) {
        self.dropped_count += push_bounded(&mut self.checkpoints, (time_ms, step), MAX_CHECKPOINTS);
    }
}

impl JobStatus {
    /// Adds a failure to the timeline. `gang` must still hold the failed generation's processes.
    pub fn add_failure(&mut self, failure: &GenerationFailure) {
        let Timeline { failures, dropped_count, .. } = &mut self.timeline;
        if !failures.iter().any(|incident| incident.matches_failure(failure)) {
            *dropped_count +=
                push_bounded(failures, Incident::new(failure, &self.gang), MAX_FAILURES);
        }
    }

    /// Saves the gang of the `previous` status in the timeline, if this status no longer has it.
    pub fn retain_last_gang(&mut self, previous: &Self) {
        let last_gang = &mut self.timeline.last_gang;
        if !self.gang.is_empty() && !self.stop_requested {
            *last_gang = None;
        } else if last_gang.is_none() && !previous.gang.is_empty() {
            *last_gang = Some((previous.generation, previous.gang.clone()));
        }
    }
}

/// Appends an item, drops the oldest ones beyond `max_len`, and returns how many were dropped.
fn push_bounded<T>(items: &mut Vec<T>, item: T, max_len: usize) -> u64 {
    items.push(item);
    items.drain(..items.len().saturating_sub(max_len)).count() as u64
}
