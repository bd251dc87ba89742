//! The replicated log: Raft with redb, its connections and its snapshots.
//!
//! The coordinators form one Raft group. A caller proposes a
//! [`coordinator_core::Transaction`] on the leader. When a majority has it on disk, every node applies it
//! to its [`coordinator_core::Records`], in the same order. This module knows nothing about workers and
//! jobs.
//!
//! Invariants:
//! - **Nothing that was confirmed is lost.** A proposal succeeds only after a majority has synced
//!   its entry to disk and this node has applied it.
//! - **The data on disk is always consistent.** Entries, hard state, snapshot and truncation are in one
//!   redb file, and everything that must agree is written in one transaction. The state machine
//!   (`Records`) is rebuilt from the last snapshot and the committed entries after it.
//! - **A request is safe to retry.** The records remember each request's result, so a duplicate is
//!   not applied again.
//! - **No caller waits forever.** On a leader without a majority, raft-rs accepts a proposal and
//!   never resolves it. Every proposal therefore has a deadline, and fails when this node loses
//!   leadership.
//!
//! ```text
//!  caller ── propose ──▶ RaftHandle ─┐ bounded                      ┌─▶ Outbox ─▶ task ─▶ peer 2
//!                                    ├────────▶ thread "raft": Driver┤
//!  peers ── Step ──▶ RaftService ────┘ channel   RawNode + LogStore └─▶ Outbox ─▶ task ─▶ peer 3
//! ```
//!
//! The initial members come from cluster.toml. Changes go through the log; see [`membership`]. A
//! coordinator whose data folder was lost must not come back with its old id, because it has
//! forgotten its votes and could vote twice in one term. Every folder therefore has a random
//! identity that the other nodes remember; see [`folder`] and [`service`].

mod change_log;
mod driver;
mod election;
mod entry;
mod fatal_error;
mod folder;
mod handle;
mod keys;
mod logger;
mod membership;
mod node;
mod options;
mod outbox;
mod probes;
mod restore;
mod service;
mod snapshot;
mod storage;
mod transport;
mod upgrade;

pub use folder::RaftFolderError;
pub(crate) use handle::{MAX_PROPOSALS, ProposeResult};
pub use handle::{ProposeError, RaftHandle, RaftStatus, StopReason};
pub(crate) use keys::{
    KEYS_LOCKED_MESSAGE, TOKEN_RETIRED_MESSAGE, keys_record, replace_keys_transaction,
};
pub use node::{RaftNode, RaftStartError};
pub use options::RaftOptions;
pub use restore::{UnpackError, unpack_records};
pub(crate) use restore::{pack_records, restore};
pub use service::RaftService;
pub(crate) use transport::is_token_retired;
pub use upgrade::check_format;
