//! Why a worker cannot start or continue.

use std::path::PathBuf;

use api::protocol::connect::ConnectError;
use store::StoreError;

/// Why a worker cannot start or continue.
#[derive(Debug, thiserror::Error)]
pub enum WorkerError {
    /// The cluster refuses this worker. Another attempt would fail, too.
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
    /// Another worker uses the folder.
    #[error(
        "another worker uses the folder `{}`: stop it, or choose another folder for this one",
        folder.display()
    )]
    Locked {
        /// The folder.
        folder: PathBuf,
    },
    /// Processes of a former worker do not end.
    #[error(
        "processes of a former worker still run {seconds} s after SIGKILL: {processes}; they may \
         use the GPUs of this worker, so restart the host"
    )]
    Strays {
        /// The time since SIGKILL.
        seconds: u64,
        /// The task and the process id of each.
        processes: String,
    },
    /// An option is wrong.
    #[error("{0}")]
    Options(String),
    /// A part of the worker has failed.
    #[error("a part of the worker failed: {0}; this is a bug, please report it")]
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
    /// Whether it can help to start the worker again without a change.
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
