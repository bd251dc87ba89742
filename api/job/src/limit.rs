//! Time limits of workloads.

use serde::{Deserialize, Serialize};

/// The duration that a time limit applies to. Each duration restarts from zero when a user resumes
/// the workload.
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

/// When the time limits of a command (a workload that runs a user's own program) were reset, in
/// milliseconds since the Unix epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResumeTimes {
    /// When a user resumed the command.
    pub time_ms: u64,
    /// When the command first ran after being resumed.
    pub started_ms: Option<u64>,
}
