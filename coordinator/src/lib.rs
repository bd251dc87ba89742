//! The coordinator: Raft, its log on disk, the gRPC services, and the loop of the leader.
//!
//! Decisions are taken in `coordinator-core`. This crate gives it one input at a time, commits what it writes,
//! and then carries out the effects.
//!
//! Commands are linearizable: a leader answers only after a majority has confirmed it, and remembers results and refusals by
//! request id. Every coordinator remembers the latest changes, so a watch continues under a new leader.

#![forbid(unsafe_code)]

mod archive;
mod audit;
mod cleanup;
mod coordinator;
mod coordinator_error;
mod features;
mod flight;
mod http;
mod index;
mod journal;
mod leader;
mod logs;
mod moving;
mod prometheus;
mod queues;
mod raft_node;
mod readiness;
mod rpc;
pub mod task_handlers;
mod token_file;

pub use coordinator::{Coordinator, CoordinatorHandle, CoordinatorOptions};
pub use coordinator_error::CoordinatorError;
pub use leader::commands::Validate;
pub use leader::shared_store::ownership::is_contested;
pub use leader::tasks::finish_publishing;
pub use moving::rewrite_objects;
pub use raft_node::{
    FolderError, ProposeError, RaftHandle, RaftNode, RaftOptions, RaftService, RaftStatus,
    StartError, StopReason, check_format, unpack_records,
};
pub use token_file::{former_token_file, replace_token};
