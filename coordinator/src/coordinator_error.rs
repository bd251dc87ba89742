//! The errors with which a coordinator ends.

use std::path::PathBuf;

use api::config::ConfigError;
use api::protocol::connect::ConnectError;
use api::random::RandomError;
use api::{Address, ExitClass, NodeId};
use store::StoreError;

use crate::raft_node::{FolderError, StartError, StopReason};

/// Why a coordinator did not start, or ended.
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
    /// It cannot listen on the address.
    #[error("cannot listen on `{address}`: {source}")]
    Listen {
        /// The address.
        address: Address,
        /// Why.
        source: std::io::Error,
    },
    /// The token is not valid.
    #[error("the cluster token is empty or not printable ASCII: check `cluster.token_file`")]
    Token,
    /// The token is no longer accepted.
    #[error("{}", crate::raft_node::TOKEN_RETIRED)]
    RetiredToken,
    /// The certificates cannot be used.
    #[error(transparent)]
    Connect(#[from] ConnectError),
    /// The object store cannot be used.
    #[error("object store `{uri}`: {source}")]
    Store {
        /// The store.
        uri: String,
        /// Why.
        source: Box<StoreError>,
    },
    /// Raft cannot start.
    #[error("cannot start Raft in `{}`: {source}", dir.display())]
    Raft {
        /// Its folder.
        dir: PathBuf,
        /// Why.
        source: Box<StartError>,
    },
    /// There are no random numbers.
    #[error(transparent)]
    Random(#[from] RandomError),
    /// The server ended.
    #[error("the coordinator's server ended: {0}")]
    Serve(String),
    /// Raft ended.
    #[error("Raft of coordinator {node} {reason}")]
    RaftStopped {
        /// The coordinator.
        node: NodeId,
        /// Why.
        reason: StopReason,
    },
}

impl CoordinatorError {
    /// Whether the coordinator can continue when there is more room on its disk.
    pub(crate) fn is_disk_full(&self) -> bool {
        match self {
            Self::RaftStopped { reason, .. } => matches!(reason, StopReason::DiskFull(_)),
            Self::Raft { source, .. } => {
                matches!(&**source, StartError::Folder(error) if error.is_disk_full())
            }
            _ => false,
        }
    }

    /// The exit code for this error.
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
                StartError::Options(_) | StartError::Folder(FolderError::Format { .. }) => {
                    ExitClass::Usage
                }
                StartError::Folder(FolderError::Unreadable { .. }) => ExitClass::Corrupt,
                _ => ExitClass::Internal,
            },
            Self::Random(_) | Self::Serve(_) | Self::RaftStopped { .. } => ExitClass::Internal,
        }
    }
}
