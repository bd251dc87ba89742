//! The phases of a workload.

use serde::{Deserialize, Serialize};

/// The state of a workload.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Phase {
    /// Waiting for enough free slots.
    #[default]
    Queued,
    /// The processes are being started and connect to each other.
    Starting,
    /// All processes are running.
    Running,
    /// The processes are writing a checkpoint before they exit.
    Stopping,
    /// Stopped by a user or by a stop condition; a job can be resumed.
    Stopped,
    /// Completed.
    Succeeded,
    /// Failed. The `reason` and `first_cause` fields of the workload's status say why.
    Failed,
}

impl Phase {
    /// Returns whether the workload has ended.
    pub fn is_terminal(self) -> bool {
        matches!(self, Self::Stopped | Self::Succeeded | Self::Failed)
    }

    /// Returns advice for a user whose request needs the workload to have ended.
    pub fn stop_advice(self) -> &'static str {
        if self == Self::Stopping { "wait for it to finish" } else { "stop it first" }
    }

    /// Returns whether the workload should have processes.
    pub fn is_active(self) -> bool {
        matches!(self, Self::Starting | Self::Running | Self::Stopping)
    }
}

api_job::impl_display_via_serde!(Phase);
