//! The coordinator: Raft and its on-disk log, the gRPC services, and the leader loop.
//!
//! Decisions are made in `coordinator-core`. This crate feeds the core one input at a time, commits
//! the resulting writes, and then performs the I/O that the decision requested.
//!
//! Commands are linearizable: the leader responds only after a majority has confirmed its
//! leadership, and remembers results and rejections by request id. Every coordinator keeps the
//! latest record changes, so a client that watches them can continue under a new leader.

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
mod profile;
mod prometheus;
mod queues;
mod raft_node;
mod readiness;
mod rpc;
mod store_relocation;
pub mod task_handlers;
mod token_file;

pub use archive::FillArchiveError;
pub use coordinator::{Coordinator, CoordinatorHandle, CoordinatorOptions};
pub use coordinator_error::CoordinatorError;
pub use leader::commands::JobValidator;
pub use leader::shared_store::ownership::is_contested;
pub use leader::tasks::finish_publishing;
pub use raft_node::{
    ProposeError, RaftFolderError, RaftHandle, RaftNode, RaftOptions, RaftService, RaftStartError,
    RaftStatus, StopReason, UnpackError, check_format, unpack_records,
};
pub use store_relocation::rewrite_objects;
pub use token_file::{previous_token_file, replace_token};
