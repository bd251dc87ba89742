//! The exit codes of `cluster`, see `docs/reference/exit-codes.md`.

use serde::{Deserialize, Serialize};

/// How a command ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ExitClass {
    /// Without an error.
    Success,
    /// Another error, such as a full disk or a bug.
    Internal,
    /// The command line, a file or a value is not valid. Nothing was changed.
    Usage,
    /// The job, model, worker or checkpoint does not exist.
    NotFound,
    /// The name is in use, or the present state does not allow the command.
    Conflict,
    /// No coordinator or no object store answered.
    Unavailable,
    /// The credentials, the certificate or the cluster token were refused.
    Denied,
    /// The job ran and failed.
    JobFailed,
    /// The job was stopped before its end.
    JobStopped,
    /// Stored data is damaged.
    Corrupt,
}

impl ExitClass {
    /// The process's exit code.
    pub fn code(self) -> u8 {
        match self {
            Self::Success => 0,
            Self::Internal => 1,
            Self::Usage => 2,
            Self::NotFound => 3,
            Self::Conflict => 4,
            Self::Unavailable => 5,
            Self::Denied => 6,
            Self::JobFailed => 7,
            Self::JobStopped => 8,
            Self::Corrupt => 9,
        }
    }
}
