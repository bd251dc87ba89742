//! The errors of filling the archive.

use store::StoreError;
use tokio::sync::watch::error::RecvError;

use crate::CoordinatorError;
use crate::raft_node::ProposeError;

/// The archive cannot be filled with benchmark records.
#[derive(Debug, thiserror::Error)]
pub enum FillArchiveError {
    /// The archive already has records.
    #[error("the cluster has archived records already: use a new folder")]
    NotEmpty,
    /// The input cannot be read or parsed.
    #[error("cannot read the records: {source}")]
    Read {
        /// The underlying error.
        source: std::io::Error,
    },
    /// Raft stopped before this coordinator became the leader.
    #[error(transparent)]
    RaftStopped(RecvError),
    /// The archive's head cannot be serialized.
    #[error(transparent)]
    EncodeHead(serde_json::Error),
    /// The archive's head cannot be committed.
    #[error(transparent)]
    Commit(ProposeError),
    /// A segment cannot be written.
    #[error(transparent)]
    Append(Box<dyn std::error::Error + Send + Sync>),
    /// The cluster has more than one coordinator.
    #[error("only a cluster with one coordinator can be filled")]
    SeveralCoordinators,
    /// The store cannot be opened.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// Raft cannot be started.
    #[error(transparent)]
    Start(#[from] CoordinatorError),
}

api::error_into_message!(FillArchiveError);
