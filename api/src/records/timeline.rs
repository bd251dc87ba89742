//! The failures and checkpoints shown on a workload's timeline alongside its phase changes. This
//! history outlives the workers and the checkpoints themselves.

use serde::{Deserialize, Serialize};

use super::{Failure, JobStatus, Placement, StartedAs};
use crate::ids::{Generation, Name, Rank, Step};
use crate::shown::clip;

/// Only the newest failures and checkpoints are kept, because the record is written often and must
/// stay small.
const FAILURES_MAX: usize = 64;
const CHECKPOINTS_MAX: usize = 128;
const TEXT_CHARS_MAX: usize = 300;

/// The failures and checkpoints of a job or a command, and where its ranks were.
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
    pub dropped: u64,
    /// The last working generation and its placements. Set if the status's `gang` is empty, or only
    /// exists to save the remaining state.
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
    pub process: Option<StartedAs>,
    /// A description of the failure.
    pub text: String,
}

impl Incident {
    /// Creates an incident from a failure. `gang` holds the failed generation's processes, if they
    /// are known.
    pub fn new(failure: &Failure, gang: &[Placement]) -> Self {
        let Failure { generation, rank, time_ms, .. } = *failure;
        let place = gang.iter().find(|place| Some(place.rank) == rank);
        let process =
            place.map(|it| it.started_as.unwrap_or(StartedAs { generation, rank: it.rank }));
        let text = clip(&failure.cause.to_string(), TEXT_CHARS_MAX);
        Self { time_ms, generation, rank, worker: failure.worker.clone(), process, text }
    }

    /// Returns whether `failure` concerns the same process or worker in the same generation.
    pub fn is(&self, failure: &Failure) -> bool {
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
        self.dropped += push(&mut self.checkpoints, (time_ms, step), CHECKPOINTS_MAX);
    }
}

impl JobStatus {
    /// Adds a failure to the timeline. `gang` must still hold the failed generation's processes.
    pub fn add_failure(&mut self, failure: &Failure) {
        let Timeline { failures, dropped, .. } = &mut self.timeline;
        if !failures.iter().any(|known| known.is(failure)) {
            *dropped += push(failures, Incident::new(failure, &self.gang), FAILURES_MAX);
        }
    }

    /// Saves the gang of the `previous` status in the timeline, if this status no longer has it.
    pub fn keep_gang(&mut self, before: &Self) {
        let kept = &mut self.timeline.last_gang;
        if !self.gang.is_empty() && !self.stop_asked {
            *kept = None;
        } else if kept.is_none() && !before.gang.is_empty() {
            *kept = Some((before.generation, before.gang.clone()));
        }
    }
}

/// Appends an item, drops the oldest ones beyond `max_len`, and returns how many were dropped.
fn push<T>(items: &mut Vec<T>, item: T, most: usize) -> u64 {
    items.push(item);
    items.drain(..items.len().saturating_sub(most)).count() as u64
}
