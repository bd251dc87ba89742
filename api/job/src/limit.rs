//! Time limits of workloads.

use serde::{Deserialize, Serialize};

/// The time that a limit restricts. When a user resumes a workload, all of them begin anew.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Limit {
    /// The time in which its processes have run.
    Running,
    /// Its time in the queue.
    Queued,
    /// The time since its first start, with interruptions.
    SinceStart,
    /// The time since it was submitted.
    SinceSubmission,
    /// The time from its submission to its first start.
    UntilStart,
}

/// When the limits of a command have begun anew, in milliseconds since the Unix epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Resumed {
    /// When a user has resumed it.
    pub time_ms: u64,
    /// When it first ran after that.
    pub started_ms: Option<u64>,
}
