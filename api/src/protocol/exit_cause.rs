//! How a task's process ended. The cause is shown to users and drives retry decisions.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::ids::Step;
use crate::units::ByteSize;

/// How a process ended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "cause", rename_all = "kebab-case")]
pub enum ExitCause {
    /// The process exited with code 0.
    Completed,
    /// The process exited with a nonzero code.
    Code {
        /// The exit code.
        code: i32,
        /// The error that it reported, or its last line on standard error.
        message: String,
        /// Whether retrying can help. False for a user error.
        retryable: bool,
        /// The damaged checkpoint that it reported, see [`RankReport::Failed`](super::session::RankReport::Failed).
        #[serde(default, skip_serializing_if = "Option::is_none")]
        #[serde(rename = "damaged")]
        damaged_checkpoint: Option<Step>,
    },
    /// A signal ended the process.
    Signal {
        /// The signal's number.
        signal: i32,
        /// The last line on standard error, if any.
        message: String,
    },
    /// The process was killed for exceeding its memory limit.
    OutOfMemory {
        /// The limit.
        limit: ByteSize,
    },
    /// The worker killed the process.
    Killed {
        /// Why the process was killed.
        reason: String,
    },
    /// The connection to its worker is lost, or the worker has restarted.
    WorkerLost {
        /// The known details of the loss.
        reason: String,
    },
    /// The process could not be started.
    NotStarted {
        /// Why the start failed.
        reason: String,
        /// Whether the worker declined a command because the host lacks its working folder.
        #[serde(default, skip_serializing_if = "crate::is_default")]
        lacks_folder: bool,
    },
    /// The process still runs, but communication in its process group has failed although no rank
    /// has exited.
    GroupBroken {
        /// The error that it reported.
        message: String,
    },
}

/// Why a task failed before its program or its first training step started. The task may succeed on
/// another host.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum SetupFailure {
    /// The host could not provide the task's data, folders, packages, image or executable.
    Failed,
    /// The worker did not try, because its disk is full or it lacks the working folder.
    Declined,
}

impl ExitCause {
    /// Creates the cause for a process that could not be started.
    pub fn not_started(reason: String) -> Self {
        Self::NotStarted { reason, lacks_folder: false }
    }

    /// Returns whether the worker declined a command because the host lacks its working folder.
    pub fn lacks_folder(&self) -> bool {
        matches!(self, Self::NotStarted { lacks_folder: true, .. })
    }

    /// Returns whether retrying can help.
    pub fn is_retryable(&self) -> bool {
        !matches!(self, Self::Code { retryable: false, .. })
    }
}

impl fmt::Display for ExitCause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let message_suffix = |message: &str| match message {
            "" => String::new(),
            text => format!(": {text}"),
        };

        match self {
            Self::Completed => write!(f, "completed"),
            Self::Code { code, message, .. } => {
                write!(f, "exited with code {code}{}", message_suffix(message))
            }
            Self::Signal { signal, message } => {
                let name = match signal {
                    6 => " (SIGABRT)",
                    7 => " (SIGBUS)",
                    9 => " (SIGKILL)",
                    11 => " (SIGSEGV)",
                    15 => " (SIGTERM)",
                    _ => "",
                };
                write!(f, "killed by signal {signal}{name}{}", message_suffix(message))
            }
            Self::OutOfMemory { limit } => {
                write!(f, "out of memory: it used more than {}", format_size(*limit))
            }
            Self::Killed { reason } => write!(f, "stopped by its worker: {reason}"),
            Self::WorkerLost { reason } => write!(f, "lost: {reason}"),
            Self::NotStarted { reason, .. } => write!(f, "could not be started: {reason}"),
            Self::GroupBroken { message } => {
                write!(f, "could not continue with the other ranks{}", message_suffix(message))
            }
        }
    }
}

/// Formats a size with a space before the unit: "512 MiB".
fn format_size(size: ByteSize) -> String {
    let text = size.to_string();
    let unit_start = text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len());
    format!("{} {}", &text[..unit_start], &text[unit_start..])
}
