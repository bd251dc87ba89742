//! The exit codes of `cluster`, see `docs/reference/exit-codes.md`.

use serde::{Deserialize, Serialize};

/// How a command ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ExitClass {
    /// The command succeeded.
    Success = 0,
    /// Any other error, such as a full disk or a bug.
    Internal = 1,
    /// The command line, a file or a value is not valid. Nothing was changed.
    Usage = 2,
    /// The job, model, worker or checkpoint does not exist.
    NotFound = 3,
    /// The name is in use, or the present state does not allow the command.
    Conflict = 4,
    /// The coordinators or the object store did not respond.
    Unavailable = 5,
    /// The credentials, the certificate or the cluster token were refused.
    Denied = 6,
    /// The job ran and failed.
    JobFailed = 7,
    /// The job was stopped before its end.
    JobStopped = 8,
    /// Stored data is damaged.
    Corrupt = 9,
}

impl ExitClass {
    /// Returns the process exit code.
    pub fn code(self) -> u8 {
        self as u8
    }
}
