//! The part of the API that the numeric crates need: ids, the job file, and the schemas and reports of algorithms.
//!
//! Cluster records and protocol messages live in the `api` crate, which re-exports this crate.
//! Changing them therefore does not rebuild the numeric crates, which are compiled with
//! optimisations.

#![forbid(unsafe_code)]

pub mod buckets;
mod channel;
pub mod chart;
pub mod data_report;
pub mod display;
pub mod document;
mod error_message;
pub mod flight;
pub mod ids;
pub mod ignored;
pub mod job;
pub mod limit;
pub mod origin;
pub mod queue;
pub mod request;
pub mod resources;
pub mod rules;
pub mod schema;
pub mod serve;
pub mod space;
pub mod units;
pub mod weight_index;

pub use ids::{Generation, Name, Rank, Secret};
pub use job::JobSpec;

/// Maximum number of data connections to one rank. More do not increase throughput.
pub const MAX_STREAMS: u32 = 8;
/// Longest line on a rank's control socket and largest session frame, in bytes.
pub const MAX_MESSAGE_BYTES: usize = 4 << 20;

/// Returns whether a value equals its default. Meant for `skip_serializing_if`.
pub fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}
