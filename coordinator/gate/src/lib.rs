//! Permission checks for everything on a coordinator's HTTP port. A frontend identifies the caller,
//! and consults the [`AccessGate`] in the request's extensions.
//!
//! The rules are those of [`coordinator_core::rights`], applied to this coordinator's copy of the records, so no request needs
//! the leader. Every refusal goes to the audit log.

#![forbid(unsafe_code)]

mod gate;
mod pass;
mod rates;
mod refused;

pub use self::gate::{Gate, KeysOnly, Source, address};
pub use self::pass::Pass;
pub use self::refused::Refused;
