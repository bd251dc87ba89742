//! The coordinator's decision core: the replicated records and the leader's decisions, with no I/O.
//!
//! Nothing here uses sockets, threads, clocks or random numbers. The time comes in as [`Millis`],
//! everything else as a [`LeaderInput`], and the result is a [`Decision`]. The same inputs
//! therefore give the same decisions, as the golden scripts in `tests/decisions/scripts` verify.
//! This crate's `clippy.toml` forbids nondeterministic calls.
//!
//! Training jobs, commands (users' command lines) and serving replicas are all workloads, and share
//! one engine (`leader/engine.rs`). A new kind of workload needs a variant of `WorkloadSpec`, a
//! branch in each function of `leader/policy.rs`, a program that the worker starts, and a review of
//! the other code that checks the kind.
//!
//! Several design choices keep transactions small:
//! - A run stores only its experiment's id, so renaming the experiment rewrites no runs.
//! - Finished trials move from their search's record to separate page records.
//! - An event is recorded only if a trigger waits for it.
//! - Replica load and gateway demand stay in the leader's memory.
//!
//! Registering, approving, deploying or rolling back a model takes a single `Apply` request, so a
//! pipeline can perform each exactly once. Monitoring rules are sent separately from a job's
//! specification, so they do not affect its checkpoints.

#![forbid(unsafe_code)]
#![warn(clippy::disallowed_methods)]

pub mod archive;
pub mod capacity;
pub mod cleanup;
mod daily_usage;
mod decision;
mod draft;
pub mod filter;
pub mod flight;
pub mod full_name;
pub mod hub_tokens;
pub mod kinds;
pub mod leader;
pub mod members;
pub mod migrate;
mod names;
pub mod ownership;
pub mod permissions;
pub mod records;
mod redundancy;
pub mod restored;
pub mod retention;
mod retired_keys;
pub mod spending;
pub mod store_move;
pub mod stored_run;
pub mod tenant;
mod text;
pub mod transaction;
pub mod upgrade;

pub use decision::{
    BackgroundTask, Decision, Effect, EligibleWorkers, LeaderInput, LeaderOptions, Millis,
    Rejection, SessionId, TaskAttempt, TaskPlacement, TaskWeight,
};
pub use leader::{Leader, TaskLocation};
pub use names::{NotFoundHint, find_record, locate_record, not_found_hint};
pub use records::{ArchiveUnavailable, RecordError, Records, TransactionOutcome, VersionedRecord};
pub use retention::CheckpointRetention;
pub use transaction::{DecodeError, Precondition, RecordKey, RecordWrite, Transaction};
