//! The heavy tasks of the leader, which run in a process of their own, on a worker if there is one.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::protocol::tenant::Reach;
use crate::units::ByteSize;

/// One attempt at a heavy task.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Offload {
    /// The type of the task.
    pub work: String,
    /// Its input.
    pub input: Value,
    /// The memory that its process may use; 0: half of that of the host.
    pub memory: ByteSize,
    /// The address of the leader's store.
    pub store: String,
    /// The leader's user, if the task writes files that must belong to it.
    pub user: Option<u32>,
    /// Variables of the leader that its process gets.
    pub environment: BTreeMap<String, String>,
    /// The paths that it may use, while roles are on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reach: Option<Reach>,
}

/// How an attempt at a task has ended.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Outcome {
    /// With this output.
    Done(Value),
    /// With an error of its handler.
    Failed(TaskError),
    /// It has exhausted its memory or panicked, and would do so again.
    Crashed(String),
    /// Its process was killed, or its worker was lost.
    Lost(String),
    /// This host cannot run it.
    NotStarted(String),
}

/// Why a task has failed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskError {
    /// For the user.
    pub message: String,
    /// Whether it may work later, such as when the store answers again.
    pub is_temporary: bool,
}

impl TaskError {
    /// An error after which the task is not repeated.
    pub fn lasting(error: impl ToString) -> Self {
        Self { message: error.to_string(), is_temporary: false }
    }
}
