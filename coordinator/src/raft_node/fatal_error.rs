//! The errors that stop a Raft node.

use api::NodeId;
use coordinator_core::DecodeError;

use super::folder::RaftFolderError;
use super::snapshot;

/// Why the node cannot continue.
#[derive(Debug, thiserror::Error)]
pub(super) enum FatalError {
    /// The disk failed.
    #[error(transparent)]
    Folder(#[from] RaftFolderError),
    /// raft-rs failed.
    #[error("raft: {0}")]
    Raft(#[from] raft::Error),
    /// A committed entry cannot be read.
    #[error("log entry {index}: {cause}")]
    Entry { index: u64, cause: DecodeError },
    /// A peer knows that this node is no longer a member.
    #[error("it was removed")]
    Removed,
    /// According to the records, this node's newest token was retired.
    #[error("{}", super::TOKEN_RETIRED_MESSAGE)]
    RetiredToken,
    /// A committed entry contains an unreadable membership change.
    #[error("log entry {index} changes the members: run the version of `cluster` that wrote it")]
    MembershipChange { index: u64 },
    /// A snapshot cannot be read, although it was valid when it was received.
    #[error("snapshot at entry {index}: {cause}")]
    Snapshot { index: u64, cause: snapshot::SnapshotError },
    /// This node has lost log entries that it once acknowledged.
    #[error(
        "the leader knows that {node} had log entry {expected}, but its log ends with {found}: its \
         folder was lost or restored from an old copy. Its earlier votes may be missing, so it must not \
         be used with its old id"
    )]
    LostLog { node: NodeId, expected: u64, found: u64 },
    /// A peer knows this node under a different *folder identity*, the random number that a Raft
    /// data folder gets when it is created.
    #[error(
        "{message}: the folder of {node} was lost or replaced. Its earlier votes are missing, so it must \
         not be used with its old id. Restore the old folder"
    )]
    LostFolder { node: NodeId, message: String },
}
