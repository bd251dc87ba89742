//! Heavy background tasks, such as model imports, that the lead coordinator offloads to a separate
//! process. That process runs on a worker if there is one.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::protocol::tenant::AccessScope;
use crate::units::ByteSize;

/// One attempt at a heavy task.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct OffloadedTask {
    /// The type of the task.
    #[serde(rename = "work")]
    pub task_type: String,
    /// The task's input.
    pub input: Value,
    /// The process's memory limit. 0 means half of the host's memory.
    #[serde(rename = "memory")]
    pub memory_limit: ByteSize,
    /// The URI of the leader's store.
    #[serde(rename = "store")]
    pub store_uri: String,
    /// The leader's uid, if the task writes files that must belong to that user.
    #[serde(rename = "user")]
    pub uid: Option<u32>,
    /// The leader's environment variables to pass to the process.
    pub environment: BTreeMap<String, String>,
    /// The paths that the task may use, if roles are enabled.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "reach")]
    pub access_scope: Option<AccessScope>,
}

/// How an attempt at an offloaded task ended.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum OffloadOutcome {
    /// The task succeeded with this output.
    Done(Value),
    /// The task's handler returned an error.
    Failed(TaskError),
    /// The task ran out of memory or panicked, and would do so again.
    Crashed(String),
    /// The process was killed, or its worker was lost.
    Lost(String),
    /// This host cannot run the task.
    NotStarted(String),
}

/// Why a task has failed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskError {
    /// The message for the user.
    pub message: String,
    /// Whether a retry may succeed, for example once the store responds again.
    pub is_temporary: bool,
    /// The cause, if the leader treats it specially.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub code: Option<TaskErrorCode>,
}

/// The failure causes that the leader distinguishes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum TaskErrorCode {
    /// The store is unavailable or full.
    StoreUnavailable,
    /// A code of a later release.
    #[serde(other)]
    Unknown,
}

impl TaskError {
    /// Creates the error for an attempt that found the store unavailable or full.
    pub fn store_unavailable(error: impl std::fmt::Display) -> Self {
        let message = format!("waiting for the store: {error}");
        Self { message, is_temporary: true, code: Some(TaskErrorCode::StoreUnavailable) }
    }

    /// Returns whether the task failed because the store is unavailable or full.
    pub fn is_store_unavailable(&self) -> bool {
        self.code == Some(TaskErrorCode::StoreUnavailable)
    }

    /// Creates an error that is not retried.
    pub fn permanent(error: impl ToString) -> Self {
        Self { message: error.to_string(), is_temporary: false, code: None }
    }
}
