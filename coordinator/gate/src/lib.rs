//! The check of rights for everything at a coordinator's HTTP port. A front finds out who calls, and asks the [`Gate`] in the
//! extensions of the request.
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
