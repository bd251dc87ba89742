//! Goodput: how a job's time divides into training and overhead.

use serde::{Deserialize, Serialize};

/// How a job's time was used, in rank-milliseconds: one rank for one millisecond. It is counted up to
/// the last write of the record.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Goodput {
    /// Number of reported steps, including repeated ones.
    pub steps: u64,
    /// Number of steps that were computed again.
    pub steps_redone: u64,
    /// Reading samples, forward pass, backward pass and optimiser, without repeated steps.
    pub useful_ms: u64,
    /// Communication between ranks that did not overlap with computation.
    pub communication_ms: u64,
    /// The part of `communication_ms` in which the ranks waited for the network between hosts, and
    /// not for a slower rank.
    #[serde(skip_serializing_if = "is_zero")]
    pub network_ms: u64,
    /// Time for which training waited for checkpoints.
    pub checkpoint_ms: u64,
    /// From the first placement until training started.
    pub starting_ms: u64,
    /// From a failure or a change of the ranks until training continued.
    pub recovery_ms: u64,
    /// Lost work: repeated steps, and the unfinished step at each failure.
    pub lost_ms: u64,
    /// Time between steps, such as validation and the last checkpoint, and time that was not recorded
    /// because the leader failed.
    pub other_ms: u64,
    /// Time in the queue. A queued job has no ranks, so this field is in plain milliseconds.
    pub queued_ms: u64,
}

fn is_zero(milliseconds: &u64) -> bool {
    *milliseconds == 0
}

impl Goodput {
    /// Returns each time category with its name, excluding the time in the queue.
    pub fn breakdown(&self) -> [(&'static str, u64); 7] {
        [
            ("steps", self.useful_ms),
            ("communication", self.communication_ms),
            ("checkpoints", self.checkpoint_ms),
            ("starting", self.starting_ms),
            ("recovery", self.recovery_ms),
            ("lost work", self.lost_ms),
            ("between steps", self.other_ms),
        ]
    }

    /// Returns the sum of the breakdown.
    pub fn total_ms(&self) -> u64 {
        self.breakdown().into_iter().map(|(_, ms)| ms).fold(0, u64::saturating_add)
    }

    /// Returns the fraction of the total spent on steps and their communication, excluding repeated
    /// steps. Returns `None` if the total is 0.
    pub fn fraction(&self) -> Option<f64> {
        let total = self.total_ms();
        let productive_ms = self.useful_ms.saturating_add(self.communication_ms);
        (total > 0).then(|| productive_ms as f64 / total as f64)
    }
}
