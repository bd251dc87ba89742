//! The errors that stop a coordinator.

use std::path::PathBuf;

use api::config::ConfigError;
use api::protocol::connect::ConnectError;
use api::random::RandomError;
use api::{Address, ExitClass, NodeId};
use store::StoreError;

use crate::raft_node::{RaftFolderError, RaftStartError, StopReason};

/// The reason that a coordinator failed to start, or ended.
#[derive(Debug, thiserror::Error)]
pub enum CoordinatorError {
    /// The configuration is not valid.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// Another process uses the address.
    #[error(
        "cannot listen on `{address}`: another process uses this address, perhaps another coordinator. \
         Stop it, or choose another address in coordinator.members"
    )]
    PortInUse {
        /// The address.
        address: Address,
    },
    /// The coordinator cannot listen on the address.
    #[error("cannot listen on `{address}`: {source}")]
    Listen {
        /// The address.
        address: Address,
        /// The underlying error.
        source: std::io::Error,
    },
    /// The token is not valid.
    #[error("the cluster token is empty or not printable ASCII: check `cluster.token_file`")]
    Token,
    /// The token is no longer accepted.
    #[error("{}", crate::raft_node::TOKEN_RETIRED_MESSAGE)]
    RetiredToken,
    /// The certificates cannot be used.
    #[error(transparent)]
    Connect(#[from] ConnectError),
    /// The object store cannot be used.
    #[error("object store `{uri}`: {source}")]
    Store {
        /// The store's URI.
        uri: String,
        /// The underlying error.
        source: Box<StoreError>,
    },
    /// Raft cannot start.
    #[error("cannot start Raft in `{}`: {source}", dir.display())]
    Raft {
        /// The Raft folder.
        dir: PathBuf,
        /// The underlying error.
        source: Box<RaftStartError>,
    },
    /// The system's random number source failed.
    #[error(transparent)]
    Random(#[from] RandomError),
    /// The server ended.
    #[error("the coordinator's server exited: {0}")]
    Serve(String),
    /// Raft ended.
    #[error("Raft on coordinator {node} {reason}")]
    RaftStopped {
        /// The coordinator.
        node: NodeId,
        /// The reason that Raft stopped.
        reason: StopReason,
    },
}

impl CoordinatorError {
    /// Returns whether the coordinator can continue once disk space is freed.
    pub(crate) fn is_disk_full(&self) -> bool {
        match self {
            Self::RaftStopped { reason, .. } => matches!(reason, StopReason::DiskFull(_)),
            Self::Raft { source, .. } => {
                matches!(&**source, RaftStartError::Folder(error) if error.is_disk_full())
            }
            _ => false,
        }
    }

    /// Returns the exit code class for this error.
    pub fn exit_class(&self) -> ExitClass {
        match self {
            Self::Config(_) | Self::Token | Self::Connect(_) => ExitClass::Usage,
            Self::RetiredToken => ExitClass::Denied,
            Self::PortInUse { .. } | Self::Listen { .. } => ExitClass::Unavailable,
            Self::Store { source, .. } => match **source {
                StoreError::Denied { .. } => ExitClass::Denied,
                StoreError::Uri { .. } | StoreError::Settings(_) => ExitClass::Usage,
                _ => ExitClass::Unavailable,
            },
            Self::Raft { source, .. } => match &**source {
                RaftStartError::Options(_)
                | RaftStartError::Folder(RaftFolderError::UnsupportedFormat { .. }) => {
                    ExitClass::Usage
                }
                RaftStartError::Folder(RaftFolderError::Unreadable { .. }) => ExitClass::Corrupt,
                _ => ExitClass::Internal,
            },
            Self::Random(_) | Self::Serve(_) | Self::RaftStopped { .. } => ExitClass::Internal,
        }
    }
}
