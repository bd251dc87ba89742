//! How the process of a task ended, for people and for decisions.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::ids::Step;
use crate::units::ByteSize;

/// How a process ended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "cause", rename_all = "kebab-case")]
pub enum ExitCause {
    /// It exited with code 0.
    Completed,
    /// It exited with another code.
    Code {
        /// The exit code.
        code: i32,
        /// The error that it reported, or its last line on standard error.
        message: String,
        /// Whether it can help to try again; false for a mistake of the user.
        retryable: bool,
        /// The damaged checkpoint that it reported, see [`RankReport::Failed`](super::session::RankReport::Failed).
        #[serde(default, skip_serializing_if = "Option::is_none")]
        damaged: Option<Step>,
    },
    /// A signal ended it.
    Signal {
        /// The signal's number.
        signal: i32,
        /// Its last line on standard error, if any.
        message: String,
    },
    /// It was killed because it used more memory than its limit.
    OutOfMemory {
        /// The limit.
        limit: ByteSize,
    },
    /// The worker killed it.
    Killed {
        /// Why.
        reason: String,
    },
    /// The connection to its worker is lost, or the worker has restarted.
    WorkerLost {
        /// What is known.
        reason: String,
    },
    /// The process could not be started.
    NotStarted {
        /// Why.
        reason: String,
    },
    /// It still runs, but its group is broken although no process of the group has ended.
    GroupBroken {
        /// The error that it reported.
        message: String,
    },
}

/// Why a task never reached its program or its first step. Another host may do better.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum SetupFailure {
    /// The host could not provide its data, folders, packages, image or executable.
    Failed,
    /// The worker did not try, because its disk is full or it lacks the working folder.
    Declined,
}

impl ExitCause {
    /// Whether it can help to try again.
    pub fn is_retryable(&self) -> bool {
        !matches!(self, Self::Code { retryable: false, .. })
    }
}

impl fmt::Display for ExitCause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let tail = |message: &str| match message {
            "" => String::new(),
            text => format!(": {text}"),
        };
        match self {
            Self::Completed => write!(f, "completed"),
            Self::Code { code, message, .. } => {
                write!(f, "exited with code {code}{}", tail(message))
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
                write!(f, "killed by signal {signal}{name}{}", tail(message))
            }
            Self::OutOfMemory { limit } => {
                write!(f, "out of memory: it used more than {}", spaced(*limit))
            }
            Self::Killed { reason } => write!(f, "stopped by its worker: {reason}"),
            Self::WorkerLost { reason } => write!(f, "lost: {reason}"),
            Self::NotStarted { reason } => write!(f, "could not be started: {reason}"),
            Self::GroupBroken { message } => {
                write!(f, "could not continue with the other ranks{}", tail(message))
            }
        }
    }
}

/// The size with a space before the unit: "512 MiB".
fn spaced(size: ByteSize) -> String {
    let text = size.to_string();
    let unit = text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len());
    format!("{} {}", &text[..unit], &text[unit..])
}
