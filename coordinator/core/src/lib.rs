//! The replicated records and the leader's decisions, without input and output.
//!
//! Nothing here uses sockets, threads, clocks or random numbers: the time comes in as [`Millis`],
//! everything else as an [`Input`], and the result is a [`Decision`]. The same inputs therefore give the
//! same decisions, which the golden scripts in `tests/decisions/scripts` show. The `clippy.toml` of this
//! crate forbids the calls that would break this.

#![forbid(unsafe_code)]
#![warn(clippy::disallowed_methods)]

pub mod archive;
pub mod capacity;
pub mod cleanup;
mod decision;
mod draft;
pub mod filter;
pub mod flight;
pub mod kinds;
pub mod leader;
pub mod members;
pub mod migrate;
mod names;
pub mod records;
pub mod restored;
pub mod retention;
pub mod rights;
pub mod spending;
pub mod tenant;
mod text;
pub mod transaction;
pub mod upgrade;

pub use decision::{Decision, Effect, Input, LeaderOptions, Millis, Refusal, SessionId, Task};
pub use leader::{Leader, TaskPlace};
pub use names::{find, locate};
pub use records::{Outcome, RecordError, Records, Unavailable, Versioned};
pub use retention::Retention;
pub use transaction::{DecodeError, Precondition, RecordKey, Transaction, Write};
