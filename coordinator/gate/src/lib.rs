//! Permission checks for everything on a coordinator's HTTP port. A frontend identifies the caller,
//! and consults the [`AccessGate`] in the request's extensions.
//!
//! The rules are those of [`coordinator_core::permissions`], applied to this coordinator's copy of
//! the records, so no request needs the leader. Every rejection goes to the audit log.

#![forbid(unsafe_code)]

mod authorized_request;
mod error;
mod feature_reads;
mod gate;
#[cfg(test)]
mod mock;
mod rate_limiter;

pub use self::authorized_request::AuthorizedRequest;
pub use self::error::AccessError;
pub use self::feature_reads::FeatureRead;
pub use self::gate::{AccessGate, KeysOnly, RecordSource, peer_ip};
