//! The worker's fatal errors.

use std::path::PathBuf;

use api::protocol::connect::ConnectError;
use api::protocol::session::OLDEST_LEVEL;
use store::StoreError;

/// Why a worker cannot start or continue.
#[derive(Debug, thiserror::Error)]
pub enum WorkerError {
    /// The cluster rejects this worker. Retrying would not help.
    #[error(
        "the cluster refused this worker: {reason}; cluster.id and the contents of \
         cluster.token_file must be the same as on the coordinators"
    )]
    Denied {
        /// The coordinator's message.
        reason: String,
    },
    /// The cluster does not accept the identity of this worker.
    #[error("the cluster refused this worker: {reason}")]
    Identity {
        /// The coordinator's message.
        reason: String,
    },
    /// The leader's release is older than a rolling upgrade supports.
    #[error(
        "the leader's release is too old (compatibility level {level}, expected at least \
         {OLDEST_LEVEL}): stop all coordinators, and start them with this `cluster` program"
    )]
    OutdatedLeader {
        /// The leader's compatibility level.
        level: u32,
    },
    /// Another worker uses the folder.
    #[error(
        "another worker is using the folder `{}`: stop it, or choose another folder for this one",
        folder.display()
    )]
    Locked {
        /// The folder.
        folder: PathBuf,
    },
    /// Processes left by a previous worker could not be killed.
    #[error(
        "processes of a previous worker are still running {seconds} s after SIGKILL: {processes}; \
         they may be using the GPUs of this worker, so restart the host"
    )]
    StrayProcesses {
        /// The time since SIGKILL.
        seconds: u64,
        /// Each process's task and process id.
        processes: String,
    },
    /// An option is invalid.
    #[error("{0}")]
    Options(String),
    /// An internal component failed unexpectedly.
    #[error("a worker component failed: {0}; this is a bug, please report it")]
    Bug(String),
    /// A file or folder cannot be used.
    #[error("cannot {action} `{}`: {source}", path.display())]
    Io {
        /// The action, such as `open`.
        action: &'static str,
        /// The file or folder.
        path: PathBuf,
        /// The reason.
        source: std::io::Error,
    },
    /// Certificates cannot be used.
    #[error(transparent)]
    Connect(#[from] ConnectError),
    /// The object store's settings cannot be used.
    #[error("cannot open the object store: {0}")]
    Store(#[from] StoreError),
}

impl WorkerError {
    /// Returns whether simply restarting the worker might help.
    pub fn is_retryable(&self) -> bool {
        matches!(self, Self::Io { .. })
    }

    pub(crate) fn io(
        action: &'static str,
        path: impl Into<PathBuf>,
        source: std::io::Error,
    ) -> Self {
        Self::Io { action, path: path.into(), source }
    }
}
