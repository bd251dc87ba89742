//! Time limits of workloads.

use serde::{Deserialize, Serialize};

/// The duration that a time limit applies to. All of them are reset when a user resumes a workload.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum TimeLimit {
    /// The time that the workload's processes have been running.
    Running,
    /// The time spent in the queue.
    Queued,
    /// The time since the first start, including interruptions.
    SinceStart,
    /// The time since submission.
    SinceSubmission,
    /// The time from submission to the first start.
    UntilStart,
}

/// When a command's time limits were reset, in milliseconds since the Unix epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResumeTimes {
    /// When a user resumed the command.
    pub time_ms: u64,
    /// When the command first ran after being resumed.
    pub started_ms: Option<u64>,
}
