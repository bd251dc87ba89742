//! The replicated records and the leader's decisions, without input and output.
//!
//! Nothing here uses sockets, threads, clocks or random numbers: the time comes in as [`Millis`],
//! everything else as an [`Input`], and the result is a [`Decision`]. The same inputs therefore give the
//! same decisions, which the golden scripts in `tests/decisions/scripts` show. The `clippy.toml` of this
//! crate forbids the calls that would break this.
//!
//! Jobs, commands and replicas share one engine (`leader/engine.rs`). A new kind of workload needs a variant of `Spec`, a branch
//! in each function of `leader/policy.rs`, a program that the worker starts, and a look at the other places that test the kind.
//!
//! Some designs keep transactions small. A run holds only the id of its experiment, so renaming that writes no run. Ended trials
//! move from their search to pages. An event is recorded only if a trigger waits for it. The load of replicas and the demand at
//! gateways stay in the leader's memory. Registering, approving, deploying and rolling back are each one `Apply`, so a pipeline
//! does them once. Rules travel beside a job's specification, so they affect no checkpoint.

#![forbid(unsafe_code)]
#![warn(clippy::disallowed_methods)]

pub mod archive;
pub mod capacity;
pub mod cleanup;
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
pub mod moved;
mod names;
pub mod ownership;
pub mod records;
mod redundancy;
pub mod restored;
pub mod retention;
pub mod rights;
pub mod spending;
mod spent;
pub mod stored_run;
pub mod tenant;
mod text;
pub mod transaction;
pub mod upgrade;

pub use decision::{
    Attempt, Decision, Effect, Eligible, Input, LeaderOptions, Millis, Place, Refusal, SessionId,
    Task, Weight,
};
pub use leader::{Leader, TaskPlace};
pub use names::{Miss, find, locate, miss};
pub use records::{Outcome, RecordError, Records, Unavailable, Versioned};
pub use retention::Retention;
pub use transaction::{DecodeError, Precondition, RecordKey, Transaction, Write};
